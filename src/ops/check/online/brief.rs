//! Keeps the report about a source with many topics short.

use std::collections::HashMap;

use crate::ops::finding::Finding;

/// A source shows this many findings of one kind, and counts the others.
const SHOWN: usize = 10;

/// The findings of one kind share their source, class, expectation and first words.
pub(super) fn shorten(findings: Vec<Finding>) -> Vec<Finding> {
    let mut kept: Vec<Finding> = Vec::new();
    // The count of each kind, and the place of the last one that is shown.
    let mut kinds = HashMap::new();
    for finding in findings {
        let source = finding.subject.split(": ").next().unwrap_or_default().to_owned();
        let words = finding.seen.split(' ').filter(|word| word.chars().all(char::is_alphabetic));
        let words: String = words.take(3).collect();
        let kind = (source, finding.class.as_str(), finding.expected.clone(), words);
        let (count, last) = kinds.entry(kind).or_insert((0, 0));
        *count += 1;
        if *count <= SHOWN {
            *last = kept.len();
            kept.push(finding);
        }
    }
    for (count, last) in kinds.into_values().filter(|(count, _)| *count > SHOWN) {
        kept[last].subject += &format!(" and {} more topics", count - SHOWN);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_counted_after_ten_and_hides_no_other() {
        let full =
            |n| Finding::note(format!("sources.a: s/{n}"), format!("partition {n} ends at 7"));
        let other = Finding::note("sources.a: s/x", "does not exist");
        let shown = shorten((0..1000).map(full).chain([other.clone()]).collect());
        assert_eq!((shown.len(), shown.last()), (11, Some(&other)));
        assert_eq!(shown[9].subject, "sources.a: s/9 and 990 more topics");
    }
}
