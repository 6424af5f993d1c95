//! Stops a shard from sending when the daemon's lease in its group has expired, because another
//! daemon may then take its sources over.
//!
//! The shard compares the lease with its own clock before every step. It therefore stops in time
//! even if the control thread hangs, and before it does anything else after the process was frozen.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::batch::SourceKey;
use crate::time::Millis;

#[derive(Default)]
pub(super) struct Fence {
    /// The sources whose state is in etcd.
    sources: Arc<BTreeSet<SourceKey>>,
    /// When the lease expires. It becomes `None` once the expiry has been reported.
    until: Option<Millis>,
    is_renewed: bool,
}

impl Fence {
    pub fn renew(&mut self, sources: Arc<BTreeSet<SourceKey>>, until: Millis) {
        *self = Fence { sources, until: Some(until), is_renewed: true };
    }

    pub fn is_shared(&self, source: &str) -> bool {
        self.sources.contains(source)
    }

    /// After a renewal or an expiry, returns the sources that must not send from now on. The set is
    /// empty after a renewal.
    pub fn poll(&mut self, now: Millis) -> Option<BTreeSet<SourceKey>> {
        let is_renewed = std::mem::take(&mut self.is_renewed);
        match self.until.take_if(|until| now >= *until) {
            Some(_) => Some(BTreeSet::clone(&self.sources)),
            None => is_renewed.then(BTreeSet::new),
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
        let mut fence = Fence::default();
        let shared = Arc::new(BTreeSet::from([SourceKey::from("orders")]));
        assert_eq!(fence.poll(Millis(0)), None);
        for until in [1_000, 5_000] {
            fence.renew(shared.clone(), Millis(until));
            assert_eq!(fence.poll(Millis(until - 1)), Some(BTreeSet::new()));
            assert_eq!(fence.poll(Millis(until - 1)), None);
            assert_eq!(fence.poll(Millis(until)).as_ref(), Some(&*shared));
            assert_eq!(fence.poll(Millis(until + 1)), None);
        }
        fence.renew(shared.clone(), Millis(5_500));
        assert_eq!(fence.poll(Millis(6_000)).as_ref(), Some(&*shared), "a late renewal");
        assert!(fence.is_shared("orders") && !fence.is_shared("hooks"));
    }
}
