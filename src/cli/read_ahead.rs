//! Makes a command's next polls of one partition in advance, each on a connection of its own.
//!
//! A reply is used only for the identical poll, so reading ahead changes no result.

use std::collections::VecDeque;

use monoio::task::JoinHandle;

use crate::iggy_wire::{PollFrom, Reply, Request};
use crate::shard::driver::link::Link;

/// A poll, with the task that returns its link and its reply.
type Pending = (Poll, JoinHandle<(Link, Option<Reply>)>);

/// An offset and a count.
pub(super) type Poll = (u64, u32);

#[derive(Default)]
pub(super) struct ReadAhead {
    idle: Vec<Link>,
    pending: VecDeque<Pending>,
    /// The replies that were used since the last polls were made in vain. It limits the polls in
    /// flight, so a wrong forecast at most doubles the traffic.
    hits: usize,
}

impl ReadAhead {
    /// The reply to this poll, if it was made in advance and has succeeded.
    pub async fn take(&mut self, poll: Poll) -> Option<Reply> {
        let (_, task) = self.pending.pop_front_if(|(made, _)| *made == poll)?;
        let (link, reply) = task.await;
        self.idle.push(link);
        self.hits += 1;
        reply
    }

    /// Has these polls in flight, in their order. `request` is a poll of the same partition.
    pub async fn expect(
        &mut self,
        polls: &[Poll],
        (request, limit): (&Request, u32),
        new_link: impl Fn() -> Link,
    ) {
        if !self.pending.iter().map(|(made, _)| made).eq(polls.iter().take(self.pending.len())) {
            self.forget().await;
        }
        for &(offset, most) in polls.iter().take(self.hits + 1).skip(self.pending.len()) {
            let (mut link, mut request) =
                (self.idle.pop().unwrap_or_else(&new_link), request.clone());
            if let Request::Poll { from, count, .. } = &mut request {
                (*from, *count) = (PollFrom::Offset(offset), most);
            }
            let task = monoio::spawn(async move {
                let reply = link.ask_within(&request, limit).await.ok();
                (link, reply)
            });
            self.pending.push_back(((offset, most), task));
        }
    }

    /// Waits for the polls in flight, and drops their replies.
    pub async fn forget(&mut self) {
        while let Some(&(poll, _)) = self.pending.front() {
            self.take(poll).await;
        }
        self.hits = 0;
    }

    pub async fn close(&mut self) {
        self.forget().await;
        while let Some(mut link) = self.idle.pop() {
            link.close().await;
        }
    }
}
