//! The simulator's faults. Each has a name, so that coverage can be counted by feed state.
//!
//! A fault of a single request is armed here and fires when such a request arrives. Other faults
//! take effect at once, and some last until they are repaired.

use std::mem::replace;
use std::time::Duration;

use crate::batch::TopicName;
use crate::iggy_wire::Request;
use crate::loopback::{AppliedFault, EvictionReason, Fault as Named, Op, Scope, Times};
use crate::status::reason;

use crate::sim::agenda::Due;
use crate::sim::coverage::Reach;
use crate::sim::disk::{Fault as FileFault, Trouble};
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Topic, WEST};
use crate::sim::shadow::Line;
use crate::sim::workload;
use crate::sim::world::World;

macro_rules! faults {
    ($($name:ident,)*) => {
        /// A named fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault { $($name,)* }

        impl Fault {
            pub const ALL: &[Fault] = &[$(Fault::$name,)*];
        }
    };
}

faults! {
    SendDropped,
    SendAnswerLost,
    SendAnswerEmpty,
    SendRefused,
    SendLate,
    SendSlow,
    PollUnanswered,
    PollDamaged,
    PollElsewhere,
    PollRefused,
    PollSlow,
    PollCut,
    StrayReply,
    LookUnanswered,
    QuestionUnanswered,
    Evicted,
    UpstreamCut,
    UpstreamAway,
    UpstreamMute,
    UpstreamStarts,
    UpstreamRetention,
    UpstreamForks,
    UpstreamSkips,
    UpstreamAnew,
    PartitionsAdded,
    DestinationCut,
    DestinationAway,
    DestinationMute,
    DestinationStarts,
    DestinationLosesTail,
    DestinationSkips,
    DestinationRetention,
    DestinationAnew,
    ForeignWriter,
    NodeAway,
    LeaderMoves,
    NodeLags,
    NodeMisnames,
    PrimaryMoves,
    SessionsExpire,
    SendsHeld,
    SyncFails,
    FileFails,
    DiskFull,
    DiskSlow,
    StateDamaged,
    DatabaseStops,
    DatabaseDies,
    DatabasePromoted,
    DatabaseAnother,
    SessionLost,
    SessionMute,
    SessionEnded,
    SlotTaken,
    SlotLost,
    SlotDropped,
    Killed,
    PowerLost,
    StoppedInOrder,
    Paused,
}

impl Fault {
    /// The name of what a broker did to a request.
    pub fn of(cluster: usize, applied: &AppliedFault) -> Fault {
        match (applied.op, applied.fault) {
            (_, Named::StrayReply) => Fault::StrayReply,
            (_, Named::Evict(_)) => Fault::Evicted,
            (Op::Send, Named::DropRequest) => Fault::SendDropped,
            (Op::Send, Named::EmptyConfirmation) => Fault::SendAnswerEmpty,
            (Op::Send, Named::Reject { .. }) => Fault::SendRefused,
            (Op::Send, Named::LateAppend { .. }) => Fault::SendLate,
            (Op::Send, Named::Slow(_)) => Fault::SendSlow,
            (Op::Send, _) => Fault::SendAnswerLost,
            (Op::Poll, _) if cluster == WEST => Fault::LookUnanswered,
            (Op::Poll, Named::CorruptRecord { .. } | Named::CorruptChecksum) => Fault::PollDamaged,
            (Op::Poll, Named::WrongRange { .. }) => Fault::PollElsewhere,
            (Op::Poll, Named::Reject { .. }) => Fault::PollRefused,
            (Op::Poll, Named::Slow(_)) => Fault::PollSlow,
            (Op::Poll, Named::CutMidFrame { .. }) => Fault::PollCut,
            (Op::Poll, _) => Fault::PollUnanswered,
            _ => Fault::QuestionUnanswered,
        }
    }

    /// Whether the fault needs a running daemon.
    pub fn needs_a_daemon(self) -> bool {
        use Fault::*;
        matches!(self, Killed | StateDamaged | StoppedInOrder | Paused)
    }

    /// Whether the fault waits for a matching request.
    pub fn is_about_requests(self) -> bool {
        (Fault::SendDropped..=Fault::Evicted).contains(&self)
    }

    pub fn is_of_a_database(self) -> bool {
        (Fault::DatabaseStops..=Fault::SlotDropped).contains(&self)
    }

    /// The broker rule for a fault of single requests.
    fn named(self, rng: &mut fastrand::Rng) -> Option<(usize, Named, Scope)> {
        let millis = |rng: &mut fastrand::Rng, most| Duration::from_millis(rng.u64(1..most));
        let send = |named| (WEST, named, Scope::sends());
        let poll = |named| (EAST, named, Scope::polls());
        Some(match self {
            Fault::SendDropped => send(Named::DropRequest),
            Fault::SendAnswerLost => send(Named::DropReply),
            Fault::SendAnswerEmpty => send(Named::EmptyConfirmation),
            Fault::SendRefused if rng.bool() => send(Named::Reject { code: 58, applied: false }),
            Fault::SendRefused => send(Named::Reject { code: 57, applied: rng.bool() }),
            Fault::SendLate => send(Named::LateAppend { after: millis(rng, SETTLE) }),
            Fault::SendSlow => send(Named::Slow(millis(rng, 3000))),
            Fault::PollUnanswered => poll(Named::DropReply),
            Fault::PollDamaged if rng.bool() => poll(Named::CorruptChecksum),
            Fault::PollDamaged => poll(Named::CorruptRecord { offset: rng.u64(0..300) }),
            Fault::PollElsewhere => poll(Named::WrongRange { from: rng.u64(0..300) }),
            Fault::PollRefused => poll(Named::Reject { code: 58, applied: false }),
            Fault::PollSlow => poll(Named::Slow(millis(rng, 3000))),
            Fault::PollCut => poll(Named::CutMidFrame { after: 100 }),
            Fault::StrayReply => (rng.usize(0..2), Named::StrayReply, Scope::any()),
            Fault::LookUnanswered => (WEST, Named::DropReply, Scope::polls()),
            Fault::QuestionUnanswered => {
                let lost = [Named::DropReply, Named::DropRequest][rng.usize(0..2)];
                (rng.usize(0..2), lost, [Scope::others(), Scope::logins()][rng.usize(0..2)].clone())
            }
            Fault::Evicted => {
                (rng.usize(0..2), Named::Evict(EvictionReason::NoSession), Scope::any())
            }
            _ => return None,
        })
    }
}

/// The scope that a broker's applied fault affected.
pub fn reach_of(cluster: usize, applied: &AppliedFault) -> Reach {
    match &applied.place {
        Some((stream, topic, number)) => Reach::Partition(TopicName::new(stream, topic), *number),
        None => users_of(cluster),
    }
}

pub fn users_of(cluster: usize) -> Reach {
    if cluster == EAST { Reach::Mirrors } else { Reach::All }
}

/// Least time that `settle` gives a lost request, milliseconds.
pub const SETTLE: u64 = 500;

/// Clears all lasting faults.
pub fn mend(world: &mut World) {
    for cluster in &mut world.clusters {
        cluster.core.faults().clear_all();
        cluster.core.starting_until(0);
        // Only a minority goes on lagging, because a commit needs a majority.
        let minority = cluster.nodes.len() / 2;
        let lagging = cluster.nodes.iter_mut().enumerate().filter(|(_, node)| node.lags);
        for (number, node) in lagging.skip(minority) {
            node.lags = false;
            cluster.core.nodes().set_lag(number, 0);
        }
        (0..cluster.nodes.len()).for_each(|node| cluster.core.nodes().set_named(node, None));
        cluster.mute = false;
        cluster.nodes.iter_mut().for_each(|node| node.up = true);
    }
    world.disk.mend();
}

impl Sim {
    /// Applies `fault`, now or at the next matching request.
    pub fn strike(&mut self, fault: Fault) {
        let rng = &mut self.rng;
        if let Some((cluster, named, scope)) = fault.named(rng) {
            // Three unanswered sends of one message are a verdict, not a fault, and so is a message
            // that is damaged twice. A log that twice shows no message before one begins there.
            let is_believed = matches!(fault, Fault::PollDamaged | Fault::PollElsewhere);
            let times = if is_believed { 1 } else { 2 };
            self.world.story.tell(|| format!("the next {scope:?} meets {named:?}"));
            let faults = self.world.clusters[cluster].core.faults();
            faults.clear_all();
            faults.set(named, scope, Times::Next(rng.u32(1..=times)));
            return;
        }
        self.world.story.tell(|| format!("{fault:?}"));
        let met = self.met();
        if let Some(reach) = self.befall(fault) {
            self.note(fault, &reach, met);
        }
        self.world.clusters[WEST].depose_failed_nodes();
    }

    /// Applies a fault and returns its scope; `None` if it has had no effect yet.
    fn befall(&mut self, fault: Fault) -> Option<Reach> {
        match fault {
            Fault::UpstreamCut => self.cut(EAST),
            Fault::DestinationCut => self.cut(WEST),
            Fault::UpstreamAway => self.away(EAST),
            Fault::DestinationAway => self.away(WEST),
            Fault::UpstreamMute => self.mute(EAST),
            Fault::DestinationMute => self.mute(WEST),
            Fault::UpstreamStarts => Some(self.starts(EAST)),
            Fault::DestinationStarts => Some(self.starts(WEST)),
            Fault::UpstreamRetention => self.retention(),
            Fault::DestinationRetention => self.destination_retention(),
            Fault::ForeignWriter => self.write_foreign(),
            Fault::UpstreamForks => self.fork(),
            Fault::UpstreamSkips => self.upstream_skips(),
            Fault::DestinationSkips => self.destination_skips(),
            Fault::UpstreamAnew => self.make_anew(EAST),
            Fault::DestinationAnew => self.make_anew(WEST),
            Fault::PartitionsAdded => self.add_partition(),
            Fault::DestinationLosesTail => self.lose_tail(),
            Fault::NodeAway | Fault::LeaderMoves | Fault::NodeLags | Fault::NodeMisnames => {
                self.unsettle_nodes(fault).then_some(Reach::All)
            }
            Fault::PrimaryMoves => self.move_primary(),
            Fault::SessionsExpire => self.expire_sessions(),
            Fault::SendsHeld => self.hold_sends(),
            Fault::SyncFails => {
                self.file_fails("sync");
                None
            }
            Fault::FileFails => {
                let steps = ["open", "write", "close", "rename", "sync_dir"];
                let step = steps[self.rng.usize(0..steps.len())];
                self.file_fails(step);
                None
            }
            Fault::DiskFull => (!replace(&mut self.world.disk.full, true)).then_some(Reach::All),
            Fault::DiskSlow => {
                let pace = [20, 200, 1000][self.rng.usize(0..3)];
                (replace(&mut self.world.disk.pace, pace) < pace).then_some(Reach::All)
            }
            Fault::PowerLost if self.daemon.is_none() => {
                self.world.disk.lose_power(&mut self.rng);
                self.world.disk.assert_promises();
                Some(Reach::All)
            }
            Fault::Killed | Fault::PowerLost | Fault::StateDamaged => {
                self.crash(fault).then_some(Reach::All)
            }
            fault if fault.is_of_a_database() => self.captures.strike(&mut self.world, fault),
            Fault::StoppedInOrder => {
                self.stop_in_order();
                Some(Reach::All)
            }
            Fault::Paused => {
                let mut keys = self.sources();
                let one = self.rng.bool().then(|| keys[self.rng.usize(0..keys.len())].clone());
                keys.retain(|key| one.as_ref().is_none_or(|one| one == key));
                keys.iter().for_each(|key| self.pause(key, true));
                Some(one.map_or(Reach::All, Reach::Source))
            }
            _ => unreachable!("{fault:?} is about single requests"),
        }
    }

    pub fn cut(&mut self, cluster: usize) -> Option<Reach> {
        let wires = &mut self.daemon.as_mut()?.wires;
        let is_used = wires.reach(cluster);
        wires.cut(&mut self.world, cluster, None);
        is_used.then(|| users_of(cluster))
    }

    pub fn away(&mut self, cluster: usize) -> Option<Reach> {
        let nodes = &mut self.world.clusters[cluster].nodes;
        let was_there = nodes.iter().any(|node| node.up);
        nodes.iter_mut().for_each(|node| node.up = false);
        self.cut(cluster);
        was_there.then(|| users_of(cluster))
    }

    fn mute(&mut self, cluster: usize) -> Option<Reach> {
        (!replace(&mut self.world.clusters[cluster].mute, true)).then(|| users_of(cluster))
    }

    /// A server restarts and answers for a while as if it held nothing.
    fn starts(&mut self, cluster: usize) -> Reach {
        let until = self.world.agenda.wall() + self.rng.u64(0..GRACE * 1000 / 2);
        self.world.clusters[cluster].core.starting_until(until);
        self.forget_late(cluster);
        self.cut(cluster);
        users_of(cluster)
    }

    /// A crash also ends what was still on its way in.
    pub fn forget_late(&mut self, cluster: usize) {
        self.release_sends(cluster);
        let is_there = |due: &Due| matches!(due, Due::Cluster(due) if due.is_at(cluster));
        self.world.agenda.forget(is_there);
    }

    pub fn any_line(&mut self) -> (usize, Topic) {
        let line = self.rng.usize(0..self.lines.len());
        (line, self.topics[self.lines[line].topic].clone())
    }

    fn retention(&mut self) -> Option<Reach> {
        let (line, topic) = self.any_line();
        let partition = self.lines[line].partition;
        let place = (&*topic.name.stream, &*topic.name.topic);
        let log = self.world.clusters[EAST].log(place, partition)?;
        let before = log.earliest().min(log.end());
        let end = log.stored_end();
        if end < 2 {
            // An empty log says the same as one that lost its only message.
            return None;
        }
        let first = self.rng.u64(before..=end);
        log.retain_from(first);
        self.lines[line].blurred();
        self.lines[line].has_expired = true;
        self.world.story.tell(|| format!("{}/{partition} begins at {first} now", topic.name));
        (log.earliest().min(end) > before).then_some(Reach::Partition(topic.name, partition))
    }

    /// Applies retention at the destination. The shadow keeps the removed messages, because they
    /// were delivered.
    fn destination_retention(&mut self) -> Option<Reach> {
        let (line, topic) = self.any_line();
        let partition = self.lines[line].partition;
        let place = (&*topic.name.stream, &*topic.name.topic);
        let mut gone = self.world.clusters[WEST].read(place, partition);
        let saved_end = self.world.disk.saved_end(&topic.name, partition);
        let log = self.world.clusters[WEST].log(place, partition)?;
        let before = log.earliest();
        let end = log.end();
        // Nothing shows a hole before messages that are gone, or an unsaved sole message.
        let may_empty = end > 0 && ((end > 1 && !self.crashes_often) || saved_end == Some(end));
        let is_emptied = may_empty && end == log.stored_end() && self.rng.bool();
        log.retain_from(if is_emptied { end } else { self.rng.choice(&gone)?.offset });
        let first = log.earliest();
        gone.retain(|found| found.offset < first);
        self.lines[line].expired.extend(gone);
        self.lines[line].has_expiry = true;
        self.lines[line].hides_changes |= is_emptied && saved_end != Some(end);
        if is_emptied && (end == 1 || self.crashes_often) {
            // The removal of a sole message looks like a purge. And the mirror sets the expiry back
            // to upstream's, after which nothing explains a hole.
            self.lines[line].repeats += 1;
            self.lines[line].excuses.insert(reason::DESTINATION_LOST.code);
        }
        // A crash would make segments that were deleted by hand look like a loss.
        if self.crashes_often || self.rng.bool() {
            self.world.clusters[WEST].core.set_message_expiry(place.0, place.1, 1);
        } else {
            self.lines[line].trimmed_by_hand();
        }
        self.world.story.tell(|| format!("{}/{partition} begins at {first} there", topic.name));
        (first > before).then_some(Reach::Partition(topic.name, partition))
    }

    /// Writes a foreign message to the destination. The next copied message reveals it.
    fn write_foreign(&mut self) -> Option<Reach> {
        let (line, Topic { name, .. }) = self.any_line();
        let partition = self.lines[line].partition;
        self.world.clusters[WEST].log((&name.stream, &name.topic), partition)?;
        self.world.story.tell(|| format!("a foreign message in {name}/{partition}"));
        workload::write_foreign(&mut self.world, &name, partition);
        self.lines[line].shared();
        self.write(line, 1);
        Some(Reach::Partition(name, partition))
    }

    /// A crash loses the last messages, and others are written in their place.
    fn fork(&mut self) -> Option<Reach> {
        let (line, topic) = self.any_line();
        let place = (&*topic.name.stream, &*topic.name.topic);
        let partition = self.lines[line].partition;
        let log = self.world.clusters[EAST].log(place, partition)?;
        let before = log.next();
        // What retention has removed was on disk, so a crash does not give out its offsets again.
        log.lose_tail(self.rng.u64(1..10).min(log.messages()));
        let end = log.next();
        self.world.story.tell(|| format!("{}/{partition} ends at {end} upstream", topic.name));
        self.lines[line].upstream_changed();
        self.cut(EAST);
        let count = self.rng.u64(1..20);
        self.write(line, count);
        (end < before).then_some(Reach::Partition(topic.name, partition))
    }

    fn lose_tail(&mut self) -> Option<Reach> {
        let (line, topic) = self.any_line();
        let place = (&*topic.name.stream, &*topic.name.topic);
        let partition = self.lines[line].partition;
        self.forget_late(WEST);
        if self.rng.u8(0..4) == 0 {
            return self.purge(self.lines[line].topic);
        }
        self.cut(WEST);
        let log = self.world.clusters[WEST].log(place, partition)?;
        let before = log.next();
        // What is old enough for retention is on disk, and so is the message behind it.
        let most = log.messages().saturating_sub(u64::from(log.earliest() > 0));
        log.lose_tail(self.rng.u64(1..30).min(most));
        let end = log.next();
        self.world.story.tell(|| format!("{}/{partition} ends at {end} there", topic.name));
        self.lines[line].destination_lost_tail();
        if end == 0 && before > 0 {
            self.lines[line].destination_emptied();
        }
        (end < before).then_some(Reach::Partition(topic.name, partition))
    }

    /// Somebody purges a destination topic. The next batch may land at offset 0, where it is like a
    /// foreign one.
    fn purge(&mut self, topic: usize) -> Option<Reach> {
        let name = self.topics[topic].name.clone();
        self.world.story.tell(|| format!("{name} is purged there"));
        let mut had_messages = false;
        for line in 0..self.lines.len() {
            let partition = self.lines[line].partition;
            let place = (&*name.stream, &*name.topic);
            let log = self.world.clusters[WEST].log(place, partition);
            let Some(log) = log.filter(|_| self.lines[line].topic == topic) else { continue };
            had_messages |= log.end() > 0;
            log.clear();
            self.world.shared.insert((name.clone(), partition));
            self.lines[line].destination_emptied();
            self.lines[line].shared();
        }
        had_messages.then_some(Reach::Topic(name))
    }

    /// Deletes a topic. An upstream topic is recreated at once.
    fn make_anew(&mut self, cluster: usize) -> Option<Reach> {
        let number = self.rng.usize(0..self.topics.len());
        let Topic { name, partitions } = self.topics[number].clone();
        self.forget_late(cluster);
        if !self.world.clusters[cluster].core.forget_topic(&name.stream, &name.topic) {
            return None;
        }
        let of_it = self.lines.iter_mut().filter(|line| line.topic == number);
        match cluster {
            EAST => of_it.for_each(Line::upstream_changed),
            _ => {
                of_it.for_each(Line::destination_replaced);
                self.world.replaced.insert(name.clone(), self.world.agenda.wall());
            }
        }
        let is_made = cluster == EAST || self.rng.bool();
        self.world.story.tell(|| format!("{name} is deleted; made again: {is_made}"));
        if is_made {
            let (stream, topic) = (name.stream.clone(), name.topic.clone());
            let create = Request::CreateTopic { stream, topic, partitions, options: Vec::new() };
            // One creation time on both sides would mean one topic.
            let now = self.world.agenda.wall() + 1 + cluster as u64;
            self.world.clusters[cluster].administer(now, &[create]);
        }
        Some(Reach::Topic(name))
    }

    fn add_partition(&mut self) -> Option<Reach> {
        let number = self.rng.usize(0..self.topics.len());
        let Topic { name, partitions } = &mut self.topics[number];
        if *partitions >= MOST_PARTITIONS {
            return None;
        }
        let (stream, topic) = (name.stream.clone(), name.topic.clone());
        let grow = Request::CreatePartitions { stream, topic, add: 1 };
        let now = self.world.agenda.wall();
        self.world.clusters[EAST].administer(now, &[grow]);
        self.lines.push(Line::new(number, *partitions));
        *partitions += 1;
        Some(Reach::Topic(name.clone()))
    }

    /// Returns false if the fault has no observable effect.
    fn unsettle_nodes(&mut self, fault: Fault) -> bool {
        let cluster = &mut self.world.clusters[WEST];
        let count = cluster.nodes.len();
        let nodes = cluster.core.nodes();
        let node = self.rng.usize(0..count);
        let primary = nodes.primary().unwrap_or(0);
        let follower = (primary + self.rng.usize(1..count.max(2))) % count;
        match fault {
            Fault::LeaderMoves => {
                nodes.set_primary(Some(follower));
                count > 1
            }
            Fault::NodeLags => {
                let lag = self.rng.u64(0..40);
                nodes.set_lag(follower, lag);
                cluster.nodes[follower].lags = lag > 0;
                count > 1 && lag > 0
            }
            Fault::NodeMisnames => {
                nodes.set_named(node, Some(follower));
                count > 1 && cluster.routes
            }
            _ => {
                let was_up = cluster.nodes[node].up;
                self.hide_node(WEST, node);
                was_up
            }
        }
    }

    fn file_fails(&mut self, step: &'static str) {
        let errno = [libc::EIO, libc::ENOSPC][self.rng.usize(0..2)];
        // A file that failed to open is not open, nor is a failed sync half a sync.
        let may_happen = !matches!(step, "open" | "sync") && self.rng.bool();
        let fault =
            if may_happen { FileFault::HappensAndFails(errno) } else { FileFault::Fails(errno) };
        self.world.disk.trouble.push(Trouble { step, fault });
        // Paused and restarting feeds rarely save, so chance alone would never apply this fault to
        // them.
        let key = self.sources().swap_remove(0);
        match (self.rng.u8(0..8), &mut self.daemon) {
            (0, _) => self.pause(&key, true),
            (1, Some(daemon)) => daemon.control.restart(&mut self.world, &key),
            _ => {}
        }
    }
}

/// `reset_grace`, milliseconds.
pub const GRACE: u64 = 5000;
pub const MOST_PARTITIONS: u32 = 4;
