//! Tests of the ledger of losses: its format, its bound, and what an acknowledgement covers.

use super::*;

const GOLDEN: &str = include_str!("../../../tests/golden/state/v1.losses");

fn gap(partition: u64, count: u64, at: u64) -> Loss {
    Loss::new("gap", &format!("s/t partition {partition}"), count, "gone", UnixMicros(at))
}

fn total(ledger: &LossLedger) -> u64 {
    ledger.losses.iter().map(|loss| loss.count).sum()
}

#[test]
fn a_loss_that_several_members_report_counts_once_even_after_its_acknowledgement() {
    let golden = include_str!("../../../tests/golden/state/v1.shared_losses");
    let report = |count, at| Loss { shared_id: Some(7), ..gap(0, count, at) };
    let mut ledger = LossLedger::default();
    for count in [28, 30, 29] {
        ledger.record(report(count, 10));
    }
    assert_eq!(total(&ledger), 30);
    ledger.apply(&LedgerChange::Acknowledge(2));
    assert_eq!(serde_json::to_string(&ledger).unwrap(), golden);

    let mut ledger: LossLedger = serde_json::from_str(golden).unwrap();
    ledger.record(report(30, 20));
    assert!(ledger.losses.is_empty());
    ledger.record(report(30, 20 + SHARED_LOSS_MICROS));
    assert_eq!(total(&ledger), 30);
}

#[test]
fn the_format_is_frozen() {
    let mut ledger = LossLedger::default();
    ledger.record(gap(0, 5, 10));
    ledger.record(Loss::new("destination_lost_tail", "", 100, "a crash", UnixMicros(20)));
    ledger.record(gap(0, 2, 30));
    ledger.record(Loss::suspected("possible_drops", "a full queue", UnixMicros(40)));
    assert_eq!(serde_json::to_string(&ledger).unwrap(), GOLDEN);
    assert_eq!(serde_json::from_str::<LossLedger>(GOLDEN).unwrap(), ledger);
    let newer = GOLDEN.replace(r#""suspected""#, r#""novel","more":1"#);
    assert_eq!(serde_json::from_str::<LossLedger>(&newer).unwrap(), ledger);
}

#[test]
fn an_acknowledgement_spares_what_was_found_after_the_operator_looked() {
    let mut ledger = LossLedger::default();
    (0..2).for_each(|partition| ledger.record(gap(partition, 5, 1)));
    let shown = ledger.last_number;
    ledger.record(gap(0, 1, 2));
    ledger.apply(&LedgerChange::Acknowledge(shown));
    assert_eq!(ledger.losses, [Loss { number: 3, first_at: 1, ..gap(0, 6, 2) }]);
    ledger.apply(&LedgerChange::Acknowledge(3));
    ledger.record(gap(0, 1, 3));
    ledger.apply(&LedgerChange::Acknowledge(3));
    assert_eq!(total(&ledger), 1);
}

#[test]
fn a_retraction_removes_only_the_messages_that_are_sent_after_all() {
    let mut ledger = LossLedger::default();
    [gap(0, 7, 1), gap(0, 2, 2), gap(1, 2, 3)].into_iter().for_each(|loss| ledger.record(loss));
    (0..2).for_each(|partition| ledger.apply(&LedgerChange::Retract(gap(partition, 2, 4))));
    assert_eq!((ledger.losses.len(), total(&ledger)), (1, 7));
}

#[test]
fn a_ledger_stays_small_and_forgets_no_unacknowledged_message() {
    for seed in 0..20 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut ledger = LossLedger::default();
        let mut counts = Vec::new();
        for at in 0..300 {
            counts.push(rng.u64(1..100));
            ledger.record(gap(rng.u64(..100), counts[at], 1));
            assert!(ledger.losses.len() <= MAX_SUBJECTS + 1, "seed {seed}");
            assert!(ledger.losses.is_sorted_by_key(|loss| loss.number), "seed {seed}");
        }
        assert_eq!(total(&ledger), counts.iter().sum::<u64>(), "seed {seed}");
        let through = rng.usize(..counts.len());
        ledger.apply(&LedgerChange::Acknowledge(through as u64));
        assert!(total(&ledger) >= counts[through..].iter().sum::<u64>(), "seed {seed}");
    }
}

#[test]
fn the_number_shown_for_a_queued_loss_does_not_cover_that_of_another_member() {
    let lost_in = |subject: &str| Loss::new("gap", subject, 1, "gone", UnixMicros(1));
    let mut stored = LossLedger::default();
    stored.record(lost_in("seen"));
    let mut shown = stored.clone();
    shown.record(lost_in("queued"));
    shown.hide_provisional_numbers(stored.last_number);

    stored.record(lost_in("of another member"));
    stored.apply(&LedgerChange::Acknowledge(shown.losses[1].number));
    assert_eq!(stored.losses, [Loss { number: 2, ..lost_in("of another member") }]);
}

#[test]
fn undoing_a_cutover_retracts_nothing_that_an_earlier_failback_has_confirmed() {
    let stranded = |count| Loss {
        stranded_on: Some("east".into()),
        ..Loss::new("stranded", "s/t partition 0", count, "left", UnixMicros(1))
    };
    let mut ledger = LossLedger::default();
    ledger.record(stranded(30));
    let golden = include_str!("../../../tests/golden/state/v1.stranded_losses");
    assert_eq!(serde_json::to_string(&ledger).unwrap(), golden);
    assert_eq!(serde_json::from_str::<LossLedger>(golden).unwrap(), ledger);

    ledger.apply(&LedgerChange::Confirm(stranded(30)));
    ledger.record(stranded(5));
    let undone = ledger.losses[1].clone();
    ledger.apply(&LedgerChange::Retract(undone));
    assert_eq!(ledger.losses, [Loss { number: 1, stranded_on: None, ..stranded(30) }]);
}

#[test]
fn a_failback_confirms_stranded_messages_even_if_their_topic_was_renamed() {
    let loss = Loss {
        stranded_on: Some("east".into()),
        ..Loss::new("stranded", "s/t partition 0", 30, "left", UnixMicros(1))
    };
    let review = |from: &str, stream: &str, is_held: bool| {
        let topic = TopicName::new(stream, "t");
        loss.clone().review(from, [(&topic, 0)].into_iter(), |_| is_held)
    };
    assert_eq!(review("west", "copy", false), Some(LedgerChange::Confirm(loss.clone())));
    assert_eq!(review("east", "s", false), Some(LedgerChange::Retract(loss.clone())));
    assert_eq!(review("east", "s", true), None);
    assert_eq!(review("east", "other", false), None);
}
