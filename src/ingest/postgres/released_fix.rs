//! Turns the `fix` of a [`Finding`](super::finding::Finding) into a list of remedies.
//!
//! That type is released, and so are the steps of set-up that return it, so it cannot gain a list.
//! Its `fix` is one sentence, in which "; or" separates the remedies. No other module may read it.

use crate::status::Status;
use crate::status::advice::has_step;
use crate::status::problem::Problem;
use crate::status::reason::Reason;
use crate::status::template::AdviceTemplate;

/// The remedies as `tidegate check` shows them, which leaves out the reload or restart.
pub(crate) fn remedies(fix: &str) -> AdviceTemplate {
    fix.split("; or").map(|remedy| remedy.trim_start_matches([',', ' ']).to_owned()).collect()
}

/// As [`remedies`]. A fix that ends with its only step, a statement about a publication, loses its
/// backticks, because scripts pass it to psql.
pub(crate) fn remedies_for_scripts(fix: &str) -> AdviceTemplate {
    match fix.split('`').collect::<Vec<_>>()[..] {
        [prose, sql, ""] if sql.contains(" PUBLICATION ") => remedies(&format!("{prose}{sql}")),
        _ => remedies(fix),
    }
}

/// The problem of a running source, whose remedies end with the reload or restart that they need.
/// Without a `fix`, they are those of the reason.
pub(crate) fn problem(reason: Reason, detail: String, fix: &str) -> Problem {
    let mut advice = if fix.is_empty() { reason.advice.into() } else { remedies(fix) };
    for remedy in advice.remedies.iter_mut().filter(|remedy| !has_step(&remedy.text)) {
        let mut steps = remedy.text.split('`').skip(1).step_by(2);
        let has_sql = steps.any(|step| step.starts_with(char::is_uppercase));
        let last_step = match (remedy.text.contains("[sources."), reason.status == Status::Error) {
            (true, _) => "<reload>",
            (false, true) if has_sql => "<restart>",
            (false, true) => "<apply>",
            (false, false) => continue,
        };
        remedy.text += &format!(", then {last_step}");
    }
    Problem { reason, detail, advice: Some(advice) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::advice::{sql_name, toml_text};
    use crate::status::reason::CAPTURE_REFUSED;

    #[test]
    fn each_remedy_gets_the_step_that_applies_it_and_no_name_becomes_a_remedy() {
        let name = "a; or `b`";
        let fix =
            format!("`DROP {}`; or set `k = {}` in [sources.s]", sql_name(name), toml_text(name));
        let lines = |fix| problem(CAPTURE_REFUSED, name.to_owned(), fix).advice.unwrap().lines();
        let expected = [
            "`DROP U&\"a\\003b or \\0060b\\0060\"`, then <restart>",
            "set `k = \"a\\u003b or \\u0060b\\u0060\"` in [sources.s], then <reload>",
        ];
        assert_eq!(lines(fix.as_str()), expected);
        let general = "the capture cannot start; correct the reported problem, then <apply>";
        assert_eq!(lines(""), [general]);
    }
}
