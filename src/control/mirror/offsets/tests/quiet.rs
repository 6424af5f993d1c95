//! What the rounds of a mirror of many idle topics request, and what they still notice at once.

use iggy_binary_protocol::responses::system::get_stats::StatsResponse;
use iggy_binary_protocol::{WireDecode, WireEncode};

use super::*;
use crate::time::UnixMicros;

const TOPICS: usize = 1_000;
/// The copies end right after the offset of the model's group.
const END: u64 = 5;

pub(super) fn statistics(consumer_groups_count: u32) -> Reply {
    let zeros = StatsResponse::decode_from(&[0; 256]).unwrap();
    Reply::QueryBody(StatsResponse { consumer_groups_count, ..zeros }.to_bytes())
}

/// Returns the servers and the sync after the rounds that have copied the group, if there is one.
fn settled(mut servers: Servers, rules: Rules) -> (Servers, OffsetSyncRounds) {
    let rounds = OffsetSyncRounds::new(rules);
    servers.shows_statistics = true;
    // All topics of the model share their groups, so one of them has to come first.
    servers.round(&rounds, &copies(1, END), usize::MAX);
    idle_round(&mut servers, &rounds);
    (servers, rounds)
}

fn idle_round(servers: &mut Servers, rounds: &OffsetSyncRounds) {
    servers.round(rounds, &copies(TOPICS, END), usize::MAX);
}

fn topics_asked(servers: &Servers, is_wanted: impl Fn(Side, &Request) -> bool) -> Vec<String> {
    let calls = servers.calls.iter().filter(|(side, call)| is_wanted(*side, call));
    let topics = calls.filter_map(|(_, call)| match call {
        Request::Groups { topic, .. } | Request::Offset { topic, .. } => Some(topic.to_string()),
        _ => None,
    });
    topics.collect()
}

fn is_upstream_offset(side: Side, call: &Request) -> bool {
    side == Side::Upstream && matches!(call, Request::Offset { .. })
}

#[test]
fn thirty_rounds_compare_each_idle_topic_once() {
    for (servers, groups, requests_per_topic) in
        [(Servers::default(), 0, 4), (Servers::new(), TOPICS, 6)]
    {
        let (mut servers, rounds) = settled(servers, Rules::default());
        let idle = copies(TOPICS, END);
        let mut compared = BTreeSet::new();
        for _ in 0..30 {
            servers.round(&rounds, &idle, usize::MAX);
            assert!(servers.calls.len() <= 1 + TOPICS.div_ceil(30) * requests_per_topic);
            assert_eq!(rounds.figures().groups.synced as usize, groups);
            compared.extend(topics_asked(&servers, |side, _| side == Side::Downstream));
        }
        assert_eq!(compared.len(), TOPICS);
    }
}

#[test]
fn the_next_round_finds_a_new_group_with_or_without_statistics() {
    for shows_statistics in [true, false] {
        let (mut servers, rounds) = settled(Servers::default(), Rules::default());
        servers.shows_statistics = shows_statistics;
        idle_round(&mut servers, &rounds);
        servers.g(Side::Upstream).offset = Some(4);
        idle_round(&mut servers, &rounds);
        assert_eq!(topics_asked(&servers, is_upstream_offset).len(), TOPICS);
    }
}

#[test]
fn a_group_with_unread_messages_is_read_in_every_round() {
    let (mut servers, rounds) = settled(Servers::new(), Rules::default());
    let grown = copies(TOPICS, END);
    grown.borrow_mut().set(plan(7), 0, Some(copied(OffsetMap::starting(0, 10), END + 3)));
    for _ in 0..3 {
        servers.round(&rounds, &grown, usize::MAX);
        let read = topics_asked(&servers, is_upstream_offset);
        assert!(read.contains(&"t7".to_owned()) && read.len() < 40, "{read:?}");
    }
}

#[test]
fn every_group_is_read_in_every_round_if_rewinds_are_followed() {
    let (mut servers, rounds) =
        settled(Servers::new(), Rules { follows: true, ..Rules::default() });
    idle_round(&mut servers, &rounds);
    assert_eq!(topics_asked(&servers, is_upstream_offset).len(), TOPICS);
}

#[test]
fn a_topic_with_new_messages_is_listed_although_the_number_of_groups_is_the_same() {
    let (mut servers, rounds) = settled(Servers::default(), Rules::default());
    let busy = copies(TOPICS, END);
    for position in END + 1..END + 4 {
        busy.borrow_mut().set(plan(7), 0, Some(copied(OffsetMap::starting(0, 10), position)));
        servers.round(&rounds, &busy, usize::MAX);
        let listed = topics_asked(&servers, |side, _| side == Side::Upstream);
        assert!(listed.contains(&"t7".to_owned()) && listed.len() < 40, "{listed:?}");
    }
}

#[test]
fn the_readiness_report_is_as_old_as_the_oldest_comparison_of_a_group() {
    let (mut servers, rounds) = settled(Servers::new(), Rules::default());
    let idle = copies(TOPICS, END);
    for time in 1..=35 {
        let now = || Now { wall: UnixMicros(time), ..Now::default() };
        let round = async |scope: &SyncScope<'_, _>| rounds.run(scope, now).await;
        servers.serve(&idle, usize::MAX, round, |_, _, _| None);
        assert_eq!(rounds.checked().at, Some(time.saturating_sub(29)));
        assert_eq!(rounds.figures().completed_at, Some(time));
    }
}
