//! The shard's view of the daemon's lease in its group.
//!
//! The shard compares the lease with its own clock at the start of every turn. So it stops sending
//! in time even if the control thread hangs, and first thing after the process was frozen.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::clock::Clock;
use crate::batch::SourceKey;
use crate::time::Millis;

#[derive(Default)]
pub(super) struct Fence {
    /// The sources whose state is in etcd.
    sources: Arc<BTreeSet<SourceKey>>,
    /// When they must stop sending, until that has been applied.
    until: Option<Millis>,
    renewal: Option<(Arc<BTreeSet<SourceKey>>, Instant)>,
}

impl Fence {
    pub fn renew(&mut self, sources: Arc<BTreeSet<SourceKey>>, until: Instant) {
        self.renewal = Some((sources, until));
    }

    pub fn is_renewed(&self) -> bool {
        self.renewal.is_some()
    }

    pub fn is_shared(&self, source: &str) -> bool {
        self.sources.contains(source)
    }

    /// The sources that must not send from now on, if that may have changed.
    pub fn poll(&mut self, clock: &Clock, now: Millis) -> Option<BTreeSet<SourceKey>> {
        let renewal = self.renewal.take();
        if let Some((sources, until)) = &renewal {
            (self.sources, self.until) = (sources.clone(), Some(clock.millis(*until)));
        }
        match self.until.take_if(|until| now >= *until) {
            Some(_) => Some(BTreeSet::clone(&self.sources)),
            None => renewal.map(|_| BTreeSet::new()),
        }
    }

    pub fn poll_timeout(&self) -> Millis {
        self.until.unwrap_or(Millis::NEVER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_sources_are_fenced_once_the_lease_is_over_and_until_it_is_renewed() {
        let (clock, mut fence) = (Clock::start(), Fence::default());
        let shared = Arc::new(BTreeSet::from([SourceKey::from("orders")]));
        assert_eq!(fence.poll(&clock, Millis(0)), None);
        for until in [1_000, 5_000] {
            fence.renew(shared.clone(), clock.instant(Millis(until)));
            assert_eq!(fence.poll(&clock, Millis(until - 1)), Some(BTreeSet::new()));
            assert_eq!(fence.poll(&clock, Millis(until - 1)), None);
            assert_eq!(fence.poll(&clock, Millis(until)).as_ref(), Some(&*shared));
            assert_eq!(fence.poll(&clock, Millis(until + 1)), None);
        }
        fence.renew(shared.clone(), clock.instant(Millis(5_500)));
        assert_eq!(fence.poll(&clock, Millis(6_000)).as_ref(), Some(&*shared), "a late renewal");
        assert!(fence.is_shared("orders") && !fence.is_shared("hooks"));
    }
}
