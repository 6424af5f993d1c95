//! Computes a digest of each source's configuration. The daemons of a group compare these digests,
//! to make sure that they mean the same source before they share it.
//!
//! The digest is stored in etcd, so it covers only what `config show` prints, which contains no
//! secret. It leaves out defaults, so that a release that adds a key computes the same digest as
//! the release before it.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::keys::{ROOT, TABLES};
use super::{ConfigNode, RecordedKeys, ValueOrigin, effective};
use crate::config::ClusterPlan;
use crate::config::clusters::canonical_address;
use crate::config::reader::Section;

/// The digest of each source of a document that the readers have accepted.
pub(in crate::config) fn public_digests(
    record: &RecordedKeys,
    root: &Section<'_>,
    clusters: &BTreeMap<Arc<str>, Arc<ClusterPlan>>,
) -> BTreeMap<String, String> {
    let sources = root.table_or_empty("sources");
    let mut digests = BTreeMap::new();
    for mut entry in effective::table(record, &sources, &TABLES[ROOT]["sources"].is) {
        normalize(&mut entry.value, "", false);
        let mut hash = Sha256::new().chain_update(entry.value.json());
        let source = sources.table_or_empty(&entry.key);
        let used = ["from", "to"].map(|key| clusters.get(source.text(key)?.value.as_str()));
        for cluster in used.into_iter().flatten() {
            hash.update(identity(cluster));
        }
        let hex: String = hash.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        digests.insert(entry.key, hex);
    }
    digests
}

/// Removes the defaults, and sorts the keys wherever their order has no meaning. Transforms apply
/// in the order of the file, and a static value is sent in it.
fn normalize(node: &mut ConfigNode, key: &str, is_static: bool) {
    let is_static = is_static || key == "static";
    match node {
        ConfigNode::Table(entries) => {
            entries.retain(|entry| entry.origin == ValueOrigin::File);
            if !is_static && key != "transforms" {
                entries.sort_by(|one, other| one.key.cmp(&other.key));
            }
            for entry in entries {
                normalize(&mut entry.value, &entry.key, is_static);
            }
        }
        ConfigNode::List(items) => items.iter_mut().for_each(|item| normalize(item, "", is_static)),
        ConfigNode::Text(_) | ConfigNode::Literal(_) => {}
    }
}

/// Each member may try the addresses in its own order.
fn identity(cluster: &ClusterPlan) -> String {
    let mut addresses: Vec<_> = cluster.addresses.iter().map(|it| canonical_address(it)).collect();
    addresses.sort();
    let [one, several] = [false, true].map(|it| cluster.settle.among(it).as_millis());
    format!("\n{} {one} {several}", addresses.join(","))
}
