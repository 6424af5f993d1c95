//! Turns the state files into the starting point of each source. Pure: the caller reads and writes.
//!
//! A shard's save replaces its file with the feeds that it runs and the entries that it carries.
//! A mirror feed that moved to another shard would be in no file between the next save of its old
//! shard and the first save of its new one. So moved feeds are written to their new shard's file
//! before they start. They are then removed from the old file, whose shard may never save again:
//! an entry that stayed there would return after its topic was forgotten. Entries of topics that
//! are not configured stay in the file that holds them.

use std::collections::{BTreeMap, BTreeSet};

use super::placement::{Placement, TopicNumbers, discovered_number, first_routed, first_topics};
use crate::batch::{FeedId, SourceKey, TopicName};
use crate::config::{Config, MirrorPlan, OnCorruptState, RoutedPlan};
use crate::ingest;
use crate::ingest::reset::ResetRecord;
use crate::sabotage::Sabotage;
use crate::shard::routed::{ResetGap, RoutedFeedSpec};
use crate::statefile::inspect::{FoundFile, StateError, newest_feeds};
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::statefile::{FeedState, OpaqueState, StateFile, StateFiles};
use crate::time::UnixMicros;

/// Everything saved of one mirror.
#[derive(Debug, Default, PartialEq)]
pub struct SavedSource {
    /// Newest entry of every feed.
    pub feeds: Vec<FeedState>,
    /// Highest generation of its files, those to be written included (I4).
    pub generation: u64,
    /// The entries that each shard's file must keep until their feeds run, by shard number.
    pub carried: Vec<(u16, Vec<FeedState>)>,
    /// Files to write before the feeds start, in this order.
    pub moved: Vec<StateFile>,
    /// Unreadable files to set aside before the feeds start.
    pub set_aside: Vec<String>,
}

/// Reads the files of the mirror `plan`, whose first topic has the number `first_topic`. Once the
/// files in [`SavedSource::moved`] are written, each feed is in the file of its shard and in no
/// other. An error says why the mirror cannot start.
pub(crate) fn mirror_start(
    plan: &MirrorPlan,
    first_topic: usize,
    found: &StateFiles,
    placement: Placement,
    now: UnixMicros,
) -> Result<SavedSource, String> {
    let mut saved = copy_to_new_shards(plan, first_topic, found, placement, now)?;
    let files = found.usable().filter(|file| file.source == plan.key);
    remove_from_old_shards(&mut saved, files, now);
    Ok(saved)
}

/// The first half of [`mirror_start`], after which a moved feed is in two files.
pub(crate) fn copy_to_new_shards(
    plan: &MirrorPlan,
    first_topic: usize,
    found: &StateFiles,
    placement: Placement,
    now: UnixMicros,
) -> Result<SavedSource, String> {
    let found = found.of(&plan.key);
    refuse_routed_entries(&found)?;
    let files: Vec<&StateFile> = found.usable().collect();
    let mut saved = SavedSource::default();
    if plan.on_corrupt_state != OnCorruptState::Fail || !Sabotage::ResetOnCorruptState.is_on() {
        saved.set_aside = to_set_aside(&found, plan.on_corrupt_state)?;
    }
    saved.feeds = newest_feeds(files.iter().copied());
    saved.generation = files.iter().map(|file| file.generation).max().unwrap_or(0);
    let numbers = TopicNumbers::new(plan, first_topic);
    let entries = EntriesByShard::of(&files);
    let home = |feed: &FeedState| match numbers.of(feed) {
        Some(number) => Some(placement.shard(number, feed.partition)),
        // An entry that only the file of a former shard holds stays there.
        None => {
            let mut running = files.iter().map(|it| it.shard).filter(|it| *it < placement.shards);
            running.find(|shard| entries.holds(*shard, feed))
        }
    };
    let is_home = |feed: &FeedState| home(feed).is_none_or(|shard| entries.holds(shard, feed));
    let mut receiving: Vec<u16> =
        saved.feeds.iter().filter(|feed| !is_home(feed)).filter_map(home).collect();
    receiving.sort_unstable();
    receiving.dedup();
    if !receiving.is_empty() {
        saved.generation += 1;
    }
    let mut carried: BTreeMap<u16, Vec<FeedState>> = BTreeMap::new();
    for feed in &saved.feeds {
        if let Some(shard) = home(feed) {
            carried.entry(shard).or_default().push(feed.clone());
        }
    }
    // The process may be killed before the next shard's file is written, so the feeds that leave a
    // shard stay in its file for now.
    let kept = |shard| -> Vec<FeedState> {
        let stays = |feed: &&FeedState| home(feed) == Some(shard) || entries.holds(shard, feed);
        saved.feeds.iter().filter(stays).cloned().collect()
    };
    let moved = receiving.into_iter().map(|shard| StateFile {
        feeds: kept(shard),
        ..StateFile::empty(SourceKey::clone(&plan.key), shard, saved.generation, now.0)
    });
    saved.moved = moved.collect();
    saved.carried = carried.into_iter().collect();
    Ok(saved)
}

/// Adds a write for each of `files` that would still hold an entry which another shard carries.
fn remove_from_old_shards<'a>(
    saved: &mut SavedSource,
    files: impl Iterator<Item = &'a StateFile>,
    now: UnixMicros,
) {
    let key = |it: &FeedState| (it.upstream.clone(), it.downstream.clone(), it.partition);
    let mut homes = BTreeMap::new();
    for (shard, entries) in &saved.carried {
        homes.extend(entries.iter().map(|entry| (key(entry), *shard)));
    }
    let generation = saved.generation + 1;
    let mut cleared = Vec::new();
    for file in files {
        let file = saved.moved.iter().find(|it| it.shard == file.shard).unwrap_or(file);
        let stays = |it: &&FeedState| homes.get(&key(it)).is_none_or(|home| *home == file.shard);
        if !file.feeds.iter().all(|entry| stays(&entry)) {
            let feeds = file.feeds.iter().filter(stays).cloned().collect();
            let empty = StateFile::empty(file.source.clone(), file.shard, generation, now.0);
            cleared.push(StateFile { feeds, ..empty });
        }
    }
    if !cleared.is_empty() {
        saved.generation = generation;
        saved.moved.extend(cleared);
    }
}

/// A mirror's saves would drop the entries of a routed source that had its key before.
pub(crate) fn refuse_routed_entries(found: &StateFiles) -> Result<(), String> {
    for file in found.iter() {
        let mut opaque = file.state.iter().flat_map(|state| &state.opaque_entries);
        let routed = opaque.find(|entry| !entry.checkpoint.is_allowed_for_mirror());
        let other = match (&file.state, routed) {
            (Ok(state), _) if !state.captures.is_empty() => "a Postgres capture".to_owned(),
            (_, Some(entry)) => format!("a source of kind {:?}", entry.checkpoint.kind),
            _ => continue,
        };
        return Err(format!(
            "state file {} holds positions of {other} and source {:?} is a mirror: give the \
             mirror another name, or run `tidegate state reset`",
            file.file, file.source
        ));
    }
    Ok(())
}

/// The entries of a mirror's files, by shard and feed.
struct EntriesByShard<'a>(BTreeMap<(u16, &'a TopicName, &'a TopicName, u32), &'a FeedState>);

impl<'a> EntriesByShard<'a> {
    fn of(files: &[&'a StateFile]) -> EntriesByShard<'a> {
        let all = files.iter().flat_map(|&file| file.feeds.iter().map(move |it| (file.shard, it)));
        let all = all.map(|(shard, it)| ((shard, &it.upstream, &it.downstream, it.partition), it));
        EntriesByShard(all.collect())
    }

    /// Whether the file of `shard` holds exactly this entry.
    fn holds(&self, shard: u16, feed: &FeedState) -> bool {
        let key = (shard, &feed.upstream, &feed.downstream, feed.partition);
        self.0.get(&key).is_some_and(|entry| **entry == *feed)
    }
}

/// The paths of the unusable files among `found`, or the first one's error if `policy` is to fail.
fn to_set_aside(found: &[FoundFile], policy: OnCorruptState) -> Result<Vec<String>, String> {
    let unusable = found.iter().filter_map(|file| Some((&file.file, file.state.as_ref().err()?)));
    let judge = |(path, error): (&String, &StateError)| match policy {
        OnCorruptState::Fail => Err(error.to_string()),
        OnCorruptState::Reset => Ok(path.clone()),
    };
    unusable.map(judge).collect()
}

/// Everything saved of one routed source. It runs on one shard; the file of any other shard is
/// never written again, and its entry loses against every later save.
#[derive(Debug, Default)]
pub(crate) struct SavedRouted {
    /// The newest entry of its replication slot, or of its kind if it has no slot.
    pub entry: Option<RoutedState>,
    /// The newest entries of other slots and kinds, which its saves keep.
    pub carried: Vec<RoutedState>,
    /// The highest generation of its files (I4).
    pub generation: u64,
    /// Unusable files to set aside before it starts.
    pub set_aside: Vec<String>,
}

/// Reads the files of a routed source. An error says why it cannot start.
pub(crate) fn routed_start(plan: &RoutedPlan, found: &StateFiles) -> Result<SavedRouted, String> {
    let key = &plan.delivery.key;
    let has_starts = !found.control(key).has_only_forgotten_positions();
    let found = found.of(key);
    if plan.mirror().is_some() && (has_starts || found.usable().any(|it| !it.feeds.is_empty())) {
        return Err(format!(
            "source {key:?} has the positions of an exactly-once mirror, which a mirror with \
             transforms or routing cannot continue: remove those tables, or choose initial_offset \
             and run `tidegate state reset`"
        ));
    }
    let slots = found.newest_slots(key).into_iter();
    let opaque = found.newest_opaque(key).into_iter().map(|(_, entry)| {
        let OpaqueState { delivery, checkpoint } = entry.clone();
        RoutedState { delivery, checkpoint: Checkpoint::Opaque(checkpoint) }
    });
    let (mut own, carried): (Vec<_>, _) =
        slots.chain(opaque).partition(|entry| match &entry.checkpoint {
            Checkpoint::Slot(saved, ..) => plan.capture().is_some_and(|it| it.slot == saved.slot),
            Checkpoint::Opaque(saved) => saved.kind == plan.kind,
        });
    Ok(SavedRouted {
        entry: own.pop(),
        carried,
        generation: found.usable().map(|file| file.generation).max().unwrap_or(0),
        set_aside: to_set_aside(&found, plan.delivery.on_corrupt_state)?,
    })
}

impl SavedRouted {
    /// Warns of a replication slot that a source of another kind has left under this key.
    pub fn unused_slot(&self, plan: &RoutedPlan) -> Option<String> {
        let slot = self.carried.iter().find_map(|entry| match &entry.checkpoint {
            Checkpoint::Slot(slot, ..) if plan.capture().is_none() => Some(slot),
            _ => None,
        })?;
        Some(format!(
            "this source was a Postgres capture: its replication slot {:?} in database {:?} keeps \
             WAL until it is dropped; its position stays saved",
            slot.slot, slot.database
        ))
    }

    /// Opens the source at its checkpoint. If the source refuses the checkpoint, that is the error,
    /// unless `on_corrupt_state = "reset"`: then it starts as new, and the refusal is returned too.
    pub fn open(
        self,
        id: FeedId,
        plan: &RoutedPlan,
        accept_gap: bool,
    ) -> Result<(RoutedFeedSpec, Option<String>), String> {
        let SavedRouted { entry, mut carried, generation, set_aside } = self;
        let reset =
            carried.iter().position(RoutedState::is_reset_record).map(|at| carried.remove(at));
        let sequence = reset.as_ref().map_or(0, |entry| entry.delivery.sequence);
        let mut reset = reset.as_ref().map(ResetRecord::decode);
        let offsets =
            carried.iter().position(RoutedState::has_offsets).map(|at| carried.remove(at));
        let tails = carried.iter().position(RoutedState::has_tails).map(|at| carried.remove(at));
        let (mut saved, checkpoint) = entry.map(|it| (it.delivery, it.checkpoint)).unzip();
        let open = |checkpoint| {
            ingest::open(id, plan, checkpoint, accept_gap).map_err(|it| it.to_string())
        };
        let kept =
            reset.as_ref().filter(|_| saved.is_none()).and_then(|reset| reset.checkpoint(plan));
        let (mut source, refused) = match (open(checkpoint.as_ref().or(kept.as_ref())), &mut saved)
        {
            (Err(why), Some(saved)) if plan.delivery.on_corrupt_state == OnCorruptState::Reset => {
                // In a new epoch the fresh entry wins over the refused one in any other file.
                saved.epoch = saved.epoch.saturating_add(1);
                saved.counters.resets = saved.counters.resets.saturating_add(1);
                (open(None)?, Some(why))
            }
            (opened, _) => (opened?, None),
        };
        // `on_corrupt_state = "reset"` is a reset too.
        if let Some(refused) = checkpoint.as_ref().filter(|_| refused.is_some()) {
            reset = Some(ResetRecord::of(plan, refused));
        } else if saved.is_none() && !set_aside.is_empty() {
            reset = Some(ResetRecord::default());
        }
        let is_new = saved.is_none() || refused.is_some();
        let is_needed = |reset: &ResetRecord| is_new || reset.gap.is_some();
        let mut reset = reset.filter(is_needed).filter(|_| ResetRecord::is_kept_for(plan));
        if let Some(reset) = &mut reset {
            if is_new {
                reset.record_start(plan);
                source.follow_reset(&reset.position);
            }
            carried.push(reset.encode(sequence.saturating_add(1)));
        }
        let reset_gap = reset.and_then(|reset| reset.gap).map(|why| ResetGap { why, is_new });
        let plan = plan.delivery.clone();
        Ok((
            RoutedFeedSpec {
                id,
                plan,
                source,
                saved_delivery_state: saved,
                saved_exactly_once_offsets: offsets,
                saved_tails: tails,
                entries_of_earlier_configs: carried,
                state_file_generation: generation,
                reset_gap,
            },
            refused,
        ))
    }
}

/// The feeds a plan is known to need before any cluster is asked, as topic number and partition:
/// those with a saved position, and one of every other topic and of every pattern.
pub(crate) fn known_feeds(plan: &Config, found: &[FoundFile]) -> BTreeSet<(usize, u32)> {
    let mut feeds = BTreeSet::new();
    for (source, first_topic) in plan.mirrors.iter().zip(first_topics(plan)) {
        let files = found.iter().filter(|file| file.source == source.key);
        let saved = newest_feeds(files.filter_map(|file| file.state.as_ref().ok()));
        let numbers = TopicNumbers::new(source, first_topic);
        feeds.extend(saved.iter().filter_map(|it| Some((numbers.of(it)?, it.partition))));
        let patterns =
            source.selection.patterns.iter().map(|it| discovered_number(&it.pattern.text()));
        for number in (first_topic..).take(source.topics.len()).chain(patterns) {
            if feeds.range((number, 0)..=(number, u32::MAX)).next().is_none() {
                feeds.insert((number, 0));
            }
        }
    }
    feeds.extend((first_routed(plan)..).take(plan.routed.len()).map(|number| (number, 0)));
    feeds
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::DeltaPiece;
    use crate::config::TopicPlan;
    use crate::statefile::{CaptureState, Counters};

    fn plan(policy: OnCorruptState) -> MirrorPlan {
        let mut plan = crate::control::mirror::provision::sample_plan(&["a"]);
        plan.on_corrupt_state = policy;
        plan
    }

    fn entry(partition: u32, sequence: u64) -> FeedState {
        FeedState {
            upstream: TopicName::new("s", "a"),
            downstream: TopicName::new("copy", "a"),
            partition,
            epoch: 1,
            sequence,
            position: sequence,
            deltas: vec![DeltaPiece { from_upstream: 0, delta: 0 }],
            last: None,
            upstream_created_at: 1,
            downstream_created_at: 1,
            clean_stop: true,
            counters: Counters::default(),
            gaps: Vec::new(),
            repeats: Vec::new(),
            first_count: None,
        }
    }

    fn file(shard: u16, generation: u64, feeds: Vec<FeedState>) -> FoundFile {
        let source: SourceKey = "orders".into();
        let state = StateFile {
            source: source.clone(),
            shard,
            generation,
            saved_at: 1,
            feeds,
            captures: Vec::new(),
            opaque_entries: Vec::new(),
            snapshots: Vec::new(),
        };
        FoundFile { source, shard, file: format!("orders.{shard}.state"), state: Ok(state) }
    }

    type SourceStart = Result<SavedSource, String>;

    fn start(plan: &MirrorPlan, found: &[FoundFile], shards: u16) -> SourceStart {
        // With this many topics, each begins on the shard of its number.
        let placement = Placement { topics: usize::MAX, shards };
        let files = found.to_vec().into();
        copy_to_new_shards(plan, 0, &files, placement, UnixMicros(9))
    }

    fn ready(start: SourceStart) -> SavedSource {
        match start {
            Ok(saved) => saved,
            Err(why) => panic!("broken: {why}"),
        }
    }

    #[test]
    fn the_feeds_known_before_a_start_are_the_saved_ones_and_one_per_new_topic() {
        let mut gone = entry(7, 1);
        gone.downstream = TopicName::new("elsewhere", "a");
        let found = [
            file(0, 4, vec![entry(0, 1), entry(3, 1), gone]),
            file(1, 4, vec![entry(3, 2), entry(1, 1)]),
        ];
        let source = |topics: &[&str]| {
            std::sync::Arc::new(crate::control::mirror::provision::sample_plan(topics))
        };
        let mut other = crate::control::mirror::provision::sample_plan(&["x", "y"]);
        other.key = "before".into();
        let sources = vec![std::sync::Arc::new(other), source(&["b", "a"])];
        let plan = Config { mirrors: sources, ..Config::empty() };
        let known: Vec<_> = known_feeds(&plan, &found).into_iter().collect();
        assert_eq!(known, [(0, 0), (1, 0), (2, 0), (3, 0), (3, 1), (3, 3)]);
    }

    #[test]
    fn feeds_at_home_are_not_written_again() {
        let found = [file(0, 4, vec![entry(0, 1)]), file(1, 7, vec![entry(1, 1)])];
        let saved = ready(start(&plan(OnCorruptState::Fail), &found, 2));
        assert_eq!((saved.feeds.len(), saved.generation, saved.moved.len()), (2, 7, 0));
    }

    #[test]
    fn feeds_that_moved_are_written_to_their_new_file_with_all_that_belong_there() {
        let found = [file(0, 4, vec![entry(0, 1), entry(1, 5), entry(2, 3), entry(3, 2)])];
        let saved = ready(start(&plan(OnCorruptState::Fail), &found, 2));
        assert_eq!(saved.generation, 5);
        let [moved] = &saved.moved[..] else { panic!("{:?}", saved.moved) };
        assert_eq!((moved.shard, moved.generation), (1, 5));
        assert_eq!(moved.feeds, [entry(1, 5), entry(3, 2)]);
    }

    #[test]
    fn a_kill_between_the_files_of_moved_feeds_loses_none() {
        let plan = plan(OnCorruptState::Fail);
        let old = |shard: u16| vec![entry(shard.into(), 1), entry(u32::from(shard) + 2, 1)];
        let mut found = vec![file(0, 4, old(0)), file(1, 4, old(1))];
        for moved in ready(start(&plan, &found, 3)).moved {
            found.retain(|file| file.shard != moved.shard);
            found.push(file(moved.shard, moved.generation, moved.feeds));
            assert_eq!(ready(start(&plan, &found, 3)).feeds.len(), 4);
        }
    }

    #[test]
    fn after_any_change_of_shards_each_feed_is_in_one_file_and_a_kill_loses_none() {
        let plan = plan(OnCorruptState::Fail);
        let mut unconfigured = entry(0, 1);
        unconfigured.upstream = TopicName::new("s", "left_out");
        for (before, after) in [(3u16, 1), (3, 2), (2, 3), (1, 3)] {
            let mut files: BTreeMap<u16, FoundFile> = BTreeMap::new();
            for shard in 0..before {
                let partitions = (0..6).filter(|id| id % before == shard);
                let mut feeds = Vec::from_iter(partitions.map(|id| entry(u32::from(id), 1)));
                feeds.extend((shard + 1 == before).then(|| unconfigured.clone()));
                files.insert(shard, file(shard, 4, feeds));
            }
            let start = |files: &BTreeMap<u16, FoundFile>| {
                let found = StateFiles::from(Vec::from_iter(files.values().cloned()));
                let placement = Placement { topics: usize::MAX, shards: after };
                mirror_start(&plan, 0, &found, placement, UnixMicros(9)).unwrap()
            };
            for written in start(&files).moved {
                files.insert(written.shard, file(written.shard, written.generation, written.feeds));
                assert_eq!(start(&files).feeds.len(), 7);
            }
            let entries = files.values().map(|file| file.state.as_ref().unwrap().feeds.len());
            assert_eq!(entries.sum::<usize>(), 7, "from {before} to {after} shards");
            assert!(start(&files).moved.is_empty());
        }
    }

    #[test]
    fn a_stale_entry_at_home_does_not_count() {
        let found = [file(0, 9, vec![entry(0, 8), entry(1, 8)]), file(1, 2, vec![entry(1, 3)])];
        let saved = ready(start(&plan(OnCorruptState::Fail), &found, 2));
        assert_eq!(saved.moved.len(), 1);
        assert_eq!(saved.moved[0].feeds, [entry(1, 8)]);
    }

    #[test]
    fn an_unreadable_file_breaks_the_source_or_is_set_aside() {
        let mut torn = file(1, 0, Vec::new());
        torn.state = Err(StateError::Unreadable { file: torn.file.clone(), why: "torn".into() });
        let found = [file(0, 4, vec![entry(0, 1)]), torn];
        assert!(matches!(
            start(&plan(OnCorruptState::Fail), &found, 2),
            Err(why) if why.contains("orders.1.state")
        ));
        let saved = ready(start(&plan(OnCorruptState::Reset), &found, 2));
        assert_eq!(saved.set_aside, ["orders.1.state"]);
        assert_eq!(saved.feeds, [entry(0, 1)]);
    }

    #[test]
    fn positions_of_a_capture_under_a_mirrors_name_are_not_overwritten() {
        let mut capture = file(0, 4, Vec::new());
        if let Ok(state) = &mut capture.state {
            state.captures.push(CaptureState {
                slot: "slot".into(),
                database: "shop".into(),
                decoder: "pgoutput".into(),
                publication: String::new(),
                epoch: 0,
                sequence: 0,
                system_id: 1,
                timeline: 1,
                end_lsn: 1,
                unfinished: None,
                clean_stop: true,
                counters: Default::default(),
                gaps: Vec::new(),
                last_abandon_at: 0,
                routed: Vec::new(),
                tables: Vec::new(),
                destinations: Default::default(),
            });
        }
        assert!(matches!(
            start(&plan(OnCorruptState::Fail), &[capture], 2),
            Err(why) if why.contains("orders.0.state") && why.contains("reset")
        ));
    }

    #[test]
    fn topics_that_left_the_plan_stay_in_the_file_they_were_found_in() {
        let mut plan = plan(OnCorruptState::Fail);
        plan.topics = vec![TopicPlan {
            upstream: TopicName::new("s", "other"),
            downstream: TopicName::new("copy", "other"),
        }];
        let saved = ready(start(&plan, &[file(0, 4, vec![entry(1, 1)])], 2));
        assert_eq!((saved.feeds.len(), saved.moved.len()), (1, 0));
        assert_eq!(saved.carried, [(0, vec![entry(1, 1)])]);
        let saved = ready(start(&plan, &[file(2, 4, vec![entry(1, 1)])], 2));
        assert_eq!(saved.carried, [], "shard 2 does not run and writes no file");
    }

    #[test]
    fn a_file_written_for_moved_feeds_keeps_the_topics_that_left_the_plan() {
        let mut gone = entry(0, 3);
        gone.upstream = TopicName::new("s", "gone");
        let found = [file(0, 4, vec![entry(1, 5)]), file(1, 4, vec![gone.clone()])];
        let saved = ready(start(&plan(OnCorruptState::Fail), &found, 2));
        let [moved] = &saved.moved[..] else { panic!("{:?}", saved.moved) };
        assert_eq!((moved.shard, &moved.feeds[..]), (1, &[entry(1, 5), gone][..]));
        assert_eq!(saved.carried, [(1, moved.feeds.clone())]);
    }

    fn routed_plan(keys: &str) -> RoutedPlan {
        let text = format!(
            "[daemon]\nstate_dir = \"/s\"\n[clusters.a]\naddress = \"h:1\"\ntoken = \"t\"\n\
             [sources.orders]\nto = \"a\"\nstream = \"s\"\ntopic = \"t\"\n{keys}"
        );
        let config = Config::parse(&text, "t.toml", &crate::config::SystemSecrets);
        config.unwrap().routed.remove(0)
    }

    fn checkpoint(kind: &str, sequence: u64) -> RoutedState {
        use crate::statefile::routed::{DeliveryState, OpaqueCheckpoint};
        let kind = kind.to_owned();
        let bytes = vec![0xff; 3];
        let display = String::new();
        RoutedState {
            delivery: DeliveryState { epoch: 4, sequence, ..DeliveryState::default() },
            checkpoint: Checkpoint::Opaque(OpaqueCheckpoint { kind, version: 1, bytes, display }),
        }
    }

    /// One file for each list of entries, as several shard counts leave them.
    fn routed_files(shards: &[&[RoutedState]]) -> StateFiles {
        let mut files = StateFiles::default();
        for (shard, entries) in (0..).zip(shards) {
            let FoundFile { file, state, .. } = file(shard, 7 + u64::from(shard), Vec::new());
            let image = state.unwrap().with_routed(entries.to_vec()).encode();
            files.add("orders", shard, file, Ok(&image));
        }
        files
    }

    #[test]
    fn a_routed_source_takes_the_newest_entry_of_its_kind_and_carries_the_others() {
        let random = checkpoint("random", 9);
        let other = checkpoint("file", 2);
        let found = routed_files(&[
            &[random.clone(), checkpoint("file", 1)],
            &[checkpoint("random", 8), other.clone()],
        ]);
        let saved = routed_start(&routed_plan("kind = \"random\""), &found).unwrap();
        assert_eq!((saved.entry, saved.generation), (Some(random.clone()), 8));
        assert_eq!(saved.carried, std::slice::from_ref(&other));

        let capture = "kind = \"postgres_cdc\"\nconnection = \"host=h user=u\"\ntables = \"*\"";
        let saved = routed_start(&routed_plan(capture), &found).unwrap();
        assert_eq!((saved.entry, saved.carried), (None, vec![other, random]));
    }

    #[test]
    fn a_damaged_checkpoint_is_discarded_only_by_policy_and_then_in_a_new_epoch() {
        let found = routed_files(&[&[checkpoint("random", 9)]]);
        let open = |policy: &str| {
            let plan = routed_plan(&format!("kind = \"random\"\non_corrupt_state = {policy:?}"));
            routed_start(&plan, &found).unwrap().open(FeedId(0), &plan, false)
        };
        assert!(open("fail").is_err_and(|why| why.contains("cannot be decoded")));
        let (spec, refused) = open("reset").unwrap();
        assert!(refused.is_some());
        assert_eq!(
            spec.saved_delivery_state.map(|it| (it.epoch, it.counters.resets)),
            Some((5, 1))
        );
    }
}
