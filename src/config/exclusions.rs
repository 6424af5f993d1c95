//! Explains why an entry of a list such as `exclude_tables` matches nothing.
//!
//! Such an entry lets through what it was meant to keep out. It is often written in the way of
//! another tool, for example as the regular expression `public\.secrets`.

use super::selection::NamePattern;
use super::wording::nearest;

/// How entries are written.
pub(crate) const PATTERN_RULES: &str = "an entry is one name in which case counts and `*` stands \
                                        for any text, not a regular expression or a list";
/// The most names that the advice proposes.
const MAX_PROPOSALS: usize = 5;

/// The advice for an `entry` that matches none of the existing `names`.
pub(crate) fn advice_for_unmatched(entry: &str, names: &[String]) -> String {
    let meant = meant_names(entry, names);
    match meant.is_empty() {
        true => format!("nothing, if it is created later; otherwise note that {PATTERN_RULES}"),
        false => format!("if you mean {}, write that: {PATTERN_RULES}", meant.join(" and ")),
    }
}

/// Those of `names` that an `entry` which matches none of them may have been meant for. A name may
/// be qualified, as in `public.secrets` or `shop/orders`.
pub(crate) fn meant_names<'n>(entry: &str, names: &'n [String]) -> Vec<&'n str> {
    let patterns = loose_patterns(entry);
    let is_meant = |name: &&str| {
        let name = name.to_lowercase();
        let bare = name.split_once(['.', '/']).map_or(&*name, |(_, bare)| bare);
        let matches = |text| patterns.iter().any(|it| NamePattern::text_matches(it, text));
        matches(&name) || matches(bare)
    };
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut meant: Vec<&str> = names.iter().copied().filter(is_meant).take(MAX_PROPOSALS).collect();
    if meant.is_empty() && !entry.contains('*') {
        let is_close = |name: &&str| strsim::damerau_levenshtein(entry, name) <= 2;
        meant.extend(nearest(entry, &names).filter(is_close));
    }
    meant
}

/// Whether `text` has signs that are special in a regular expression, and rare in a name.
pub(crate) fn looks_like_regex(text: &str) -> bool {
    text.contains(['\\', '^', '(', '|', '[']) || text.matches(".*").count() > 1
}

/// The pattern that a regular expression or an SQL `LIKE` pattern probably stands for.
pub(crate) fn as_pattern(text: &str) -> String {
    let text = text.replace(".*", "*").replace(".+", "*").replace('%', "*");
    text.replace(['\\', '^', '$', '(', ')', '"'], "")
}

/// The patterns in lower case that `entry` may have been meant as.
fn loose_patterns(entry: &str) -> Vec<String> {
    as_pattern(&entry.to_lowercase()).split([',', '|']).map(|it| it.trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_the_way_of_other_tools_get_the_names_that_they_mean() {
        let names = ["public.audit", "public.orders", "public.secrets"].map(String::from);
        for (entry, meant) in [
            (r"public\.secrets", "public.secrets"),
            ("secret.*", "public.secrets"),
            ("public.^secrets$", "public.secrets"),
            ("public.secret%", "public.secrets"),
            ("public.Secrets", "public.secrets"),
            ("public.secerts", "public.secrets"),
            ("public.(secrets|audit)", "public.audit and public.secrets"),
            ("public.secrets, audit", "public.audit and public.secrets"),
        ] {
            let advice = advice_for_unmatched(entry, &names);
            assert!(advice.starts_with(&format!("if you mean {meant}, ")), "{entry}: {advice}");
        }
        assert!(advice_for_unmatched("public.other", &names).starts_with("nothing, if"));
        assert_eq!(as_pattern(r"public\..*"), "public.*");
    }
}
