//! Carries advice that depends on the case, such as SQL with the name of a table.
//!
//! The advice of a released [`Condition`] is a constant, so such a *fix* travels at the end of its
//! detail. A fix is one sentence, in which "; or" separates the remedies. `check` prints it
//! without the reload or restart that a running source needs. [`template`] supplies that step.

use super::advice::{AdviceTemplate, has_step};
use super::reason::Reason;
use super::{Condition, Status};

/// The advice of a reason whose detail always ends with a fix.
const IN_DETAIL: &str = "see the end of the detail";
/// Separates a detail from its fix. No quoted name contains it, so the last one counts.
pub(crate) const TO_DO: &str = "; to do: ";

/// A reason and a detail whose advice is the template `fix`.
pub(crate) fn with_fix(reason: Reason, seen: &str, fix: &str) -> (Reason, String) {
    (Reason { advice: IN_DETAIL, ..reason }, format!("{seen}{TO_DO}{fix}"))
}

/// What was seen, and the fix of a condition that has one.
pub(crate) fn split_detail(condition: &Condition) -> (&str, Option<&str>) {
    let parts = condition.detail.rsplit_once(TO_DO).filter(|_| condition.advice == IN_DETAIL);
    parts.map_or((&condition.detail, None), |(seen, fix)| (seen, Some(fix)))
}

/// The remedies of advice that is written as one sentence.
pub(crate) fn alternatives(sentence: &str) -> impl Iterator<Item = &str> {
    let remedies = sentence.split("; or").map(|remedy| remedy.trim_start_matches([',', ' ']));
    remedies.filter(|remedy| !remedy.is_empty())
}

/// The template of a condition's advice. Each remedy of a fix ends with the restart it needs.
pub(crate) fn template(condition: &Condition) -> AdviceTemplate {
    let Some(fix) = split_detail(condition).1 else { return condition.advice.into() };
    let complete = |steps: &str| {
        let has_sql =
            steps.split('`').skip(1).step_by(2).any(|step| step.starts_with(char::is_uppercase));
        match (steps.contains("[sources."), condition.status == Status::Error) {
            _ if has_step(steps) => steps.to_owned(),
            (false, false) => steps.to_owned(),
            (false, true) if has_sql => format!("{steps}, then <restart>"),
            (false, true) => format!("{steps}, then <apply>"),
            (true, _) => format!("{steps}, then <reload>"),
        }
    };
    let AdviceTemplate { cause, remedies } = fix.into();
    let remedies = remedies.iter().flat_map(|line| alternatives(line)).map(complete).collect();
    AdviceTemplate { cause, remedies }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::advice::{sql_name, toml_text};

    #[test]
    fn only_the_end_of_a_detail_is_its_fix() {
        let name = "a; to do: `b`";
        let fix =
            format!("`DROP {}`; or set `k = {}` in [sources.s]", sql_name(name), toml_text(name));
        let (reason, detail) = with_fix(crate::status::reason::CAPTURE_REFUSED, name, &fix);
        let condition = crate::status::condition(reason, detail, Default::default());
        let expected = [
            "`DROP U&\"a\\003b to do: \\0060b\\0060\"`, then <restart>",
            "set `k = \"a\\u003b to do: \\u0060b\\u0060\"` in [sources.s], then <reload>",
        ];
        assert_eq!(split_detail(&condition).0, name);
        assert_eq!(template(&condition).remedies, expected);
    }
}
