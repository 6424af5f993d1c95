//! Daemons that mirror in opposite directions or in a ring copy no message back.

use std::sync::Arc;

use tidegate::batch::TopicName;

use super::refusals::start_with_text;
use super::{Rig, limit, loopbacks, ready, source, text, write};
use crate::support::{
    Advice, Cluster, Config, Daemon, Groups, Home, Pair, Workload, eventually, unique, when,
};

/// A mirror of the same topic between other clusters, with its own directory.
fn onward(rig: &Rig, up: &Arc<dyn Cluster>, down: &Arc<dyn Cluster>) -> Rig {
    let mut next = Rig::without_topic(&Pair { up: up.clone(), down: down.clone() }, rig.partitions);
    next.topic = rig.topic.clone();
    next.config = Config::new(&next.pair).topic(&next.topic);
    next
}

fn marks(cluster: &dyn Cluster, topic: &TopicName) -> usize {
    let groups = Groups::at(&cluster.address()).list(topic);
    groups.iter().filter(|(name, _)| name.starts_with("tidegate.copy-of.")).count()
}

/// Starts a daemon that copies every topic of the stream, with this prefix.
fn start_pattern(home: &Home, pair: &Pair, stream: &str, prefix: &str) -> Daemon {
    let mut config = Config::new(pair);
    if !prefix.is_empty() {
        config = config.source("topic_prefix", prefix);
    }
    let include = format!("include = [{{ stream = {stream:?}, topic = \"*\" }}");
    start_with_text(home, &config.text(home).replace("include = [", &include))
}

/// Carries out the first remedy of ECHO.
#[test]
fn the_way_back_is_refused_until_a_rebuild_turns_the_mirror_around() {
    let there = Rig::new(&Pair::start(), 1);
    there.write(0, 0..20);
    let mut daemon = there.start();
    there.copied(&mut daemon);
    let back = onward(&there, &there.pair.down, &there.pair.up);
    let back = back.with(|config| config.source("on_nonempty_destination", "append"));
    let mut opposite = back.start();
    let refused = back.source_reason(&mut opposite, "echo");
    assert!(text(&refused["detail"]).contains("tidegate.copy-of."), "{refused}");
    assert_eq!((there.up_end(0), marks(&*there.pair.up, &there.topic)), (20, 0));

    daemon.stop();
    write(&*back.pair.up, &back.topic, &there.workload, 0, 20..30);
    let opposite = Advice::of(&refused).follow(&back.home, Some(opposite), None);
    let mut opposite = opposite.expect("a daemon");
    back.ends_at(&mut opposite, 0, 30);
    eventually(limit(), "the mark", || when(marks(&*back.pair.down, &back.topic) == 1));
    opposite.stop();
    back.assert_exact();

    // The old direction has saved positions, so its feed starts at once and has to be stopped.
    let mut daemon = there.start();
    there.reason(&mut daemon, 0, "echo");
    daemon.stop();
}

#[test]
fn a_ring_of_three_is_refused_where_it_closes() {
    let (Some(two), Some(more)) = (loopbacks("a_ring_of_three"), loopbacks("a_ring_of_three"))
    else {
        return;
    };
    let first = Rig::new(&two.pair, 1);
    let second = onward(&first, &two.pair.down, &more.pair.up);
    let third = onward(&first, &more.pair.up, &two.pair.up);
    let third = third.with(|config| config.source("on_nonempty_destination", "append"));
    first.write(0, 0..10);
    let mut one = first.start();
    first.copied(&mut one);
    let mut another = second.start();
    second.ends_at(&mut another, 0, 10);
    let mut closing = third.start();
    third.source_reason(&mut closing, "echo");
    first.write(0, 10..20);
    second.ends_at(&mut another, 0, 20);
    assert_eq!((first.up_end(0), marks(&*more.pair.up, &first.topic)), (20, 2));
    for daemon in [one, another, closing] {
        daemon.stop();
    }
}

#[test]
fn opposite_patterns_skip_each_others_copies_with_and_without_prefixes() {
    for prefixes in [["", ""], ["east.", "west."]] {
        let pair = Pair::start();
        let stream = unique("rounds");
        let workload = Workload::new(1);
        let pairs = [pair.clone(), Pair { up: pair.down.clone(), down: pair.up.clone() }];
        let name = |topic: &str| TopicName::new(&stream, topic);
        let homes = [Home::new(), Home::new()];
        let originals = ["x", "y"];
        for (pair, topic) in pairs.iter().zip(originals) {
            pair.up.create_topic(&name(topic), 1);
            write(&*pair.up, &name(topic), &workload, 0, 0..1);
        }
        let start =
            |side: usize| start_pattern(&homes[side], &pairs[side], &stream, prefixes[side]);
        let mut daemons = [0, 1].map(start);
        for (side, daemon) in daemons.iter_mut().enumerate() {
            let copy = format!("{}{}", prefixes[side], originals[side]);
            let skipped = format!("{}{}", prefixes[1 - side], originals[1 - side]);
            daemon.says(&format!("{} is skipped", name(&skipped)));
            eventually(limit(), "the copy", || when(pairs[side].down.end(&name(&copy), 0) == 1));
            eventually(limit(), "the finding", || {
                source(daemon, "mirror").filter(|source| source["reason"] == "copy_skipped")
            });
            ready(daemon);
            let config = homes[side].config_file().display().to_string();
            let (code, out, err) =
                homes[side].run(&["status", "--wait-caught-up", "--config", &config]);
            assert_eq!(code, 0, "{out}{err}");
        }
        for (side, daemon) in daemons.into_iter().enumerate() {
            daemon.stop();
            let echo = format!("{}{}{}", prefixes[1 - side], prefixes[side], originals[side]);
            let expected = (echo == originals[side]).then_some(1);
            let found = pairs[side].up.topic(&name(&echo));
            assert_eq!(found.map(|_| pairs[side].up.end(&name(&echo), 0)), expected);
        }
        pairs.iter().for_each(|pair| pair.up.delete_stream(&stream));
    }
}
