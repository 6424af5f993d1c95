//! Tests the MQTT source against a scripted worker, and the decoder on arbitrary bytes.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::decode::Decoder;
use super::io::{Ack, Defect, SpoolEvent, SpoolRead, SpoolRequest};
use super::*;
use crate::config::parse_mqtt;
use crate::fanout::producer::Producer;
use crate::fanout::writer::BatchWriter;
use crate::iggy_wire::build::user_headers;
use crate::statefile::routed::OpaqueCheckpoint;
use crate::time::Now;

const KEYS: &str = "subscriptions = [{ filter = 'a/+' }]\nstream = 's'\ntopic = 't'\n";
const V311: &str = "protocol = 'mqtt311'";
/// A session with the filters `a/+` and `old`, and one gap.
const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.mqtt");

struct Rig {
    source: Mqtt,
    producer: Producer,
    now: Now,
    actions: Vec<Action>,
}

impl Rig {
    fn new(keys: &str, saved: Option<&Checkpoint>) -> Rig {
        Rig::with_spool(keys, saved, 0)
    }

    /// A source whose spool has this many bytes of an earlier run.
    fn with_spool(keys: &str, saved: Option<&Checkpoint>, spooled: u64) -> Rig {
        let (plan, delivery) = parse_mqtt(&format!("{KEYS}{keys}")).unwrap();
        let source = Mqtt::new(plan, saved).unwrap();
        let producer = Producer::new(delivery);
        let mut rig = Rig { source, producer, now: Now::default(), actions: Vec::new() };
        rig.spool_event(SpoolEvent::Opened(Ok(spooled)));
        rig
    }

    fn spool_event(&mut self, event: SpoolEvent) {
        let event = SourceEvent::Worker(WorkerEvent::Spool(event));
        self.call(|source, cx| source.handle_event(cx, event)).unwrap();
    }

    /// What the source has asked of the spool by the end of this turn. Other actions are kept.
    fn spool_requests(&mut self) -> Vec<SpoolRequest> {
        self.call(|source, cx| source.handle_timeout(cx)).unwrap();
        let mut requests = Vec::new();
        for action in std::mem::take(&mut self.actions) {
            match action {
                Action::Worker(WorkerRequest::Spool(request)) => requests.push(request),
                other => self.actions.push(other),
            }
        }
        requests
    }

    /// Iggy stores nothing for a tenth of a second. Returns the requests to the spool.
    fn stall(&mut self) -> Vec<SpoolRequest> {
        let mut requests = self.spool_requests();
        self.now.mono = self.now.mono + Duration::from_millis(100);
        requests.extend(self.spool_requests());
        requests
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Mqtt, &mut SourceCtx<'_>) -> T) -> T {
        let batch = BatchWriter::new(&mut self.producer, usize::MAX, false);
        let now = self.now;
        let rng = &mut fastrand::Rng::with_seed(1);
        let actions = &mut self.actions;
        call(&mut self.source, &mut SourceCtx { now, rng, batch, is_idle: false, actions })
    }

    fn event(&mut self, event: MqttEvent) {
        let event = SourceEvent::Worker(WorkerEvent::Mqtt(self.source.connection, event));
        self.call(|source, cx| source.handle_event(cx, event)).unwrap();
    }

    /// The connection ends.
    fn fail(&mut self) {
        let ended = MqttEvent::Ended(reason::BROKER_UNREACHABLE, String::new());
        let event = SourceEvent::Worker(WorkerEvent::Mqtt(self.source.connection, ended));
        assert!(self.call(|source, cx| source.handle_event(cx, event)).is_err());
    }

    fn receive(&mut self, packet: Incoming) {
        self.event(MqttEvent::Packets(vec![packet]));
    }

    /// The packets that the source has sent by the end of this turn.
    fn sent(&mut self) -> Vec<Outgoing> {
        self.call(|source, cx| source.handle_timeout(cx)).unwrap();
        let packets = |action| match action {
            Action::Worker(WorkerRequest::Mqtt(MqttRequest::Send(packets))) => packets,
            _ => Vec::new(),
        };
        self.actions.drain(..).flat_map(packets).collect()
    }

    /// Ends any connection and starts another, up to its CONNECT.
    fn dial(&mut self) {
        assert_eq!(self.dial_and_log_in(), [Outgoing::Connect]);
    }

    /// Like [`Rig::dial`], and returns the packets of the login.
    fn dial_and_log_in(&mut self) -> Vec<Outgoing> {
        self.call(|source, cx| source.stop(cx, Stop::Suspend));
        self.call(|source, cx| source.start(cx)).unwrap();
        self.actions.clear();
        self.event(MqttEvent::Dialed);
        assert_eq!(self.sent(), []);
        self.call(|source, cx| source.handle_event(cx, SourceEvent::Saved)).unwrap();
        self.sent()
    }

    /// The broker answers the CONNECT with a session, which the source must refuse.
    fn refuse_session(&mut self) {
        let accepted = Incoming::Accepted(Accepted { has_session: true, ..Accepted::default() });
        let packets = MqttEvent::Packets(vec![accepted]);
        let event = SourceEvent::Worker(WorkerEvent::Mqtt(self.source.connection, packets));
        let error = self.call(|source, cx| source.handle_event(cx, event)).unwrap_err();
        assert_eq!(error.into_problem().reason, reason::FOREIGN_SESSION);
        self.call(|source, cx| source.stop(cx, Stop::Fail));
        assert_eq!(self.sent(), []);
    }

    fn connect(&mut self, has_session: bool) -> Vec<Outgoing> {
        self.dial();
        self.receive(Incoming::Accepted(Accepted { has_session, ..Accepted::default() }));
        self.sent()
    }

    /// Receives one message, and seals its batch.
    fn publish(&mut self, batch: BatchId, (id, qos): (u16, u8), payload: &'static [u8]) {
        let topic = Bytes::from_static(b"a/b");
        let payload = Bytes::from_static(payload);
        let publish = Publish { topic, payload, id, qos, is_duplicate: true, ..Publish::default() };
        self.receive(Incoming::Publish(publish));
        assert_eq!(self.call(|source, cx| source.poll(cx)).unwrap(), Polled::Seal);
        assert!(self.source.unsealed().moves_position);
        self.source.sealed(batch, 1);
    }

    /// Receives a message on the topic `a/b`, seals its batch, and returns whether it is delivered.
    fn offer(&mut self, batch: BatchId, publish: Publish) -> bool {
        let before = self.producer.open_messages();
        let topic = Bytes::from_static(b"a/b");
        let payload = Bytes::from_static(b"x");
        self.receive(Incoming::Publish(Publish { topic, payload, ..publish }));
        self.call(|source, cx| source.poll(cx)).unwrap();
        self.source.sealed(batch, 1);
        self.producer.open_messages() > before
    }

    fn advance(&mut self, seconds: u64) {
        self.now.mono = self.now.mono + Duration::from_secs(seconds);
        self.now.wall.0 += seconds * 1_000_000;
    }

    fn reason(&self) -> Reason {
        self.source.condition().0
    }
}

fn golden() -> Checkpoint {
    let kind = "mqtt".into();
    let bytes = GOLDEN.into();
    let display = String::new();
    Checkpoint::Opaque(OpaqueCheckpoint { kind, version: 1, bytes, display })
}

#[test]
fn an_unreadable_message_is_skipped_and_counted_if_the_broker_keeps_no_session() {
    for defect in [Defect::TooLarge(2 << 20), Defect::Malformed("a property".into())] {
        let mut rig = Rig::new("clean_start = true\nclient_id = 'c'", None);
        rig.connect(false);
        let publish = Publish { id: 1, qos: 1, defect: Some(defect.into()), ..Publish::default() };
        rig.offer(1, publish);
        assert!(rig.actions.iter().any(|action| matches!(action, Action::CountError(_))));
    }
}

#[test]
fn acks_follow_iggy_in_order_and_never_reach_a_later_connection() {
    let mut rig = Rig::new("", None);
    rig.connect(false);
    rig.publish(0, (7, 1), b"x");
    rig.publish(1, (8, 2), b"");
    rig.publish(2, (9, 1), b"y");
    assert_eq!((rig.sent(), rig.producer.open_messages()), (vec![], 2));
    rig.source.acked(2);
    let acks = |id, qos| Outgoing::Acks(vec![Ack { id, qos }]);
    assert_eq!(rig.sent(), [acks(7, 1), acks(8, 2)]);
    rig.connect(true);
    rig.source.acked(3);
    rig.receive(Incoming::PubRel(8));
    assert_eq!((rig.sent(), rig.source.input().held), (vec![Outgoing::PubComp(8)], 0));
}

#[test]
fn a_resumed_session_is_changed_only_where_it_differs_or_may_be_empty() {
    let mut rig = Rig::new(V311, Some(&golden()));
    assert_eq!(rig.connect(true), [Outgoing::Unsubscribe(1024, "old".into())]);
    rig.receive(Incoming::UnsubAck(1024, Ok(())));
    assert_eq!((rig.connect(true), rig.reason()), (vec![], reason::RUNNING));
    // A crash after this CONNECT may leave a session without subscriptions.
    rig.dial();
    let mut rig = Rig::new(V311, Some(&rig.source.checkpoint()));
    assert_eq!(rig.connect(true), [Outgoing::Subscribe(1, 0)]);
    assert_eq!(rig.reason(), reason::CONNECTING);
}

#[test]
fn a_crash_before_the_connack_is_saved_is_one_gap_at_the_next_start() {
    let mut rig = Rig::new("", Some(&golden()));
    rig.dial();
    let saved = rig.source.checkpoint();
    rig.receive(Incoming::Accepted(Accepted::default()));
    // The broker now has the empty session of that CONNECT.
    let mut rig = Rig::new("", Some(&saved));
    rig.dial();
    rig.fail();
    rig.connect(true);
    rig.receive(Incoming::SubAck(1, Ok(1)));
    assert_eq!((rig.reason(), rig.source.session.gaps()), (reason::SESSION_LOST, 2));
    let mut rig = Rig::new("", Some(&rig.source.checkpoint()));
    rig.connect(true);
    assert_eq!((rig.reason(), rig.source.session.gaps()), (reason::RUNNING, 2));
}

#[test]
fn a_connect_that_fails_or_is_never_sent_is_no_gap() {
    let mut rig = Rig::new("", Some(&golden()));
    rig.dial();
    rig.fail();
    assert!(rig.actions.iter().any(|action| matches!(action, Action::SaveNow)));
    let mut rig = Rig::new("", Some(&rig.source.checkpoint()));
    rig.call(|source, cx| source.start(cx)).unwrap();
    rig.event(MqttEvent::Dialed);
    rig.connect(true);
    assert_eq!(rig.source.session.gaps(), 1);
}

#[test]
fn a_failed_connection_is_followed_by_a_new_subscription() {
    let mut rig = Rig::new(V311, Some(&golden()));
    assert!(!rig.connect(true).contains(&Outgoing::Subscribe(1, 0)));
    rig.fail();
    assert!(rig.connect(true).contains(&Outgoing::Subscribe(1, 0)));
}

#[test]
fn a_lost_or_replaced_session_is_a_gap_unless_none_is_kept() {
    let clean = "clean_start = true";
    for (keys, has_session, gaps) in
        [("", false, 2), ("client_id = 'x'", true, 2), (clean, false, 1)]
    {
        let mut rig = Rig::new(keys, Some(&golden()));
        assert_eq!(rig.connect(has_session)[0], Outgoing::Subscribe(1, 0));
        assert_eq!(rig.source.status(Millis(0)).gaps, Some(gaps), "{keys}");
    }
}

#[test]
fn less_than_was_asked_for_degrades_the_source_and_a_refusal_is_retried() {
    let mut rig = Rig::new("", None);
    rig.connect(false);
    rig.receive(Incoming::SubAck(1, Err("NotAuthorized".into())));
    assert_eq!(rig.reason(), reason::SUBSCRIPTION_REFUSED);
    rig.now.mono = Millis(15_000);
    assert_eq!(rig.sent(), [Outgoing::Ping, Outgoing::Subscribe(1, 0)]);
    rig.receive(Incoming::SubAck(1, Ok(0)));
    assert_eq!(rig.reason(), reason::DELIVERY_DOWNGRADED);
    rig.dial();
    let has_session = true;
    let session_expiry = Some(0);
    let keep_alive = Some(2);
    rig.receive(Incoming::Accepted(Accepted { has_session, session_expiry, keep_alive }));
    rig.receive(Incoming::SubAck(1, Ok(1)));
    rig.now.mono = Millis(16_000);
    assert!(rig.sent().contains(&Outgoing::Ping));
    assert_eq!(rig.reason(), reason::DELIVERY_DOWNGRADED);
}

fn message(id: u16, digest: u64) -> Publish {
    Publish { id, qos: 1, digest, ..Publish::default() }
}

fn retained(id: u16) -> Publish {
    Publish { is_retained: true, ..message(id, 0) }
}

fn puback(id: u16) -> Outgoing {
    Outgoing::Acks(vec![Ack { id, qos: 1 }])
}

/// A source that has subscribed in a new session.
fn subscribed(keys: &str) -> Rig {
    let mut rig = Rig::new(keys, None);
    rig.connect(false);
    rig.receive(Incoming::SubAck(1, Ok(1)));
    rig
}

#[test]
fn a_session_without_saved_state_is_refused_also_after_a_restart_or_a_reset() {
    let mut rig = Rig::new("", None);
    rig.dial();
    rig.refuse_session();
    let saved = rig.source.checkpoint();
    let mut after_reset = Rig::new("", None);
    after_reset.source.follow_reset(&forgotten_session(&saved).unwrap());
    for mut rig in [rig, Rig::new("", Some(&saved)), after_reset] {
        rig.dial();
        rig.refuse_session();
    }
}

#[test]
fn a_session_is_used_if_the_file_a_first_connect_or_a_reset_vouches_for_it() {
    let mut killed = Rig::new("", None);
    killed.dial();
    let mut after_reset = Rig::new("", None);
    after_reset.source.follow_reset(&forgotten_session(&golden()).unwrap());
    for mut rig in [
        Rig::new("client_id = 'tidegate-m'", None),
        Rig::new("accept_risks = ['foreign_session']", None),
        Rig::new("", Some(&killed.source.checkpoint())),
        Rig::new("", Some(&after_reset.source.checkpoint())),
    ] {
        assert_eq!(rig.connect(true), [Outgoing::Subscribe(1, 0)]);
        assert_eq!(rig.source.session.gaps(), 0);
    }
}

#[test]
fn a_login_that_could_end_a_foreign_session_follows_one_that_cannot() {
    for keys in ["clean_start = true", "session_expiry_interval = '1s'"] {
        let mut rig = Rig::new(keys, None);
        assert_eq!(rig.dial_and_log_in(), [Outgoing::ConnectKeepingSession]);
        rig.refuse_session();
        assert_eq!(rig.dial_and_log_in(), [Outgoing::ConnectKeepingSession]);
        rig.receive(Incoming::Accepted(Accepted::default()));
        assert_eq!((rig.sent(), rig.source.phase), (vec![Outgoing::Disconnect], Phase::Dialing));
        assert_eq!(rig.connect(true), [Outgoing::Subscribe(1, 0)]);
    }
}

#[test]
fn a_message_whose_payload_was_not_read_is_acknowledged_only_under_the_policy_drop() {
    let drops = "routing.admission.on_admission_failure = 'drop'";
    let letters = "[sources.m.routing.admission]\non_admission_failure = 'dead_letter'\n\
                   dead_letter = { stream = 's', topic = 'd' }";
    for (keys, qos, is_held) in
        [("", 1, true), (letters, 1, true), (drops, 1, false), ("", 0, false)]
    {
        for defect in [Defect::TooLarge(2 << 20), Defect::Malformed("a property".into())] {
            let mut rig = subscribed(keys);
            let topic = Bytes::from_static(b"a/b");
            let defect = Some(Box::new(defect));
            let id = u16::from(qos);
            rig.receive(Incoming::Publish(Publish { topic, qos, defect, ..message(id, 0) }));
            let polled = rig.call(|source, cx| source.poll(cx));
            assert_eq!(matches!(polled, Err(SourceError::BadMessage(..))), is_held, "{keys}");
            assert_eq!(rig.source.backlog.owes_acks(), keys == drops, "{keys}");
            assert_eq!(rig.producer.open_messages(), 0, "{keys}");
        }
    }
}

#[test]
fn a_packet_that_is_sent_again_on_its_connection_is_stored_and_acknowledged_once() {
    let mut rig = subscribed("");
    assert!(rig.offer(0, message(7, 1)));
    assert!(!rig.offer(1, message(7, 1)));
    rig.source.acked(2);
    assert_eq!(rig.sent(), [Outgoing::Ping, puback(7)]);
    // This copy has crossed the acknowledgement.
    assert!(!rig.offer(2, message(7, 1)));
    rig.receive(Incoming::Pong);
    // The id is free, so an equal message is a new one.
    assert!(rig.offer(3, message(7, 1)));
    // If it was a copy after all, its acknowledgement must not apply to the next message.
    assert!(rig.offer(4, message(7, 2)));
    rig.source.acked(4);
    assert!(!rig.sent().contains(&puback(7)));
    rig.source.acked(5);
    assert!(rig.sent().contains(&puback(7)));
}

#[test]
fn an_id_of_qos_2_is_in_use_until_its_release() {
    let mut rig = subscribed("");
    let exact = || Publish { qos: 2, ..message(7, 1) };
    assert!(rig.offer(0, exact()));
    rig.source.acked(1);
    rig.sent();
    assert!(!rig.offer(1, exact()));
    rig.receive(Incoming::PubRel(7));
    assert!(rig.offer(2, exact()));
}

#[test]
fn two_messages_with_one_id_are_both_acknowledged_to_a_broker_that_sends_no_copies() {
    let mut rig = subscribed("");
    assert!(rig.offer(0, message(7, 1)) && rig.offer(1, message(7, 2)));
    rig.source.acked(2);
    assert_eq!(rig.sent(), [puback(7), puback(7)]);
}

#[test]
fn a_kept_session_repeats_no_retained_message_and_a_lost_one_does() {
    for has_session in [true, false] {
        let mut rig = subscribed(V311);
        assert!(rig.offer(0, retained(1)));
        rig.source.acked(1);
        assert_eq!(rig.sent(), [puback(1), Outgoing::Ping]);
        rig.receive(Incoming::Pong);
        rig.fail();
        let mut rig = Rig::new(V311, Some(&rig.source.checkpoint()));
        assert_eq!(rig.connect(has_session), [Outgoing::Subscribe(1, 0)]);
        rig.receive(Incoming::SubAck(1, Ok(1)));
        assert_eq!(rig.offer(0, retained(2)), !has_session);
        assert!(rig.offer(1, message(3, 0)));
        rig.source.acked(2);
        assert_eq!(rig.sent(), [puback(2), puback(3)]);
    }
}

#[test]
fn retained_messages_that_a_failure_has_interrupted_are_not_skipped() {
    let mut rig = subscribed(V311);
    assert!(rig.offer(0, retained(1)));
    rig.fail();
    rig.connect(true);
    rig.receive(Incoming::SubAck(1, Ok(1)));
    assert!(rig.offer(1, retained(2)));
}

#[test]
fn a_backlog_after_an_absence_is_reported_for_an_hour_and_an_empty_queue_is_not() {
    for has_backlog in [true, false] {
        let mut rig = subscribed("");
        assert_eq!(rig.source.status(Millis(0)).loss_meanwhile, None);
        rig.call(|source, cx| source.stop(cx, Stop::Suspend));
        assert!(rig.source.status(Millis(0)).loss_meanwhile.is_some());
        rig.connect(true);
        if !has_backlog {
            rig.advance(15);
            assert_eq!(rig.sent(), [Outgoing::Ping]);
            rig.receive(Incoming::Pong);
        }
        rig.offer(0, message(1, 0));
        assert_eq!(rig.reason() == reason::POSSIBLE_DROPS, has_backlog);
        rig.advance(3601);
        rig.sent();
        assert_eq!(rig.reason(), reason::RUNNING);
    }
}

#[test]
fn a_backlog_after_a_slow_delivery_or_a_full_window_is_reported() {
    for (keys, seconds, is_reported) in
        [("", 0, false), ("", 5, true), ("receive_maximum = 1", 0, true)]
    {
        let mut rig = subscribed(keys);
        rig.offer(0, message(1, 0));
        rig.advance(seconds);
        rig.source.acked(1);
        rig.sent();
        rig.offer(1, message(2, 0));
        assert_eq!(rig.reason() == reason::POSSIBLE_DROPS, is_reported, "{keys} {seconds}");
    }
}

/// The position and the entries of the only request, which is an append.
fn appended(requests: &[SpoolRequest]) -> (u64, Bytes) {
    let [SpoolRequest::Append(position, pieces)] = requests else { panic!("{requests:?}") };
    let entries: Vec<u8> = pieces.concat();
    (*position, entries.into())
}

#[test]
fn the_spool_is_used_only_while_iggy_stalls_and_the_ack_follows_its_sync() {
    let mut rig = subscribed("");
    rig.offer(0, message(1, 0));
    rig.source.acked(1);
    assert_eq!((rig.stall(), rig.sent()), (vec![], vec![puback(1)]));
    rig.offer(1, message(2, 0));
    let (position, entries) = appended(&rig.stall());
    assert_eq!(rig.sent(), []);
    rig.spool_event(SpoolEvent::Appended(Ok(())));
    assert_eq!(rig.spool_requests(), [SpoolRequest::Release(position)]);
    rig.spool_event(SpoolEvent::Released(Ok(())));
    assert_eq!(rig.sent(), [puback(2)]);
    rig.source.acked(2);
    assert_eq!(rig.spool_requests(), [SpoolRequest::Release(position + entries.len() as u64)]);
    assert!(rig.offer(2, message(3, 0)));
    assert_eq!((rig.spool_requests(), rig.sent()), (vec![], vec![]));
    assert_eq!(rig.reason(), reason::RUNNING);
}

#[test]
fn the_spool_of_an_earlier_run_is_delivered_before_newer_messages() {
    let mut killed = subscribed("");
    killed.offer(0, message(1, 0));
    let (_, entries) = appended(&killed.stall());
    let end = entries.len() as u64;
    let mut rig = Rig::with_spool("", Some(&killed.source.checkpoint()), end);
    rig.connect(true);
    assert!(!rig.offer(0, message(2, 0)));
    let requests = rig.spool_requests();
    assert_eq!((&requests[0], appended(&requests[1..]).0), (&SpoolRequest::Read(0), end));
    let read = SpoolRead { start: 0, end, entries, damaged_file: None };
    rig.spool_event(SpoolEvent::Read(Ok(Box::new(read))));
    for expected in [Polled::More, Polled::Seal] {
        assert_eq!(rig.call(|source, cx| source.poll(cx)).unwrap(), expected);
    }
    assert_eq!(rig.producer.open_messages(), 2);
}

#[test]
fn a_full_or_failing_spool_acknowledges_nothing_and_is_a_suspected_loss() {
    for (keys, words) in [("max_spool_bytes = 10", "max_spool_bytes"), ("", "not be written")] {
        let mut rig = subscribed(keys);
        rig.offer(0, message(1, 0));
        if !rig.stall().is_empty() {
            rig.spool_event(SpoolEvent::Appended(Err("the disk is full".into())));
        }
        assert_eq!((rig.sent(), rig.reason()), (vec![], reason::POSSIBLE_DROPS));
        assert!(rig.source.condition().1.contains(words), "{words}");
        assert_eq!(rig.producer.outcomes.take_new_losses().len(), 1);
        rig.source.acked(1);
        assert_eq!(rig.sent(), [puback(1)]);
    }
}

#[test]
fn without_a_spool_an_outage_is_a_suspected_loss_while_it_lasts() {
    let mut rig = subscribed("max_spool_bytes = 0");
    rig.offer(0, message(1, 0));
    assert_eq!((rig.stall(), rig.reason()), (vec![], reason::RUNNING));
    rig.advance(1);
    assert_eq!((rig.sent(), rig.reason()), (vec![], reason::POSSIBLE_DROPS));
    assert!(rig.source.condition().1.contains("without a spool"));
    assert_eq!(rig.producer.outcomes.take_new_losses().len(), 1);
    rig.now.wall.0 += 500_000;
    rig.source.acked(1);
    rig.sent();
    rig.offer(1, message(2, 0));
    let end = format!("to {} may be missing", rig.now.wall);
    assert!(rig.source.condition().1.contains(&end));
}

#[test]
fn nothing_is_spooled_in_a_group_or_without_its_payload() {
    let group = "[coordination]\netcd = ['http://127.0.0.1:1']\ngroup = 'g'\nmember = 'a'";
    for (keys, defect) in [(group, None), ("", Some(Box::new(Defect::TooLarge(2 << 20))))] {
        let mut rig = subscribed(keys);
        rig.receive(Incoming::Publish(Publish { defect, ..message(1, 0) }));
        assert_eq!((rig.stall(), rig.sent()), (vec![], vec![]));
    }
}

#[test]
fn a_refusal_is_put_into_words_in_either_version() {
    let cases: [(&str, &[u8], &str); 6] = [
        ("", b"\x20\x02\x00\x01", "try protocol = \"mqtt311\""),
        (V311, b"\x20\x03\x00\x84\x00", "try protocol = \"mqtt5\""),
        (V311, b"\x20\x02\x00\x05", "the client is not authorized (code 0x05)"),
        ("", b"\x20\x08\x00\x87\x05\x1f\x00\x02no", "(code 0x87); the broker says \"no\""),
        ("", b"\xe0\x07\x97\x05\x1f\x00\x02no", "exceeded (code 0x97); the broker says \"no\""),
        ("", b"\x90\x09\x00\x01\x05\x1f\x00\x02no\x87", "(code 0x87); the broker says \"no\""),
    ];
    for (keys, bytes, words) in cases {
        let (packets, _) = decode(keys, bytes, 100);
        let [Incoming::Refused(_, said) | Incoming::SubAck(_, Err(said))] = &packets[..] else {
            panic!("{packets:?}");
        };
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn properties_become_headers_within_the_limits_of_iggy() {
    let long = "x".repeat(300);
    let huge = "x".repeat(20_000);
    let pairs = [("a", "1"), ("b", &long), ("a", "2"), ("b.0", "c"), ("empty", ""), ("d", &huge)];
    let properties = rumqttc_v5::PublishProperties {
        content_type: Some("text/plain".to_owned()),
        user_properties: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
        ..Default::default()
    };
    let encoded = headers::of_properties(&properties);
    let seen: Vec<_> = user_headers(&encoded).map(|header| (header.key, header.value)).collect();
    let expected: [(&[u8], &[u8]); 5] = [
        (b"mqtt.content_type", b"text/plain"),
        (b"mqtt.user.a", b"1, 2"),
        (b"mqtt.user.b.0", &[b'x'; 255]),
        (b"mqtt.user.b.1", &[b'x'; 45]),
        (b"mqtt.omitted_properties", &[3, 0, 0, 0]),
    ];
    assert_eq!(seen, expected);
}

/// The packets in `bytes`, which arrive in pieces of `step`, and whether an error follows them.
fn decode(keys: &str, bytes: &[u8], step: usize) -> (Vec<Incoming>, bool) {
    let plan = parse_mqtt(&format!("{KEYS}max_packet_bytes = 1024\n{keys}")).unwrap().0;
    let mut decoder = Decoder::new(&plan);
    let mut packets = Vec::new();
    for piece in bytes.chunks(step) {
        decoder.buffer().extend_from_slice(piece);
        while let Some(packet) = decoder.decode().transpose() {
            let Ok(packet) = packet else { return (packets, true) };
            packets.push(packet);
        }
    }
    (packets, false)
}

#[test]
fn an_oversized_or_malformed_publish_keeps_its_name_and_the_connection() {
    let large = [&b"\x32\x80\x10\x00\x01t\x00\x05"[..], &[0xff; 2043]].concat();
    let bytes = [&large[..], b"\x32\x07\x00\x01t\x00\x06\x01\xff", b"\xd0\x00"].concat();
    for step in [1, 7, 5000] {
        let (packets, has_failed) = decode("", &bytes, step);
        let [Incoming::Publish(large), Incoming::Publish(bad), Incoming::Pong] = &packets[..]
        else {
            panic!("{packets:?}");
        };
        assert_eq!((&large.topic[..], large.id, bad.id, has_failed), (&b"t"[..], 5, 6, false));
        assert_eq!(large.defect.as_deref(), Some(&Defect::TooLarge(2051)));
        assert!(matches!(bad.defect.as_deref(), Some(Defect::Malformed(_))));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..Default::default() })]

    #[test]
    fn any_packets_decode_alike_in_any_pieces(
        packets in prop::collection::vec(
            (
                prop::sample::select(vec![0x20, 0x30, 0x32, 0x3d, 0x36, 0x62, 0x90, 0xb0, 0xe0_u8]),
                prop::collection::vec(prop_oneof![6 => 0..4_u8, 2 => 4..43_u8, 1 => 0_u8..], 0..16),
            ),
            1..4,
        ),
        step in 1..9_usize,
        keys in prop::sample::select(vec!["", V311, "include_metadata = true"]),
    ) {
        let frame = |(first, body): (u8, Vec<u8>)| [vec![first, body.len() as u8], body].concat();
        let bytes: Vec<u8> = packets.into_iter().flat_map(frame).collect();
        prop_assert_eq!(decode(keys, &bytes, step), decode(keys, &bytes, bytes.len()));
    }
}
