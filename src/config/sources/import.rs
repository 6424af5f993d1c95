//! Reads `import_state`, which names a state file of Iggy's connectors runtime. A new source
//! continues from the position in that file, so that a migration to Tidegate does not start over.

use std::path::PathBuf;

use crate::config::plan::{MirrorPlan, Partitions};
use crate::config::reader::{Section, words};

const KEY: &str = "import_state";

pub(super) fn read(section: &Section<'_>) -> Option<PathBuf> {
    let path = section.text(KEY)?.value;
    if path.trim().is_empty() || path.contains('\0') {
        let expected = "a file such as \"local_state/source_orders.state\"";
        section.fail(KEY, words("not a path", expected, "name the file"));
        return None;
    }
    Some(path.into())
}

/// Iggy's connector copies one topic and mixes its partitions, and an import continues that copy.
pub(super) fn check_mirror(section: &Section<'_>, plan: &MirrorPlan) {
    let said = if !section.has(KEY) {
        return;
    } else if !plan.selection.patterns.is_empty() {
        words("one state for a pattern", "one topic in include", "name the connector's topic")
    } else if plan.topics.len() > 1 {
        let seen = format!("one state for {} topics", plan.topics.len());
        words(seen, "one entry in include", "give each topic a source of its own")
    } else if plan.partitions != Partitions::Balanced {
        words(
            "an import into a mirror that preserves partitions",
            "partitions = \"balanced\", as in the copy that Iggy's connector has made",
            "add that, or remove import_state and copy into a new topic",
        )
    } else {
        return;
    };
    section.fail(KEY, said);
}
