//! Reads and writes `<state_dir>/<source>.topics`, which lists the topics that a cutover has paused
//! or taken out of a mirror, and describes those topics for status.
//!
//! Only commands write the file. The daemon reads it when it starts the source, and at every
//! `pause` and `resume`. A shared source has the list in its header instead.

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use crate::batch::{SourceKey, TopicName};
use crate::state_dir;
use crate::statefile::held_topics::{HeldTopics, TopicHold};
use crate::statefile::names;
use crate::status::report::SourceFinding;
use crate::status::{condition, reason};
use crate::time::Now;

/// An error names the file. The caller must not take it for an empty list.
pub(crate) fn read(dir: &Path, source: &str) -> Result<HeldTopics, String> {
    let file = names::TOPICS.path(dir, source);
    let held = match File::open(&file).map(|it| it.take(state_dir::MAX_JSON_FILE_BYTES)) {
        Ok(limited) => {
            serde_json::from_reader(BufReader::new(limited)).map_err(|it| it.to_string())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(HeldTopics::default()),
        Err(error) => Err(error.to_string()),
    };
    held.map_err(|why| {
        format!("{}, the list of topics that were cut over, cannot be read: {why}", file.display())
    })
}

/// Replaces the file durably, or removes it if the list is empty.
pub(crate) fn write(dir: &Path, source: &str, held: &HeldTopics) -> io::Result<()> {
    let file = names::TOPICS.path(dir, source);
    if held.is_empty() {
        return state_dir::remove(&file);
    }
    state_dir::replace(&file, &serde_json::to_vec(held)?)
}

pub(in crate::control) fn findings(
    source: &SourceKey,
    held: &HeldTopics,
    now: Now,
) -> Vec<SourceFinding> {
    let finding = |(topic, hold): (&TopicName, &TopicHold)| {
        let (reason, detail) = match hold {
            TopicHold::CuttingOver => (reason::CUTTING_OVER, String::new()),
            TopicHold::CutOver => (reason::TOPIC_CUT_OVER, format!("{topic} is no longer copied")),
        };
        let condition = condition(reason, detail, now);
        SourceFinding { source: source.clone(), topic: Some(topic.clone()), condition }
    };
    held.0.iter().map(finding).collect()
}
