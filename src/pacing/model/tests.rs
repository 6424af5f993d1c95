//! What the rule must achieve on the model. `SEEDS=1000` tries more links.

use super::*;
use crate::pacing::Direction::{Read, Write};
use crate::pacing::MIN_REQUEST_BYTES;

const MBIT: f64 = 125_000.0;

/// A link with a queue of one round trip, on which four partitions have a backlog.
fn path(direction: Direction, mbit: f64, millis: f64) -> ModelPath {
    let bytes_per_second = mbit * MBIT;
    let round_trip = millis / 1e3;
    let max_queue = round_trip.max(0.02);
    ModelPath {
        link: LinkSettings { bytes_per_second, round_trip, max_queue, ..LinkSettings::default() },
        direction,
        partitions: 4,
        shards: 2,
        downloads: 0,
        has_gateway: false,
        service: 0.0005,
        trickle: None,
    }
}

/// The same link for direct polls, for polls through a gateway, and for sends.
fn every_use(mbit: f64, millis: f64, change: impl Fn(&mut ModelPath)) -> [ModelPath; 3] {
    [(Read, false), (Read, true), (Write, false)].map(|(direction, has_gateway)| {
        let mut path = ModelPath { has_gateway, ..path(direction, mbit, millis) };
        change(&mut path);
        path
    })
}

/// The figures of 30 s that begin `after` seconds after the start.
fn settled(path: ModelPath, after: f64) -> Figures {
    let mut model = Model::new(path, 1);
    model.run(after);
    model.run(30.0)
}

/// A path from the whole range that pacing must hold for. Its queue never drops a packet, so only
/// the budget keeps it short.
fn random_path(rng: &mut fastrand::Rng) -> ModelPath {
    let direction = if rng.bool() { Read } else { Write };
    let mbit = 0.256 * 800_f64.powf(rng.f64());
    let millis = 10.0 * 20_f64.powf(rng.f64());
    let mut path = path(direction, mbit, millis);
    path.link.max_queue = 100.0;
    path.partitions = [1, 2, 4, 16, 100, 1000][rng.usize(..6)];
    path.shards = [1, 2, 8, 32][rng.usize(..4)];
    path
}

/// Describes what is wrong with the next minute, on a link that the mirror has to itself.
fn fault_of(model: &mut Model) -> Option<String> {
    let figures = model.run(60.0);
    let path = model.path;
    let request = MIN_REQUEST_BYTES as f64 / path.link.bytes_per_second;
    // One or two partitions fill the link only with large sends, whose queue is left to TCP.
    let is_flooded = figures.queue > 1.25 * path.link.round_trip + 6.0 * request
        && (path.direction == Read || path.partitions > 2);
    (is_flooded || figures.ours < 0.85).then(|| format!("{path:?}: {figures:?}"))
}

fn for_every_seed(fault: impl Fn(&mut fastrand::Rng, u64) -> Option<String>) {
    let count = std::env::var("SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(24);
    let of_seed = |seed| Some((seed, fault(&mut fastrand::Rng::with_seed(seed), seed)?));
    let faults = Vec::from_iter((0..count).filter_map(of_seed));
    assert!(faults.is_empty(), "{} faults: {faults:#?}", faults.len());
}

#[test]
fn any_link_is_filled_and_its_queue_stays_short() {
    for_every_seed(|rng, seed| {
        let mut model = Model::new(random_path(rng), seed);
        model.run(30.0);
        fault_of(&mut model)
    });
}

#[test]
fn the_budget_follows_a_rate_or_a_route_that_changes() {
    for_every_seed(|rng, seed| {
        let mut model = Model::new(random_path(rng), seed);
        model.run(20.0);
        let mut path = model.path;
        let rate = model.path.link.bytes_per_second;
        match rng.u8(..3) {
            0 => path.link.bytes_per_second = (rate / 20.0).max(0.256 * MBIT),
            1 => path.link.bytes_per_second = (rate * 20.0).min(200.0 * MBIT),
            _ => path.link.round_trip = random_path(rng).link.round_trip,
        }
        model.change(path);
        model.run(60.0);
        fault_of(&mut model)
    });
}

#[test]
fn a_link_between_regions_is_full_within_seconds_and_at_most_doubles_a_round_trip() {
    for max_queue in [0.08, 1.0] {
        for path in every_use(100.0, 80.0, |path| path.link.max_queue = max_queue) {
            let figures = settled(path, 2.0);
            assert!(figures.ours > 0.94 && figures.queue < 0.08, "{path:?}: {figures:?}");
            assert!(
                figures.most_connections <= if path.has_gateway { 8 } else { 4 },
                "{figures:?}"
            );
            assert!(figures.link_saturated > 0.9, "{figures:?}");
        }
    }
}

#[test]
fn a_single_partition_fills_the_link_with_large_sends() {
    let mut model = Model::new(ModelPath { partitions: 1, ..path(Write, 50.0, 60.0) }, 1);
    model.run(5.0);
    let figures = model.run(30.0);
    let send_seconds = model.grant().max_bytes_in_flight as f64 / (50.0 * MBIT);
    assert!(figures.ours > 0.93 && send_seconds < 1.5, "{figures:?}, {send_seconds} s");

    // Across a satellite link, the length of a send is limited at the cost of some rate.
    let mut model = Model::new(ModelPath { partitions: 1, ..path(Write, 5.0, 600.0) }, 1);
    model.run(30.0);
    let figures = model.run(60.0);
    let send_seconds = model.grant().max_bytes_in_flight as f64 / (5.0 * MBIT);
    assert!(figures.ours > 0.8 && send_seconds < 6.0, "{figures:?}, {send_seconds} s");
}

#[test]
fn jitter_or_a_policer_is_not_taken_for_a_queue() {
    let changes: [fn(&mut ModelPath); 2] =
        [|path| path.link.jitter = 0.02, |path| path.link.is_policed = true];
    for path in changes.into_iter().flat_map(|change| every_use(50.0, 60.0, change)) {
        let figures = settled(path, 2.0);
        // The rate behind a policer still rises after the first second, which looks like a success.
        let most = if path.link.is_policed { 16 } else { 8 };
        assert!(figures.ours > 0.88 && figures.most_connections <= most, "{path:?}: {figures:?}");
    }
}

#[test]
fn a_mirror_and_downloads_both_keep_a_share() {
    for (downloads, max_queue) in [(1, 0.06), (1, 0.3), (4, 0.06)] {
        let change =
            |path: &mut ModelPath| (path.downloads, path.link.max_queue) = (downloads, max_queue);
        for path in every_use(50.0, 60.0, change) {
            let figures = settled(path, 60.0);
            assert!(figures.ours > 0.25 && figures.theirs > 0.1, "{path:?}: {figures:?}");
        }
    }
}

#[test]
fn the_link_is_full_again_soon_after_a_dip_or_a_longer_route() {
    for fast in every_use(20.0, 80.0, |path| path.link.max_queue = 0.4) {
        let slow = LinkSettings { bytes_per_second: 0.5 * MBIT, ..fast.link };
        let near = LinkSettings { round_trip: 0.01, ..fast.link };
        for interlude in [slow, near] {
            let mut model = Model::new(fast, 1);
            model.run(12.0);
            model.change(ModelPath { link: interlude, ..fast });
            model.run(10.0);
            assert!(!model.run(15.0).feeds_served.is_empty(), "{fast:?}");
            model.change(fast);
            model.run(7.0);
            let figures = model.run(5.0);
            assert!(figures.ours > 0.8, "{fast:?} after {interlude:?}: {figures:?}");
        }
    }
}

#[test]
fn a_long_fast_link_is_filled_quickly() {
    let mut model = Model::new(ModelPath { partitions: 1, ..path(Read, 3000.0, 80.0) }, 1);
    let first = model.run(4.0);
    let later = model.run(10.0);
    assert!(first.ours > 0.55 && later.ours > 0.95, "{first:?} {later:?}");
}

#[test]
fn random_losses_lead_to_all_connections_in_every_layout_and_the_link_is_not_blamed() {
    for (partitions, shards, seed) in [(1, 1, 1), (8, 2, 2), (32, 1, 3), (32, 2, 4), (32, 2, 5)] {
        let mut path = ModelPath { partitions, shards, ..path(Read, 3000.0, 80.0) };
        path.link.loss = 1e-3;
        path.link.jitter = 0.015;
        let mut model = Model::new(path, seed);
        model.run(10.0);
        let figures = model.run(10.0);
        // This is the rate of one connection, at about 100 ms, by the formula of Mathis and others.
        let one_connection = 1.22 * tcp::SEGMENT / 0.1 / 1e-3_f64.sqrt() / (3000.0 * MBIT);
        assert!(figures.ours > 48.0 * one_connection, "{path:?}: {figures:?}");
        assert!(figures.link_saturated == 0.0, "{figures:?}");
    }
}

#[test]
fn a_full_link_that_drops_packets_instead_of_queueing_them_keeps_no_further_connection() {
    let mut path = path(Read, 50.0, 60.0);
    path.link.is_policed = true;
    for seed in 1..=5 {
        let mut model = Model::new(path, seed);
        model.run(10.0);
        let periods = Vec::from_iter((0..50).map(|_| model.run(2.0)));
        // A burst can pass for a change of the rate, which doubles the number for a few seconds.
        let raised = periods.iter().filter(|it| it.most_connections > 4).count();
        let is_bounded = periods.iter().all(|it| it.most_connections <= 8);
        let share = periods.iter().map(|it| it.ours).sum::<f64>() / 50.0;
        assert!(raised <= 5 && is_bounded && share > 0.88, "seed {seed}: {periods:?}");
    }
}

#[test]
fn more_partitions_are_not_slower_on_a_fast_link_with_losses() {
    let rate = |partitions| {
        let mut path = ModelPath { partitions, shards: 1, ..path(Read, 3000.0, 80.0) };
        path.link.loss = 1e-4;
        settled(path, 5.0).ours
    };
    let [one, few, many] = [1, 8, 32].map(rate);
    assert!(few > 0.9 * one && many > 0.9 * few, "{one}, {few}, {many}");
}

#[test]
fn a_slow_disk_or_a_quiet_topic_is_not_taken_for_a_slow_link() {
    for path in every_use(100.0, 80.0, |_| ()) {
        let slow_disk = ModelPath { service: 0.33, ..path };
        for interlude in [slow_disk, ModelPath { trickle: Some(500), ..path }] {
            let mut model = Model::new(path, 3);
            model.run(10.0);
            model.change(interlude);
            model.run(30.0);
            let figures = model.run(30.0);
            let budget = model.grant().max_bytes_in_flight;
            assert!(interlude.trickle.is_some() || figures.ours > 0.6, "{figures:?}");
            assert!(interlude.trickle.is_none() || figures.link_saturated == 0.0, "{figures:?}");
            assert!(budget > 800_000, "{budget} bytes during {interlude:?}");
        }
    }
}

#[test]
fn the_first_budget_holds_up_neither_hundreds_of_quiet_partitions_nor_a_thin_link() {
    let quiet = ModelPath { partitions: 300, trickle: Some(600), ..path(Read, 100.0, 80.0) };
    assert_eq!(Model::new(quiet, 1).requests_by_feed, [1; 300]);

    let mut thin = path(Write, 0.256, 40.0);
    thin.link.max_queue = 100.0;
    let mut model = Model::new(thin, 1);
    assert!((0..30).all(|_| model.run(1.0).queue < 10.0));
}

#[test]
fn a_short_path_has_far_more_budget_than_it_uses_but_no_more_than_a_moment_needs() {
    let mut model = Model::new(path(Write, 1000.0, 0.2), 1);
    model.run(2.0);
    let seconds = 2.0 * model.grant().max_bytes_in_flight as f64 / (1000.0 * MBIT);
    assert!((0.15..0.3).contains(&seconds), "{seconds} s");
}

#[test]
fn every_partition_gets_its_turn_on_a_thin_link() {
    let path = ModelPath { partitions: 1000, shards: 32, ..path(Write, 2.0, 40.0) };
    assert_eq!(Model::new(path, 4).run(150.0).feeds_served.len(), 1000);
}
