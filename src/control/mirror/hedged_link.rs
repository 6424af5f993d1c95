//! Repeats an overdue request of a cluster's watcher on a second connection, and takes the first
//! reply.
//!
//! A listing of a hundred topics leaves the server as one burst of 24 packets. If the queue of a
//! shared link is nearly full, it drops the end of that burst, and TCP needs up to seven round
//! trips to send it again. No new message on a quiet partition is found meanwhile. Another
//! connection brings the same listing in two round trips. Without this, `bench live --link-rate 20
//! --link-downloads 2` has two fifths more median lag.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future;

use crate::iggy_client::event::CallError;
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::{Reply, Request};
use crate::status::bottleneck::LONG_PATH;

/// A listing of at most this many topics fits TCP's initial window of ten packets. Its loss is
/// repaired so soon that a second connection would gain nothing.
const TOPICS_PER_INITIAL_WINDOW: usize = 40;
/// The number of recent listings from which the usual time of a reply is taken.
const TIMED_LISTINGS: usize = 7;
/// A request is never overdue before it has taken this much longer than usual.
const MIN_LATENESS: Duration = Duration::from_millis(50);

/// The times that the latest long listings have taken.
#[derive(Debug, Default)]
struct ListingTimes(VecDeque<Duration>);

impl ListingTimes {
    fn record(&mut self, topic_count: usize, time: Duration) {
        if topic_count > TOPICS_PER_INITIAL_WINDOW {
            self.0.push_front(time);
            self.0.truncate(TIMED_LISTINGS);
        }
    }

    /// The time after which a request is overdue, or `None` if no listing has been long. It follows
    /// the median, so that one lost listing does not delay the repeat of the next.
    fn overdue_after(&self) -> Option<Duration> {
        let mut times = Vec::from(self.0.clone());
        times.sort_unstable();
        let usual = *times.get(times.len().saturating_sub(1) / 2)?;
        Some(usual + MIN_LATENESS.max(usual / 2))
    }
}

/// A link to upstream, and possibly a second one to the same node. It is only for reads.
pub(in crate::control) struct HedgedLink<'a> {
    first: &'a SharedLink,
    second: RefCell<Option<Rc<SharedLink>>>,
    /// Whether the latest reply came over the second link, which then gets each request first.
    prefers_second: Cell<bool>,
    listing_times: RefCell<ListingTimes>,
}

impl<'a> HedgedLink<'a> {
    pub fn new(first: &'a SharedLink) -> HedgedLink<'a> {
        let (second, prefers_second, listing_times) = Default::default();
        HedgedLink { first, second, prefers_second, listing_times }
    }

    pub fn handle_listing(&self, topic_count: usize, time: Duration) {
        self.listing_times.borrow_mut().record(topic_count, time);
    }

    /// Whether a second connection is missing and would be of use.
    pub fn wants_second(&self) -> bool {
        self.listing_times.borrow().overdue_after().is_some()
            && self.connected_second().is_none()
            && self.first.round_trip().is_some_and(|time| time >= LONG_PATH)
    }

    /// Opens the second connection, which ends with the first link. Returns whether it is usable.
    pub async fn open_second(&self) -> bool {
        let Some(second) = self.first.link_to_same_node().await else { return false };
        let has_answered = second.call(&Request::Ping).await.is_ok();
        self.second.replace(has_answered.then_some(second));
        self.connected_second().is_some()
    }

    /// Sends the call, and repeats it once if it is overdue. Only the first link's errors count.
    pub async fn call(&self, call: &Request) -> Result<Reply, CallError> {
        let overdue_after = self.listing_times.borrow().overdue_after();
        let Some((second, overdue_after)) = self.connected_second().zip(overdue_after) else {
            return self.first.call(call).await;
        };
        let prefers_second = self.prefers_second.get();
        let call_over = async |link: &SharedLink, is_second| {
            if is_second != prefers_second {
                monoio::time::sleep(overdue_after).await;
            }
            // A call would dial again a link that was closed during the sleep.
            if is_second && !link.is_connected() {
                return future::pending().await;
            }
            let answer = link.call(call).await;
            if is_second && answer.is_err() {
                return future::pending().await;
            }
            self.prefers_second.set(is_second);
            answer
        };
        let calls = (pin!(call_over(self.first, false)), pin!(call_over(&second, true)));
        future::select(calls.0, calls.1).await.factor_first().0
    }

    /// The second link, if it is connected to the first one's node. Another node may lag.
    fn connected_second(&self) -> Option<Rc<SharedLink>> {
        let second = self.second.borrow().clone();
        second.filter(|link| link.is_connected() && link.place() == self.first.place())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::{ClusterPlan, Credentials, Settle};
    use crate::loopback::{Fault, Scope, Server, ServerOptions};
    use crate::net::resolve::{Resolver, ResolverThread};
    use crate::os::runtime::{IoDriver, Runtimes};

    #[test]
    fn a_request_whose_reply_is_held_up_is_answered_over_the_other_connection() {
        let server = Server::start(ServerOptions::default()).unwrap();
        let control = server.control();
        let timeout = Duration::from_secs(20);
        let plan = Arc::new(ClusterPlan {
            key: "up".into(),
            addresses: vec![server.address().to_string()],
            credentials: Credentials::Password { username: "iggy".into(), password: "iggy".into() },
            connect_timeout: timeout,
            request_timeout: timeout,
            settle: Settle::always(timeout),
            allow_untested_server: true,
            access: Default::default(),
        });
        Runtimes::new(IoDriver::Epoll).build().unwrap().0.block_on(async {
            let resolver = Resolver::new(ResolverThread::start().unwrap()).unwrap();
            let first = SharedLink::new(plan, resolver, None);
            let call = Request::Streams;
            let link = HedgedLink::new(&first);
            link.call(&call).await.unwrap();
            link.handle_listing(100, Duration::from_millis(500));
            assert!(!link.wants_second(), "the server is nearby");
            assert!(link.open_second().await);
            for is_answered_by_second in [true, false] {
                control.fault_once(Fault::HoldReply, Scope::others());
                link.call(&call).await.unwrap();
                assert_eq!((control.held(), link.prefers_second.get()), (1, is_answered_by_second));
                control.release_held();
            }
            first.close().await;
            assert!(link.second.take().is_some_and(|second| !second.is_connected()));
        });
    }

    #[test]
    fn a_request_is_overdue_after_one_and_a_half_usual_listings() {
        let mut times = ListingTimes::default();
        let mut overdue_after = |topic_count, millis| {
            times.record(topic_count, Duration::from_millis(millis));
            times.overdue_after().map(|time| time.as_millis())
        };
        assert_eq!(overdue_after(40, 160), None, "a short listing needs no repeat");
        assert_eq!(overdue_after(100, 20), Some(70));
        assert_eq!([160; 6].map(|millis| overdue_after(100, millis))[5], Some(240));
        assert_eq!(
            [900; 4].map(|millis| overdue_after(100, millis)),
            [240, 240, 240, 1350].map(Some)
        );
    }
}
