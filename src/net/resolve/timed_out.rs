//! Remembers the addresses of nodes and gateways at which a dial has timed out, so that they are
//! tried last. Otherwise every new connection would first wait for the same timeout.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After this time an address has its configured place again, because the operator has chosen that
/// order and the host may be back.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(crate) struct TimedOutAddresses(BTreeMap<String, Instant>);

impl TimedOutAddresses {
    /// Records how a dial of `address` has ended.
    pub fn handle_dial(&mut self, now: Instant, address: &str, has_timed_out: bool) {
        self.0.retain(|known, at| known != address && now - *at < REMEMBERED_FOR);
        if has_timed_out {
            self.0.insert(address.to_owned(), now);
        }
    }

    /// Returns `addresses` in the order in which they are to be tried. Among those that have timed
    /// out, the one that did so most recently is last.
    pub fn in_dial_order(&self, now: Instant, addresses: &[String]) -> Vec<String> {
        let mut ordered = addresses.to_vec();
        ordered.sort_by_key(|it| self.0.get(it).filter(|at| now - **at < REMEMBERED_FOR).copied());
        ordered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_has_timed_out_is_last_until_it_answers_or_five_minutes_have_passed() {
        let start = Instant::now();
        let mut known = TimedOutAddresses::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        let configured = ["a", "b", "c"].map(String::from);
        let mut order_after = |seconds, address, has_timed_out| {
            known.handle_dial(at(seconds), address, has_timed_out);
            known.in_dial_order(at(seconds), &configured).concat()
        };
        assert_eq!(order_after(0, "b", true), "acb");
        assert_eq!(order_after(5, "a", true), "cba");
        assert_eq!(order_after(10, "b", false), "bca");
        assert_eq!(order_after(304, "b", false), "bca");
        assert_eq!(order_after(305, "b", false), "abc");
    }
}
