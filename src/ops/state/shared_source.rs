//! One source's state in etcd, for a command that changes it while the group runs.
//!
//! The command takes the source's lock, at which every member stops the source and writes its last
//! positions. Each write is conditional on that lock. The lock is attached to the command's lease,
//! so the members continue even if the command is killed.

use std::time::{Duration, Instant};

use super::saved::{self, Location, add_records, key_name, locate};
use crate::batch::SourceKey;
use crate::config::{Config, CoordinationPlan, direction};
use crate::control::group::home;
use crate::control::losses;
use crate::control::mirror::held_topics;
use crate::coordination::store::{MAX_BYTES, MAX_OPERATIONS, Revision, Txn, Write};
use crate::coordination::{Header, Hold, Key, View};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::text;
use crate::state_dir::{FileFaults, Pauses};
use crate::statefile::StateFiles;
use crate::workers::etcd::EtcdClient;

/// The pause between two reads while the command waits for others.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer than its lease a key may last.
const EXPIRY_MARGIN: Duration = Duration::from_secs(5);
/// How often a write of the header is tried while members change it.
const MAX_ATTEMPTS: usize = 20;

pub(crate) struct EtcdSource<'a> {
    config: &'a Config,
    plan: &'a CoordinationPlan,
    client: EtcdClient,
    pub key: SourceKey,
    /// The keys as they were last read.
    pub view: View,
    /// The revision of the lock, while this command holds it.
    lock: Option<Revision>,
    /// The header exists only because of the lock, and nothing has been written since.
    is_header_provisional: bool,
}

impl<'a> EtcdSource<'a> {
    /// `None` if the source cannot have state in etcd.
    pub fn connect(config: &'a Config, source: &str) -> Result<Option<Self>, CommandFailure> {
        let plan = config.coordination.as_ref();
        let Some(plan) = plan.filter(|_| !saved::is_always_local(config, source)) else {
            return Ok(None);
        };
        let unreachable = |why: String| saved::unreachable(source, &why);
        let client = EtcdClient::connect(plan).map_err(unreachable)?;
        let key = source.into();
        let view = client.read().map_err(unreachable)?;
        let lock = None;
        let is_header_provisional = false;
        Ok(Some(EtcdSource { config, plan, client, key, view, lock, is_header_provisional }))
    }

    /// `None` if the state is in `state_dir`.
    pub fn open(config: &'a Config, source: &str) -> Result<Option<Self>, CommandFailure> {
        let shared = EtcdSource::connect(config, source)?;
        let local = match shared {
            Some(_) => saved::local_files(config),
            None => Ok(StateFiles::default()),
        };
        let local = local.map_err(|error| (Exit::State, error.to_string()))?;
        match (locate(config, shared.as_ref().map(|it| &it.view), &local, source), shared) {
            (Location::StateDir, _) => Ok(None),
            (Location::Unavailable(failure), None) => Err(failure),
            (_, shared) => Ok(shared),
        }
    }

    /// Fails if etcd does not have the whole state.
    pub fn require_complete(&self) -> Result<(), CommandFailure> {
        match locate(self.config, Some(&self.view), &StateFiles::default(), &self.key) {
            Location::Etcd => Ok(()),
            Location::Unavailable(failure) => Err(failure),
            Location::StateDir => {
                Err((Exit::State, format!("the state of source {:?} has left etcd", self.key)))
            }
        }
    }

    /// Fails if etcd would refuse the writes of this command. It changes nothing.
    pub fn check_access(&self) -> Result<(), CommandFailure> {
        self.client.commit(Txn::trial()).map(drop).map_err(|why| {
            let what = format!("etcd refuses to write the state of source {:?}: {why}", self.key);
            (Exit::Peer, format!("{what}; check its permissions and its space quota"))
        })
    }

    pub fn header(&self) -> Option<&Header> {
        self.view.header(&self.key)
    }

    pub fn files(&self) -> StateFiles {
        let mut files = StateFiles::default();
        add_records(self.plan, &self.view, &self.key, &mut files);
        files
    }

    pub fn name(&self, key: &Key) -> String {
        key_name(self.plan, key)
    }

    pub fn refresh(&mut self) -> Result<(), CommandFailure> {
        self.view = self.client.read().map_err(|why| saved::unreachable(&self.key, &why))?;
        Ok(())
    }

    /// Takes the lock for an edit, and returns when the view has the last positions. A header that
    /// is missing is created as that of a move, so that no member starts on the remains.
    pub fn lock(&mut self, command: &str) -> Result<(), CommandFailure> {
        self.lock_with(command, |this| match this.header() {
            Some(header) => Ok(header.clone()),
            None => this.new_header(command),
        })
    }

    fn new_header(&self, command: &str) -> Result<Header, CommandFailure> {
        let dir = &self.config.daemon.state_dir;
        let faults = FileFaults::default();
        let markers = Pauses::new(dir, &faults);
        let failed = |error| (Exit::State, format!("a marker in {}: {error}", dir.display()));
        let hold = if markers.is_cut_over(&self.key).map_err(failed)? {
            Hold::CutOver(home(dir))
        } else if markers.is_paused(&self.key).map_err(failed)? {
            Hold::Paused
        } else {
            Hold::None
        };
        // Each edit took a revision, so no lost header had this many.
        let edits = self.view.revision.unsigned_abs();
        let topics = held_topics::read(dir, &self.key).map_err(|why| (Exit::State, why))?;
        let direction = direction::saved(dir, &self.key).map_err(|why| (Exit::State, why))?;
        Ok(Header {
            moving: Some(self.holder(command)),
            edits,
            topics,
            hold,
            direction,
            losses: losses::read(dir, &self.key),
            ..Header::default()
        })
    }

    fn holder(&self, command: &str) -> String {
        format!("tidegate {command} at {}", home(&self.config.daemon.state_dir))
    }

    /// Like [`EtcdSource::lock`], with the header that `header` makes of the current keys.
    pub fn lock_with(
        &mut self,
        command: &str,
        header: impl Fn(&Self) -> Result<Header, CommandFailure>,
    ) -> Result<(), CommandFailure> {
        if self.lock.is_some() {
            return Ok(());
        }
        let lease = self.client.lease().map_err(|why| self.refused(&why))?;
        let lock = Key::Lock(self.key.clone());
        for _ in 0..MAX_ATTEMPTS {
            // The lock of a command that was killed lasts until its lease ends.
            self.wait(self.plan.lease + EXPIRY_MARGIN, |this| {
                let holder = this.view.locks.get(&this.key)?;
                Some(format!("the command {holder:?} to end"))
            })?;
            let mut header = header(self)?;
            header.edits = header.edits.wrapping_add(1);
            let mut txn = self.header_txn(Some(&header));
            txn.conditions.push((lock.clone(), 0));
            txn.writes.push(Write::Put(lock.clone(), self.holder(command).into(), Some(lease)));
            self.lock = self.client.commit(txn).map_err(|why| self.refused(&why))?;
            if self.lock.is_some() {
                self.is_header_provisional = !self.view.headers.contains_key(&self.key);
                let limit = self.config.daemon.drain_timeout + self.plan.lease + EXPIRY_MARGIN;
                return self.wait(limit, Self::awaited_owner);
            }
        }
        Err(self.refused("the source's header keeps changing"))
    }

    fn awaited_owner(&self) -> Option<String> {
        let (_, id) = self.view.units_of(&self.key).find_map(|(_, slot)| slot.owner)?;
        let name = self.view.members.get(&id).map_or(id.to_string(), |it| it.profile.name.clone());
        Some(format!("the member {name:?} to stop the source"))
    }

    /// Reads the keys until `awaited` names nothing.
    fn wait(
        &mut self,
        limit: Duration,
        awaited: impl Fn(&Self) -> Option<String>,
    ) -> Result<(), CommandFailure> {
        let started = Instant::now();
        let mut is_reported = false;
        loop {
            self.refresh()?;
            let Some(what) = awaited(self) else { return Ok(()) };
            if started.elapsed() > limit {
                let why = format!("waited {limit:?} for {what}; run the same command again");
                return Err((Exit::State, format!("source {:?}: {why}", self.key)));
            }
            if !is_reported && started.elapsed() > Duration::from_secs(2) {
                text::complain(&format!("{}: waiting for {what}", self.key));
                is_reported = true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Writes records, in as many transactions as they need.
    pub fn write(&mut self, writes: Vec<Write>) -> Result<(), CommandFailure> {
        self.is_header_provisional = false;
        for writes in batches(writes) {
            if !self.commit(Txn { conditions: Vec::new(), writes })? {
                return Err(self.refused(LOCK_LOST));
            }
        }
        Ok(())
    }

    /// Replaces the header, or deletes it. A member may change its hold at any time.
    pub fn set_header(
        &mut self,
        change: impl Fn(Header) -> Option<Header>,
    ) -> Result<(), CommandFailure> {
        self.is_header_provisional = false;
        for _ in 0..MAX_ATTEMPTS {
            self.refresh()?;
            let Some(header) = self.header().cloned() else { break };
            if self.commit(self.header_txn(change(header).as_ref()))? {
                return Ok(());
            }
        }
        Err(self.refused(LOCK_LOST))
    }

    /// Declares the state complete, and lets the members continue from it.
    pub fn complete(&mut self) -> Result<(), CommandFailure> {
        self.set_header(|header| Some(Header { moving: None, ..header }))?;
        self.unlock();
        Ok(())
    }

    /// A failure only delays the members until the lease ends.
    pub fn unlock(&mut self) {
        if self.lock.is_some() {
            let header = self.is_header_provisional.then(|| Key::Source(self.key.clone()));
            let keys = header.into_iter().chain([Key::Lock(self.key.clone())]);
            _ = self.commit(Txn { conditions: vec![], writes: keys.map(Write::Delete).collect() });
            self.lock = None;
        }
    }

    fn header_txn(&self, header: Option<&Header>) -> Txn {
        let key = Key::Source(self.key.clone());
        let write = match header {
            Some(header) => Write::Put(key, header.encode(), None),
            None => Write::Delete(key),
        };
        Txn { conditions: vec![self.view.header_condition(&self.key)], writes: vec![write] }
    }

    /// Returns whether the command still has the lock, and the other conditions hold.
    fn commit(&self, mut txn: Txn) -> Result<bool, CommandFailure> {
        let lock = self.lock.ok_or_else(|| self.refused(LOCK_LOST))?;
        txn.conditions.push((Key::Lock(self.key.clone()), lock));
        Ok(self.client.commit(txn).map_err(|why| self.refused(&why))?.is_some())
    }

    fn refused(&self, why: &str) -> CommandFailure {
        let what = format!("writing the state of source {:?} to etcd failed", self.key);
        (Exit::Peer, format!("{what}: {why}; run the same command again"))
    }
}

impl Drop for EtcdSource<'_> {
    fn drop(&mut self) {
        self.unlock();
    }
}

const LOCK_LOST: &str = "the command has lost the source's lock";

/// Divides writes into transactions within the limits of etcd.
fn batches(writes: Vec<Write>) -> Vec<Vec<Write>> {
    let mut all = Vec::<Vec<Write>>::new();
    let mut size = 0;
    for write in writes {
        let bytes = if let Write::Put(_, value, _) = &write { value.len() } else { 0 };
        size += bytes;
        match all.last_mut().filter(|last| last.len() < MAX_OPERATIONS && size <= MAX_BYTES) {
            Some(last) => last.push(write),
            None => {
                size = bytes;
                all.push(vec![write]);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_stay_within_the_limits_of_etcd() {
        let lengths = |sizes: &[usize]| -> Vec<usize> {
            let put = |size: &usize| Write::Put(Key::Lock("s".into()), vec![0; *size].into(), None);
            batches(sizes.iter().map(put).collect()).iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(&[1; 2 * MAX_OPERATIONS + 1]), [MAX_OPERATIONS, MAX_OPERATIONS, 1]);
        assert_eq!(lengths(&[1, MAX_BYTES - 1, 1, MAX_BYTES + 1, 1, 1]), [2, 1, 1, 2]);
        assert!(lengths(&[]).is_empty());
    }
}
