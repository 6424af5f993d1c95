//! The simulated operator of captures, who restarts them, accepts gaps and abandons stuck batches.

use crate::pg_wire::Lsn;
use crate::shard::event::Input;
use crate::status::Status;
use crate::status::admin_command::Abandon;
use crate::status::report::RoutedReport;

use crate::sim::control::tell;
use crate::sim::daemon::{Daemon, Shard};
use crate::sim::world::World;

#[derive(Default)]
pub struct Operator {
    /// The numbers of pending admin commands, with their sources.
    orders: Vec<(u64, String)>,
    last: u64,
    /// The daemon is to be started again with `--accept-gap`.
    pub accepts_gap: bool,
}

impl Operator {
    /// Reads the status, and takes one action for each capture that needs it.
    pub fn act(&mut self, world: &mut World, daemon: &mut Daemon, shown: &[RoutedReport]) {
        self.read_answers(world);
        for capture in shown {
            match capture.condition.status {
                Status::Error => self.obey(world, daemon, capture),
                Status::Degraded => self.give_up(world, daemon, capture),
                _ => {}
            }
        }
    }

    /// Follows the advice of a stopped capture.
    fn obey(&mut self, world: &mut World, daemon: &mut Daemon, capture: &RoutedReport) {
        let reason = capture.condition.reason;
        let is_excused = world.postgres.excuses.contains(reason);
        assert!(is_excused, "stopped without a cause: {capture:#?}");
        if reason == "other_system" {
            return daemon.control.restart(world, &capture.source);
        }
        if reason == "slot_lost" {
            world.postgres.slots.remove(&*super::slot(capture).slot);
        }
        self.accepts_gap = true;
    }

    /// Abandons the stuck batches, up to the end that the status shows or all of them.
    fn give_up(&mut self, world: &mut World, daemon: &Daemon, capture: &RoutedReport) {
        let Some(oldest) = super::slot(capture).oldest_pending else { return };
        if capture.condition.reason != "destination_refused" {
            return;
        }
        self.last += 1;
        self.orders.push((self.last, capture.source.to_string()));
        let through = [None, Some(oldest)][world.rng.usize(0..2)];
        let range = Abandon { oldest, through };
        let clock = world.agenda.clock();
        let is_home = |shard: &Shard| {
            shard.pipeline.routed_reports(clock).iter().any(|other| other.id == capture.id)
        };
        let shard = daemon.shards.iter().position(is_home).expect("it is shown");
        let shard = u16::try_from(shard).expect("few shards");
        tell(world, shard, Input::Abandon { feed: capture.id, order: self.last, range });
    }

    /// Checks that an abandon is on disk, with its gap, before it is confirmed.
    fn read_answers(&mut self, world: &mut World) {
        for (order, answer) in std::mem::take(&mut world.answers) {
            let order = self.orders.iter().find(|(number, _)| *number == order);
            let (Some((_, source)), Ok(words)) = (order, answer) else { continue };
            let end = words.rsplit(' ').next().and_then(|end| end.parse().ok());
            let Lsn(end) = end.unwrap_or_else(|| panic!("no position in {words:?}"));
            let entry = world.disk.capture(source).expect("it was saved");
            assert!(entry.end_lsn >= end, "{words}, on disk is {}", Lsn(entry.end_lsn));
            let is_told = entry.gaps.iter().any(|gap| gap.last == end);
            assert!(is_told, "{words}, the gaps are {:?}", entry.gaps);
        }
    }
}
