//! Writes the replies of one connection. To simulate faults, a reply can be delayed, written in
//! pieces, or held until the test releases it.
//!
//! The connection's reader thread writes ordinary replies itself, and a second thread writes those
//! that have to wait. The `busy` flag lets only one of them write at a time, so frames never
//! interleave. If more than [`WAITING_LIMIT`] frames would wait, the connection is closed.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::arrivals::Tally;
use super::core::Delivery;
use super::frame::Frame;
use super::server::unix_micros;
use super::transport::Transport;

/// Frames that may wait on one connection.
const WAITING_LIMIT: usize = 4096;

/// Pieces handed to one vectored write.
const PIECES_PER_WRITE: usize = 512;

/// Blocks all I/O while the broker is paused.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// Read without the lock, and changed under it.
    paused: AtomicBool,
    lock: Mutex<()>,
    changed: Condvar,
}

/// One connection as the front sees it.
#[derive(Debug)]
pub(super) struct Link {
    socket: Transport,
    outbox: Mutex<Outbox>,
    /// Wakes the second thread when a frame is queued or the connection closes.
    work: Condvar,
    /// Wakes waiting writers when the current write ends.
    turn: Condvar,
    closed: AtomicBool,
    unacked_sends: AtomicUsize,
    /// The broker-wide counters.
    tally: Tally,
}

#[derive(Debug, Default)]
struct Outbox {
    timed: Vec<Timed>,
    held: VecDeque<Frame>,
    busy: bool,
    /// Threads waiting for `busy` to end; without one nobody is woken.
    waiting: usize,
}

#[derive(Debug)]
struct Timed {
    due: Instant,
    frame: Frame,
    delivery: Delivery,
}

impl Gate {
    pub(super) fn set(&self, paused: bool) {
        let held = lock(&self.lock);
        self.paused.store(paused, Ordering::Release);
        drop(held);
        self.changed.notify_all();
    }

    /// Returns when the broker is not paused or `give_up` says so.
    pub(super) fn pass(&self, give_up: impl Fn() -> bool) {
        if !self.paused.load(Ordering::Acquire) {
            return;
        }
        let mut held = lock(&self.lock);
        while self.paused.load(Ordering::Acquire) && !give_up() {
            held = wait(&self.changed, held, None);
        }
    }

    /// Wakes the waiters, so that they check `give_up` again.
    pub(super) fn nudge(&self) {
        drop(lock(&self.lock));
        self.changed.notify_all();
    }
}

impl Link {
    pub(super) fn new(socket: Transport, tally: Tally) -> Link {
        Link {
            socket,
            outbox: Mutex::new(Outbox::default()),
            work: Condvar::new(),
            turn: Condvar::new(),
            closed: AtomicBool::new(false),
            unacked_sends: AtomicUsize::new(0),
            tally,
        }
    }

    pub(super) fn socket(&self) -> &Transport {
        &self.socket
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(super) fn send_arrived(&self) {
        self.unacked_sends.fetch_add(1, Ordering::AcqRel);
    }

    /// Sends that were read and whose reply has not been written.
    pub(super) fn unacked_sends(&self) -> usize {
        self.unacked_sends.load(Ordering::Acquire)
    }

    /// Closes both directions; threads blocked on the socket wake up.
    pub(super) fn close(&self) {
        let outbox = lock(&self.outbox);
        self.closed.store(true, Ordering::Release);
        drop(outbox);
        self.work.notify_all();
        self.turn.notify_all();
        // The peer may have closed first.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Delivers or queues a frame. An error means that the connection is unusable.
    pub(super) fn deliver(&self, gate: &Gate, frame: Frame, delivery: Delivery) -> io::Result<()> {
        match delivery {
            Delivery::Now | Delivery::Cut(_) => self.write_as(gate, &frame, delivery),
            _ => {
                self.queue(frame, delivery);
                Ok(())
            }
        }
    }

    /// Leaves a frame to the second thread, without blocking. A full queue closes the connection.
    pub(super) fn queue(&self, frame: Frame, delivery: Delivery) {
        let mut outbox = lock(&self.outbox);
        let delay = if let Delivery::After(delay) = delivery { delay } else { Duration::ZERO };
        match delivery {
            Delivery::Hold => outbox.held.push_back(frame),
            _ => outbox.timed.push(Timed { due: Instant::now() + delay, frame, delivery }),
        }
        let full = outbox.timed.len() + outbox.held.len() > WAITING_LIMIT;
        drop(outbox);
        if full { self.close() } else { self.work.notify_all() }
    }

    fn write_as(&self, gate: &Gate, frame: &Frame, delivery: Delivery) -> io::Result<()> {
        match delivery {
            Delivery::Cut(after) => {
                let mut bytes = frame.to_vec();
                bytes.truncate(after);
                let cut = Frame { pieces: vec![bytes.into()], ..Frame::default() };
                self.write_in_turn(gate, &cut, None)?;
                self.close();
                Err(io::ErrorKind::ConnectionAborted.into())
            }
            Delivery::Trickle(piece, every) => {
                self.write_in_turn(gate, frame, Some((piece, every)))
            }
            _ => self.write_in_turn(gate, frame, None),
        }
    }

    /// Releases the held replies in order, and returns their number.
    pub(super) fn release(&self) -> usize {
        let mut outbox = lock(&self.outbox);
        let due = Instant::now();
        let held = std::mem::take(&mut outbox.held);
        let count = held.len();
        outbox.timed.extend(held.into_iter().map(|frame| Timed {
            due,
            frame,
            delivery: Delivery::Now,
        }));
        drop(outbox);
        self.work.notify_all();
        count
    }

    /// Replies that wait for a release.
    pub(super) fn held(&self) -> usize {
        lock(&self.outbox).held.len()
    }

    /// Writes what falls due until the connection closes: the body of the second thread.
    pub(super) fn run_timed(&self, gate: &Gate) {
        let mut outbox = lock(&self.outbox);
        while !self.is_closed() {
            let next = outbox.timed.iter().map(|timed| timed.due).zip(0..).min();
            let Some((_, next)) = next.filter(|(due, _)| *due <= Instant::now()) else {
                outbox = wait(&self.work, outbox, next.map(|(due, _)| due));
                continue;
            };
            let Timed { frame, delivery, .. } = outbox.timed.remove(next);
            drop(outbox);
            if self.write_as(gate, &frame, delivery).is_err() {
                self.close();
                return;
            }
            outbox = lock(&self.outbox);
        }
    }

    fn write_in_turn(
        &self,
        gate: &Gate,
        frame: &Frame,
        trickle: Option<(usize, Duration)>,
    ) -> io::Result<()> {
        gate.pass(|| self.is_closed());
        let mut outbox = lock(&self.outbox);
        while outbox.busy && !self.is_closed() {
            outbox.waiting += 1;
            outbox = wait(&self.turn, outbox, None);
            outbox.waiting -= 1;
        }
        if self.is_closed() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        outbox.busy = true;
        drop(outbox);
        let written = match trickle {
            None => self.write(&frame.pieces),
            Some((piece, every)) => self.write_slowly(frame, piece, every),
        };
        if written.is_ok() && frame.answers_send {
            self.unacked_sends.fetch_sub(1, Ordering::AcqRel);
        }
        if let Some(acks) = frame.acks.as_ref().filter(|_| written.is_ok()) {
            self.tally.record(acks, unix_micros());
        }
        let mut outbox = lock(&self.outbox);
        outbox.busy = false;
        let waiting = outbox.waiting > 0;
        drop(outbox);
        if waiting {
            self.turn.notify_one();
        }
        written
    }

    fn write(&self, pieces: &[Bytes]) -> io::Result<()> {
        let mut socket = &self.socket;
        for some in pieces.chunks(PIECES_PER_WRITE) {
            let mut slices: Vec<_> = some.iter().map(|piece| IoSlice::new(piece)).collect();
            let mut slices = slices.as_mut_slice();
            // Empty slices at the front would make a write of nothing look like a closed peer.
            IoSlice::advance_slices(&mut slices, 0);
            while !slices.is_empty() {
                match socket.write_vectored(slices) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(written) => IoSlice::advance_slices(&mut slices, written),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn write_slowly(&self, frame: &Frame, piece: usize, every: Duration) -> io::Result<()> {
        for bytes in frame.to_vec().chunks(piece) {
            (&self.socket).write_all(bytes)?;
            drop(self.work.wait_timeout_while(lock(&self.outbox), every, |_| !self.is_closed()));
        }
        Ok(())
    }
}

/// Waits for a notification, and at most until `due`.
pub(super) fn wait<'a, T>(
    changed: &Condvar,
    guard: MutexGuard<'a, T>,
    due: Option<Instant>,
) -> MutexGuard<'a, T> {
    let left = due.map_or(Duration::MAX, |due| due.saturating_duration_since(Instant::now()));
    changed.wait_timeout(guard, left).unwrap_or_else(PoisonError::into_inner).0
}

/// Locks a mutex and ignores poisoning, because its state is only ever replaced whole.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
