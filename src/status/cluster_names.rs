//! Puts the names of a mirror's clusters in place of the words "upstream" and "destination".
//!
//! The code that describes a problem knows only the two roles, and scripts may rely on its text.
//! The names are therefore inserted into a copy for people. No decision depends on the result.

use std::sync::Arc;

use crate::config::MirrorPlan;

/// The words that a role can qualify, as in "the upstream topic".
const NOUNS: [&str; 7] = ["topic", "topics", "partition", "offset", "offsets", "log", "stream"];
/// After these words "upstream" is a noun. After any other it is a place, as in "missing upstream".
const BEFORE_NOUN: [&str; 18] = [
    "and", "as", "asked", "at", "because", "but", "by", "from", "if", "of", "on", "than", "that",
    "the", "to", "unread", "what", "while",
];

/// The keys of the clusters between which a mirror copies. Text for people uses these instead of
/// "upstream" and "destination", because a failback swaps the roles.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterNames {
    pub from: Arc<str>,
    pub to: Arc<str>,
}

impl ClusterNames {
    pub fn of(source: &MirrorPlan) -> ClusterNames {
        ClusterNames { from: source.from.key.clone(), to: source.to.key.clone() }
    }

    /// Only whole words are replaced, so a name such as `upstream/orders` stays as it is.
    pub fn insert_into(&self, text: &str) -> String {
        let words: Vec<&str> = text.split(' ').collect();
        let mut shown: Vec<String> = Vec::with_capacity(words.len());
        for (at, word) in words.iter().enumerate() {
            let bare = without_punctuation(word);
            let role = bare.strip_suffix("'s").unwrap_or(bare);
            let name = match role {
                "upstream" => &self.from,
                "destination" => &self.to,
                _ => {
                    shown.push((*word).to_owned());
                    continue;
                }
            };
            let ending = &word[role.len()..];
            let before = words[..at].last().copied();
            let next = words.get(at + 1).filter(|_| ending.is_empty());
            let qualifies =
                next.is_some_and(|it| NOUNS.contains(&without_punctuation(it)) || it.contains('/'));
            let is_noun = role != "upstream"
                || role != bare
                || before.is_none_or(|it| BEFORE_NOUN.contains(&it) || it.ends_with(PUNCTUATION));
            if before == Some("the") {
                shown.pop();
            }
            shown.push(match (qualifies, is_noun) {
                (true, _) => format!("{name}'s"),
                (false, true) => format!("{name}{ending}"),
                (false, false) => format!("on {name}{ending}"),
            });
        }
        shown.join(" ")
    }
}

const PUNCTUATION: [char; 4] = [',', ';', ':', '.'];

fn without_punctuation(word: &str) -> &str {
    word.trim_end_matches(PUNCTUATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_becomes_its_cluster_and_other_words_stay() {
        let names = ClusterNames { from: "east".into(), to: "west".into() };
        for (text, shown) in [
            ("the destination ends at offset 7", "west ends at offset 7"),
            ("destination a/b was purged", "west's a/b was purged"),
            ("the upstream topic a/b is gone", "east's topic a/b is gone"),
            ("it is 2h upstream and 1h at the destination", "it is 2h on east and 1h at west"),
            ("it has 2 partitions, upstream has 3", "it has 2 partitions, east has 3"),
            ("listing upstream's streams: refused", "listing east's streams: refused"),
            ("upstream: the destination, too", "east: west, too"),
            (
                "upstream/destination  is upstream_behind",
                "upstream/destination  is upstream_behind",
            ),
            ("", ""),
        ] {
            assert_eq!(names.insert_into(text), shown);
        }
    }
}
