//! Writes the risks of `--accept-risk` into a translation. The reader then treats them like those
//! of any other file, and `config convert` prints them.

use super::tree::{TreeItem, TreeValue};
use crate::config::Risk;

const KEY: &str = "accept_risks";

/// Adds `risks` to each table of `root` in which they can apply.
pub(super) fn accept(root: &mut TreeItem, risks: &[Risk]) {
    let mut of_servers = risks.to_vec();
    of_servers.retain(|risk| *risk == Risk::ClearTextCredentials);
    for (name, table) in entries_mut(root) {
        match name.as_str() {
            "sources" => {
                let sources = entries_mut(table).iter_mut().map(|(_, source)| source);
                sources.filter(|source| is_routed(source)).for_each(|source| add(source, risks));
            }
            "clusters" => {
                entries_mut(table).iter_mut().for_each(|(_, cluster)| add(cluster, &of_servers));
            }
            "admin" | "coordination" => add(table, &of_servers),
            _ => {}
        }
    }
}

fn entries_mut(table: &mut TreeItem) -> &mut [(String, TreeItem)] {
    match &mut table.value {
        TreeValue::Table(entries) => entries.as_mut_slice(),
        _ => &mut [],
    }
}

/// A mirror without routing and transforms has no risks of its own, and refuses the key.
fn is_routed(source: &TreeItem) -> bool {
    let is_mirror = source.get("kind").and_then(TreeItem::text) == Some("iggy");
    !is_mirror || source.get("routing").is_some() || source.get("transforms").is_some()
}

/// Keeps what `[tidegate]` has written. A value that is not a list is left for the reader to
/// refuse.
fn add(table: &mut TreeItem, risks: &[Risk]) {
    let mut codes = match table.get(KEY).map(|item| &item.value) {
        None => Vec::new(),
        Some(TreeValue::List(codes)) => codes.clone(),
        Some(_) => return,
    };
    codes.extend(risks.iter().map(|risk| table.place.item(risk.code())));
    if !codes.is_empty() {
        table.set(KEY, TreeValue::List(codes));
    }
}
