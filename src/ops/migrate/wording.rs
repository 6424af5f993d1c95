//! Rewords the findings of `check` and of the daemon for a user of `migrate`, who knows options
//! instead of tables, and runs no daemon.

use std::collections::BTreeSet;

use crate::config::Config;
use crate::status::advice::{AdviceNames, Advisor};

const REPEAT: &str = "repeat this command";

/// The steps of a remedy, each with what takes its place. The first contains two of the others.
const STEPS: [(&str, &str); 4] =
    [("<apply>", REPEAT), ("<reload>", REPEAT), ("<restart>", REPEAT), ("<start>", "")];

const SUBJECTS: [(&str, &str); 3] =
    [(": clusters.old:", ": --from:"), (": clusters.new:", ": --to:"), (" sources.migration:", "")];

/// Also leaves out each indented line that has appeared before, such as a remedy that many topics
/// share.
pub(super) fn reword(config: &Config, text: &str) -> String {
    let mut text = text.to_owned();
    for is_running in [true, false] {
        let advisor = Advisor::new(config).running(is_running);
        for (step, replacement) in STEPS {
            let words = advisor.fill(step, &AdviceNames::of(super::SOURCE));
            if !words.is_empty() {
                text = text.replace(&words, replacement);
            }
        }
    }
    let file = config.file.clone().unwrap_or_default();
    let table = format!("in [sources.migration] of {}", file.display());
    text = text.replace("in [sources.migration]", &table);
    for (subject, option) in SUBJECTS {
        text = text.replace(subject, option);
    }
    let mut seen = BTreeSet::new();
    let lines = text.lines().filter(|line| !line.starts_with(' ') || seen.insert(*line));
    Vec::from_iter(lines).join("\n")
}
