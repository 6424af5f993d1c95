//! Finds the metrics, labels and label values that a PromQL expression or a series names.
//!
//! This is a scanner, not a parser: promtool checks the syntax.

use std::collections::BTreeSet;

use regex::Regex;

/// Words of the language that are not followed by a parenthesis.
const KEYWORDS: [&str; 5] = ["and", "bool", "offset", "or", "unless"];

/// A metric with the values that its labels are compared with, one pair for each alternative.
#[derive(Debug, PartialEq, Eq)]
pub struct Selector {
    pub metric: String,
    pub labels: Vec<(String, String)>,
}

/// The names in one expression.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Names {
    pub selectors: Vec<Selector>,
    /// The labels that it groups by, matches on or copies.
    pub used: BTreeSet<String>,
    /// The labels that `label_replace` adds.
    pub added: BTreeSet<String>,
}

/// The compiled patterns.
pub struct Scanner {
    token: Regex,
    matcher: Regex,
}

impl Scanner {
    pub fn new() -> Scanner {
        let token = r#"(?x)
            (?: (?:\w+\s+)? (?:by|without) | on | ignoring | group_left | group_right )
              \s* \( (?<list>[^)]*) \)
            | "(?<added>\w+)", \s* "\$1", \s* "(?<copied>\w+)"
            | "[^"]*" | \[[^\]]*\] | [0-9][\w.]* | \w+ \s* \(
            | (?<metric>[\w:]+) (?: \{ (?<labels>[^}]*) \} )?"#;
        let token = Regex::new(token);
        let matcher = Regex::new(r#"(\w+)\s*[=!]~?=?\s*"([^"]*)""#);
        Scanner { token: token.expect("a pattern"), matcher: matcher.expect("a pattern") }
    }

    pub fn scan(&self, expression: &str) -> Names {
        let mut names = Names::default();
        for token in self.token.captures_iter(expression) {
            let part = |name: &str| token.name(name).map(|found| found.as_str());
            let listed = part("list").into_iter().flat_map(|list| list.split(','));
            let used = listed.map(str::trim).filter(|label| !label.is_empty());
            names.used.extend(used.chain(part("copied")).map(str::to_owned));
            names.added.extend(part("added").map(str::to_owned));
            if let Some(metric) = part("metric").filter(|word| !KEYWORDS.contains(word)) {
                let labels = self.labels(part("labels").unwrap_or_default());
                names.selectors.push(Selector { metric: metric.to_owned(), labels });
            }
        }
        names
    }

    fn labels(&self, matchers: &str) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for matcher in self.matcher.captures_iter(matchers) {
            let values = matcher[2].split('|');
            pairs.extend(values.map(|value| (matcher[1].to_owned(), value.to_owned())));
        }
        pairs
    }
}

#[test]
fn the_scanner_finds_every_name_and_nothing_else() {
    let names = Scanner::new().scan(
        r#"sum by (a, b) (rate(one{c=~"x|y",d!="z"}[$__rate_interval] offset 1h)) > 1e9
           unless on (e) label_replace(two, "f", "$1", "g", "(.*)")"#,
    );
    let labels = [("c", "x"), ("c", "y"), ("d", "z")].map(|(k, v)| (k.to_owned(), v.to_owned()));
    let one = Selector { metric: "one".to_owned(), labels: labels.into() };
    assert_eq!(names.selectors, [one, Selector { metric: "two".to_owned(), labels: Vec::new() }]);
    assert_eq!(Vec::from_iter(names.used), ["a", "b", "e", "g"]);
    assert_eq!(Vec::from_iter(names.added), ["f"]);
}
