//! What `prune` has found and removed, as text and as JSON.

use serde_json::{Value, json};

use super::examine::{ExaminedCopy, PruneVerdict};
use crate::batch::SourceKey;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::text::table;
use crate::ops::verify::outcome::topic_json;

impl PruneVerdict {
    fn as_str(&self) -> &'static str {
        match self {
            PruneVerdict::Removable => "removable",
            PruneVerdict::Removed => "removed",
            PruneVerdict::OriginalExists => "original_exists",
            PruneVerdict::OtherMessages => "other_messages",
            PruneVerdict::UnknownWriter => "unknown_writer",
            PruneVerdict::RenameIncomplete => "rename_incomplete",
            PruneVerdict::DeletionUnproven => "deletion_unproven",
            PruneVerdict::OtherMirror(_) => "other_mirror",
            PruneVerdict::InUse(_) => "in_use",
            PruneVerdict::GroupsUnknown(_) => "groups_unknown",
            PruneVerdict::AllVanished => "all_vanished",
        }
    }

    fn why_kept(&self) -> Option<String> {
        Some(match self {
            PruneVerdict::Removable | PruneVerdict::Removed => return None,
            PruneVerdict::OriginalExists => "a topic with its original's name exists again".into(),
            PruneVerdict::OtherMessages => {
                "another producer has written to it since its original was deleted".into()
            }
            PruneVerdict::UnknownWriter => {
                "the saved positions do not show who has written some of its messages, as after a \
                 kill of the daemon just before the deletion; read them with `tidegate tail`, and \
                 delete the copy with an Iggy client if you do not need them"
                    .into()
            }
            PruneVerdict::RenameIncomplete => {
                "its original was renamed, and the copy under the new name lacks some of its \
                 messages; run this command again when `tidegate status` shows that copy caught \
                 up, or delete this one with an Iggy client if that copy has begun too late"
                    .into()
            }
            PruneVerdict::DeletionUnproven => {
                "the mirror has no proof that its original was deleted, and a topic is also \
                 missing after a failover or a restore from a backup; this may be the only copy of \
                 its messages, so read them with `tidegate tail`, and delete it with an Iggy \
                 client only if you do not need them"
                    .into()
            }
            PruneVerdict::OtherMirror(sign) => format!("another mirror may continue it: {sign}"),
            PruneVerdict::InUse(groups) => format!(
                "consumer groups are connected to it ({}); run this command again when they have \
                 finished and left",
                Vec::from_iter(groups.iter().map(|group| format!("{group:?}"))).join(", ")
            ),
            PruneVerdict::GroupsUnknown(error) => {
                format!("its consumer groups cannot be listed, so one may be reading it: {error}")
            }
            PruneVerdict::AllVanished => {
                "upstream has no mirrored topic, or no stream of that time, so it may have lost \
                 its data; if the topic was deleted on purpose, name it with --topic"
                    .into()
            }
        })
    }
}

pub(crate) struct PruneSummary {
    pub(super) source: SourceKey,
    pub(super) is_dry_run: bool,
    pub(super) copies: Vec<ExaminedCopy>,
    /// What ended the removal early.
    pub failure: Option<CommandFailure>,
}

impl PruneSummary {
    pub(super) fn count(&self, verdict: &PruneVerdict) -> usize {
        self.copies.iter().filter(|copy| copy.verdict == *verdict).count()
    }

    /// The lines of the list of copies.
    pub(super) fn table(&self) -> Vec<String> {
        if self.copies.is_empty() {
            return Vec::new();
        }
        let head = ["deleted topic", "copy", "cluster", "messages", "bytes", "result"];
        let rows = self.copies.iter().map(|copy| {
            vec![
                copy.candidate.original.to_string().replace('\n', "\\n"),
                copy.candidate.copy.to_string().replace('\n', "\\n"),
                copy.cluster.to_string(),
                copy.info.messages_count.to_string(),
                copy.info.size.to_string(),
                copy.verdict.as_str().to_owned(),
            ]
        });
        table(&head, &Vec::from_iter(rows)).lines().map(str::to_owned).collect()
    }

    pub fn exit(&self) -> Exit {
        match &self.failure {
            Some((exit, _)) => *exit,
            None if self.copies.iter().any(|it| it.verdict.why_kept().is_some()) => Exit::Findings,
            None => Exit::Ok,
        }
    }

    /// What follows the list.
    pub fn text(&self) -> String {
        let kept = self.copies.iter().filter_map(|copy| {
            Some(format!("{} is kept: {}", copy.candidate.copy, copy.verdict.why_kept()?))
        });
        let total = self.copies.len();
        let result = if total == 0 {
            "no copy of a retired topic is left".to_owned()
        } else if self.is_dry_run {
            let count = self.count(&PruneVerdict::Removable);
            format!("{count} of {total} copies can be removed; nothing was changed")
        } else {
            format!("removed {} of {total} copies", self.count(&PruneVerdict::Removed))
        };
        let lines = kept.chain([result]).map(|line| format!("{}: {line}", self.source));
        Vec::from_iter(lines).join("\n")
    }

    pub fn json(&self) -> Value {
        let copies = self.copies.iter().map(|copy| {
            json!({
                "original": topic_json(&copy.candidate.original),
                "copy": topic_json(&copy.candidate.copy),
                "cluster": *copy.cluster,
                "messages": copy.info.messages_count,
                "bytes": copy.info.size,
                "result": copy.verdict.as_str(),
                "detail": copy.verdict.why_kept(),
            })
        });
        json!({
            "source": *self.source,
            "dry_run": self.is_dry_run,
            "copies": Vec::from_iter(copies),
            "failure": self.failure.as_ref().map(|(_, why)| why),
        })
    }
}
