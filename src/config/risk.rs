//! Defines a *risk*: a set-up that would lose, falsify or leak data. Tidegate refuses each one,
//! unless the operator has named its code in `accept_risks`.
//!
//! The code that finds a risk asks [`AcceptedRisks::has`], and otherwise refuses with three things
//! in this order: the harm, the remedy, and the line that accepts the risk.

use std::collections::BTreeSet;

use super::reader::Section;

const KEY: &str = "accept_risks";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    /// A captured row has text that is not UTF-8, whose invalid bytes would become U+FFFD.
    InvalidText,
    /// A replication slot exists although the capture has no saved state.
    ForeignSlot,
    /// Row security hides rows from a poller, whose cursor then passes them.
    RowSecurity,
    /// A poller never reads a row whose tracking value or key is NULL.
    NullableTrackingColumn,
    /// New rows fall below a poller's cursor, because their tracking values do not increase.
    UnorderedTrackingColumn,
    /// The broker has a session under an MQTT source's default `client_id`, and the source has no
    /// saved state of it.
    ForeignSession,
    /// A routed stream or topic has a name that Iggy's clients take for a numeric id.
    NumericName,
    /// A message is confirmed upstream although its dead letter has only its key.
    LetterWithoutPayload,
}

/// The code of each risk. `docs/reference/risks.md` explains them.
const CODES: &[(&str, Risk)] = &[
    ("invalid_text", Risk::InvalidText),
    ("foreign_slot", Risk::ForeignSlot),
    ("row_security", Risk::RowSecurity),
    ("nullable_tracking_column", Risk::NullableTrackingColumn),
    ("unordered_tracking_column", Risk::UnorderedTrackingColumn),
    ("foreign_session", Risk::ForeignSession),
    ("numeric_name", Risk::NumericName),
    ("letter_without_payload", Risk::LetterWithoutPayload),
];

impl Risk {
    pub fn code(self) -> &'static str {
        CODES.iter().find(|(_, risk)| *risk == self).expect("every risk has a code").0
    }

    /// The last alternative in the advice of a running source, with the placeholders of a report.
    pub fn acceptance(self) -> String {
        let code = self.code();
        format!("accept the risk with `{KEY} = [\"{code}\"]` in [sources.<source>] and <apply>")
    }
}

/// The risks that a source accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AcceptedRisks(BTreeSet<Risk>);

impl AcceptedRisks {
    pub fn read(section: &Section<'_>) -> AcceptedRisks {
        section.record_default(KEY, Vec::<String>::new());
        let mut accepted = BTreeSet::new();
        for (_, text) in section.texts(KEY, "write it as [\"code\"]").unwrap_or_default() {
            match CODES.iter().find(|(code, _)| text.is(code)) {
                Some((_, risk)) => accepted.extend([*risk]),
                None => {
                    section.refuse_word(KEY, &text, &Vec::from_iter(CODES.iter().map(|it| it.0)));
                }
            }
        }
        AcceptedRisks(accepted)
    }

    pub fn has(&self, risk: Risk) -> bool {
        self.0.contains(&risk)
    }

    /// The line that accepts these risks and `risk`.
    pub fn line_with(&self, risk: Risk) -> String {
        let mut risks = self.0.clone();
        risks.insert(risk);
        let codes = Vec::from_iter(risks.into_iter().map(Risk::code));
        format!("{KEY} = {codes:?}")
    }

    /// The advice for a risk that the file alone shows: the remedy, and then the accepting line in
    /// the table `source`.
    pub fn advice(risk: Risk, remedy: &str, source: &Section<'_>) -> String {
        let code = risk.code();
        format!("{remedy}; or accept the risk with {KEY} = [\"{code}\"] in [{}]", source.path())
    }
}

#[cfg(test)]
impl<const N: usize> From<[Risk; N]> for AcceptedRisks {
    fn from(risks: [Risk; N]) -> AcceptedRisks {
        AcceptedRisks(risks.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SystemSecrets};

    fn accepted(list: &str) -> Result<AcceptedRisks, String> {
        let text = format!(
            "[daemon]\nstate_dir = '/s'\n[clusters.a]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
             [sources.r]\nkind = 'random'\nto = 'a'\nstream = 's'\ntopic = 't'\n{KEY} = {list}"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets).map_err(|it| it.to_string())?;
        Ok(config.routed[0].delivery.accepted_risks.clone())
    }

    #[test]
    fn a_code_accepts_its_own_risk_and_no_other() {
        assert_eq!(accepted("[]"), Ok(AcceptedRisks::default()));
        for (code, risk) in CODES {
            assert_eq!(accepted(&format!("['{code}']")), Ok([*risk].into()));
            assert_eq!(risk.code(), *code);
        }
    }

    #[test]
    fn the_line_for_a_further_risk_keeps_the_accepted_ones() {
        let line = AcceptedRisks::from([Risk::NumericName]).line_with(Risk::LetterWithoutPayload);
        assert_eq!(line, r#"accept_risks = ["numeric_name", "letter_without_payload"]"#);
    }

    #[test]
    fn a_mistyped_code_is_an_error() {
        let code = CODES[0].0;
        let error = accepted(&format!("['{code}x']")).unwrap_err();
        assert!(error.contains(&format!("did you mean {code:?}?")), "{error}");
    }

    #[test]
    fn the_manual_lists_every_risk() {
        let page = include_str!("../../docs/reference/risks.md");
        for (code, _) in CODES {
            assert!(page.contains(&format!("| `{code}` |")), "{code}");
        }
    }
}
