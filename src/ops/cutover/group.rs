//! Stops a shared source on every member of its group, through etcd alone.
//!
//! The source's lock takes the place of a pause. Once no partition has an owner, etcd has the last
//! positions, and no member can continue until the command ends.

use std::path::Path;

use serde_json::Value;

use super::CommandFailure;
use super::mirror::Mirror;
use crate::batch::Direction;
use crate::control::group::{home, marker, reports};
use crate::coordination::{Header, Hold, members_of};
use crate::ops::exit::Exit;
use crate::ops::state::shared_source::EtcdSource;
use crate::ops::statedir;
use crate::os::clock::Clock;
use crate::state_dir::{FileFaults, Pauses};
use crate::statefile::held_topics::HeldTopics;
use crate::status::group::GroupStatus;
use crate::status::losses::Loss;
use crate::status::member_report::combine;

pub(super) struct GroupMirror<'a> {
    source: EtcdSource<'a>,
    dir: &'a Path,
    /// The status from before the lock, at which the members drop their feeds.
    last_status: Option<Value>,
}

impl<'a> GroupMirror<'a> {
    pub fn open(source: EtcdSource<'a>, dir: &'a Path) -> Result<GroupMirror<'a>, CommandFailure> {
        source.require_complete()?;
        Ok(GroupMirror { source, dir, last_status: None })
    }

    fn failed(&self, error: &std::io::Error) -> CommandFailure {
        let seen = format!("a marker in {}: {error}", self.dir.display());
        (Exit::State, format!("{seen}; the source stays stopped, so run the same command again"))
    }

    /// The source as the members report it. Their clocks date the lag.
    fn reported(&self) -> Option<Value> {
        let view = &self.source.view;
        let key = &self.source.key;
        let reports = view.reports.iter();
        let now = Clock::shared().now();
        let group = GroupStatus {
            members: members_of(view, None),
            // A report from just before a `resume` is as good as a later one.
            paused: [key.to_string()].into(),
            reports: reports
                .map(|(id, it)| (id.to_string(), reports::decode(&it.1).read_at(now).into()))
                .collect(),
            ..GroupStatus::default()
        };
        let mut status = combine(&group, key, None, now)?;
        if status["feeds_omitted_behind"] != 0 {
            status["totals"]["lag_as_of"] = Value::Null;
        }
        Some(status)
    }

    fn hold(&mut self) -> Result<Hold, CommandFailure> {
        self.source.refresh()?;
        Ok(self.source.header().map(|header| header.hold.clone()).unwrap_or_default())
    }
}

impl Mirror for GroupMirror<'_> {
    fn has_daemon(&self) -> bool {
        self.source.view.oldest_offer(&self.source.key).is_some()
    }

    /// Only the member that has the cutover marker can undo the cutover.
    fn check_access(&self) -> Result<(), CommandFailure> {
        let dir = self.dir;
        let key = &self.source.key;
        if !marker::exists(dir, key).is_ok_and(|exists| exists) {
            let seen = format!("source {key:?} has not run in state_dir {dir:?}");
            return Err((Exit::Usage, format!("{seen}; run the command on a member")));
        }
        statedir::probe_writable(dir).map_err(|error| (Exit::State, error.to_string()))?;
        self.source.check_access()
    }

    fn status(&self) -> Result<Option<Value>, CommandFailure> {
        Ok(self.last_status.clone().or_else(|| self.reported()))
    }

    fn held_topics(&mut self) -> Result<HeldTopics, CommandFailure> {
        self.source.refresh()?;
        Ok(self.source.header().map(|header| header.topics.clone()).unwrap_or_default())
    }

    /// The members read the list when they start the source again, at the end of the lock.
    fn hold_topics(&mut self, held: &HeldTopics) -> Result<(), CommandFailure> {
        if self.held_topics()? != *held {
            self.pause()?;
            self.source.set_header(|header| Some(Header { topics: held.clone(), ..header }))?;
            self.source.unlock();
        }
        Ok(())
    }

    fn is_paused(&mut self) -> Result<bool, CommandFailure> {
        Ok(self.hold()? != Hold::None)
    }

    /// Without its marker, the source is merely paused.
    fn is_cut_over(&mut self) -> Result<bool, CommandFailure> {
        let Hold::CutOver(at) = self.hold()? else { return Ok(false) };
        let is_marked = Pauses::new(self.dir, &FileFaults::default()).is_cut_over(&self.source.key);
        Ok(at != home(self.dir) || is_marked.map_err(|error| self.failed(&error))?)
    }

    fn pause(&mut self) -> Result<(), CommandFailure> {
        self.source.refresh()?;
        let dated = self.reported().filter(|status| !status["totals"]["lag_as_of"].is_null());
        self.last_status = dated.or(self.status()?);
        self.source.lock("cutover")?;
        self.source.require_complete()
    }

    fn resume(&mut self) -> Result<(), CommandFailure> {
        self.source.unlock();
        Ok(())
    }

    fn record_losses(&mut self, new: &[Loss]) -> Result<(), CommandFailure> {
        // A cutover of single topics does not hold the lock between its steps.
        self.source.lock("cutover")?;
        self.source.set_header(|mut header| {
            new.iter().for_each(|loss| header.losses.record(loss.clone()));
            Some(header)
        })
    }

    /// The header comes first, because a marker alone would stop one member only.
    fn stop_for_good(&mut self, failback: Option<&Direction>) -> Result<(), CommandFailure> {
        let hold = Hold::CutOver(home(self.dir));
        self.source.set_header(|header| {
            Some(Header { hold: hold.clone(), failback: failback.cloned(), ..header })
        })?;
        let marked =
            Pauses::new(self.dir, &FileFaults::default()).set_cut_over(&self.source.key, failback);
        marked.map_err(|error| self.failed(&error))
    }
}
