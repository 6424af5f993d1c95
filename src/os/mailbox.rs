//! Channels between threads, such as the control thread and a shard.
//!
//! A mailbox is a bounded queue and a socket that wakes the receiver. The sender never blocks: if
//! the queue is full, the sender gets the message back and keeps it for its next turn (I5, I6).
//!
//! The sender writes one byte to the socket unless a byte is already pending, so a burst of
//! messages costs one wake-up. The receiver clears that flag *before* it empties the queue. A
//! message that arrives in between therefore wakes it again.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};

/// The sending end; clones send to the same mailbox.
#[derive(Debug)]
pub struct ChannelSender<T> {
    messages: Sender<T>,
    waker: Arc<Waker>,
}

/// The receiving end. The wake-up socket is separate, because a runtime waits on it.
#[derive(Debug)]
pub struct Inbox<T> {
    messages: Receiver<T>,
    waker: Arc<Waker>,
}

/// Wakes the receiver of a mailbox.
#[derive(Debug)]
pub struct Waker {
    pending: AtomicBool,
    writer: UnixStream,
}

/// Creates a mailbox for `capacity` messages: sender, receiver, and the socket that becomes
/// readable on a wake-up.
pub fn mailbox<T>(capacity: usize) -> io::Result<(ChannelSender<T>, Inbox<T>, UnixStream)> {
    let (writer, reader) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    let waker = Arc::new(Waker { pending: AtomicBool::new(false), writer });
    let (sender, receiver) = bounded(capacity);
    let inbox = Inbox { messages: receiver, waker: waker.clone() };
    Ok((ChannelSender { messages: sender, waker }, inbox, reader))
}

impl<T> ChannelSender<T> {
    /// Queues a message and wakes the receiver; returns the message if the queue is full or closed.
    pub fn send(&self, message: T) -> Result<(), T> {
        match self.messages.try_send(message) {
            Ok(()) => {
                self.waker.wake();
                Ok(())
            }
            Err(TrySendError::Full(message) | TrySendError::Disconnected(message)) => Err(message),
        }
    }
}

impl<T> Clone for ChannelSender<T> {
    fn clone(&self) -> ChannelSender<T> {
        ChannelSender { messages: self.messages.clone(), waker: self.waker.clone() }
    }
}

impl<T> Inbox<T> {
    /// Allows the next message to wake the receiver again. Call this after each wake-up, before
    /// [`Inbox::take`].
    pub fn clear_bell(&self) {
        self.waker.clear();
    }

    /// The next message, if there is one.
    pub fn take(&self) -> Option<T> {
        self.messages.try_recv().ok()
    }
}

impl Waker {
    /// At most one byte is pending, so the socket buffer cannot fill.
    fn wake(&self) {
        if !self.pending.swap(true, Ordering::SeqCst) {
            // A closed socket means that the reader is gone; its messages no longer matter.
            let _ = (&self.writer).write(&[1]);
        }
    }

    fn clear(&self) {
        self.pending.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a mailbox connects threads")]
    use std::io::Read;

    use super::*;

    #[test]
    fn a_full_mailbox_gives_the_letter_back() {
        let (sender, inbox, _heard) = mailbox(1).expect("sockets");
        assert_eq!(sender.send(1), Ok(()));
        assert_eq!(sender.send(2), Err(2));
        assert_eq!(inbox.take(), Some(1));
        assert_eq!(sender.send(2), Ok(()));
    }

    #[test]
    fn a_burst_rings_once_and_a_later_letter_rings_again() {
        let (sender, inbox, mut reader) = mailbox(100).expect("sockets");
        for message in 0..100 {
            sender.send(message).expect("room");
        }
        reader.set_nonblocking(true).expect("a socket");
        let mut bytes = [0; 16];
        assert_eq!(reader.read(&mut bytes).expect("one wake"), 1);
        inbox.clear_bell();
        assert_eq!(std::iter::from_fn(|| inbox.take()).count(), 100);
        sender.send(100).expect("room");
        assert_eq!(reader.read(&mut bytes).expect("another wake"), 1);
    }

    #[test]
    fn no_letter_is_missed_by_a_reader_that_only_wakes_on_the_bell() {
        let (sender, inbox, mut reader) = mailbox::<u32>(16).expect("sockets");
        let writer = std::thread::spawn(move || {
            for message in 0..20_000 {
                while sender.send(message).is_err() {
                    std::thread::yield_now();
                }
            }
        });
        let mut next = 0;
        while next < 20_000 {
            assert_ne!(reader.read(&mut [0; 16]).expect("the writer lives"), 0);
            inbox.clear_bell();
            while let Some(message) = inbox.take() {
                assert_eq!(message, next);
                next += 1;
            }
        }
        writer.join().expect("the writer ends");
    }
}
