//! The final checks, once all faults have cleared and the system is idle: nothing is lost, order is
//! kept, every duplicate has a valid cause, and gap records and counters are correct.

use std::collections::BTreeSet;

use crate::batch::Gap;
use crate::status::report::FeedReport;
use crate::status::{Status, reason};

use crate::sim::policies::{has_dead_letter, is_bad};
use crate::sim::scenario::{EAST, Topic, WEST};
use crate::sim::shadow::Line;
use crate::sim::workload::{FOREIGN, number};
use crate::sim::world::World;

/// Whether all upstream messages are copied and that is on disk, and the destination ends where the
/// feed expects or the feed will notice. A feed that cannot recover must have stopped.
pub fn is_at_rest(
    world: &mut World,
    topics: &[Topic],
    lines: &[Line],
    feeds: &[FeedReport],
) -> bool {
    lines.iter().all(|line| {
        let name = &topics[line.topic].name;
        let place = (&*name.stream, &*name.topic);
        let [up, down] = [EAST, WEST].map(|side| {
            let log = world.clusters[side].log(place, line.partition)?;
            Some(log.stored_end())
        });
        let end = up.unwrap_or(0);
        find(feeds, topics, line).is_some_and(|feed| {
            is_beyond_help(feed)
                || feed.condition.status == Status::Running
                    && (feed.position, feed.durable_position, feed.lag_messages) == (end, end, 0)
                    && down == end.checked_add_signed(feed.delta)
        })
    })
}

/// Both sides were changed by others: an operator has to say what is to be there.
pub fn is_beyond_help(feed: &FeedReport) -> bool {
    feed.condition.reason == reason::DIVERGED.code
}

/// Whether the feed stopped with advice that names a setting.
pub fn can_be_helped(feed: &FeedReport) -> bool {
    feed.condition.status == Status::Error && !is_beyond_help(feed)
}

fn find<'a>(feeds: &'a [FeedReport], topics: &[Topic], line: &Line) -> Option<&'a FeedReport> {
    let name = &topics[line.topic].name;
    feeds.iter().find(|feed| feed.upstream == *name && feed.partition == line.partition)
}

/// Judges one partition at rest.
pub fn judge(world: &mut World, topics: &[Topic], line: &Line, feeds: &[FeedReport]) {
    let name = &topics[line.topic].name;
    let place = (&*name.stream, &*name.topic);
    let [up, down] = [EAST, WEST].map(|side| {
        let found = world.clusters[side].read(place, line.partition);
        let expired = line.expired.iter().filter(|_| side == WEST);
        expired.chain(&found).filter(|it| it.payload != FOREIGN).map(number).collect::<Vec<u64>>()
    });
    let which = format!("{name}/{}", line.partition);
    let runs: Vec<&[u64]> = down.chunk_by(|one, next| one < next).collect();
    let most = 1 + line.repeats as usize;
    assert!(
        runs.len() <= most,
        "{which} holds messages twice or out of order: {runs:?}, upstream {up:?}"
    );
    let feed = find(feeds, topics, line).expect("it is at rest");
    if is_beyond_help(feed) || line.is_unverifiable() {
        return;
    }
    let last: BTreeSet<u64> = runs.last().copied().unwrap_or_default().iter().copied().collect();
    let mut lost: Vec<u64> = up.iter().copied().filter(|number| !last.contains(number)).collect();
    if world.policies.is_some() && line.repeats > 0 && feed.counters.resets == 0 {
        // If a crash has replaced only skipped messages, the gap stands for the new ones too.
        // The dead letter of such an offset has the old message.
        for found in world.clusters[EAST].read(place, line.partition) {
            if feed.gaps.iter().any(|gap| (gap.first..=gap.last).contains(&found.offset)) {
                let has_letter = has_dead_letter(world, (name, line.partition), found.offset);
                lost.retain(|it| (is_bad(*it) && !has_letter) || *it != number(&found));
            }
        }
    }
    // A message that was seen damaged twice counts as bad.
    let may_skip = |number: &u64| is_bad(*number) || line.excuses.contains(reason::BAD_RECORD.code);
    let policies = world.policies.clone();
    let is_excused = lost.iter().all(|number| policies.is_some() && may_skip(number));
    assert!(is_excused, "{which} lacks {lost:?}, holds {runs:?}");
    policies.iter().for_each(|it| it.judge(world, (name, line.partition), &lost));
    if line.repeats > 0 {
        return;
    }
    // Upstream had removed the messages before these when the copy began.
    let told = feed.gaps.iter().map(|gap| line.number_at(gap.first));
    let began = told.chain(down.first().copied()).min().unwrap_or(line.next);
    let missing: BTreeSet<u64> = (began..line.next).filter(|n| !last.contains(n)).collect();
    let numbers = |gap: &Gap| line.number_at(gap.first)..line.number_at(gap.last + 1);
    let told: BTreeSet<u64> = feed.gaps.iter().flat_map(numbers).collect();
    let may_have_gaps = line.has_expired || policies.is_some();
    assert!(may_have_gaps || feed.gaps.is_empty(), "{which} has gaps: {:?}", feed.gaps);
    let skipped = line.holes.iter().filter(|_| line.has_expired);
    let skipped: u64 = skipped.map(|hole| hole.end - hole.start).sum();
    assert!(
        told == missing,
        "{which} lacks {missing:?}, its gap records say {:?}; there are {runs:?}",
        feed.gaps
    );
    let messages = feed.counters.messages;
    let gaps = feed.counters.gap_messages;
    let there = down.len() as u64;
    let missing = missing.len() as u64;
    // Some may have been copied before both sides lost them.
    let is_true = (missing..=missing + skipped).contains(&gaps)
        && (there..=there + missing).contains(&messages);
    assert!(
        is_true,
        "{which}: counted {messages} and {gaps} missing, {there} and {missing} are so"
    );
}
