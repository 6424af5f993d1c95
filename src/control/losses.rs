//! Saves the unacknowledged losses of each source, and carries out `tidegate acknowledge`.
//!
//! ```text
//! shard ── loss ──▶ control thread ──▶ <source>.losses, or the source's header in etcd
//!       ── save ──▶ (waits for that) ──▶ the positions
//! ```
//! A save that follows a loss passes through this thread, and fails until the loss is durable. A
//! crash can therefore make a source find a loss twice, but never makes it forget one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use super::Control;
use super::stopping::POLL_INTERVAL;
use crate::batch::{SourceKey, TopicName};
use crate::os::clock::wall;
use crate::shard::message::{ShardCommand, SharedSave};
use crate::state_dir;
use crate::state_dir::source_lock::SourceLock;
use crate::statefile::names;
use crate::statefile::store::SaveError;
use crate::status::admin_command::{Answer, Refused};
use crate::status::losses::{LedgerChange, Loss, LossLedger};
use crate::status::reason;
use crate::status::report::FeedReport;

/// The most bytes that are read of a ledger's file. A full ledger has less than half of that.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// How long an acknowledgement waits for etcd.
const ETCD_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads the ledger of `source`. A file that cannot be read may have held losses, so it counts as a
/// suspected one. It does not stop the source, which would only add to the damage.
pub(crate) fn read(dir: &Path, source: &str) -> LossLedger {
    let path = names::LOSSES.path(dir, source);
    let mut ledger = LossLedger::default();
    let parse = |file: File| -> io::Result<LossLedger> {
        Ok(serde_json::from_reader(BufReader::new(file.take(MAX_FILE_BYTES)))?)
    };
    match File::open(&path).and_then(parse) {
        Ok(saved) => return saved,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            let cause = format!("{} lists losses, and cannot be read: {error}", path.display());
            ledger.record(Loss::suspected("losses_unreadable", &cause, wall()));
        }
    }
    ledger
}

/// Replaces the file durably. A source that has never lost anything has none.
pub(crate) fn write(dir: &Path, source: &str, ledger: &LossLedger) -> Result<(), SaveError> {
    let image = serde_json::to_vec(ledger).expect("a ledger is a plain value");
    let image = (!ledger.is_unused()).then_some(&image[..]);
    state_dir::replace_or_remove(&names::LOSSES.path(dir, source), image)
}

/// Adds losses to the file, which a running daemon may write too.
pub(crate) fn record(dir: &Path, source: &str, new: &[Loss]) -> Result<(), SaveError> {
    let _lock = lock(dir, source)?;
    let mut ledger = read(dir, source);
    new.iter().for_each(|loss| ledger.record(loss.clone()));
    write(dir, source, &ledger)
}

/// Keeps other processes from changing the file between a read and a write.
fn lock(dir: &Path, source: &str) -> Result<SourceLock, SaveError> {
    let path = names::lock_of(&names::LOSSES.path(dir, source));
    let held = || io::Error::other("another process holds the lock");
    let lock = SourceLock::take_file(path.clone()).and_then(|lock| lock.ok_or_else(held));
    lock.map_err(|error| state_dir::write_error(&path, &error))
}

/// The ledgers in `state_dir`. That of a shared source is a copy of the one in etcd.
#[derive(Default)]
pub(super) struct LocalLedgers(RefCell<BTreeMap<SourceKey, LocalLedger>>);

#[derive(Clone)]
struct LocalLedger {
    ledger: LossLedger,
    /// What the file held when it was last read or written.
    stored: LossLedger,
    /// The file lacks a change, because writing it has failed.
    is_unsaved: bool,
}

impl LocalLedger {
    fn read(dir: &Path, source: &str) -> LocalLedger {
        let stored = read(dir, source);
        LocalLedger { ledger: stored.clone(), stored, is_unsaved: false }
    }

    /// Writes the ledger, together with the losses that a command has added to the file meanwhile.
    fn save(&mut self, dir: &Path, source: &str) -> Result<(), SaveError> {
        if self.is_unsaved {
            let _lock = lock(dir, source)?;
            let found = read(dir, source);
            // A write that failed after the rename has left this very ledger in the file.
            if found != self.ledger {
                self.ledger.record_additions(&self.stored, &found);
            }
            self.stored = found;
            write(dir, source, &self.ledger)?;
            self.stored = self.ledger.clone();
            self.is_unsaved = false;
        }
        Ok(())
    }
}

impl LocalLedgers {
    /// Reads the file of a source again, because `state export` or `cutover` may have replaced it.
    pub fn load(&self, dir: &Path, source: &SourceKey) {
        let mut ledgers = self.0.borrow_mut();
        if !ledgers.get(source).is_some_and(|it| it.is_unsaved) {
            ledgers.insert(source.clone(), LocalLedger::read(dir, source));
        }
    }

    /// Writes the ledgers that their files lack. The source's next save reports a failure.
    fn write_unsaved(&self, dir: &Path) {
        self.0.borrow_mut().iter_mut().for_each(|(source, it)| _ = it.save(dir, source));
    }

    fn with<T>(&self, dir: &Path, key: &SourceKey, act: impl FnOnce(&mut LocalLedger) -> T) -> T {
        act(self.0.borrow_mut().entry(key.clone()).or_insert_with(|| LocalLedger::read(dir, key)))
    }
}

impl Control {
    /// The ledger of each source. That of a shared source is missing until etcd has answered.
    fn ledgers(&self) -> BTreeMap<SourceKey, LossLedger> {
        let local = self.local_ledgers.0.borrow();
        let local = local.iter().filter(|(source, _)| self.group_of(source).is_none());
        let local = local.map(|(source, it)| (source.clone(), it.ledger.clone()));
        local.chain(self.group.iter().flat_map(|group| group.ledgers())).collect()
    }

    /// The ledgers for status, which prints their numbers in the command that acknowledges them.
    pub(super) fn published_ledgers(&self) -> BTreeMap<SourceKey, LossLedger> {
        let mut ledgers = self.ledgers();
        for (source, stored) in self.group.iter().flat_map(|group| group.stored_ledgers()) {
            if let Some(ledger) = ledgers.get_mut(&source) {
                ledger.hide_provisional_numbers(stored.last_number);
            }
        }
        ledgers
    }

    /// Brings the files up to date. A member copies the ledgers of its group, so that they outlast
    /// the loss of etcd's data. The empty ledger of a new header does not replace such a copy.
    pub(super) fn save_ledgers(&self) {
        let dir = &self.state_dir.access();
        let shared = self.group.iter().flat_map(|group| group.stored_ledgers());
        for (source, ledger) in shared.filter(|(_, ledger)| !ledger.is_unused()) {
            self.local_ledgers.with(dir, &source, |local| {
                if local.ledger != ledger {
                    local.ledger = ledger;
                    local.is_unsaved = true;
                }
            });
        }
        self.local_ledgers.write_unsaved(dir);
    }

    pub(super) fn handle_loss(&self, source: &SourceKey, change: LedgerChange) {
        let dir = &self.state_dir.access();
        match self.group_of(source) {
            Some(group) => group.change_ledger(source, change),
            None => self.local_ledgers.with(dir, source, |local| {
                local.ledger.apply(&change);
                local.is_unsaved = true;
                if let Err(error) = local.save(dir, source) {
                    tracing::warn!(%source, %error, "a loss cannot be saved yet");
                }
            }),
        }
        self.changed();
    }

    /// Decides about the messages that a forced cutover has stranded, once these feeds copy again.
    pub(super) fn review_stranded(&self, feeds: &[FeedReport]) {
        let ledgers = self.ledgers().into_iter();
        for (source, ledger) in ledgers.filter(|(_, ledger)| !ledger.losses.is_empty()) {
            let Some(mirror) = self.mirror(&source) else { continue };
            for loss in ledger.losses {
                let copies = |feed: &&FeedReport| {
                    feed.source == source && feed.condition.reason == reason::RUNNING.code
                };
                let partitions = feeds.iter().filter(copies).map(|it| (&it.upstream, it.partition));
                let is_held = |topic: Option<&TopicName>| mirror.is_held(topic);
                if let Some(change) = loss.review(&mirror.plan.from.key, partitions, is_held) {
                    self.handle_loss(&source, change);
                }
            }
        }
    }

    /// Lets a shard write its state file once etcd has the state, or once the source's losses are
    /// on disk.
    pub(super) fn handle_save(&self, shard: u16, save: SharedSave) {
        if let Some(group) = self.group_of(&save.source) {
            return group.handle_save(shard, save);
        }
        let dir = &self.state_dir.access();
        let source = &save.source;
        let result = self.local_ledgers.with(dir, source, |local| local.save(dir, source));
        self.shards.send(shard, ShardCommand::Shared(save, result));
    }

    /// Removes the losses of a source up to the number `through`, or all of them.
    pub(super) async fn acknowledge(&self, source: &SourceKey, through: Option<u64>) -> Answer {
        let unknown = || Refused::Conflict(format!("etcd has no state of source {source:?} yet"));
        let before = self.ledgers().remove(source).ok_or_else(unknown)?;
        let through = through.map_or(before.last_number, |it| it.min(before.last_number));
        let (acknowledged, newer): (Vec<&Loss>, Vec<&Loss>) =
            before.losses.iter().partition(|loss| loss.number <= through);
        if !acknowledged.is_empty() {
            self.save_acknowledgement(source, LedgerChange::Acknowledge(through)).await?;
        }
        for Loss { reason, subject, count, last_cause, .. } in &acknowledged {
            tracing::info!(%source, reason, subject, count, last_cause, "loss acknowledged");
        }
        // A status request that follows the reply must show the change.
        self.publish();
        let mut done = match &acknowledged[..] {
            [] => "there was nothing to acknowledge".to_owned(),
            losses => format!("acknowledged {}", describe(losses)),
        };
        done.extend((!newer.is_empty()).then(|| format!("; newer are {}", describe(&newer))));
        Ok(done)
    }

    async fn save_acknowledgement(
        &self,
        source: &SourceKey,
        change: LedgerChange,
    ) -> Result<(), Refused> {
        let Some(group) = self.group_of(source) else {
            let dir = &self.state_dir.access();
            return self.local_ledgers.with(dir, source, |local| {
                let mut changed = LocalLedger { is_unsaved: true, ..local.clone() };
                changed.ledger.apply(&change);
                changed.save(dir, source).map_err(|it| Refused::Failed(it.to_string()))?;
                *local = changed;
                Ok(())
            });
        };
        if !group.status().has_lease {
            return Err(Refused::Conflict("this member has no lease; ask another one".into()));
        }
        group.change_ledger(source, change);
        let deadline = self.clock.now().mono + ETCD_TIMEOUT;
        while group.has_unsaved_ledger(source) {
            if self.clock.now().mono >= deadline {
                let why = "etcd has not confirmed it yet; the daemon keeps trying";
                return Err(Refused::Failed(why.into()));
            }
            monoio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Sums up losses by their reason, as in `100 lost (gap), possibly some lost (possible_drops)`.
fn describe(losses: &[&Loss]) -> String {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for loss in losses {
        let count = counts.entry(&loss.reason).or_default();
        *count = count.saturating_add(loss.count);
    }
    let text = |(reason, count): (&str, u64)| match count {
        0 => format!("possibly some lost ({reason})"),
        count => format!("{count} lost ({reason})"),
    };
    Vec::from_iter(counts.into_iter().map(text)).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemon_and_a_command_keep_each_others_losses() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let loss = |reason, count| Loss::new(reason, "", count, "", wall());
        record(dir, "dr", &[loss("stranded", 1)]).unwrap();
        let mut daemon = LocalLedger::read(dir, "dr");
        let mut save = |change| {
            daemon.ledger.apply(&change);
            daemon.is_unsaved = true;
            daemon.save(dir, "dr").unwrap();
            Vec::from_iter(read(dir, "dr").losses.iter().map(|loss| loss.count))
        };
        record(dir, "dr", &[loss("stranded", 10)]).unwrap();
        assert_eq!(save(LedgerChange::Record(loss("gap", 100))), [100, 11]);
        record(dir, "dr", &[loss("stranded", 1000)]).unwrap();
        assert_eq!(save(LedgerChange::Acknowledge(3)), [1000]);
    }
}
