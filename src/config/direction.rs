//! Reads and applies the direction that `tidegate failback` has saved for a mirror. A saved
//! direction overrides `from` and `to` in the configuration file.
//!
//! ```text
//! <state_dir>/<source>.direction    a `Direction` as JSON
//! ```
//!
//! The file stores the direction itself, such as "from west to east", and not the fact that the
//! mirror was reversed. It therefore keeps its meaning if the operator later swaps `from` and `to`
//! in the configuration, with or without swapping the renamed topics.
#![allow(clippy::disallowed_methods, reason = "read with the configuration")]

use std::path::Path;
use std::sync::Arc;

use super::reader::{Section, words};
use super::sources::DeclaredSources;
use super::{Config, MirrorPlan, TopicPlan};
use crate::batch::Direction;
use crate::statefile::names::DIRECTION;
use crate::text_file;

/// Several times the size of a configuration, whose renamed topics the file repeats.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Gives the direction of a source from `state_dir` and its key. `None` leaves it as written.
pub(crate) type Directions<'a> = &'a dyn Fn(&Path, &str) -> Result<Option<Direction>, String>;

/// The direction that is saved for a source, if there is one.
pub(crate) fn saved(dir: &Path, source: &str) -> Result<Option<Direction>, String> {
    read(&DIRECTION.path(dir, source))
}

/// `None` if the file is absent or empty. A directory that cannot be searched is reported by
/// whatever reads its state.
pub(crate) fn read(file: &Path) -> Result<Option<Direction>, String> {
    let Some(metadata) = std::fs::metadata(file).ok().filter(|it| it.len() > 0) else {
        return Ok(None);
    };
    let unreadable = |why: String| format!("{} cannot be read: {why}", file.display());
    if !metadata.is_file() {
        return Err(unreadable("it is not a regular file".into()));
    }
    let text = text_file::read(file, MAX_FILE_BYTES);
    let text = text.map_err(|error| format!("{} {error}", file.display()))?;
    serde_json::from_str(text.expose()).map(Some).map_err(|error| unreadable(error.to_string()))
}

/// The direction in which this plan copies.
pub(crate) fn of(plan: &MirrorPlan) -> Direction {
    let patterns = plan.selection.patterns.iter().map(|it| it.plan(&it.pattern.text()));
    let renamed = plan.topics.iter().cloned().chain(patterns).filter(|it| !it.is_one());
    let names = |TopicPlan { upstream: up, downstream: down }| {
        [[up.stream, up.topic], [down.stream, down.topic]].map(|it| it.map(|it| it.to_string()))
    };
    let (from, to) = (plan.from.key.to_string(), plan.to.key.to_string());
    Direction { from, to, renamed: renamed.map(names).collect() }
}

/// What a plan has the other way round than a direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reversal {
    clusters: bool,
    names: bool,
}

impl Reversal {
    /// `None` if the plan has the direction, or if it is between other clusters.
    pub fn between(plan: &Direction, wanted: &Direction) -> Option<Reversal> {
        let opposite = wanted.reversed();
        let clusters = (&plan.from, &plan.to) != (&wanted.from, &wanted.to);
        if clusters && (&plan.from, &plan.to) != (&opposite.from, &opposite.to) {
            return None;
        }
        let [kept, swapped] = [wanted, &opposite].map(|it| it.renamed.intersection(&plan.renamed));
        // Renames that were added since follow the clusters that they were written for.
        let names = swapped.count().cmp(&kept.count()).then(clusters.cmp(&false)).is_gt();
        (clusters || names).then_some(Reversal { clusters, names })
    }

    fn apply(self, plan: &mut MirrorPlan) {
        if self.clusters {
            std::mem::swap(&mut plan.from, &mut plan.to);
        }
        if self.names {
            plan.topics.iter_mut().for_each(swap_names);
            plan.selection = Arc::new(plan.selection.reversed());
        }
    }
}

fn swap_names(topic: &mut TopicPlan) {
    std::mem::swap(&mut topic.upstream, &mut topic.downstream);
}

/// Gives each mirror of a file its direction, before the checks across sources.
pub(super) fn apply(
    root: &Section<'_>,
    dir: &Path,
    find: Directions<'_>,
    sources: &mut DeclaredSources,
) {
    for plan in &mut sources.mirrors {
        let section = root.table_or_empty("sources").table_or_empty(&plan.key);
        let file = DIRECTION.path(dir, &plan.key);
        let wanted = find(dir, &plan.key).unwrap_or_else(|why| {
            let advice = "write the direction that applies into from and to, and remove that file";
            section
                .fail("from", words(why, "the direction that `tidegate failback` saved", advice));
            None
        });
        let Some(wanted) = wanted else { continue };
        let Some(reversal) = Reversal::between(&of(plan), &wanted) else { continue };
        reversal.apply(Arc::make_mut(plan));
        let own = format!("{}.", section.path());
        for edge in sources.edges.iter_mut().filter(|edge| edge.path.starts_with(&own)) {
            (edge.from, edge.to) = (plan.from.key.clone(), plan.to.key.clone());
            if reversal.names {
                swap_names(&mut edge.topic);
            }
        }
        if reversal.clusters {
            let seen = format!("since `tidegate failback`, the source copies {wanted}");
            let advice = format!("swap from and to when convenient; {} decides", file.display());
            section.warn("from", words(seen, "the direction that applies", advice));
        }
    }
}

impl Config {
    /// The direction in which a mirror copies.
    pub fn direction(&self, source: &str) -> Option<Direction> {
        let plan = self.mirrors.iter().find(|plan| *plan.key == *source)?;
        Some(of(plan))
    }

    /// Reverses a mirror unless it has this direction.
    pub fn set_direction(&mut self, source: &str, wanted: &Direction) {
        let reversal = self.direction(source).and_then(|own| Reversal::between(&own, wanted));
        let plan = self.mirrors.iter_mut().find(|plan| *plan.key == *source);
        if let (Some(reversal), Some(plan)) = (reversal, plan) {
            reversal.apply(Arc::make_mut(plan));
        }
    }

    /// Follows a failback that has happened since the configuration was read.
    pub fn update_direction(&mut self, source: &str) -> Result<(), String> {
        let wanted = saved(&self.daemon.state_dir, source)?;
        wanted.iter().for_each(|wanted| self.set_direction(source, wanted));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::TopicName;
    use crate::config::{Document, SystemSecrets};

    const GOLDEN: &str = "tests/golden/state/v1.direction";
    const FORWARD: &str = "from = 'east'\nto = 'west'\n";
    const BACKWARD: &str = "from = 'west'\nto = 'east'\n";
    const RENAMES: &str = "stream_prefix = 'dr.'\nexclude = [{ stream = 'tmp*', topic = '*' }]\n\
        include = [{ stream = 's', topic = 't', to_topic = 'u' }, { stream = '*', topic = '*' }]\n";

    fn parse(keys: &[&str], wanted: Option<&Direction>) -> Result<Config, String> {
        let text = format!(
            "[daemon]\nstate_dir = '/s'\n[clusters.east]\naddress = 'e:1'\ntoken = 't'\n\
             [clusters.west]\naddress = 'w:1'\ntoken = 't'\n[sources.dr]\nkind = 'iggy'\n{}",
            keys.concat()
        );
        let find = |_: &Path, _: &str| Ok(wanted.cloned());
        let document = Document::new(&text, "t.toml", &SystemSecrets, true).with_directions(&find);
        crate::config::read(&document).map_err(|errors| errors.to_string())
    }

    fn golden() -> Direction {
        read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(GOLDEN)).unwrap().unwrap()
    }

    #[test]
    fn the_golden_file_is_what_a_failback_writes() {
        let back = parse(&[FORWARD, RENAMES], None).unwrap().direction("dr").unwrap().reversed();
        assert_eq!(back, golden());
        assert_eq!(back.encode(), include_bytes!("../../tests/golden/state/v1.direction"));
    }

    #[test]
    fn the_saved_direction_holds_however_the_file_is_edited() {
        let by_hand =
            "include = [{ stream = 'dr.s', topic = 'u', to_stream = 's', to_topic = 't' }]";
        let back = TopicPlan {
            upstream: TopicName::new("dr.s", "u"),
            downstream: TopicName::new("s", "t"),
        };
        for keys in [[FORWARD, RENAMES], [BACKWARD, RENAMES], [BACKWARD, by_hand]] {
            let mut config = parse(&keys, Some(&golden())).unwrap();
            config.set_direction("dr", &golden());
            let plan = &config.mirrors[0];
            assert_eq!((&*plan.from.key, &*plan.to.key), ("west", "east"), "{keys:?}");
            assert_eq!(plan.topics, std::slice::from_ref(&back), "{keys:?}");
            assert_eq!(config.warnings.len(), usize::from(keys[0] == FORWARD));
        }
    }

    #[test]
    fn a_reversed_pattern_takes_the_prefix_off_and_a_second_reversal_restores_it() {
        let mut config = parse(&[FORWARD, RENAMES], Some(&golden())).unwrap();
        let selection = config.mirrors[0].clone().selection.clone();
        let copy =
            |stream| selection.matching(&TopicName::new(stream, "t")).map(|it| it.downstream);
        assert_eq!(copy("dr.shop"), Some(TopicName::new("shop", "t")));
        assert_eq!([copy("shop"), copy("dr."), copy("dr.tmp1")], [None, None, None]);
        config.set_direction("dr", &golden().reversed());
        assert_eq!(
            config.mirrors[0].selection,
            parse(&[FORWARD, RENAMES], None).unwrap().mirrors[0].selection
        );
    }

    #[test]
    fn other_writers_are_checked_against_the_saved_direction() {
        let load = "[sources.load]\nkind = 'random'\nto = 'east'\nstream = 's'\ntopic = 't'\n";
        assert!(parse(&[FORWARD, RENAMES, load], None).is_ok());
        let error = parse(&[FORWARD, RENAMES, load], Some(&golden())).unwrap_err();
        assert!(error.contains("already writes to s/t on \"east\""), "{error}");
    }
}
