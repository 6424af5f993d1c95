//! Tests the splitting of bodies and the tracking of acks. The webhook source as a whole is tested
//! by the simulator and in `tests/e2e`.

use super::*;
use crate::fanout::destinations::DestId;
use crate::fanout::writer::SourceMessage;
use crate::time::UnixMicros;

fn submission(body: &[u8], is_lines: bool, delivery_id: Option<&str>) -> Submission {
    let body = body.to_vec().into();
    let delivery_id = delivery_id.map(Vec::from);
    Submission { body, is_lines, delivery_id, ..Submission::default() }
}

fn messages(submission: &Submission, id_seed: u64) -> Result<Vec<(u128, Vec<u8>)>, HttpReply> {
    let messages = Messages::of(submission, id_seed, UnixMicros(1), &mut fastrand::Rng::new())?;
    let all = messages.iter().map(|mut it| (it.identity().0, it.payload().unwrap().to_vec()));
    Ok(all.collect())
}

fn payloads(body: &[u8], is_lines: bool) -> Result<Vec<Vec<u8>>, HttpReply> {
    let all = messages(&submission(body, is_lines, None), 0)?;
    Ok(all.into_iter().map(|(_, payload)| payload).collect())
}

#[test]
fn a_body_is_one_payload_byte_for_byte_unless_it_is_lines() {
    let body = "\u{feff}a\r\n\n \t\r\n b \nc".as_bytes();
    assert_eq!(payloads(body, false), Ok(vec![body.to_vec()]));
    assert_eq!(payloads(body, true), Ok(vec![b"a".into(), b" b ".into(), b"c".into()]));
    assert_eq!(payloads(b"\n", false), Ok(vec![b"\n".into()]));
    assert_eq!(payloads(b"\n\r\n", true), Err(HttpReply::Empty));
    assert_eq!(payloads(b"", false), Err(HttpReply::Empty));
}

#[test]
fn any_body_splits_as_the_standard_library_splits_it() {
    for seed in 0..2_000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let letters = (0..rng.usize(0..30)).map(|_| ['a', ' ', '\n', '\r', 'é'][rng.usize(0..5)]);
        let text = letters.collect::<String>() + "\n";
        let lines: Vec<_> =
            text.lines().filter(|it| !it.trim().is_empty()).map(Vec::from).collect();
        assert_eq!(payloads(text.as_bytes(), true).unwrap_or_default(), lines, "{text:?}");
    }
}

#[test]
fn the_number_of_lines_is_limited() {
    assert_eq!(payloads(&b"1\n".repeat(131_072), true).map(|all| all.len()), Ok(131_072));
    let text = "the body has 131073 lines; send at most 131072 in a request";
    assert_eq!(payloads(&b"1\n".repeat(131_073), true), Err(HttpReply::TooLarge(text.into())));
}

#[test]
fn ids_repeat_only_for_the_same_source_delivery_and_line() {
    let ids = |delivery, seed| -> Vec<u128> {
        let all = messages(&submission(b"a\na", true, delivery), seed).unwrap();
        all.into_iter().map(|(id, _)| id).collect()
    };
    assert_eq!(ids(Some("d1"), 1), ids(Some("d1"), 1));
    let all =
        [ids(Some("d1"), 1), ids(Some("d2"), 1), ids(Some("d1"), 2), ids(None, 1), ids(None, 1)];
    assert_eq!(all.concat().into_iter().collect::<std::collections::BTreeSet<_>>().len(), 10);
}

#[test]
fn a_stuck_destination_delays_only_the_requests_that_need_it() {
    let stuck = DestId(0);
    let healthy = DestId(1);
    let mut acks = AckTracker::default();
    acks.insert(Millis(0), 1, 1, 0, &[stuck]);
    acks.insert(Millis(0), 2, 2, 0, &[stuck, healthy]);
    acks.insert(Millis(0), 3, 1, 1, &[healthy]);
    let mut acked = Vec::new();
    let below = |dest| if dest == stuck { 0 } else { 2 };
    assert!(!acks.advance(Millis(5), below, |id, messages| acked.push((id, messages))));
    assert_eq!(acked, [(3, 1)]);
    acks.cancel(1);
    assert_eq!(
        [999, 1_000].map(|now| acks.all_stalled_at(Millis(now))),
        [Some(Millis(1_000)), None]
    );
    assert!(acks.is_stalled(Millis(1_000), stuck) && !acks.is_stalled(Millis(1_000), healthy));
    assert!(acks.advance(Millis(1_000), |_| 2, |id, messages| acked.push((id, messages))));
    assert_eq!(acked, [(3, 1), (2, 2)]);
    assert!(!acks.is_stalled(Millis(1_000), stuck) && acks.clear().is_empty());
}

#[test]
fn a_refused_destination_fails_each_of_its_requests_once() {
    let refused = DestId(0);
    let healthy = DestId(1);
    let mut acks = AckTracker::default();
    acks.insert(Millis(0), 1, 2, 0, &[refused, healthy]);
    acks.insert(Millis(0), 2, 1, 0, &[healthy]);
    assert_eq!(acks.take_refused(|dest| dest == refused), [1]);
    assert!(acks.take_refused(|dest| dest == refused).is_empty());
    assert_eq!(acks.clear(), [2]);
}
