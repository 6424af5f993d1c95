//! Tracks the session that the broker keeps for an MQTT source: which subscriptions it has, and
//! whether it was lost, in which case messages may be missing.
//!
//! If the broker has lost the session, a CONNECT creates an empty one. Should the daemon crash at
//! that point, the next CONNECT would find a session present and not notice the loss. Before each
//! CONNECT, the source therefore saves every filter as unconfirmed, so that it subscribes again
//! after a crash. The same save notes that a CONNECT is under way. If the broker's answer is never
//! saved, the source cannot tell whether the session survived, and records a possible gap.
//!
//! Every source of one name has the same default client id. A session under that id is therefore
//! the source's own only if the saved state has the id, or notes a CONNECT that may have made it.
//!
//! In MQTT 3.1.1 every SUBSCRIBE brings the retained messages, even if the session has the filter
//! already. The source therefore remembers for which filters it has received them, and skips them
//! when it subscribes to such a filter again in the same session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::io::{Accepted, Outgoing, Publish};
use crate::config::{MqttPlan, MqttProtocol, Risk};
use crate::ingest::reset::ForgottenPosition;
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;
use crate::status::reason::{self, Reason};
use crate::status::template::AdviceTemplate;
use crate::time::UnixMicros;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: "mqtt", version: 1 };
/// The packet id of a SUBSCRIBE is its position in the plan plus 1. Those of UNSUBSCRIBE follow.
const FIRST_UNSUBSCRIBE: u16 = 1024;
/// A flag in the saved QoS of a filter: the broker may still have its retained messages to send.
/// A release that does not know the flags sees another QoS, and subscribes again.
const RETAINED_PENDING: u8 = 0x40;
/// A flag in the saved QoS of a filter: the session has had the filter and its retained messages
/// have arrived, but the session may lack it by now.
const UNCONFIRMED: u8 = 0x80;

#[derive(Default, Serialize, Deserialize)]
struct State {
    client_id: String,
    /// Every filter that the session may have, with its QoS and flags once it was granted.
    filters: BTreeMap<String, Option<u8>>,
    /// When the last acknowledged message arrived, or else when the first filter was subscribed.
    delivered_at: Option<u64>,
    /// The number of lost sessions.
    gaps: u64,
    /// The times between which the last of them may have lost messages.
    last_gap: Option<(u64, u64)>,
    /// A CONNECT may have reached the broker, and its answer is not known.
    is_unanswered: bool,
}

impl State {
    /// Whether the source may use a session that the broker has under the plan's client id.
    fn owns_session(&self, plan: &MqttPlan) -> bool {
        plan.adopts_any_session || self.is_unanswered || self.client_id == plan.client_id
    }
}

pub(super) struct Session {
    plan: Arc<MqttPlan>,
    state: State,
    /// The filters as they were before the CONNECT.
    before: BTreeMap<String, Option<u8>>,
    /// Subscriptions by their position in the plan: those that the session may lack, those that
    /// the broker has refused with the cause, and those that it has lowered to QoS 0.
    awaited: BTreeSet<usize>,
    refused: BTreeMap<usize, String>,
    lowered: BTreeSet<usize>,
    /// With MQTT 3.1.1, the subscriptions whose retained messages are still to come for the first
    /// time, and those whose retained messages come again.
    retained_pending: BTreeSet<usize>,
    retained_repeating: BTreeSet<usize>,
    /// The filter of each UNSUBSCRIBE without an answer.
    removing: BTreeMap<u16, String>,
    /// A CONNECT before this connection's has no known answer, and may have replaced the session.
    is_in_doubt: bool,
    /// A session that this connection's CONNECT finds is not the source's own.
    expects_no_session: bool,
    /// This connection has found the session lost, or in doubt.
    is_lost: bool,
    /// The broker ends the session with the connection.
    is_transient: bool,
}

impl Session {
    pub fn new(plan: Arc<MqttPlan>, saved: Option<&Checkpoint>) -> Result<Self, CheckpointError> {
        Ok(Session {
            plan,
            state: saved.map(|it| FORMAT.decode::<State>(it)).transpose()?.unwrap_or_default(),
            before: BTreeMap::new(),
            awaited: BTreeSet::new(),
            refused: BTreeMap::new(),
            lowered: BTreeSet::new(),
            retained_pending: BTreeSet::new(),
            retained_repeating: BTreeSet::new(),
            removing: BTreeMap::new(),
            is_in_doubt: false,
            expects_no_session: false,
            is_lost: false,
            is_transient: false,
        })
    }

    /// The checkpoint must be saved between this call and the CONNECT.
    pub fn prepare(&mut self) {
        self.expects_no_session = !self.state.owns_session(&self.plan);
        self.before.clone_from(&self.state.filters);
        self.unconfirm_filters();
        for subscription in &self.plan.subscriptions {
            self.state.filters.entry(subscription.filter.text().to_owned()).or_default();
        }
        self.is_in_doubt = std::mem::replace(&mut self.state.is_unanswered, true);
    }

    /// Whether a session that the CONNECT of the last [`Session::prepare`] finds is foreign.
    pub fn expects_no_session(&self) -> bool {
        self.expects_no_session
    }

    /// Keeps the session that the source had before a reset. If the reset could not tell which one
    /// that was, it is taken to be that of the plan.
    pub fn follow_reset(&mut self, position: &ForgottenPosition) {
        if let ForgottenPosition::MqttSession(client_id) = position {
            self.state.client_id.clone_from(client_id);
        } else if *position == ForgottenPosition::Unknown {
            self.state.client_id.clone_from(&self.plan.client_id);
        }
    }

    /// The CONNECT of the last [`Session::prepare`] was not sent, or not accepted.
    pub fn withdraw(&mut self) {
        self.state.is_unanswered = self.is_in_doubt;
    }

    /// The connection has failed. The broker may have been killed, and may resume an older copy of
    /// the session that lacks a filter.
    pub fn unconfirm_filters(&mut self) {
        for saved in self.state.filters.values_mut() {
            *saved = saved.filter(|qos| qos & RETAINED_PENDING == 0).map(|qos| qos | UNCONFIRMED);
        }
    }

    /// Brings the subscriptions in line with the plan. Returns the gap if the session is lost.
    pub fn handle_accepted(
        &mut self,
        now: UnixMicros,
        accepted: &Accepted,
        out: &mut Vec<Outgoing>,
    ) -> Option<String> {
        let plan = &*self.plan;
        let state = &mut self.state;
        let is_resumed = accepted.has_session && state.client_id == plan.client_id;
        state.client_id.clone_from(&plan.client_id);
        let before = std::mem::take(&mut self.before);
        state.is_unanswered = false;
        self.is_in_doubt = self.is_in_doubt && is_resumed;
        let has_gap = !is_resumed || self.is_in_doubt;
        match has_gap {
            true => state.filters.values_mut().for_each(|saved| *saved = None),
            false => state.filters.extend(before),
        }
        let since = state.delivered_at.take_if(|_| has_gap).filter(|_| !plan.clean_start);
        if let Some(since) = since {
            state.gaps += 1;
            state.last_gap = Some((since, now.0));
        }
        self.is_lost = since.is_some();
        self.is_transient = !plan.clean_start && accepted.session_expiry == Some(0);
        (self.awaited, self.refused, self.lowered) = Default::default();
        self.retained_pending.clear();
        self.retained_repeating.clear();
        // Subscribing again is always safer, but may make the broker send its retained messages.
        let is_harmless = !repeats_retained(plan);
        for (index, it) in plan.subscriptions.iter().enumerate() {
            let saved = state.filters.get(it.filter.text()).copied().flatten();
            let is_confirmed = saved.is_some_and(|qos| qos & !RETAINED_PENDING == it.qos);
            self.awaited.extend((!is_confirmed).then_some(index));
            // After a restart, mosquitto 2.0.11 resumes a session without its shared filters.
            let may_lack = !is_confirmed || it.filter.is_shared();
            out.extend((may_lack || is_harmless).then(|| subscribe(index)));
            match saved.filter(|_| !is_harmless) {
                Some(qos) if qos & RETAINED_PENDING != 0 => _ = self.retained_pending.insert(index),
                Some(_) if may_lack => _ = self.retained_repeating.insert(index),
                _ => {}
            }
        }
        // These come last, so that a topic of both an old and a new filter is never without one.
        let is_old = |old: &&String| plan.subscriptions.iter().all(|it| it.filter.text() != *old);
        let old = state.filters.keys().filter(is_old).cloned();
        self.removing = (FIRST_UNSUBSCRIBE..=u16::MAX).zip(old).collect();
        out.extend(self.removing.iter().map(|(id, old)| Outgoing::Unsubscribe(*id, old.clone())));
        self.gap().filter(|_| self.is_lost)
    }

    pub fn handle_suback(&mut self, now: UnixMicros, id: u16, granted: Result<u8, String>) {
        let index = usize::from(id).wrapping_sub(1);
        let Some(it) = self.plan.subscriptions.get(index) else { return };
        let is_lowered = granted == Ok(0) && it.qos > 0;
        let brings_retained = granted.is_ok()
            && repeats_retained(&self.plan)
            && !self.retained_repeating.contains(&index);
        let flags = if brings_retained { RETAINED_PENDING } else { 0 };
        let saved = granted.is_ok().then_some(if is_lowered { 0 } else { it.qos } | flags);
        self.state.filters.insert(it.filter.text().to_owned(), saved);
        self.retained_pending.extend(brings_retained.then_some(index));
        self.awaited.remove(&index);
        self.lowered.extend(is_lowered.then_some(index));
        if let Err(why) = granted {
            self.refused.insert(index, why);
        } else {
            self.refused.remove(&index);
            self.state.delivered_at.get_or_insert(now.0);
        }
    }

    /// Whether the source skips this message. One with the DUP flag may have been sent for the
    /// first subscription and never been stored, so it does not count as a repeat.
    pub fn is_unwanted(&self, publish: &Publish) -> bool {
        let is_repeat =
            || !publish.is_duplicate && self.find(&self.retained_repeating, publish).is_some();
        publish.is_retained && (self.plan.skips_retained || is_repeat())
    }

    pub fn awaits_retained(&self) -> bool {
        !self.retained_pending.is_empty()
    }

    /// A message that was queued after a subscription follows all of its retained messages. Returns
    /// true if the checkpoint has changed.
    pub fn handle_publish(&mut self, publish: &Publish) -> bool {
        let is_queued = !publish.is_retained && publish.qos > 0;
        let index = self.find(&self.retained_pending, publish).filter(|_| is_queued);
        index.inspect(|index| self.finish_retained(*index)).is_some()
    }

    /// The broker has nothing left to send. Returns true if the checkpoint has changed.
    pub fn handle_empty_queue(&mut self) -> bool {
        if self.awaited.is_empty() {
            self.retained_repeating.clear();
        }
        let finished = std::mem::take(&mut self.retained_pending);
        finished.iter().for_each(|index| self.finish_retained(*index));
        !finished.is_empty()
    }

    fn finish_retained(&mut self, index: usize) {
        self.retained_pending.remove(&index);
        let filter = self.plan.subscriptions[index].filter.text();
        if let Some(Some(qos)) = self.state.filters.get_mut(filter) {
            *qos &= !RETAINED_PENDING;
        }
    }

    /// The one of these subscriptions that the message belongs to.
    fn find(&self, subscriptions: &BTreeSet<usize>, publish: &Publish) -> Option<usize> {
        let matches = |index: &usize| self.plan.subscriptions[*index].matches(&publish.topic);
        subscriptions.iter().copied().find(matches)
    }

    /// When the last acknowledged message arrived, or else when the first filter was subscribed.
    pub fn delivered_at(&self) -> Option<UnixMicros> {
        self.state.delivered_at.map(UnixMicros)
    }

    /// Returns a warning if the filter stays. The next connection tries again.
    pub fn handle_unsuback(&mut self, id: u16, result: Result<(), String>) -> Option<String> {
        let filter = self.removing.remove(&id)?;
        let Err(why) = result else {
            self.state.filters.remove(&filter);
            return None;
        };
        Some(format!("the broker refuses to unsubscribe {filter:?}: {why}"))
    }

    /// Asks again for the subscriptions that were refused.
    pub fn retry(&self, out: &mut Vec<Outgoing>) {
        out.extend(self.refused.keys().copied().map(subscribe));
    }

    /// Messages that arrived at this time are acknowledged.
    pub fn record_delivery(&mut self, arrived_at: UnixMicros) {
        self.state.delivered_at = self.state.delivered_at.max(Some(arrived_at.0));
    }

    /// The condition of a source that is connected.
    pub fn condition(&self) -> (Reason, String) {
        let filter = |index: &usize| self.plan.subscriptions[*index].filter.text();
        if let Some((index, why)) = self.refused.first_key_value() {
            let detail = format!("the broker refuses the filter {:?}: {why}", filter(index));
            (reason::SUBSCRIPTION_REFUSED, detail)
        } else if let Some(index) = self.lowered.first() {
            let detail = format!("the broker grants only QoS 0 for {:?}", filter(index));
            (reason::DELIVERY_DOWNGRADED, detail)
        } else if self.is_transient {
            let detail = "the broker keeps no session after a connection has ended";
            (reason::DELIVERY_DOWNGRADED, detail.to_owned())
        } else if !self.awaited.is_empty() {
            (reason::CONNECTING, "the broker has not confirmed every subscription".to_owned())
        } else if let Some(gap) = self.gap().filter(|_| self.is_lost) {
            (reason::SESSION_LOST, gap)
        } else {
            (reason::RUNNING, String::new())
        }
    }

    fn gap(&self) -> Option<String> {
        let [from, to] = <[u64; 2]>::from(self.state.last_gap?).map(UnixMicros);
        let cause = match self.is_in_doubt {
            true => "the source stopped during a login, which may have replaced a lost session",
            false => "the broker had lost the session",
        };
        Some(format!("{cause}: messages from {from} to {to} may be missing"))
    }

    pub fn gaps(&self) -> u64 {
        self.state.gaps
    }

    /// What status shows in place of a position.
    pub fn position(&self) -> String {
        let gap = self.state.last_gap.map(|(from, to)| {
            format!(", gap {} from {} to {}", self.state.gaps, UnixMicros(from), UnixMicros(to))
        });
        format!("session {}{}", self.plan.client_id, gap.unwrap_or_default())
    }

    pub fn checkpoint(&self) -> Checkpoint {
        FORMAT.encode(&self.state, self.position())
    }
}

/// Whether a SUBSCRIBE for a filter that the session has would deliver retained messages again.
fn repeats_retained(plan: &MqttPlan) -> bool {
    plan.protocol == MqttProtocol::V311 && !plan.skips_retained
}

fn subscribe(index: usize) -> Outgoing {
    Outgoing::Subscribe(index as u16 + 1, index)
}

/// Whether a source that starts at `saved` would use a session that the broker has already.
pub(crate) fn owns_session(plan: &MqttPlan, saved: &Checkpoint) -> bool {
    FORMAT.decode::<State>(saved).is_ok_and(|state| state.owns_session(plan))
}

/// What a reset keeps of `saved`. It is `None` if the session of that state is not known.
pub(crate) fn forgotten_session(saved: &Checkpoint) -> Option<ForgottenPosition> {
    let state = FORMAT.decode::<State>(saved).ok()?;
    (!state.is_unanswered).then_some(ForgottenPosition::MqttSession(state.client_id))
}

/// The detail and the advice with which the source and `check` refuse a foreign session.
pub(crate) fn foreign_session_refusal(plan: &MqttPlan) -> (String, AdviceTemplate) {
    let detail = format!(
        "the broker {} has a session for the client_id {:?}, of which this source has no saved \
         state",
        plan.address(),
        plan.client_id
    );
    let mut advice = AdviceTemplate::from(reason::FOREIGN_SESSION.advice);
    advice.remedies.push(Risk::ForeignSession.acceptance().into());
    (detail, advice)
}

/// The checkpoint of a source that knows nothing of its session.
pub(crate) fn first_checkpoint() -> Checkpoint {
    FORMAT.encode(&State::default(), "no session".to_owned())
}
