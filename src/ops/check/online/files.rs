//! Scans the globs of a file source as its worker would, and reports the paths that are not read.

use std::sync::Arc;

use crate::config::{DeliveryPlan, FilePlan};
use crate::ingest::file::io::{MAX_PATH_BYTES, Scan, Skip, shown};
use crate::ops::finding::{Class, Finding};
use crate::workers::file::FileReader;

/// The skipped paths of one glob that get a finding each.
const MAX_SHOWN: usize = 10;
/// A checkpoint holds about this many files, depending on their names.
const USUAL_MAX_FILES: usize = 15_000;

pub(super) fn findings(delivery: &DeliveryPlan, plan: &Arc<FilePlan>) -> Vec<Finding> {
    let subject = format!("sources.{}.paths", delivery.key);
    let finding = |class, seen: String, (expected, advice): (String, &str)| {
        Finding::new(class, subject.clone(), seen, expected, advice)
    };
    let mut findings = Vec::new();
    let mut followed = Vec::new();
    for glob in &plan.paths {
        let one = FilePlan { paths: vec![glob.clone()], ..FilePlan::clone(plan) };
        let scan = Scan { since: u64::MAX, ..Scan::default() };
        let mut listing = FileReader::new(Arc::new(one)).scan(&scan);
        listing.files.retain(|found| found.name.is_some());
        let mut skipped: Vec<_> = listing.skipped.into_iter().map(|it| (it.path, it.why)).collect();
        if listing.files.is_empty() && skipped.is_empty() {
            let advice = "correct the glob, or let this user enter its directories; a file that \
                          appears later is read from its start";
            let seen = format!("{:?} matches no file", glob.as_str());
            findings.push(finding(Class::Warning, seen, ("at least one file".into(), advice)));
        }
        for found in listing.files {
            match found.unsuited() {
                Some(why) => skipped.push((found.name.unwrap_or(found.path), why)),
                None => followed.push(found.inode),
            }
        }
        skipped.sort_by_key(|(_, why)| !why.is_error());
        findings.extend(skipped.iter().take(MAX_SHOWN).map(|(path, why)| {
            let class = if why.is_error() { Class::Other } else { Class::Warning };
            finding(class, format!("{} {why}", shown(path)), remedy(why))
        }));
    }
    followed.sort_unstable();
    followed.dedup();
    if followed.len() > USUAL_MAX_FILES && !plan.starts_at_end {
        let seen = format!("{} files match", followed.len());
        findings.push(finding(Class::Other, seen, remedy(&Skip::TooMany)));
    }
    findings
}

/// What was expected, and the advice.
fn remedy(why: &Skip) -> (String, &'static str) {
    let text = "a regular file of uncompressed text".to_owned();
    match why {
        Skip::Unreadable(_) => ("a readable file".into(), "let the daemon's user read it"),
        Skip::TooMany => (
            format!("at most about {USUAL_MAX_FILES}"),
            "narrow the globs, or divide them among sources",
        ),
        Skip::LongPath => (format!("at most {MAX_PATH_BYTES} bytes"), "move or rename the file"),
        Skip::MissingDirectory => ("a directory".into(), "mount or create it"),
        Skip::Utf16 => (text, "have the file written as UTF-8"),
        Skip::Directory => (text, "it is skipped; to read the files in it, add /* to the glob"),
        Skip::Compressed => (text, "narrow the glob; a log's new archives are read without one"),
        Skip::Special => (text, "it is skipped; narrow the glob to leave it out"),
    }
}
