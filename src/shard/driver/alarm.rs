//! The timer of a shard's loop, which rings on time.
//!
//! The runtime's own timers round up to its next millisecond and then sleep for whole ones: what is
//! due in one comes after up to three. A message that waits for the next poll would pay that each
//! time, so the loop has a timer of the kernel. Its ring is an ordinary wait on both drivers.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream as StdStream;
use std::ptr;
use std::rc::Rc;
use std::time::Duration;

use monoio::net::UnixStream;

use super::clock::Clock;
use super::queue::EventQueue;
use crate::time::Millis;

/// How late it rings where the runtime cannot wait for it.
const RETRY: Duration = Duration::from_millis(1);

/// One timer of one thread.
pub struct Alarm {
    timer: Rc<Timer>,
}

struct Timer {
    /// Nothing but readiness is asked of it, which a timer has like any socket.
    fd: UnixStream,
    /// When it rings; `None`: it rang, or was never set.
    at: Cell<Option<Millis>>,
}

impl Alarm {
    /// Its ring wakes the reader of `events`.
    pub fn start(events: Rc<EventQueue>) -> io::Result<Alarm> {
        let fd = UnixStream::from_std(StdStream::from(create()?))?;
        let timer = Rc::new(Timer { fd, at: Cell::new(None) });
        let alarm = Alarm { timer: timer.clone() };
        monoio::spawn(async move {
            loop {
                if timer.fd.readable(false).await.is_err() {
                    monoio::time::sleep(RETRY).await;
                }
                quieten(timer.fd.as_raw_fd());
                timer.at.set(None);
                events.wake();
            }
        });
        Ok(alarm)
    }

    /// Rings at `at`, perhaps once before: a ring that was on its way is not taken back.
    pub fn set(&self, clock: &Clock, at: Millis) {
        if self.timer.at.replace(Some(at)) != Some(at) {
            arm(self.timer.fd.as_raw_fd(), clock.until(at));
        }
    }

    /// It rang, perhaps for an earlier time, since it was set.
    pub fn has_rung(&self) -> bool {
        self.timer.at.get().is_none()
    }
}

fn create() -> io::Result<OwnedFd> {
    let flags = libc::TFD_NONBLOCK | libc::TFD_CLOEXEC;
    // SAFETY: takes two integers and gives a descriptor that nobody else owns, or -1.
    match unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, flags) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: open, and owned by nobody yet.
        fd => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
    }
}

/// Expires once after `wait`; the kernel takes zero for never.
fn arm(fd: RawFd, wait: Duration) {
    let wait = wait.max(Duration::from_nanos(1));
    let value = libc::timespec {
        tv_sec: libc::time_t::try_from(wait.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: libc::c_long::from(wait.subsec_nanos() as i32),
    };
    let never = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    let spec = libc::itimerspec { it_interval: never, it_value: value };
    // SAFETY: the kernel reads one `itimerspec` from the address of a live one and writes nothing.
    unsafe { libc::timerfd_settime(fd, 0, &raw const spec, ptr::null_mut()) };
}

/// Takes the ring, so that the next wait is for the next one.
fn quieten(fd: RawFd) {
    let mut rings = 0_u64;
    // SAFETY: the kernel writes at most eight bytes to the address of a live `u64`.
    unsafe { libc::read(fd, (&raw mut rings).cast(), size_of::<u64>()) };
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::super::runtime::{IoDriver, Runtimes};
    use super::*;

    #[test]
    fn it_rings_when_it_was_set_to_last_and_never_before() {
        for wanted in [IoDriver::Uring, IoDriver::Epoll] {
            let (mut runtime, _) = Runtimes::new(wanted).build().expect("a runtime");
            runtime.block_on(async {
                let (events, clock) = (Rc::new(EventQueue::default()), Clock::start());
                let alarm = Alarm::start(events.clone()).expect("a timer");
                for at in [10_000, 5, 10, 0] {
                    alarm.set(&clock, Millis(at));
                    if at > 1_000 {
                        continue;
                    }
                    poll_fn(|cx| {
                        events.register(cx.waker());
                        if alarm.has_rung() { Poll::Ready(()) } else { Poll::Pending }
                    })
                    .await;
                    let now = clock.now().mono;
                    assert!((Millis(at)..Millis(10_000)).contains(&now), "{wanted:?}");
                }
            });
        }
    }
}
