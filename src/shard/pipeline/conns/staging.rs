//! The slots on which a mirror feed stages its sends ([`crate::shard::mirror::copying::staging`]).
//!
//! Such a slot is pooled, so it closes when it has been unused for a while, and is not dialled
//! again after it has gone down. It serves one feed, because no request can pass a staged send.

use super::{ConnOptions, Conns, DOWNSTREAM_CONNECTIONS, Slot, conn_id_of_index};
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::iggy_client::event::{ConnId, Ticket};
use crate::shard::event::Output;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::time::Millis;

impl Conns {
    /// Opens a slot that stays open until `until`, unless the source has as many as it may have.
    pub(crate) fn open_staging_slot(
        &mut self,
        options: ConnOptions<'_>,
        now: Millis,
        backoff: Backoff,
        until: Millis,
    ) -> Option<ConnId> {
        let of_source = self.slots.iter().filter(|slot| slot.source == *options.source);
        if of_source.filter_map(Slot::staging_feed).count() >= DOWNSTREAM_CONNECTIONS {
            return None;
        }
        let index = self.find_or_add_vacant_slot(&options, now, backoff);
        let slot = &mut self.slots[index];
        if slot.should_stay_open() {
            return None;
        }
        slot.latest_staging_feed = Some(options.feed);
        slot.in_read_pool_until = Some(until);
        Some(conn_id_of_index(index))
    }

    /// Lets the server execute a staged send. From now on, its reply is that of an ordinary send.
    pub(crate) fn complete_staged_send(&mut self, ticket: Ticket, out: &mut Vec<Output>) {
        let (conn, origin) = self.pending_requests.get_mut(&ticket).expect("a staged send");
        origin.purpose = RequestPurpose::Send;
        out.push(Output::CompleteSend(*conn));
    }

    pub(crate) fn handle_window_limit(&mut self, conn: ConnId) {
        self.slots[conn.0 as usize].has_met_window_limit = true;
    }

    /// Whether the connection's window has limited a send since the previous call.
    pub(crate) fn take_window_limit(&mut self, conn: ConnId) -> bool {
        std::mem::take(&mut self.slots[conn.0 as usize].has_met_window_limit)
    }
}

impl Slot {
    /// The feed that stages its sends on this slot.
    pub(crate) fn staging_feed(&self) -> Option<FeedId> {
        self.in_read_pool_until.and(self.latest_staging_feed)
    }
}
