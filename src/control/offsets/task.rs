//! The I/O of the passes: the daemon's task for one mirror, and one pass for a command.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use super::{Copies, Ending, Next, Pass, Report, Rounds, Rules};
use crate::batch::SourceKey;
use crate::config::{MirrorOptions, TopicPlan};
use crate::control::provision::Side;
use crate::control::{Control, provisioning, readiness};
use crate::iggy_wire::management::Call;
use crate::shard::driver::link::Link;
use crate::shard::snapshot::{ShardStatus, SourceFinding};
use crate::status::readiness::Checked;

/// How often a task without work looks whether it has some.
const IDLE_CHECK: Duration = Duration::from_millis(100);

/// The offset sync of one mirror, shared by its task and the rest of the control thread.
pub(in crate::control) struct OffsetSync {
    copies: RefCell<Copies>,
    rounds: RefCell<Rounds>,
    /// The task has sessions to log out before the process ends.
    pub needs_logout: Cell<bool>,
}

impl OffsetSync {
    /// `None` if the mirror does not sync offsets.
    pub fn new(options: &MirrorOptions) -> Option<OffsetSync> {
        let rules = Rules::default().with_standalone(&options.standalone_consumers);
        let rounds = RefCell::new(Rounds::new(options.sync_consumer_offsets?, rules));
        Some(OffsetSync { copies: RefCell::default(), rounds, needs_logout: Cell::new(false) })
    }

    pub fn checked(&self) -> Checked {
        self.rounds.borrow().checked().clone()
    }

    /// Takes the source's offset maps from a shard's report, and adds its figures.
    pub fn handle_status(&self, source: &SourceKey, status: &mut ShardStatus) {
        let mut copies = self.copies.borrow_mut();
        for feed in status.shard.feeds.iter().filter(|feed| feed.source == *source) {
            copies.handle_feed(feed, status.offsets.maps.get(&feed.id).cloned());
        }
        status.offsets.figures.push((source.clone(), self.rounds.borrow().figures()));
    }

    pub fn handle_released(&self, topic: &TopicPlan, partition: u32) {
        self.copies.borrow_mut().remove(topic, partition);
    }

    pub fn finding(&self, source: &SourceKey) -> Option<SourceFinding> {
        let condition = self.rounds.borrow().condition()?.clone();
        Some(SourceFinding { source: source.clone(), topic: None, condition })
    }
}

/// Runs rounds until the source is ending, if it syncs offsets.
pub(in crate::control) async fn run(control: Rc<Control>, source: Rc<provisioning::Source>) {
    let Some(sync) = &source.offsets else { return };
    let mut upstream = Link::new(source.plan.from.clone(), control.resolver.clone());
    let mut destination = Link::new(source.plan.to.clone(), control.resolver.clone());
    loop {
        let (now, is_ending) = (control.clock.now(), source.ending.is_set());
        let rests = is_ending || source.is_paused();
        let next = sync.rounds.borrow_mut().poll_next(now, &sync.copies.borrow(), rests);
        readiness::task::log(&source.plan.key, sync.rounds.borrow_mut().take_news());
        match next {
            Next::Call(side, call) => {
                let sent = send(side, &call, &mut upstream, &mut destination);
                let ending = source.ending.within(provisioning::REPLY_GRACE, sent).await;
                sync.needs_logout.set(upstream.needs_logout() || destination.needs_logout());
                // A membership ends with the connection.
                let Some(ending) = ending else { break };
                sync.rounds.borrow_mut().handle_ending(ending);
            }
            Next::Sleep(time) => source.ending.wait(time).await,
            Next::Disconnect => destination.close().await,
            Next::Done if is_ending => break,
            Next::Done => source.ending.wait(IDLE_CHECK).await,
        }
    }
    destination.close().await;
    upstream.close().await;
    sync.needs_logout.set(false);
}

/// One complete pass. The caller closes the links.
pub(crate) async fn sync_once(
    upstream: &mut Link,
    destination: &mut Link,
    copies: &Copies,
    rules: Rules,
) -> Report {
    let mut pass = Pass::new(copies, rules);
    loop {
        match pass.poll_next(copies) {
            Next::Call(side, call) => {
                pass.handle_ending(send(side, &call, upstream, destination).await);
            }
            Next::Sleep(time) => monoio::time::sleep(time).await,
            Next::Disconnect => destination.close().await,
            Next::Done => return pass.into_report(),
        }
    }
}

async fn send(side: Side, call: &Call, upstream: &mut Link, destination: &mut Link) -> Ending {
    match side {
        Side::Upstream => upstream.call(call).await,
        Side::Downstream => destination.call(call).await,
    }
}
