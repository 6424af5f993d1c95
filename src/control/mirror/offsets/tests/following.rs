//! Passes that follow rewinds and deletions. Each one begins without memory, as after a restart.

use super::*;
use crate::iggy_wire::PartitionInfo;

impl Servers {
    fn follow_with(
        &mut self,
        cancel_at: usize,
        before: impl FnMut(&mut Servers, Side, &Request) -> Option<Ending>,
    ) -> Report {
        let rules = Rules { follows: true, ..Rules::default() };
        let pass = async |scope: &SyncScope<'_, _>| sync_once(scope, &rules).await;
        self.serve(&copies(1, 10), cancel_at, pass, before)
    }

    fn follow(&mut self) -> Report {
        self.follow_with(usize::MAX, |_, _, _| None)
    }

    fn followed() -> Servers {
        let mut servers = Servers::new();
        servers.follow();
        servers
    }
}

#[test]
fn a_rewind_and_a_deletion_are_followed_wherever_the_last_pass_has_ended() {
    for moment in 0..20 {
        let mut servers = Servers::followed();
        for (upstream, expected) in [(Some(1), 11), (None, 9)] {
            servers.g(Side::Upstream).offset = Some(8);
            servers.follow_with(moment, |_, _, _| None);
            servers.g(Side::Upstream).offset = upstream;
            assert_eq!(servers.follow().counts().synced, 1, "ended at call {moment}");
            assert_eq!(servers.g(Side::Downstream).offset, Some(expected));
            assert_eq!(servers.groups[1].len(), 2, "the group and one receipt");
        }
        servers.g(Side::Upstream).offset = Some(1);
        servers.follow();
        servers.groups[0].clear();
        servers.follow_with(moment, |_, _, _| None);
        assert!(servers.follow().orphans.is_empty() && servers.groups[1].is_empty());
    }
}

#[test]
fn a_deleted_group_keeps_offsets_that_precede_the_present_log() {
    let mut servers = Servers::followed();
    servers.g(Side::Upstream).offset = None;
    servers.follow();
    servers.groups[0].clear();
    assert!(servers.follow().orphans.is_empty());
    assert_eq!(servers.g(Side::Downstream).offset, Some(9));
}

#[test]
fn an_offset_of_a_consumer_at_the_destination_is_neither_rewound_nor_deleted() {
    let mut servers = Servers::followed();
    servers.g(Side::Downstream).offset = Some(17);
    for (upstream, ahead) in [(4, 1), (7, 0), (1, 1)] {
        servers.g(Side::Upstream).offset = Some(upstream);
        assert_eq!(servers.follow().counts().ahead, ahead);
    }
    servers.groups[0].clear();
    assert_eq!(servers.follow().orphans.len(), 1);
    assert_eq!(servers.g(Side::Downstream).offset, Some(17));
}

#[test]
fn a_group_that_a_client_has_used_is_not_advanced_until_the_operator_decides() {
    for used in [11, 15] {
        let mut servers = Servers::followed();
        servers.g(Side::Downstream).offset = Some(used);
        servers.g(Side::Upstream).offset = Some(8);
        let obstacles = servers.follow().readiness().obstacles;
        assert!(obstacles[0].detail.contains("used by a client"), "{obstacles:?}");

        let kept = Rules { follows: true, kept: vec!["g".into()], ..Rules::default() };
        let pass = async |scope: &SyncScope<'_, _>| sync_once(scope, &kept).await;
        let report = servers.serve(&copies(1, 10), usize::MAX, pass, |_, _, _| None);
        assert!(report.readiness().obstacles.is_empty());
        assert_eq!(servers.g(Side::Downstream).offset, Some(used));

        servers.groups[1].remove("g");
        assert_eq!(servers.follow().counts().synced, 1);
        assert_eq!(servers.g(Side::Downstream).offset, Some(18));
    }
}

#[test]
fn a_consumer_that_commits_just_before_the_join_is_not_advanced() {
    let mut servers = Servers::followed();
    servers.g(Side::Upstream).offset = Some(8);
    let report = servers.follow_with(usize::MAX, |servers, _, call| {
        if matches!(call, Request::JoinGroup { .. }) {
            servers.g(Side::Downstream).offset = Some(15);
        }
        None
    });
    assert_eq!((report.counts().active, servers.g(Side::Downstream).offset), (1, Some(15)));
}

#[test]
fn a_group_from_before_the_receipts_is_advanced_wherever_the_first_pass_has_ended() {
    for moment in 0..20 {
        let mut servers = Servers::new();
        servers.g(Side::Downstream).offset = Some(11);
        servers.follow_with(moment, |_, _, _| None);
        assert_eq!(servers.follow().counts().synced, 1, "ended at call {moment}");
        assert_eq!(servers.g(Side::Downstream).offset, Some(14));
    }
}

#[test]
fn a_consumer_that_commits_just_before_the_join_is_not_rewound() {
    let mut servers = Servers::followed();
    servers.g(Side::Upstream).offset = Some(1);
    servers.follow_with(usize::MAX, |servers, _, call| {
        if matches!(call, Request::JoinGroup { .. }) {
            servers.g(Side::Downstream).offset = Some(17);
        }
        None
    });
    assert_eq!(servers.follow().counts().ahead, 1);
    assert_eq!(servers.g(Side::Downstream).offset, Some(17));
}

#[test]
fn a_group_that_gains_a_member_is_not_deleted() {
    let mut servers = Servers::followed();
    servers.groups[0].clear();
    servers.follow_with(usize::MAX, |servers, _, call| {
        if matches!(call, Request::Offset { .. }) {
            servers.g(Side::Downstream).consumers = 1;
        }
        None
    });
    assert_eq!(servers.g(Side::Downstream).offset, Some(14));
}

#[test]
fn one_empty_answer_of_upstream_rewinds_nothing() {
    let mut servers = Servers::followed();
    servers.follow_with(usize::MAX, |servers, side, call| {
        let is_first_read = servers.calls.len() == 1;
        is_first_read.then(|| {
            servers.calls.push((side, call.clone()));
            Ok(Reply::Offset(None))
        })
    });
    assert_eq!(servers.g(Side::Downstream).offset, Some(14));
}

#[test]
fn a_purge_that_the_feed_has_not_followed_rewinds_nothing_and_is_no_obstacle() {
    for (current_offset, messages_count) in [(0, 0), (2, 3)] {
        let mut servers = Servers::followed();
        servers.g(Side::Upstream).offset = None;
        let report = servers.follow_with(usize::MAX, |_, side, call| {
            let row = PartitionInfo { id: 0, created_at: 1, current_offset, messages_count };
            let info = TopicInfo { partitions: vec![row], ..topic_info(1) };
            let copy = TopicInfo { partitions_count: 2, ..info.clone() };
            let reply = Reply::Topic(Some(if side == Side::Upstream { info } else { copy }));
            matches!(call, Request::Topic { .. }).then_some(Ok(reply))
        });
        assert!(report.readiness().obstacles.is_empty() && report.wider.len() == 1);
        assert_eq!(servers.g(Side::Downstream).offset, Some(14));
    }
}

#[test]
fn a_client_is_not_overtaken_under_the_default_policy() {
    for is_synced_first in [true, false] {
        let mut servers = Servers::new();
        if is_synced_first {
            servers.pass(false, |_, _| None);
        }
        *servers.g(Side::Downstream) = Group { offset: Some(15), consumers: 1, is_joined: false };
        servers.g(Side::Upstream).offset = Some(8);
        servers.pass(false, |_, _| None);
        servers.g(Side::Downstream).consumers = 0;
        let report = servers.pass(false, |_, _| None);
        assert_eq!(report.groups[0].outcome, OffsetSyncOutcome::Used);
        assert_eq!(servers.g(Side::Downstream).offset, Some(15));
    }
}

#[test]
fn receipts_outlast_a_change_of_the_policy() {
    let mut servers = Servers::followed();
    servers.pass(false, |_, _| None);
    assert_eq!(servers.groups[1].len(), 2);
    servers.follow();
    assert!(servers.calls.iter().all(|(_, call)| call.is_read()));
    servers.groups[0].clear();
    servers.follow();
    assert!(servers.groups[1].is_empty());
}
