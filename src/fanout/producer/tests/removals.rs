//! Acked messages that an operator or retention removes, which is no loss.

use super::*;
use crate::iggy_wire::{BatchBuilder, PartitionInfo, PollFrom, Polled};
use crate::time::UnixMicros;

/// A daemon with its state file, and a server whose topic `s/a` acks from memory.
struct Site {
    world: World,
    saved_topics: BTreeMap<TopicName, u64>,
    /// The offsets below this one have no message.
    oldest: u64,
    message_expiry: u64,
    earlier_losses: u64,
    last_id: u128,
}

impl Site {
    /// Starts the daemon and sends `count` messages.
    fn new(count: u32) -> Site {
        let mut world = World::new(&routed_with("require_durable = 'warn'"));
        world.options.clear();
        let (saved_topics, oldest, message_expiry, earlier_losses, last_id) = Default::default();
        let mut site =
            Site { world, saved_topics, oldest, message_expiry, earlier_losses, last_id };
        site.send(count);
        site
    }

    fn log(&mut self) -> &mut Vec<u128> {
        &mut self.world.topics.get_mut("s/a").unwrap()[0]
    }

    fn send(&mut self, count: u32) {
        let ids = self.last_id + 1..=self.last_id + u128::from(count);
        self.last_id = *ids.end();
        self.world.batch(&ids.map(|id| (id, "a")).collect::<Vec<_>>());
        self.run();
    }

    fn delete(&mut self) {
        self.world.topics.remove("s/a");
        self.world.created_at += 1;
    }

    fn recreate(&mut self) {
        self.delete();
        self.world.topics.insert("s/a".into(), vec![Vec::new()]);
    }

    fn run(&mut self) {
        while let Some(ask) = self.world.producer.next(self.world.now) {
            self.world.producer.allow_for_followers(|| false);
            let mut reply = match ask.request {
                Request::Poll { from, .. } => self.poll(from),
                request => self.world.answer_to(&request),
            };
            if let Ok(Reply::Topic(Some(info))) = &mut reply {
                let end = self.log().len() as u64;
                let created_at = info.created_at;
                let current_offset = end.saturating_sub(1);
                let messages_count = end - self.oldest;
                let row = PartitionInfo { id: 0, created_at, current_offset, messages_count };
                info.partitions = vec![row];
                info.message_expiry = self.message_expiry;
            }
            let World { producer, now, rng, .. } = &mut self.world;
            producer.answer(*now, ask.token, reply, rng);
            producer.update_saved_topics(*now, &mut self.saved_topics);
        }
    }

    fn poll(&self, from: PollFrom) -> Result<Reply, Failure> {
        let log = &self.world.topics.get("s/a").ok_or(Failure::Refused(20))?[0];
        let offset = self.oldest.max(if let PollFrom::Offset(offset) = from { offset } else { 0 });
        let record = log.get(offset as usize).map(|id| {
            let mut batch = BatchBuilder::default();
            assert!(batch.add(*id, 1, usize::MAX, copy_of(b"payload", b"")).is_ok());
            batch.seal().unwrap().stored(0, offset, 0)
        });
        let count = record.is_some().into();
        let records = record.unwrap_or_default();
        let current_offset = (log.len() as u64).saturating_sub(1);
        Ok(Reply::Polled(Polled { partition: 0, current_offset, count, records }))
    }

    fn wait(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.world.now = self.world.now + Duration::from_secs(1);
            self.world.producer.handle_timeout(self.world.now);
            self.run();
        }
    }

    fn restart(&mut self) {
        let now = Now { mono: self.world.now, wall: UnixMicros(1 << 40) };
        let tails = self.world.producer.tails_to_save(now, true);
        self.earlier_losses += self.world.producer.counters().lost_tails;
        let World { producer, bound, .. } = World::new(&routed_with("require_durable = 'warn'"));
        self.world.producer = producer;
        self.world.bound = bound;
        self.world.producer.restore_tails(now, &tails, &self.saved_topics);
    }

    /// The losses of all runs, once the checks have had time to finish and a message has followed.
    fn losses(mut self) -> u64 {
        self.wait(90);
        self.send(1);
        self.wait(90);
        assert!(self.world.producer.is_empty());
        self.earlier_losses + self.world.producer.counters().lost_tails
    }
}

#[test]
fn a_topic_that_is_deleted_while_the_daemon_is_connected_is_no_loss_later() {
    type Step = fn(&mut Site);
    let deletions: [(&str, Step); 4] = [
        ("deleted, idle", |site| (site.delete(), site.wait(3)).1),
        ("deleted, busy", |site| (site.delete(), site.send(2), site.wait(3)).1),
        ("recreated, idle", |site| (site.recreate(), site.wait(3)).1),
        ("recreated, busy", |site| (site.recreate(), site.send(2)).1),
    ];
    let sequels: [(&str, Step); 3] = [
        ("nothing", |_| {}),
        ("a restart", Site::restart),
        ("a lost connection", |site| site.world.producer.handle_disconnect()),
    ];
    for (first, delete_first) in deletions {
        for (second, delete_second) in deletions {
            for (sequel, follow) in sequels {
                let mut site = Site::new(3);
                delete_first(&mut site);
                delete_second(&mut site);
                follow(&mut site);
                assert_eq!(site.losses(), 0, "{first}; {second}; {sequel}");
            }
        }
    }
}

#[test]
fn a_deleted_topic_is_created_only_for_a_message_and_has_nothing_to_lose_until_then() {
    let mut site = Site::new(3);
    site.delete();
    site.wait(10);
    assert!(site.world.topics.is_empty() && site.saved_topics.is_empty());
    site.world.producer.handle_disconnect();
    site.recreate();
    assert_eq!(site.losses(), 0);
}

#[test]
fn a_topic_that_is_missing_after_a_lost_connection_is_a_loss_only_if_it_stays_away() {
    for returns in [true, false] {
        let mut site = Site::new(3);
        site.world.producer.handle_disconnect();
        let topics = std::mem::take(&mut site.world.topics);
        site.wait(5);
        if returns {
            site.world.topics = topics;
        } else {
            site.recreate();
        }
        assert_eq!(site.losses(), u64::from(!returns));
    }
}

#[test]
fn what_a_recreated_topic_loses_is_reported() {
    let crashes: [fn(&mut Site); 2] = [|site| site.log().truncate(1), Site::recreate];
    for crash in crashes {
        for restarts in [false, true] {
            let mut site = Site::new(3);
            site.recreate();
            site.send(2);
            crash(&mut site);
            if restarts {
                site.restart();
            } else {
                site.world.producer.handle_disconnect();
            }
            assert_eq!(site.losses(), 1, "restarts: {restarts}");
        }
    }
}

#[test]
fn what_retention_has_removed_is_no_loss_after_its_limit_is_raised() {
    // Each row has the numbers of own and of other messages, and whether the last one remains.
    for (own, others, keeps_last) in [(3, 0, false), (1, 0, false), (3, 40_000, true)] {
        for is_stopped in [false, true] {
            let mut site = Site::new(own);
            site.log().extend(std::iter::repeat_n(0, others));
            site.wait(3);
            if is_stopped {
                site.restart();
            }
            site.message_expiry = 1;
            site.oldest = site.log().len() as u64 - u64::from(keeps_last);
            site.wait(5);
            site.message_expiry = 0;
            site.restart();
            assert_eq!(site.losses(), 0, "{own} and {others}, stopped: {is_stopped}");
        }
    }
}

#[test]
fn a_partition_that_was_emptied_unseen_is_a_loss_only_if_the_next_ack_skips_offsets() {
    for skipped in [0, 65_536] {
        let mut site = Site::new(3);
        site.restart();
        site.oldest = 3;
        site.wait(90);
        assert_eq!((site.world.producer.counters().lost_tails, site.world.reasons()), (0, vec![]));
        site.log().extend(std::iter::repeat_n(0, skipped));
        site.oldest += skipped as u64;
        assert_eq!(site.losses(), u64::from(skipped > 0));
    }
}
