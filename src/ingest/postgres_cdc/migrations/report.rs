//! Words the report about the copies that a capture does not repair by itself.

use super::watched::WatchedTable;
use super::{Migrations, Staleness};
use crate::config::TableName;
use crate::ingest::postgres::finding::quoted;
use crate::ingest::postgres_cdc::setup::few;
use crate::status::Status;
use crate::status::advice::shell_word;
use crate::status::problem::Problem;
use crate::status::reason::{self, Reason};
use crate::status::template::AdviceTemplate;

/// The most commands in the advice. Status shows the next ones when these have been run.
const MAX_COMMANDS: usize = 10;

impl Migrations {
    pub fn problem(&self) -> Option<Problem> {
        let tables = Vec::from_iter(self.tables.iter().filter(|(_, it)| self.is_reported(it)));
        if tables.is_empty() {
            return None;
        }
        let names: Vec<String> = tables.iter().map(|(name, _)| name.to_string()).collect();
        let is_certain = tables.iter().all(|(_, table)| !table.is_in_doubt);
        let have = if is_certain { "have" } else { "may have" };
        let dismissal = "if no consumer keeps a copy, or if the copies are as you want them, run \
                         each command with --where false and without --truncate, which sends \
                         nothing";
        let remedies = [self.repair_advice(&tables), dismissal.to_owned()];
        let status = if self.promises_copies { Status::Degraded } else { Status::Running };
        Some(Problem {
            reason: Reason { status, ..reason::ROWS_MIGRATED },
            detail: format!("the rows of {} {have} changed without messages", few(&names)),
            advice: Some(AdviceTemplate::from_iter(remedies)),
        })
    }

    fn is_reported(&self, table: &WatchedTable) -> bool {
        let needs_operator = table.repair.needs_operator() || self.max_repair_bytes.is_none();
        table.staleness.is_some() && needs_operator || table.is_in_doubt && !table.awaits_truncate()
    }

    fn repair_advice(&self, tables: &[(&TableName, &WatchedTable)]) -> String {
        let commands = tables.iter().map(|(name, table)| self.repair_command(name, table));
        let commands = Vec::from_iter(commands.take(MAX_COMMANDS)).join(" and ");
        let incomplete = tables.iter().find(|(_, table)| table.has_incomplete_rows);
        let prevention = incomplete.map_or_else(String::new, |(name, _)| {
            format!(
                "give {} REPLICA IDENTITY FULL, so that a row with a new key keeps its TOASTed \
                 values, and ",
                quoted(name)
            )
        });
        let effect = self.repair_effect(tables);
        format!("{prevention}repair the copies with {commands}<needs-admin>, which {effect}")
    }

    /// Says which rows the commands remove, and which ones they leave.
    fn repair_effect(&self, tables: &[(&TableName, &WatchedTable)]) -> String {
        if !self.may_remove_rows {
            return "removes no row, because capture_operations lacks DELETE or TRUNCATE; if a \
                    consumer must not keep rows that are gone or have new keys, empty its copy \
                    first"
                .to_owned();
        }
        let keeping = tables.iter().filter(|(_, table)| table.has_kept_rows);
        let keeping: Vec<String> = keeping.map(|(name, _)| name.to_string()).collect();
        let mut effects = Vec::new();
        if keeping.len() < tables.len() {
            effects.push("leaves those of a dropped or unpublished table empty".to_owned());
        }
        if !keeping.is_empty() {
            effects.push(format!(
                "removes no row of {}, because consumers keep the rows of removed partitions; if \
                 they must not keep rows that are gone or have new keys, add --truncate, which \
                 also removes the kept rows for good",
                few(&keeping)
            ));
        }
        effects.join(", and ")
    }

    fn repair_command(&self, name: &TableName, table: &WatchedTable) -> String {
        let may_have_surplus = table.is_in_doubt || table.staleness == Some(Staleness::Rows);
        let flag = match may_have_surplus {
            true if table.may_be_emptied(self.may_remove_rows) => " --truncate",
            true if table.oid == 0 => " --where false",
            _ => "",
        };
        let name = name.to_string();
        let word = shell_word(&name);
        format!("`tidegate snapshot --config <config> --source <source>{flag} --table {word}`")
    }
}
