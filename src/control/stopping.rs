//! Stops individual sources while the daemon goes on running, and waits until every shard has
//! removed them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::Control;
use crate::batch::SourceKey;
use crate::shard::event::Input;
use crate::shard::pipeline::leaving::RemovedSource;

/// How often a task checks what it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The sources that are being stopped, or have been.
#[derive(Default)]
pub(super) struct Stopping(RefCell<BTreeMap<SourceKey, StopProgress>>);

struct StopProgress {
    /// The shards that have not removed the source yet.
    shards: u16,
    is_drained: bool,
}

impl Stopping {
    /// Ends the source's tasks, and has the shards drain it for at most `timeout`.
    pub fn begin(&self, control: &Control, source: &SourceKey, timeout: Duration) {
        if self.contains(source) {
            return;
        }
        let progress = StopProgress { shards: control.shards.count(), is_drained: true };
        self.0.borrow_mut().insert(source.clone(), progress);
        if let Some(mirror) = control.mirror(source) {
            mirror.end();
        }
        control.shards.broadcast(|| Input::Remove(source.clone(), timeout));
        control.changed();
    }

    /// Lists a source that the group stops.
    pub fn insert(&self, source: &SourceKey) {
        self.0.borrow_mut().insert(source.clone(), StopProgress { shards: 0, is_drained: true });
    }

    pub fn contains(&self, source: &str) -> bool {
        self.0.borrow().contains_key(source)
    }

    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub fn handle_removed(&self, removed: &RemovedSource) {
        let mut sources = self.0.borrow_mut();
        if let Some(progress) = sources.get_mut(&removed.source).filter(|it| it.shards > 0) {
            progress.shards -= 1;
            progress.is_drained &= removed.was_drained_in_time;
        }
    }

    pub fn is_removed(&self, source: &str) -> bool {
        self.0.borrow().get(source).is_none_or(|progress| progress.shards == 0)
    }

    /// Forgets the sources that have stopped, here and in `control`, and returns them.
    /// `is_idle` tells whether a source's worker has ended.
    pub fn finish_stopped(
        &self,
        control: &Control,
        is_idle: impl Fn(&str) -> bool,
    ) -> Vec<SourceKey> {
        let is_stopped = |key: &SourceKey, it: &mut StopProgress| {
            it.shards == 0 && !has_tasks(control, key) && is_idle(key)
        };
        let stopped: Vec<_> =
            self.0.borrow_mut().extract_if(.., is_stopped).map(|it| it.0).collect();
        stopped.iter().for_each(|source| forget(control, source));
        stopped
    }

    /// Empties the list. Returns the sources that had not drained in time.
    pub fn take_timed_out(&self) -> Vec<SourceKey> {
        self.0.take().into_iter().filter(|(_, it)| !it.is_drained).map(|(key, _)| key).collect()
    }
}

pub(super) fn has_tasks(control: &Control, source: &SourceKey) -> bool {
    // Each task of a mirror holds a reference, besides the list and this one.
    control.mirror(source).is_some_and(|mirror| Rc::strong_count(&mirror) > 2)
}

pub(super) fn forget(control: &Control, source: &SourceKey) {
    control.mirrors.borrow_mut().retain(|mirror| mirror.plan.key != *source);
    control.routed.borrow_mut().remove(source);
    control.commands.forget(source);
}
