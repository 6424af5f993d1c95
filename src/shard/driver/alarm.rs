//! A precise timer for a shard's loop.
//!
//! The runtime's timers round up to its next millisecond and then sleep whole milliseconds, so a 1
//! ms timer can take 3 ms. Every message that waits for the next poll would pay that, so the loop
//! uses a kernel timer. Both drivers wait for it like for a socket.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream as StdStream;
use std::rc::Rc;
use std::time::Duration;

use monoio::net::UnixStream;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use crate::net::socket::with_socket;
use crate::os::clock::Clock;
use crate::os::queue::EventQueue;
use crate::shard::event::Input;
use crate::time::Millis;

/// The extra delay if the runtime cannot wait for the timer.
const RETRY: Duration = Duration::from_millis(1);

/// One timer of one thread.
pub struct Alarm {
    timer: Rc<Timer>,
}

struct Timer {
    /// The timer's descriptor. Only its readiness is used, so it can be wrapped as a socket.
    fd: UnixStream,
    /// The expiry time; `None` if the timer has fired or was never set.
    at: Cell<Option<Millis>>,
}

impl Alarm {
    /// Starts a timer that wakes the reader of `events`.
    pub fn start(events: Rc<EventQueue<Input>>) -> io::Result<Alarm> {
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

    /// Sets the timer to `at`. It may fire once early, because a pending expiry is not cancelled.
    pub fn set(&self, clock: &Clock, at: Millis) {
        if self.timer.at.replace(Some(at)) != Some(at) {
            arm(self.timer.fd.as_raw_fd(), clock.until(at));
        }
    }

    /// Whether the timer has fired since it was set, possibly for an earlier expiry.
    pub fn has_rung(&self) -> bool {
        self.timer.at.get().is_none()
    }
}

fn create() -> io::Result<OwnedFd> {
    Ok(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?)
}

/// Arms the timer to expire once after `wait`. The kernel treats zero as never.
fn arm(fd: RawFd, wait: Duration) {
    let wait = wait.max(Duration::from_nanos(1));
    let it_value = Timespec::try_from(wait).unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 });
    let once = Itimerspec { it_interval: Timespec::default(), it_value };
    _ = with_socket(fd, |timer| timerfd_settime(timer, TimerfdTimerFlags::empty(), &once));
}

/// Consumes the expiry, so that the next wait blocks.
fn quieten(fd: RawFd) {
    _ = with_socket(fd, |timer| rustix::io::read(timer, &mut [0_u8; 8]));
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;
    use crate::os::runtime::{IoDriver, Runtimes};

    #[test]
    fn it_rings_when_it_was_set_to_last_and_never_before() {
        for wanted in [IoDriver::Uring, IoDriver::Epoll] {
            let (mut runtime, _) = Runtimes::new(wanted).build().expect("a runtime");
            runtime.block_on(async {
                let events = Rc::new(EventQueue::default());
                let clock = Clock::start();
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
