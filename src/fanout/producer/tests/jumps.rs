//! Offsets that jump ahead: after a crash with or without a loss, or past another producer.

use super::*;
use crate::iggy_wire::{BatchBuilder, PollFrom, Polled};
use crate::time::UnixMicros;

const NEXT: u64 = 65_537;
const HOUR: Duration = Duration::from_secs(3600);

/// A server that has acked offsets 0 to 2, and confirms the next send at [`NEXT`].
struct Crashed {
    world: World,
    /// The offsets that it holds.
    offsets: Vec<u64>,
    /// `message_expiry` and `max_topic_size`.
    retention: (u64, u64),
    /// The last offset that its polls report.
    current_offset: u64,
    polls: usize,
}

impl Crashed {
    fn new(survivors: &[u64]) -> Crashed {
        let mut world = World::new(&routed(""));
        world.batch(&[(1, "a"), (2, "a"), (3, "a")]);
        world.run();
        world.now = world.now + HOUR;
        world.producer.handle_disconnect();
        world.batch(&[(4, "a")]);
        let offsets = [survivors, &[NEXT]].concat();
        Crashed { world, offsets, retention: (0, 0), current_offset: NEXT, polls: 0 }
    }

    /// Answers what is due. Returns the lost tails that were counted.
    fn run(&mut self) -> u64 {
        while let Some(ask) = self.world.producer.next(self.world.now) {
            self.world.producer.allow_for_followers(|| false);
            let reply = match ask.request {
                Request::Send { .. } => Reply::Sent { base_offset: Some(NEXT) },
                Request::Poll { from, .. } => self.poll(from),
                _ => {
                    let (message_expiry, max_size) = self.retention;
                    Reply::Topic(Some(TopicInfo { message_expiry, max_size, ..self.world.info(1) }))
                }
            };
            self.world.producer.answer(self.world.now, ask.token, Ok(reply), &mut self.world.rng);
        }
        self.world.producer.counters().lost_tails
    }

    fn poll(&mut self, from: PollFrom) -> Reply {
        self.polls += 1;
        let from = if let PollFrom::Offset(offset) = from { offset } else { 0 };
        let mut batch = BatchBuilder::default();
        let id = if from == NEXT { 4 } else { 1 };
        assert!(batch.add(id, 1, usize::MAX, copy_of(b"payload", b"")).is_ok());
        let found = self.offsets.iter().find(|offset| **offset >= from);
        let records = found.map(|at| batch.seal().unwrap().stored(0, *at, 0)).unwrap_or_default();
        let count = found.is_some().into();
        Reply::Polled(Polled { partition: 0, current_offset: self.current_offset, count, records })
    }
}

#[test]
fn a_hole_is_a_lost_tail_only_if_the_last_acked_message_is_gone() {
    for (survivors, lost) in [(&[0, 1, 2][..], 0), (&[2], 0), (&[0, 1], 1), (&[], 1)] {
        let mut crashed = Crashed::new(survivors);
        assert_eq!(crashed.run(), lost, "{survivors:?}");
        assert_eq!(crashed.world.reasons().len() as u64, lost);
        assert_eq!(crashed.world.told().contains("from offset 2 to 65537"), lost == 1);
        assert_eq!(crashed.world.producer.complete(), 2, "nothing stops");
    }
}

#[test]
fn what_retention_may_have_removed_is_logged_and_not_counted() {
    let hour = HOUR.as_micros() as u64;
    for (retention, survivors, lost) in [
        ((hour, 0), &[][..], 0),
        ((hour, 0), &[0], 1),
        ((2 * hour, u64::MAX), &[], 1),
        ((u64::MAX, 1 << 30), &[], 0),
        ((u64::MAX, 1 << 40), &[], 1),
    ] {
        let mut crashed = Crashed { retention, ..Crashed::new(survivors) };
        assert_eq!(crashed.run(), lost, "{retention:?} {survivors:?}");
        assert_eq!(crashed.world.told().contains("retention may have"), lost == 0);
    }
}

#[test]
fn an_empty_poll_proves_nothing_and_is_repeated_later() {
    let mut crashed = Crashed { offsets: Vec::new(), ..Crashed::new(&[]) };
    assert_eq!((crashed.run(), crashed.polls), (0, 1));
    crashed.offsets = vec![0, NEXT];
    assert_eq!(crashed.run_for(1), 1);
}

#[test]
fn another_producer_causes_no_polls() {
    let mut world = World::new(&routed(""));
    for id in 1..=3 {
        world.batch(&[(id, "a")]);
        // This world panics at a poll.
        world.run();
        world.topics.get_mut("s/a").unwrap()[0].push(100 + id);
    }
    assert_eq!(world.ids("s/a"), [1, 101, 2, 102, 3, 103]);
}

impl Crashed {
    /// Replaces the producer by a new one that has only the saved state, `downtime` later.
    fn restart_daemon(&mut self, downtime: Duration) {
        let world = &mut self.world;
        let at = |mono, wall: Duration| Now { mono, wall: UnixMicros(wall.as_micros() as u64) };
        let saved = world.producer.tails_to_save(at(world.now, 2 * HOUR), true);
        let topics = [(TopicName::new("s", "a"), world.created_at)].into();
        let fresh = World::new(&routed(""));
        world.producer = fresh.producer;
        world.bound = fresh.bound;
        world.producer.restore_tails(at(world.now, 2 * HOUR + downtime), &saved, &topics);
    }

    /// Runs the checks for `seconds`. Returns the lost tails that were counted.
    fn run_for(&mut self, seconds: u32) -> u64 {
        for _ in 0..seconds {
            self.world.now = self.world.now + Duration::from_secs(1);
            self.world.producer.handle_timeout(self.world.now);
            self.run();
        }
        self.run()
    }
}

#[test]
fn a_lost_tail_is_found_after_a_restart_of_the_daemon_without_a_further_message() {
    for (survivors, lost) in [(&[0, 1, 2][..], 0), (&[0, 1], 1), (&[], 1)] {
        let mut crashed = Crashed::new(survivors);
        // The second restart comes before the first one has checked anything.
        crashed.restart_daemon(HOUR);
        crashed.restart_daemon(HOUR);
        assert_eq!(crashed.run_for(10), lost, "{survivors:?}");
        assert_eq!(crashed.world.reasons().len() as u64, lost);
        assert_eq!(crashed.world.told().contains("acked at offset 2"), lost == 1);
        assert_eq!(crashed.world.producer.outcomes.count(MessageOutcome::Lost), lost);
        crashed.world.batch(&[(5, "a")]);
        assert_eq!(crashed.run(), lost, "a loss is reported once");
    }
}

#[test]
fn what_expired_while_the_daemon_was_stopped_is_no_loss() {
    let retention = (3 * HOUR.as_micros() as u64, 0);
    for (downtime, lost) in [(HOUR, 1), (2 * HOUR, 0)] {
        let mut crashed = Crashed { retention, ..Crashed::new(&[]) };
        crashed.restart_daemon(downtime);
        assert_eq!(crashed.run_for(5), lost);
    }
}

#[test]
fn a_partition_that_retention_has_emptied_is_no_loss_if_the_lookup_lacks_its_offsets() {
    for (expiry, lost) in [(HOUR, 0), (24 * HOUR, 1)] {
        let retention = (expiry.as_micros() as u64, 0);
        let mut crashed = Crashed { offsets: Vec::new(), retention, ..Crashed::new(&[]) };
        crashed.restart_daemon(HOUR);
        assert_eq!(crashed.run_for(90), lost, "{expiry:?}");
    }
}

#[test]
fn an_offset_of_an_earlier_run_that_is_given_out_again_is_a_loss() {
    let mut crashed = Crashed::new(&[]);
    crashed.restart_daemon(HOUR);
    let world = &mut crashed.world;
    world.topics.get_mut("s/a").unwrap()[0].truncate(1);
    world.batch(&[(5, "a")]);
    world.run();
    assert!(world.told().contains("gave out offset 1, at least 3 was expected"));
    assert_eq!(world.producer.outcomes.count(MessageOutcome::Lost), 2);
}

#[test]
fn an_ack_that_cannot_be_read_back_is_shown_at_once_and_counted_after_a_minute() {
    let mut crashed = Crashed { offsets: vec![0, 1, 2], ..Crashed::new(&[]) };
    assert_eq!(crashed.run_for(10), 0);
    assert_eq!(crashed.world.reasons(), [("destination_lost_tail", "s/a".to_owned())]);
    assert_eq!(crashed.run_for(60), 1);
    assert!(
        crashed.world.told().contains("does not return the message that it acked at offset 65537")
    );
}

#[test]
fn every_acked_offset_above_the_end_of_a_shortened_log_counts_as_lost() {
    let mut crashed = Crashed { offsets: vec![0], current_offset: 0, ..Crashed::new(&[]) };
    crashed.restart_daemon(HOUR);
    assert_eq!(crashed.run_for(90), 1);
    assert!(crashed.world.told().contains("at least the offsets 1 to 2"));
    assert_eq!(crashed.world.producer.outcomes.count(MessageOutcome::Lost), 2);
}

#[test]
fn a_server_that_looks_empty_while_it_starts_has_lost_nothing() {
    let mut crashed = Crashed { offsets: Vec::new(), ..Crashed::new(&[]) };
    crashed.restart_daemon(HOUR);
    assert_eq!(crashed.run_for(30), 0);
    crashed.offsets = vec![0, 1, 2];
    assert_eq!((crashed.run_for(60), crashed.world.reasons()), (0, vec![]));
}
