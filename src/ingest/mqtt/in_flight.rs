//! Tracks the packet ids that are in flight on one connection, so that each packet is stored and
//! acknowledged once.
//!
//! Some brokers, such as AWS IoT Core and VerneMQ, send an unacknowledged PUBLISH again on the same
//! connection, and not all of them set its DUP flag. Acknowledging such a copy is dangerous: the
//! first acknowledgement has freed the id, so the second would apply to whichever message the
//! broker has given that id since.
//!
//! A copy can also be on its way when the acknowledgement leaves. Whenever that is likely, a
//! PINGREQ precedes the acknowledgements. The broker answers it before it frees their ids, so every
//! packet with one of those ids that arrives before the PINGRESP is still a copy.

use std::time::Duration;

use hashbrown::HashMap;

use super::io::{Ack, Outgoing, Publish};
use crate::time::Millis;

/// How long acknowledgements follow a ping after a slow delivery or a copy. The socket may hold
/// further copies meanwhile.
const CAUTIOUS_FOR: Duration = Duration::from_secs(10);

/// The last message that has arrived with a packet id.
struct PacketIdUse {
    digest: u64,
    /// The messages with this id that Iggy has not stored yet.
    undelivered: u32,
    /// After the acknowledgement, the number of the ping whose answer frees the id. An id of QoS 2
    /// has none, because the broker's PUBREL frees it.
    freed_by_ping: Option<u64>,
}

#[derive(Default)]
pub(super) struct InFlight {
    ids: HashMap<u16, PacketIdUse>,
    /// The messages whose acknowledgement is not due yet.
    undelivered: usize,
    pings: u64,
    pongs: u64,
    /// A ping that was sent while nothing was undelivered, if no message has arrived since.
    quiet_ping: Option<u64>,
    has_seen_copy: bool,
    cautious_until: Millis,
}

impl InFlight {
    /// Records a message. Returns false for a copy of one that is in flight.
    pub fn admit(&mut self, now: Millis, publish: &Publish) -> bool {
        if publish.id == 0 {
            return true;
        }
        let known = self.ids.get(&publish.id);
        if known.is_some_and(|known| known.digest == publish.digest) {
            self.has_seen_copy = true;
            self.expect_copies(now);
            return false;
        }
        let undelivered = known.map_or(0, |known| known.undelivered) + 1;
        let id_use = PacketIdUse { digest: publish.digest, undelivered, freed_by_ping: None };
        self.ids.insert(publish.id, id_use);
        self.undelivered += 1;
        self.quiet_ping = None;
        true
    }

    pub fn undelivered(&self) -> usize {
        self.undelivered
    }

    /// A message has waited so long that the broker may have sent it again.
    pub fn expect_copies(&mut self, now: Millis) {
        self.cautious_until = now + CAUTIOUS_FOR;
    }

    /// Sends the acknowledgements of messages that Iggy has stored.
    pub fn acknowledge(&mut self, now: Millis, mut acks: Vec<Ack>, out: &mut Vec<Outgoing>) {
        let is_cautious = now < self.cautious_until;
        if is_cautious {
            self.ping(out);
        }
        self.undelivered -= acks.len();
        acks.retain(|ack| {
            let Some(id_use) = self.ids.get_mut(&ack.id) else { return true };
            id_use.undelivered = id_use.undelivered.saturating_sub(1);
            if id_use.undelivered > 0 {
                // A later message has the same id. If the broker sends copies, this message was
                // one that went unnoticed. Otherwise the broker's ids have wrapped around, as
                // those of mosquitto do after many drops, and it expects both acknowledgements.
                return !self.has_seen_copy;
            }
            match ack.qos {
                1 if is_cautious => id_use.freed_by_ping = Some(self.pings),
                1 => _ = self.ids.remove(&ack.id),
                _ => {}
            }
            true
        });
        out.push(Outgoing::Acks(acks));
    }

    pub fn handle_pubrel(&mut self, id: u16) {
        if self.ids.get(&id).is_some_and(|id_use| id_use.undelivered == 0) {
            self.ids.remove(&id);
        }
    }

    pub fn ping(&mut self, out: &mut Vec<Outgoing>) {
        self.pings += 1;
        if self.undelivered == 0 {
            self.quiet_ping.get_or_insert(self.pings);
        }
        out.push(Outgoing::Ping);
    }

    /// Sends a ping whose answer can show that the broker's queue is empty, unless one is under way
    /// or undelivered messages may be holding the queue back.
    pub fn probe_queue(&mut self, out: &mut Vec<Outgoing>) {
        if self.undelivered == 0 && self.quiet_ping.is_none() {
            self.ping(out);
        }
    }

    /// Returns true if the answer shows that the broker's queue is empty: the broker was free to
    /// send messages when it read the ping, and has sent none.
    pub fn handle_pong(&mut self) -> bool {
        self.pongs = self.pings.min(self.pongs + 1);
        let pongs = self.pongs;
        self.ids.retain(|_, id_use| id_use.freed_by_ping.is_none_or(|ping| ping > pongs));
        self.quiet_ping.take_if(|ping| *ping <= pongs).is_some()
    }
}
