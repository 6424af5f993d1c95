//! Defines a *risk*: a set-up that would lose, falsify or leak data. Tidegate refuses each one,
//! unless the operator has named its code in `accept_risks`.
//!
//! The code that finds a risk asks [`AcceptedRisks::has`], and otherwise refuses with three things
//! in this order: the harm, the remedy, and the line that accepts the risk.

use std::collections::BTreeSet;

use super::reader::{Section, list, words};
use crate::clear_text::{self, CredentialGuard};

const KEY: &str = "accept_risks";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    /// A row of Postgres has text that is not UTF-8, whose invalid bytes would become U+FFFD.
    InvalidText,
    /// A replication slot exists although the capture has no saved state.
    ForeignSlot,
    /// A captured DELETE or UPDATE can lack a column that routing reads.
    RoutingIdentity,
    /// Routing reads a field of the new row in a DELETE, which has only an old row.
    UnroutedDelete,
    /// A capture has another publication while rows may still be repeated under their ids.
    PublicationChanged,
    /// Row security hides rows from a poller, whose cursor then passes them.
    RowSecurity,
    /// A poller never reads a row whose tracking value or key is NULL.
    NullableTrackingColumn,
    /// New rows fall below a poller's cursor, because their tracking values do not increase.
    UnorderedTrackingColumn,
    /// The sequence of a poller's tracking column gives values long before or after their turn.
    UnorderedSequence,
    /// The broker has a session under an MQTT source's default `client_id`, and the source has no
    /// saved state of it.
    ForeignSession,
    /// A routed stream or topic has a name that Iggy's clients take for a numeric id.
    NumericName,
    /// A message is confirmed upstream although its dead letter has only its key.
    LetterWithoutPayload,
    /// A password or a token would travel without TLS to an address that is not private.
    ClearTextCredentials,
    /// A Postgres connection checks less of the server's certificate than libpq would.
    UnverifiedCertificate,
    /// A table that inherits from a captured one is not captured.
    Inheritance,
    /// A captured table has a partition whose changes are not written to the WAL.
    UnloggedPartition,
    /// The publication lacks an operation that the capture asks for.
    PublicationOperations,
    /// An exclusion matches no table, and resembles the name of a captured one.
    ExclusionUnmatched,
    /// The partition of an excluded table is captured under its own name.
    ExcludedPartitions,
    /// A vacuum on the primary can invalidate the slot of a capture that reads a standby.
    HotStandbyFeedback,
    /// Postgres counts the capture as a synchronous standby.
    SynchronousStandby,
    /// A snapshot misses a row that moves, because the capture leaves out UPDATE.
    SnapshotWithoutUpdates,
    /// A TRUNCATE of one capture would remove the rows of another at their consumers.
    SharedTopic,
}

/// The code of each risk. `docs/reference/risks.md` explains them.
const CODES: &[(&str, Risk)] = &[
    ("invalid_text", Risk::InvalidText),
    ("foreign_slot", Risk::ForeignSlot),
    ("routing_identity", Risk::RoutingIdentity),
    ("unrouted_delete", Risk::UnroutedDelete),
    ("publication_changed", Risk::PublicationChanged),
    ("row_security", Risk::RowSecurity),
    ("nullable_tracking_column", Risk::NullableTrackingColumn),
    ("unordered_tracking_column", Risk::UnorderedTrackingColumn),
    ("unordered_sequence", Risk::UnorderedSequence),
    ("foreign_session", Risk::ForeignSession),
    ("numeric_name", Risk::NumericName),
    ("letter_without_payload", Risk::LetterWithoutPayload),
    (clear_text::CODE, Risk::ClearTextCredentials),
    ("unverified_certificate", Risk::UnverifiedCertificate),
    ("inheritance", Risk::Inheritance),
    ("unlogged_partition", Risk::UnloggedPartition),
    ("publication_operations", Risk::PublicationOperations),
    ("exclusion_unmatched", Risk::ExclusionUnmatched),
    ("excluded_partitions", Risk::ExcludedPartitions),
    ("hot_standby_feedback", Risk::HotStandbyFeedback),
    ("synchronous_standby", Risk::SynchronousStandby),
    ("snapshot_without_updates", Risk::SnapshotWithoutUpdates),
    ("shared_topic", Risk::SharedTopic),
];

impl Risk {
    pub fn all() -> impl Iterator<Item = Risk> {
        CODES.iter().map(|(_, risk)| *risk)
    }

    pub fn of_code(code: &str) -> Option<Risk> {
        Risk::all().find(|risk| risk.code() == code)
    }

    pub fn code(self) -> &'static str {
        CODES.iter().find(|(_, risk)| *risk == self).expect("every risk has a code").0
    }

    /// The last alternative in the advice of a running source, with the placeholders of a report.
    pub fn acceptance(self) -> String {
        let code = self.code();
        format!("accept the risk with `{KEY} = [\"{code}\"]` in [sources.<source>] and <apply>")
    }
}

/// The risks that a source, a cluster, `[admin]` or `[coordination]` accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptedRisks(BTreeSet<Risk>);

impl AcceptedRisks {
    pub(crate) fn read(section: &Section<'_>) -> AcceptedRisks {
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

    pub(crate) fn has(&self, risk: Risk) -> bool {
        self.0.contains(&risk)
    }

    /// The line that accepts these risks and `risk`.
    pub(crate) fn line_with(&self, risk: Risk) -> String {
        let mut risks = self.0.clone();
        risks.insert(risk);
        let codes = Vec::from_iter(risks.into_iter().map(Risk::code));
        format!("{KEY} = [{}]", list(&codes))
    }

    /// The advice for a risk that the file alone shows: the remedy, and then the accepting line in
    /// the table `source`, or the flag that stands for it.
    pub(crate) fn advice(risk: Risk, remedy: &str, source: &Section<'_>) -> String {
        let code = risk.code();
        if source.has_risk_flag() {
            return format!("{remedy}; or accept the risk with --accept-risk {code}");
        }
        format!("{remedy}; or accept the risk with {KEY} = [\"{code}\"] in [{}]", source.path())
    }

    /// The guard for a client of the table `owner`, which has accepted these risks.
    pub(crate) fn credential_guard(
        &self,
        sends_clear_text: bool,
        remedy: &str,
        owner: &Section<'_>,
    ) -> CredentialGuard {
        let risk = Risk::ClearTextCredentials;
        if !sends_clear_text || self.has(risk) {
            return CredentialGuard::AnyAddress;
        }
        CredentialGuard::PrivateOnly { advice: AcceptedRisks::advice(risk, remedy, owner) }
    }
}

/// Refuses `key` if one of its `hosts` is an IP address that the guard does not allow. The finding
/// does not show the address, which may be part of a secret.
pub(super) fn refuse_public_literals(
    section: &Section<'_>,
    key: &str,
    guard: &CredentialGuard,
    hosts: &[impl AsRef<str>],
) {
    if let Err(refusal) = hosts.iter().try_for_each(|host| guard.check_literal(host.as_ref())) {
        section.fail(key, words(clear_text::HARM, "TLS, or a private address", refusal.advice));
    }
}

/// The guard for the connections of a listener of the table `owner`. If `address` is itself a
/// public IP address that the guard does not allow, the listener is refused.
pub(super) fn guard_listener(
    owner: &Section<'_>,
    address: &str,
    is_clear_text: bool,
) -> CredentialGuard {
    let remedy = "set cert_file and key_file in tls, or listen on a private address";
    let guard = AcceptedRisks::read(owner).credential_guard(is_clear_text, remedy, owner);
    refuse_public_literals(owner, "listen", &guard, &[address]);
    guard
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
        assert_eq!(error.matches(&format!("did you mean {code:?}?")).count(), 1, "{error}");
    }

    /// The errors of a file that ends with these tables.
    fn errors(tables: &str) -> String {
        let text = format!(
            "[daemon]\nstate_dir = '/s'\n[clusters.a]\naddress = '127.0.0.1:1'\ntoken = 't'\n\
             [sources.r]\nkind = 'random'\nto = 'a'\nstream = 's'\ntopic = 't'\n{tables}"
        );
        let errors = Config::parse(&text, "t.toml", &SystemSecrets).err();
        errors.map(|it| it.to_string()).unwrap_or_default()
    }

    const CLUSTER: &str = "[clusters.x]\ntoken = 'hunter2'\n";
    const MQTT: &str = "[sources.x]\nkind = 'mqtt'\nto = 'a'\nstream = 's'\ntopic = 'x'\n\
                        subscriptions = [{ filter = 'a' }]\n";
    const SEARCH: &str =
        "[sources.x]\nkind = 'elasticsearch'\nto = 'a'\nstream = 's'\ntopic = 'x'\nindex = 'i'\n";
    const ROUTED: &str = "[sources.x]\nkind = 'random'\nto = 'a'\n\
                          transforms.route.topic_field = 'f'\n\
                          transforms.route.default_stream = 's'\n\
                          transforms.route.default_topic = 'x'\n";
    const HOOK: &str = "[sources.x]\nkind = 'http'\nto = 'a'\nstream = 's'\ntopic = 'x'\n";
    const GROUP: &str = "[coordination]\ngroup = 'g'\n";
    const LOGIN: &str = "username = 'u'\npassword = 'hunter2'";

    #[test]
    fn credentials_in_clear_text_to_a_public_address_are_refused_until_accepted() {
        let url = "transforms.route.mapping_url";
        let header = "transforms.route.mapping_auth_header = 'hunter2'";
        for (table, keys) in [
            ("clusters.x", format!("{CLUSTER}address = '192.0.2.1'")),
            ("clusters.x", format!("{CLUSTER}addresses = ['10.0.0.1', '192.0.2.1']")),
            ("clusters.x", format!("{CLUSTER}address = 'n'\ngateway = '192.0.2.1:1'")),
            ("clusters.x", "[clusters.x]\nconnection_string = 'iggy://hunter2@192.0.2.1:1'".into()),
            ("sources.x", format!("{MQTT}broker_url = 'mqtt://192.0.2.1'\n{LOGIN}")),
            ("sources.x", format!("{SEARCH}url = 'http://192.0.2.1:1/a'\n{LOGIN}")),
            ("sources.x", format!("{ROUTED}{url} = 'http://192.0.2.1/m'\n{header}")),
            ("sources.x", format!("{ROUTED}{url} = 'http://u:hunter2@192.0.2.1/m'")),
            ("sources.x", format!("{ROUTED}{url} = 'http://192.0.2.1/m?key=hunter2'")),
            ("sources.x", format!("{HOOK}listen = '192.0.2.1:1'\ntoken = 'hunter2'")),
            ("admin", "[admin]\nlisten = '192.0.2.1:1'\ntoken = 'hunter2'".into()),
            ("coordination", format!("{GROUP}etcd = ['http://192.0.2.1:1']\n{LOGIN}")),
        ] {
            let line = format!("{KEY} = [{:?}]", clear_text::CODE);
            let refusal = errors(&keys);
            assert!(refusal.ends_with(&format!("{line} in [{table}]")), "{keys}: {refusal}");
            assert!(!refusal.contains("hunter2"), "{refusal}");
            assert_eq!(errors(&format!("{keys}\n{line}")), "", "{keys}");
            assert_eq!(errors(&keys.replace("192.0.2.1", "192.168.2.1")), "", "{keys}");
        }
    }

    #[test]
    fn a_public_address_is_no_risk_with_tls_or_without_credentials() {
        for keys in [
            format!("{CLUSTER}address = '192.0.2.1'\ntls = {{}}"),
            format!("{MQTT}broker_url = 'mqtts://192.0.2.1'\n{LOGIN}"),
            format!("{MQTT}broker_url = 'mqtt://192.0.2.1'"),
            format!("{SEARCH}url = 'https://192.0.2.1'\n{LOGIN}"),
            format!("{SEARCH}url = 'http://192.0.2.1'"),
            format!("{ROUTED}transforms.route.mapping_url = 'https://u:p@192.0.2.1/m'"),
            format!("{ROUTED}transforms.route.mapping_url = 'http://192.0.2.1/m'"),
            format!("{GROUP}etcd = ['https://192.0.2.1:1']\n{LOGIN}"),
            format!("{GROUP}etcd = ['http://192.0.2.1:1']"),
        ] {
            assert_eq!(errors(&keys), "", "{keys}");
        }
    }

    #[test]
    fn a_capture_that_would_lose_rows_is_refused_until_accepted() {
        let capture = |key: &str, keys: &str| {
            format!(
                "[sources.{key}]\nkind = 'postgres_cdc'\nto = 'a'\nstream = 's'\ntopic = 'x'\n\
                 connection = 'host=/run user=u'\ntables = ['s.t']\n{keys}\n"
            )
        };
        let inserts = capture("x", "snapshot = 'initial'\ncapture_operations = ['INSERT']");
        let shards = capture("y", "") + &capture("x", "snapshot = 'initial'\nrow_headers = true");
        for (code, tables) in [("snapshot_without_updates", inserts), ("shared_topic", shards)] {
            let line = format!("{KEY} = [{code:?}]");
            let refusal = errors(&tables);
            assert!(refusal.ends_with(&format!("{line} in [sources.x]")), "{refusal}");
            assert_eq!(errors(&format!("{tables}{line}")), "", "{code}");
        }
    }

    #[test]
    fn the_manual_lists_every_risk() {
        let page = include_str!("../../docs/reference/risks.md");
        for (code, _) in CODES {
            assert!(page.contains(&format!("| `{code}` |")), "{code}");
        }
    }
}
