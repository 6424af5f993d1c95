//! One seed: a small group starts, suffers faults, and must then come to rest.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::command::Command;
use super::host::{Disk, Habits};
use super::oracle;
use super::state::{Config, MIRROR, Position, Upstream};
use super::world::{Troubles, World, home};
use crate::batch::SourceKey;
use crate::coordination::Hold;
use crate::sim::story::Story;

const LEASE: u64 = 2_000;
const HABITS: Habits = Habits { lease: LEASE, save_interval: 400, drain: 200, is_erratic: true };
const FAULTS_FOR: u64 = 6 * LEASE;
/// The mirror's topics, and the variants of a configuration.
const VARIANTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Start,
    Kill,
    KillInAdoption,
    Leave,
    Freeze,
    Partition,
    LossyNetwork,
    BrokenWatch,
    LaggingWatch,
    EtcdRestart,
    Reload,
    ReloadAll,
    Removal,
    NewPartitions,
    Pause,
    Command,
    CommandKilled,
}

impl Fault {
    pub const ALL: [Fault; 17] = [
        Fault::Start,
        Fault::Kill,
        Fault::KillInAdoption,
        Fault::Leave,
        Fault::Freeze,
        Fault::Partition,
        Fault::LossyNetwork,
        Fault::BrokenWatch,
        Fault::LaggingWatch,
        Fault::EtcdRestart,
        Fault::Reload,
        Fault::ReloadAll,
        Fault::Removal,
        Fault::NewPartitions,
        Fault::Pause,
        Fault::Command,
        Fault::CommandKilled,
    ];
}

#[derive(Debug, PartialEq, Eq)]
pub struct Figures {
    pub steps: u64,
    pub revision: i64,
    pub faults: BTreeSet<Fault>,
}

struct Run {
    world: World,
    sources: Vec<SourceKey>,
    command: Option<Command>,
    faults: BTreeSet<Fault>,
}

pub fn run(seed: u64, is_told: bool) -> Figures {
    let mut run = Run::new(seed);
    run.world.story = Story::new(is_told);
    run.begin();
    // Each seed has its own selection, so that some faults meet each other often.
    let mut kinds = Fault::ALL.to_vec();
    kinds.retain(|_| run.world.rng.bool());
    kinds.push(Fault::Start);
    while run.world.now < FAULTS_FOR {
        let World { rng, machines, .. } = &mut run.world;
        let fault = kinds[rng.usize(..kinds.len())];
        let n = rng.usize(..machines.len());
        let pause = if rng.bool() { rng.u64(..20) } else { rng.u64(..LEASE / 3) };
        run.befall(fault, n);
        run.world.run_for(pause);
        run.command.take_if(|command| command.poll(&mut run.world));
    }
    run.come_to_rest();
    Figures { steps: run.world.steps, revision: run.world.etcd.revision(), faults: run.faults }
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = Rng::with_seed(!seed);
        // Every sixteenth seed has more units than a transaction takes.
        let partitions = if seed % 16 == 15 { 70 } else { rng.u32(1..=3) };
        let mut world = World::new(seed, Upstream::new(VARIANTS, partitions), HABITS, false);
        let names = [MIRROR, "capture", "poll"];
        let sources: Vec<SourceKey> =
            names[..rng.usize(1..=3)].iter().map(|it| (*it).into()).collect();
        let config: Config = sources.iter().map(|source| (source.clone(), 0)).collect();
        for n in 0..rng.u64(2..=5) {
            let mut disk = Disk::default();
            for source in sources.iter().filter(|_| rng.u8(..4) == 0) {
                let position = Position { sequence: 100 * n, ..Position::default() }.changed(true);
                let units = world.upstream.units(source, 0).into_iter();
                disk.own.extend(units.map(|unit| (unit, position)));
            }
            let n = world.add_machine(config.clone(), disk);
            world.machines[n].rate = rng.u64(920..=1080);
        }
        Run { world, sources, command: None, faults: BTreeSet::new() }
    }

    /// Most machines start at about the same time. Without a fault, one with state is adopted.
    fn begin(&mut self) {
        let mut with_state = BTreeSet::<SourceKey>::new();
        let is_calm = self.world.rng.bool();
        for n in 0..self.world.machines.len() {
            if self.world.rng.u8(..4) == 0 {
                continue;
            }
            with_state.extend(self.world.machines[n].disk.own.keys().map(|it| it.source.clone()));
            self.befall(Fault::Start, n);
            let is_killed = !is_calm && self.world.rng.bool();
            for _ in 0..self.world.rng.u64(..LEASE / 30) {
                self.world.run_for(1);
                if is_killed && self.world.rng.u8(..4) == 0 {
                    self.befall(Fault::KillInAdoption, n);
                }
            }
        }
        if is_calm {
            self.world.run_for(LEASE / 2);
            for source in with_state {
                let beginning = self.world.oracle.beginnings.get(&source);
                assert_eq!(beginning, Some(&true), "the state of {source} is not adopted");
            }
        }
    }

    fn befall(&mut self, fault: Fault, n: usize) {
        let world = &mut self.world;
        let source = self.sources[world.rng.usize(..self.sources.len())].clone();
        let until = world.now + world.rng.u64(..2 * LEASE);
        let variant = world.rng.usize(..VARIANTS);
        let is_adopting = |source: &SourceKey| {
            oracle::header(&world.etcd, source).is_some_and(|it| it.moving == Some(home(n)))
        };
        let is_adopting = self.sources.iter().any(is_adopting);
        let machine = &mut world.machines[n];
        match (fault, machine.host.is_some()) {
            (Fault::Start, false) => world.start(n),
            (Fault::Kill, true) => world.end(n),
            (Fault::KillInAdoption, true) if is_adopting => world.end(n),
            (Fault::Leave, true) => world.order(n, |host| host.member.leave()),
            (Fault::Freeze, true) => machine.troubles.frozen = until,
            (Fault::Partition, _) => machine.troubles.cut_off = until,
            (Fault::LossyNetwork, _) => machine.troubles.lossy = until + LEASE,
            (Fault::BrokenWatch, _) => machine.troubles.watch_broken = until,
            (Fault::LaggingWatch, _) => machine.troubles.watch_lags = until + LEASE,
            (Fault::EtcdRestart, _) if world.now >= world.etcd_down_until + LEASE => {
                world.etcd_down_until = until;
                world.etcd.restart(until);
            }
            (Fault::Reload, _) => reload(world, n, &source, Some(variant)),
            (Fault::ReloadAll, _) => {
                (0..world.machines.len()).for_each(|n| reload(world, n, &source, Some(variant)));
            }
            (Fault::Removal, _) => reload(world, n, &source, None),
            (Fault::NewPartitions, _) => world.upstream.partitions += 1,
            (Fault::Pause, true) => {
                let hold = if variant == 0 { Hold::None } else { Hold::Paused };
                world.order(n, |host| host.want_hold(&source, hold));
            }
            (Fault::Command, _) if self.command.is_none() => {
                let Some(command) = Command::lock(world, &source) else { return };
                self.command = Some(command);
            }
            (Fault::CommandKilled, _) if self.command.is_some() => self.command = None,
            _ => return,
        }
        world.story.tell(|| format!("{fault:?}: {}, {source} {variant}, until {until}", home(n)));
        self.faults.insert(fault);
    }

    fn come_to_rest(&mut self) {
        let world = &mut self.world;
        world.story.tell(|| "the faults end".into());
        let variant = world.rng.usize(..VARIANTS);
        let machines = 0..world.machines.len();
        for n in machines.clone() {
            world.machines[n].troubles = Troubles::default();
            self.sources.iter().for_each(|source| reload(world, n, source, Some(variant)));
        }
        // Late requests arrive, leaving members leave, and the leases of the dead expire.
        world.upstream.is_busy = world.rng.u8(..4) == 0;
        world.run_for(world.etcd_down_until.saturating_sub(world.now) + 3 * LEASE);
        for n in machines {
            if world.machines[n].host.is_none() {
                world.start(n);
            }
        }
        let units = self.sources.iter().flat_map(|source| world.upstream.units(source, variant));
        let units: BTreeSet<_> = units.collect();
        if world.run_until(2 * LEASE, |world| world.is_balanced(units.len())).is_none() {
            let loads: Vec<_> = world.hosts().map(|it| (it.feeds.len(), it.saves.len())).collect();
            panic!("no balance of {} units; the loads and waiting saves: {loads:?}", units.len());
        }
        world.upstream.is_busy = false;
        // Progress is written at its pace.
        world.run_for(LEASE + 50 * units.len() as u64);
        let before = world.etcd.load.transactions;
        world.run_for(LEASE);
        assert_eq!(world.etcd.load.transactions, before, "transactions go on at rest");
        assert!(world.is_balanced(units.len()), "the balance does not last");
        for host in world.hosts() {
            assert_eq!(host.member.problem(), None);
            for (unit, position) in &host.feeds {
                assert!(units.contains(unit), "{unit} runs and is not configured");
                assert_eq!(oracle::stored(&world.etcd, unit), Some(*position), "{unit} at rest");
            }
            for source in &self.sources {
                let hold = oracle::header(&world.etcd, source).map(|header| header.hold);
                assert_eq!(host.sources.get(source).map(|it| it.hold.clone()), hold, "{source}");
            }
        }
    }
}

/// Changes or removes a source in a machine's configuration.
fn reload(world: &mut World, n: usize, source: &SourceKey, variant: Option<usize>) {
    let config = &mut world.machines[n].config;
    config.remove(source);
    config.extend(variant.map(|variant| (source.clone(), variant)));
    let config = config.clone();
    world.order(n, |host| host.config = config);
}
