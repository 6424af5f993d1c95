//! Comparison and translation over small catalogs. `tests/e2e/verify/readiness.rs` has the I/O.

use std::collections::BTreeSet;

use super::Names;
use super::id_map::{IdCatalog, IdMap, Mirrors};
use super::permissions::User;
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::config::selection::{Include, NamePattern, Rename, Selection, TopicPattern};
use crate::iggy_wire::grants::{Grants, Right};
use crate::status::readiness::CutoverReadiness;

/// Streams and topics are numbered in the order of their `stream/topic`.
fn catalog<'a>(topics: impl IntoIterator<Item = &'a str>) -> IdCatalog {
    let mut catalog = IdCatalog::new();
    for (stream, topic) in topics.into_iter().filter_map(|it| it.split_once('/')) {
        let id = u32::try_from(catalog.len()).unwrap();
        let (_, topics) = catalog.entry(stream.to_owned()).or_insert((id, Default::default()));
        topics.insert(topic.to_owned(), u32::try_from(topics.len()).unwrap());
    }
    catalog
}

fn pattern(stream: &str, prefix: &str) -> Names {
    let [stream, topic] = [stream, "*"].map(NamePattern::new);
    let pattern = TopicPattern { stream, topic };
    let [stream, topic] = [prefix, ""].map(|it| Rename::Prefix(it.to_owned()));
    let patterns = vec![Include { pattern, stream, topic }];
    Names::new(&[], &Selection { patterns, ..Selection::default() })
}

fn id_map(own: &Names, others: &[Names], [up, down]: [&str; 2]) -> IdMap {
    let mirrors = Mirrors { own, others, moving: None };
    IdMap::new(&mirrors, &catalog(up.split(' ')), &catalog(down.split(' ')))
}

fn grants(all: &[(Right, u32, Option<u32>)]) -> Grants {
    let mut grants = Grants(None);
    all.iter().for_each(|&(right, stream, topic)| grants.grant(right, stream, topic));
    grants.normalized()
}

fn compare(user: &User<'_>, here: &Grants) -> CutoverReadiness {
    let mut report = CutoverReadiness::default();
    user.compare(here, false, &mut report);
    report
}

#[test]
fn a_grant_that_was_copied_with_its_number_is_an_obstacle_and_is_translated() {
    let upstream = &grants(&[(Right::ReadStream, 0, None)]);
    for (down, seen, id) in [
        ("audit/t shop/t", "poll_messages on topic audit/t", Some(1)),
        ("local/t audit/t shop/t", "poll_messages on topic local/t", Some(2)),
        ("", "ids that are not in use", None),
    ] {
        let id_map = &id_map(&pattern("*", ""), &[], ["shop/t audit/t", down]);
        let user = User { name: "app", id_map, upstream, follows_revocations: true };
        let detail = compare(&user, upstream).obstacles.remove(0).detail;
        assert!(detail.contains(seen) && detail.contains("topic shop/t"), "{detail}");
        let wanted = Vec::from_iter(id.map(|id| (Right::ReadStream, id, None)));
        assert_eq!(user.translate(upstream), grants(&wanted));
    }
}

#[test]
fn fewer_rights_are_a_warning_and_so_is_a_user_of_other_topics() {
    let id_map = &id_map(&pattern("shop", ""), &[], ["shop/t other/t", "shop/t local/t"]);
    for (id, here) in [(0, grants(&[])), (1, grants(&[(Right::Poll, 1, None)]))] {
        let user = User {
            name: "app",
            id_map,
            upstream: &grants(&[(Right::Poll, id, None)]),
            follows_revocations: true,
        };
        let report = compare(&user, &here);
        assert_eq!((report.obstacles.len(), report.warnings.len()), (0, 1), "{report:?}");
    }
}

#[test]
fn a_producer_that_is_stopped_upstream_may_move_and_one_that_sends_elsewhere_may_not() {
    let id_map = &id_map(&pattern("shop", ""), &[], ["other/t shop/t", "shop/t local/t"]);
    let send = |id| grants(&[(Right::Send, id, None)]);
    let both = grants(&[(Right::Send, 0, None), (Right::Send, 1, None)]);
    for (upstream, here, obstacles) in
        [(grants(&[]), send(0), 0), (send(0), send(0), 1), (send(1), both, 1)]
    {
        let report = compare(
            &User { name: "app", id_map, upstream: &upstream, follows_revocations: true },
            &here,
        );
        assert_eq!(
            (report.obstacles.len(), report.entries().count()),
            (obstacles, 1),
            "{report:?}"
        );
    }
}

#[test]
fn the_grants_on_a_topic_that_was_cut_over_no_longer_follow_upstream() {
    let own = pattern("*", "e.").without(&[TopicName::new("a", "x"), TopicName::new("b", "x")]);
    let id_map = &id_map(&own, &[], ["a/x a/y b/x", "e.a/x e.a/y e.b/x"]);
    let user = User { name: "app", id_map, upstream: &grants(&[]), follows_revocations: true };
    let all = [(Right::Poll, 0, Some(0)), (Right::Poll, 1, None), (Right::Poll, 0, Some(1))];
    assert_eq!(user.translate(&grants(&all)), grants(&all[..2]));
    assert_eq!(compare(&user, &grants(&all[..2])), CutoverReadiness::default());
}

#[test]
fn a_wide_grant_is_narrowed_where_it_would_reach_more_than_copies() {
    let everywhere = Grants::global(std::array::from_fn(|at| at == 8));
    let translated = |own: &Names, down| {
        let id_map = &id_map(own, &[], ["shop/t", down]);
        User { name: "app", id_map, upstream: &everywhere, follows_revocations: true }
            .translate(&grants(&[]))
    };
    assert_eq!(translated(&pattern("*", "e."), "e.shop/t"), everywhere);
    assert_eq!(
        translated(&pattern("*", "e."), "own/t e.shop/t"),
        grants(&[(Right::Poll, 1, None)])
    );
    let (upstream, downstream) = (TopicName::new("shop", "t"), TopicName::new("all", "orders"));
    let merged = Names::new(&[TopicPlan { upstream, downstream }], &Selection::default());
    assert_eq!(translated(&merged, "all/own all/orders"), grants(&[(Right::Poll, 0, Some(1))]));
}

#[test]
fn a_wide_grant_stays_where_it_reaches_more_than_copies() {
    let everywhere = Grants::global(std::array::from_fn(|at| at == 8));
    let in_stream = grants(&[(Right::Poll, 0, None)]);
    let none = grants(&[]);
    let moved = pattern("*", "").without(&[TopicName::new("a", "x")]);
    for (own, down, here) in [
        (&pattern("a", ""), "a/x a/y other/t", &everywhere),
        (&pattern("a", ""), "a/x a/y a/own", &in_stream),
        (&moved, "a/x a/y", &everywhere),
        (&moved, "a/x a/y", &in_stream),
    ] {
        let id_map = &id_map(own, &[], ["a/x a/y", down]);
        let user = User { name: "app", id_map, upstream: &none, follows_revocations: true };
        assert_eq!(user.translate(here), *here, "{down}");
        assert_eq!(compare(&user, here).obstacles.len(), 1, "{down}");
    }
}

#[test]
fn no_global_grant_is_given_before_another_mirror_has_copied() {
    let id_map = &id_map(&pattern("*", "e."), &[pattern("*", "n.")], ["a/t", "e.a/t"]);
    let upstream = &Grants::global(std::array::from_fn(|at| at == 8));
    let wanted =
        User { name: "app", id_map, upstream, follows_revocations: true }.translate(&grants(&[]));
    assert_eq!(wanted, grants(&[(Right::Poll, 0, None)]));
}

#[test]
fn the_grants_on_another_mirrors_copies_and_on_local_streams_stay() {
    let id_map = &id_map(&pattern("*", "e."), &[pattern("*", "n.")], ["a/t", "n.a/t own/t e.a/t"]);
    let user = User {
        name: "app",
        id_map,
        upstream: &grants(&[(Right::Poll, 0, None)]),
        follows_revocations: true,
    };
    let all = [0, 1, 2].map(|id| (Right::Poll, id, None));
    assert_eq!(user.translate(&grants(&all[..2])), grants(&all));
    assert_eq!(compare(&user, &grants(&[all[0], all[2]])), CutoverReadiness::default());
}

#[test]
fn a_translation_gives_upstreams_rights_on_each_copy_and_no_new_right_elsewhere() {
    use Right::*;
    for seed in 0..2_000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let [up, down] = [(); 2].map(|()| {
            let mut all = ["a/x", "a/y", "b/x", "b/y", "c/x"];
            rng.shuffle(&mut all);
            all[rng.usize(..3)..].join(" ")
        });
        let [upstream, here] = [(); 2].map(|()| {
            let mut all = Grants::global(std::array::from_fn(|_| rng.u8(..20) == 0));
            for _ in 0..rng.usize(..5) {
                let rights =
                    [ManageStream, ReadStream, CreateTopic, ManageTopic, ReadTopic, Poll, Send];
                let topic = rng.bool().then(|| rng.u32(..2));
                all.grant(rights[rng.usize(..rights.len())], rng.u32(..3), topic);
            }
            all.normalized()
        });
        let id_map = &id_map(&pattern(["*", "a"][rng.usize(..2)], ""), &[], [&up, &down]);
        let user = User { name: "app", id_map, upstream: &upstream, follows_revocations: true };
        let wanted = user.translate(&here);
        // A grant that was kept can happen to equal an upstream one with its number.
        let is_repeated = wanted.entries().iter().any(|it| upstream.entries().contains(it));
        assert!(user.translate(&wanted) == wanted || is_repeated, "seed {seed}");
        for place in id_map.streams.values().flat_map(|it| &it.topics) {
            for right in [ManageTopic, ReadTopic, Poll, Send] {
                let [before, now] =
                    [&here, &wanted].map(|it| it.allows(right, place.here.0, place.here.1));
                let there = upstream.allows(right, place.upstream.0, place.upstream.1);
                let is_kept = before && now && !id_map.is_pure;
                let is_right = if place.is_copy { now == there || is_kept } else { before || !now };
                assert!(is_right, "seed {seed}: {right:?} on {place:?}");
            }
        }
    }
}

#[test]
fn rights_that_may_never_have_been_moved_stay_and_are_an_obstacle() {
    let id_map = &id_map(&pattern("*", ""), &[], ["a/x b/x", "a/x b/x"]);
    let mut here = Grants::global(std::array::from_fn(|at| at == 2));
    here.grant(Right::Poll, 0, None);
    let upstream = &grants(&[(Right::Send, 1, None)]);
    let user = User { name: "app", id_map, upstream, follows_revocations: false };
    let wanted = user.translate(&here);
    here.grant(Right::Send, 1, None);
    assert_eq!(wanted, here);
    let mut report = CutoverReadiness::default();
    user.compare(&wanted, true, &mut report);
    assert!(report.obstacles[0].detail.contains("never have been moved"), "{report:?}");
    assert!(!user.has_moved(&here) && !user.has_moved(&grants(&[(Right::Poll, 0, None)])));
    assert!(user.has_moved(upstream) && user.has_moved(&grants(&[])));
}

#[test]
fn an_empty_stream_does_not_go_round_in_circles() {
    let there = BTreeSet::from(["a".to_owned(), "e.b".to_owned()]);
    let missing = |prefix, stream| pattern("*", prefix).missing_stream(stream, &there);
    assert_eq!(
        (missing("e.", "c"), missing("", "data")),
        (Some("e.c".into()), Some("data".into()))
    );
    assert_eq!(["b", "w.a", "w.e.c"].map(|it| missing("e.", it)), [None, None, None]);
}
