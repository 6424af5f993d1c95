//! The further connections of a routed mirror, over which it reads a backlog. They only add speed,
//! so no poll waits for their logins. The first connection repeats a poll that fails on one of
//! them, or that shows a gap.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::{PollFrom, Polled, Reply, Request, Verify};
use crate::ingest::iggy_routed::io::LinkAnswer;
use crate::pacing::Delivery;

/// A lane is closed when it has been unused for this long. One that has failed is not used, so it
/// is replaced after the same time.
const IDLE_LANE_LIFETIME: Duration = Duration::from_secs(10);

struct Lane {
    /// Each poll and a login hold a clone.
    link: Rc<SharedLink>,
    used_at: Instant,
}

#[derive(Default)]
pub(super) struct Lanes(RefCell<Vec<Lane>>);

impl Lanes {
    /// Polls the node of `first` over the least busy of `count` lanes. Returns `None` if `first`
    /// must make the poll instead.
    pub async fn poll(
        &self,
        first: &SharedLink,
        count: usize,
        poll: &Request,
        limit: u32,
    ) -> Option<(LinkAnswer, Delivery)> {
        self.close_unused();
        self.open_missing(first, count);
        let (index, link) = self.take_least_busy(first, count)?;
        let dials = first.dial_count();
        let answer = match link.call_within(poll, limit).await {
            Ok(Reply::Polled(polled)) if begins_as_asked(poll, &polled) => {
                // While the first connection lasts, the server has not restarted.
                let is_same = first.dial_count() == dials && link.place() == first.place();
                LinkAnswer::Polled(polled, is_same.then_some(dials))
            }
            Err(CallError::Failed(Failure::TooLarge { size })) => LinkAnswer::TooLarge(size),
            _ => return None,
        };
        let tcp_round_trip = link.latest_round_trip();
        Some((answer, Delivery { tcp_round_trip, connection: index + 1, reply_bytes: None }))
    }

    fn close_unused(&self) {
        let is_unused = |lane: &mut Lane| {
            Rc::strong_count(&lane.link) == 1 && lane.used_at.elapsed() > IDLE_LANE_LIFETIME
        };
        for Lane { link, .. } in self.0.borrow_mut().extract_if(.., is_unused) {
            monoio::spawn(async move { link.close().await });
        }
    }

    fn open_missing(&self, first: &SharedLink, count: usize) {
        let mut lanes = self.0.borrow_mut();
        while lanes.len() < count
            && let Some(place) = first.place().filter(|_| first.is_connected())
        {
            let link = first.link_to(Some(place.address));
            lanes.push(Lane { link: link.clone(), used_at: Instant::now() });
            monoio::spawn(async move {
                link.connect_early().await;
                // The session may have ended during the login.
                if Rc::strong_count(&link) == 1 {
                    link.close().await;
                }
            });
        }
    }

    fn take_least_busy(&self, first: &SharedLink, count: usize) -> Option<(usize, Rc<SharedLink>)> {
        // A name may lead to several nodes, and the first connection may have moved.
        let place = first.place().filter(|_| count > 0 && first.is_connected())?;
        let is_usable =
            |link: &SharedLink| link.is_connected() && link.place().is_some_and(|own| own == place);
        let mut lanes = self.0.borrow_mut();
        let usable = lanes.iter_mut().enumerate().filter(|(_, lane)| is_usable(&lane.link));
        let (index, lane) = usable.take(count).min_by_key(|(_, it)| Rc::strong_count(&it.link))?;
        lane.used_at = Instant::now();
        Some((index, lane.link.clone()))
    }

    pub async fn close_all(&self) {
        join_all(self.0.take().into_iter().map(async |lane| lane.link.close().await)).await;
    }
}

fn begins_as_asked(poll: &Request, polled: &Polled) -> bool {
    let Request::Poll { from, .. } = poll else { return false };
    let records = polled.scan(Verify::FramingOnly).unwrap_or_default();
    records.first().is_some_and(|record| PollFrom::Offset(record.first_offset()) == *from)
}
