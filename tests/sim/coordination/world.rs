//! Virtual time, the machines of a group, and the network between them and etcd.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::etcd::Etcd;
use super::host::{Act, Disk, Habits, Host};
use super::oracle::{self, Oracle};
use super::state::{Config, Upstream};
use crate::coordination::store::{LeaseId, Reply, Request, Update};
use crate::coordination::{Key, Unit, View};
use crate::sim::story::Story;
use crate::time::Millis;

/// etcd applies one transaction at a time, in 1 ms and 1 ms more for this many writes.
const WRITES_PER_MS: u64 = 10;

/// A process: its machine, and how many have run there before.
type Process = (usize, u64);

enum Event {
    /// A request reaches etcd, from the member with this lease. The process waits until this time.
    Arrival(Process, Option<LeaseId>, Request, u64),
    Reply(Process, Reply),
    Wake(usize),
    Watch(usize),
}

/// The times until which a machine's faults last.
#[derive(Clone, Copy, Default)]
pub struct Troubles {
    pub frozen: u64,
    pub cut_off: u64,
    /// Requests and replies are lost, or arrive late.
    pub lossy: u64,
    pub watch_broken: u64,
    /// The watch falls behind without an error.
    pub watch_lags: u64,
}

pub struct Machine {
    pub host: Option<Host>,
    pub config: Config,
    pub disk: Disk,
    pub troubles: Troubles,
    /// The milliseconds that its clock counts in a second.
    pub rate: u64,
    life: u64,
    wake_at: u64,
}

#[derive(Default)]
struct Watch {
    view: View,
    is_open: bool,
    is_scheduled: bool,
}

pub struct World {
    pub now: u64,
    pub rng: Rng,
    pub story: Story,
    pub etcd: Etcd,
    pub etcd_down_until: u64,
    pub upstream: Upstream,
    pub machines: Vec<Machine>,
    pub oracle: Oracle,
    pub habits: Habits,
    pub steps: u64,
    /// One for each machine. A large group has one for all, and is checked only at rest.
    watches: Vec<Watch>,
    is_large: bool,
    etcd_busy_until: u64,
    /// By time, and by the order in which they were planned.
    agenda: BTreeMap<(u64, u64), Event>,
    planned: u64,
}

impl Machine {
    fn clock(&self, now: u64) -> Millis {
        Millis(now * self.rate / 1000)
    }

    /// The host, if its own clock allows it to send.
    pub fn sender(&self, now: u64) -> Option<&Host> {
        self.host.as_ref().filter(|host| self.clock(now) < host.send_until)
    }
}

impl World {
    pub fn new(seed: u64, upstream: Upstream, habits: Habits, is_large: bool) -> World {
        World {
            now: 0,
            rng: Rng::with_seed(seed),
            story: Story::new(false),
            etcd: Etcd::default(),
            etcd_down_until: 0,
            upstream,
            machines: Vec::new(),
            oracle: Oracle::default(),
            habits,
            steps: 0,
            watches: Vec::new(),
            is_large,
            etcd_busy_until: 0,
            agenda: BTreeMap::new(),
            planned: 0,
        }
    }

    pub fn add_machine(&mut self, config: Config, disk: Disk) -> usize {
        let n = self.machines.len();
        self.oracle.homes.insert(home(n), disk.own.clone());
        let host = None;
        let troubles = Troubles::default();
        let rate = 1000;
        self.machines.push(Machine { host, config, disk, troubles, rate, life: 0, wake_at: 0 });
        self.watches.resize_with(self.watch_of(n) + 1, Watch::default);
        n
    }

    pub fn start(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        let config = machine.config.clone();
        let disk = machine.disk.clone();
        machine.host = Some(Host::new(home(n), config, disk, self.habits, self.rng.fork()));
        if !self.is_large {
            self.watches[n].view = View::default();
            self.watches[n].is_open = false;
        }
        self.wake(n, self.now);
    }

    /// The requests of the process stay under way.
    pub fn end(&mut self, n: usize) {
        let machine = &mut self.machines[n];
        if let Some(host) = machine.host.take() {
            machine.disk = host.disk;
            machine.life += 1;
        }
    }

    /// Gives an order to the machine's process, if it has one.
    pub fn order(&mut self, n: usize, order: impl FnOnce(&mut Host)) {
        if let Some(host) = &mut self.machines[n].host {
            order(host);
            self.wake(n, self.now);
        }
    }

    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.machines.iter().filter_map(|machine| machine.host.as_ref())
    }

    pub fn senders(&self) -> impl Iterator<Item = &Host> {
        self.machines.iter().filter_map(|machine| machine.sender(self.now))
    }

    /// Whether this many units run, loads differ by at most one, and no save or drain waits.
    pub fn is_balanced(&self, units: usize) -> bool {
        let loads = || self.senders().map(|host| host.feeds.len());
        loads().count() == self.hosts().count()
            && loads().sum::<usize>() == units
            && loads().max() <= loads().min().map(|least| least + 1)
            && self.hosts().all(|host| host.saves.is_empty() && !host.is_draining())
    }

    /// Returns the time that it took, or `None` at the limit.
    pub fn run_until(&mut self, limit: u64, is_done: impl Fn(&World) -> bool) -> Option<u64> {
        let start = self.now;
        while !is_done(self) {
            if self.now >= start + limit {
                return None;
            }
            self.run_for(10);
        }
        Some(self.now - start)
    }

    pub fn run_for(&mut self, time: u64) {
        let end = self.now + time;
        loop {
            self.schedule_watches();
            let next = self.agenda.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
            let expiry = self.etcd.next_expiry().filter(|(at, _)| *at <= next);
            let at = expiry.map_or(next, |(at, _)| at);
            self.now = at.min(end);
            self.story.pass_to(self.now);
            if at > end {
                return;
            }
            self.steps += 1;
            if let Some((_, id)) = expiry {
                self.story.tell(|| format!("lease {id} expires"));
                self.etcd.revoke(id);
            } else if let Some((_, event)) = self.agenda.pop_first() {
                self.handle(event);
            }
            if !self.is_large {
                oracle::check_senders(self.senders());
            }
        }
    }

    fn plan(&mut self, at: u64, event: Event) {
        self.planned += 1;
        self.agenda.insert((at, self.planned), event);
    }

    fn wake(&mut self, n: usize, at: u64) {
        if std::mem::replace(&mut self.machines[n].wake_at, at) != at || at == self.now {
            self.plan(at, Event::Wake(n));
        }
    }

    fn latency(&mut self) -> u64 {
        self.rng.u64(1..=3)
    }

    fn watch_of(&self, n: usize) -> usize {
        if self.is_large { 0 } else { n }
    }

    fn handle(&mut self, event: Event) {
        let (Event::Arrival((n, _), ..)
        | Event::Reply((n, _), _)
        | Event::Wake(n)
        | Event::Watch(n)) = event;
        let Machine { life, wake_at, troubles, .. } = self.machines[n];
        match event {
            Event::Arrival(process, sender, request, timeout_at) => {
                let failure = failure(&request);
                let is_up = self.now >= self.etcd_down_until;
                let back_at = self.now + self.latency();
                let reply = is_up.then(|| self.serve(n, sender, request));
                let is_lost = self.now < troubles.cut_off
                    || self.now < troubles.lossy && self.rng.u8(..4) == 0;
                match reply.filter(|_| !is_lost && back_at <= timeout_at) {
                    Some(reply) => self.plan(back_at, Event::Reply(process, reply)),
                    None => self.plan(timeout_at.max(self.now), Event::Reply(process, failure)),
                }
            }
            Event::Wake(_) if wake_at > self.now => {}
            // A process that thaws finds its events in any order.
            event if self.now < troubles.frozen => {
                let at = troubles.frozen + self.latency();
                self.plan(at, event);
            }
            Event::Reply(process, reply) if process.1 == life => self.reply(n, reply),
            Event::Reply(..) => {}
            Event::Wake(_) => self.turn(n),
            Event::Watch(_) => self.watch(n),
        }
    }

    fn reply(&mut self, n: usize, reply: Reply) {
        let now = self.machines[n].clock(self.now);
        if let Some(host) = &mut self.machines[n].host {
            host.member.handle_reply(now, reply);
            self.notify(n);
        }
    }

    /// A process may take several replies before its next turn.
    fn notify(&mut self, n: usize) {
        if self.habits.is_erratic && self.rng.u8(..4) == 0 {
            let at = self.machines[n].wake_at.clamp(self.now, self.now + 5);
            return self.wake(n, at);
        }
        self.turn(n);
    }

    fn turn(&mut self, n: usize) {
        let view = &self.watches[self.watch_of(n)].view;
        let machine = &mut self.machines[n];
        let now = machine.clock(self.now);
        let rate = machine.rate;
        let Some(host) = &mut machine.host else { return };
        let (acts, next) = host.turn(now, view, &self.upstream);
        let id = host.member.id();
        let may_send = now < host.send_until;
        let has_left = host.member.has_left();
        for act in acts {
            match act {
                Act::Request(request) => self.send(n, id, request),
                _ if self.is_large => {}
                Act::Started(unit, position) => {
                    self.story.tell(|| format!("{} starts {unit} at {position:?}", home(n)));
                    let is_latest = oracle::stored(&self.etcd, &unit) == Some(position);
                    assert!(is_latest || !may_send, "{unit} starts from an old record");
                }
                Act::Confirmed(entries) => {
                    self.oracle.check_confirmed(&self.etcd, id, &entries);
                }
            }
        }
        self.wake(n, (next.0 * 1000).div_ceil(rate));
        if has_left {
            self.story.tell(|| format!("{} has left", home(n)));
            self.end(n);
        }
    }

    fn send(&mut self, n: usize, sender: Option<LeaseId>, request: Request) {
        let Machine { life, troubles, .. } = self.machines[n];
        let lease = self.habits.lease;
        let mut at = self.now + self.latency();
        let timeout_at = self.now + lease / 4;
        if self.now < troubles.cut_off || self.now < troubles.lossy && self.rng.u8(..3) == 0 {
            self.plan(timeout_at, Event::Reply((n, life), failure(&request)));
            if self.rng.bool() {
                // No process waits for the request any longer.
                let at = timeout_at + self.rng.u64(..2 * lease);
                self.plan(at, Event::Arrival((n, u64::MAX), sender, request, 0));
            }
            return;
        }
        if let Request::Commit(txn) = &request {
            at = at.max(self.etcd_busy_until) + 1 + txn.writes.len() as u64 / WRITES_PER_MS;
            self.etcd_busy_until = at;
        }
        self.plan(at, Event::Arrival((n, life), sender, request, timeout_at));
    }

    fn serve(&mut self, n: usize, sender: Option<LeaseId>, request: Request) -> Reply {
        match request {
            Request::Grant(_) => {
                let id = LeaseId(self.rng.i64(1..));
                self.story.tell(|| format!("{} gets lease {id}", home(n)));
                self.etcd.grant(self.now, id, self.habits.lease);
                Reply::Granted(Ok(id))
            }
            Request::Renew(id) => Reply::Renewed(id, Ok(self.etcd.renew(self.now, id))),
            Request::Revoke(id) => {
                self.story.tell(|| format!("{} revokes lease {id}", home(n)));
                self.etcd.revoke(id);
                Reply::Revoked(Ok(()))
            }
            Request::Commit(txn) => {
                let holds = self.etcd.admit(&txn);
                self.story.tell(|| format!("{} {}: {holds:?}", home(n), super::describe(&txn)));
                if holds == Ok(true) {
                    self.oracle.check_txn(&self.etcd, sender, &txn);
                    self.etcd.write(txn.writes);
                }
                Reply::Committed(holds.map(|holds| holds.then_some(self.etcd.revision())))
            }
        }
    }

    fn schedule_watches(&mut self) {
        for n in 0..self.watches.len() {
            let Watch { view, is_open, is_scheduled } = &mut self.watches[n];
            let has_process = self.is_large || self.machines[n].host.is_some();
            if *is_scheduled || !has_process || *is_open && view.revision == self.etcd.revision() {
                continue;
            }
            *is_scheduled = true;
            let is_retry = self.is_watch_broken(n);
            let lags = self.now < self.machines[n].troubles.watch_lags;
            let lag = if lags { self.rng.u64(..self.habits.lease) } else { 2 * self.latency() };
            self.plan(self.now + lag + if is_retry { 100 } else { 0 }, Event::Watch(n));
        }
    }

    fn is_watch_broken(&self, w: usize) -> bool {
        let Troubles { cut_off, watch_broken, .. } = self.machines[w].troubles;
        self.now < cut_off.max(watch_broken).max(self.etcd_down_until)
    }

    fn watch(&mut self, w: usize) {
        let is_broken = self.is_watch_broken(w);
        let watch_lags = self.machines[w].troubles.watch_lags;
        let watch = &mut self.watches[w];
        let was_open = std::mem::replace(&mut watch.is_open, !is_broken);
        watch.is_scheduled = false;
        if is_broken {
            return self.reply(w, Reply::Watched(Err("the watch is broken".into())));
        }
        let seen = watch.view.revision;
        let latest = self.etcd.revision();
        let last = if self.now < watch_lags { self.rng.i64(seen..=latest) } else { latest };
        let update = if was_open { self.etcd.changes(seen, last) } else { self.etcd.read() };
        let concerned = self.is_large.then(|| concerned(&watch.view, &update));
        let units = watch.view.apply(update);
        for n in if self.is_large { 0..self.machines.len() } else { w..w + 1 } {
            let now = self.machines[n].clock(self.now);
            let Some(host) = &mut self.machines[n].host else { continue };
            let own = concerned.as_ref().map(|concerned| {
                let units = host.member.id().and_then(|id| concerned.get(&id));
                units.into_iter().flatten().cloned().collect::<Vec<Unit>>()
            });
            host.member.handle_update(now, &self.watches[w].view, own.as_ref().unwrap_or(&units));
            self.notify(n);
        }
    }
}

pub fn home(machine: usize) -> String {
    format!("host-{machine}")
}

/// The units that each member gains or loses. A member ignores all others.
fn concerned(view: &View, update: &Update) -> BTreeMap<LeaseId, BTreeSet<Unit>> {
    let mut concerned: BTreeMap<LeaseId, BTreeSet<Unit>> = BTreeMap::new();
    for entry in &update.entries {
        let Key::Owner(unit) = &entry.key else { continue };
        let id = match &entry.value {
            Some(value) => LeaseId::parse(&String::from_utf8_lossy(value)),
            None => view.slot(unit).and_then(|slot| slot.owner).map(|(_, id)| id),
        };
        if let Some(id) = id {
            concerned.entry(id).or_default().insert(unit.clone());
        }
    }
    concerned
}

fn failure(request: &Request) -> Reply {
    let why = "the request has timed out".to_owned();
    match request {
        Request::Grant(_) => Reply::Granted(Err(why)),
        Request::Renew(id) => Reply::Renewed(*id, Err(why)),
        Request::Revoke(_) => Reply::Revoked(Err(why)),
        Request::Commit(_) => Reply::Committed(Err(why)),
    }
}
