//! Tests the id sets and their queries.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn runs_are_a_set(xids in prop::collection::vec(0u32..60, 0..80)) {
        let mut runs = XidRuns::default();
        let mut set = BTreeSet::new();
        for xid in xids {
            prop_assert!(runs.insert(xid));
            set.insert(xid);
            (0..62).for_each(|xid| assert_eq!(runs.contains(xid), set.contains(&xid)));
            prop_assert!(runs.0.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
        }
    }
}

#[test]
fn runs_reach_the_ends_of_the_numbers() {
    let mut runs = XidRuns::default();
    for xid in [u32::MAX, 0, u32::MAX - 1, 1] {
        assert!(runs.insert(xid));
    }
    assert_eq!(runs.0, [(0, 1), (u32::MAX - 1, u32::MAX)]);
}

#[test]
fn a_set_without_room_covers_what_it_is_given() {
    let mut runs = XidRuns((0..MAX_RUNS as u32).map(|n| (10 + 4 * n, 10 + 4 * n)).collect());
    for xid in [3, 12, 1 << 30] {
        runs.cover(xid);
        assert!(runs.contains(xid) && runs.contains(10) && runs.0.len() == MAX_RUNS);
    }
    [u32::MAX, u32::MAX - 9].into_iter().for_each(|xid| runs.cover(xid));
    assert_eq!(runs.0[MAX_RUNS..], [(u32::MAX - 9, u32::MAX)]);
}

#[test]
fn each_that_had_a_row_is_asked_about_once_in_questions_of_bounded_size() {
    let met: Vec<u32> = [0, 1].into_iter().chain(100..40_000).chain([50_000, u32::MAX]).collect();
    let mut subtransactions = Subtransactions::default();
    assert_eq!(subtransactions.question(7, Lsn(1)), None);
    met.iter().for_each(|subxid| subtransactions.meet(*subxid));
    let mut asked = Vec::new();
    while let Some(sql) = subtransactions.question(7, Lsn(1)) {
        let runs: Vec<_> = subtransactions.unchecked.top(ASKED_AT_ONCE).collect();
        assert!(runs.iter().chain(&[(7, 7)]).all(|run| sql.contains(&format!("{run:?}"))), "{sql}");
        let before = asked.len();
        asked.extend(runs.iter().flat_map(|(first, last)| *first..=*last));
        assert!(asked.len() - before <= ASKED_AT_ONCE as usize);
        assert!(subtransactions.answer(if before == 0 { &[50_000] } else { &[] }));
    }
    asked.sort_unstable();
    assert_eq!(asked, met);
    assert!(subtransactions.is_aborted(50_000) && !subtransactions.is_aborted(100));
}
