//! Completes advice with the names and positions of the case at hand, so that it can be pasted.
//!
//! Advice is a cause and a list of remedies. Every step of a remedy stands between backticks:
//!
//! | step | form |
//! |---|---|
//! | shell command | starts with `tidegate` |
//! | SQL | starts with a keyword in capitals |
//! | setting | `key = value`, followed by ` in [table]` |
//!
//! An [`AdviceTemplate`] names values as `<source>`. [`AdviceNames`] supplies those of one feed.
//! The [`Advisor`] adds `<config>`, the [`remedies`] that suit the source, and the [`STEPS`] that
//! suit the daemon, and leaves out the remedies for another audience. A quoted value contains no
//! backtick, line break or `<`, so a name can never become a step or a placeholder. A command that
//! destroys data has no `--yes`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use super::cluster_names::ClusterNames;
use super::remedies::{self, SourceRemedies};
use super::template::AdviceTemplate;
use crate::batch::is_unprintable;
use crate::config::iggy_connectors::{risk_flags, unmarked};
use crate::config::service::Service;
use crate::config::{Config, Risk, RoutedPlan};

const RESTART_DAEMON: &str = "restart the daemon with `tidegate run --config <config>`";
const RELOAD: &str = "reload with `tidegate reload --config <config>`";
const RESTART_SOURCE: &str =
    "restart the source with `tidegate restart --config <config> <source>`";
const START: &str =
    " while the daemon is stopped, then start it with `tidegate run --config <config>`";
const ACCEPT_AT_START: &str = "`tidegate run --config <config> --accept-gap=<source>`";
const RESTART_SERVICE: &str = "restart the daemon with `<systemctl> restart <unit>`";
const START_SERVICE: &str = " between `<systemctl> stop <unit>` and `<systemctl> start <unit>`";
/// Each placeholder with its text for a daemon that takes commands, for one that systemd runs, and
/// for any other.
const STEPS: [(&str, [&str; 3]); 5] = [
    // Only a reload applies a changed file, and only a restart ends an error without one.
    ("<apply>", ["<reload> and <restart>", RESTART_SERVICE, RESTART_DAEMON]),
    ("<restart>", [RESTART_SOURCE, RESTART_SERVICE, RESTART_DAEMON]),
    ("<reload>", [RELOAD, "reload with `<systemctl> reload <unit>`", RESTART_DAEMON]),
    (
        ACCEPT_GAP,
        [
            "`tidegate restart --config <config> <source> --accept-gap`",
            "`<systemctl> stop <unit>` and, once and as the service's user, `tidegate run --config \
             <config> --accept-gap=<source>`",
            ACCEPT_AT_START,
        ],
    ),
    // This follows a `tidegate state` command.
    ("<start>", ["", START_SERVICE, START]),
];
const ACCEPT_GAP: &str = "<restart --accept-gap>";
const NEEDS_ADMIN: &str = " (that command needs listen and token in [admin])";

/// Whether a template has a placeholder for a reload or a restart.
pub(crate) fn has_step(template: &str) -> bool {
    STEPS.iter().any(|(placeholder, ..)| template.contains(placeholder))
}

/// Completed advice. It displays as one line, for the log and for the field `advice`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Advice {
    /// Empty if the condition's detail says it all.
    pub cause: String,
    /// The best comes first.
    pub remedies: Vec<String>,
    /// Whether the source has written this advice for the case at hand. The field `detail` of
    /// `/status` then ends with it.
    pub is_for_case: bool,
    clusters: Option<ClusterNames>,
}

impl Advice {
    /// The detail of the condition as people read it, with the names of a mirror's clusters.
    pub fn seen(&self, detail: &str) -> String {
        self.clusters.as_ref().map_or_else(|| detail.to_owned(), |it| it.insert_into(detail))
    }
}

impl From<Advice> for AdviceTemplate {
    fn from(advice: Advice) -> AdviceTemplate {
        AdviceTemplate { cause: advice.cause, ..AdviceTemplate::from_iter(advice.remedies) }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.cause.is_empty() || self.remedies.is_empty() { "" } else { "; " };
        write!(f, "{}{separator}{}", self.cause, self.remedies.join("; or "))
    }
}

/// The values for the placeholders of one source, feed or finding.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdviceNames(Vec<(&'static str, String)>);

impl AdviceNames {
    /// Supplies `<source>`.
    pub fn of(source: &str) -> AdviceNames {
        AdviceNames::default().with("source", source)
    }

    /// Adds a value, quoted for the shell.
    pub fn with(mut self, name: &'static str, value: impl ToString) -> AdviceNames {
        self.0.push((name, shell_word(&value.to_string())));
        self
    }

    /// Adds a value if it is known.
    pub fn with_some(self, name: &'static str, value: Option<impl ToString>) -> AdviceNames {
        value.into_iter().fold(self, |names, value| names.with(name, value))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, text)| text.as_str())
    }

    /// Fills in the cause and each remedy.
    pub fn fill_all(&self, template: impl Into<AdviceTemplate>) -> AdviceTemplate {
        template.into().map(|text| self.fill(text))
    }

    /// Replaces the placeholders that have a value, and keeps the others.
    pub fn fill(&self, template: &str) -> String {
        let mut pieces = template.split('<');
        let mut text = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let known =
                piece.split_once('>').and_then(|(name, rest)| Some([self.get(name)?, rest]));
            text.extend(known.unwrap_or(["<", piece]));
        }
        text
    }
}

/// Knows how an operator addresses this daemon: its configuration file and admin interface.
#[derive(Clone, Debug, Default)]
pub(crate) struct Advisor {
    config: Option<String>,
    /// Whether `config` is a file of Iggy's connectors runtime.
    is_translated: bool,
    /// The options `--accept-risk` beside `--iggy-connectors`, which another command needs too.
    risk_flags: String,
    /// Whether the admin interface accepts commands.
    has_admin: bool,
    service: Option<Service>,
    /// The daemon's `[coordination] group`.
    group: Option<String>,
    /// The daemon does not run, so a start applies every change.
    is_stopped: bool,
    /// The sources that the group shares.
    shared: BTreeSet<String>,
    state_dir: Option<String>,
    /// What the configuration says about each source.
    sources: BTreeMap<String, (AdviceNames, SourceRemedies)>,
}

impl Advisor {
    pub fn new(config: &Config) -> Advisor {
        let mirrors = config.mirrors.iter().map(|plan| {
            (plan.key.to_string(), (AdviceNames::default(), remedies::of_mirror(config, plan)))
        });
        let routed = config.routed.iter().map(|plan| {
            (plan.delivery.key.to_string(), (configured(plan), remedies::of_routed(config, plan)))
        });
        Advisor {
            config: config.file.as_ref().map(|it| unmarked(it).unwrap_or(it).display().to_string()),
            is_translated: config.is_translated(),
            risk_flags: config.file.as_deref().map(risk_flags).unwrap_or_default(),
            has_admin: config.admin.as_ref().is_some_and(|admin| admin.token.is_some()),
            group: config.coordination.as_ref().map(|plan| plan.group.clone()),
            service: config.service.clone(),
            is_stopped: false,
            shared: config
                .sources()
                .map(|(key, _)| key.to_string())
                .filter(|key| config.is_shared(key))
                .collect(),
            state_dir: Some(config.daemon.state_dir.display().to_string()),
            sources: mirrors.chain(routed).collect(),
        }
    }

    /// For a command that may be used without a daemon.
    pub fn running(self, is_running: bool) -> Advisor {
        Advisor { is_stopped: !is_running, ..self }
    }

    pub fn has_source(&self, key: &str) -> bool {
        self.sources.contains_key(key)
    }

    /// Replaces the steps.
    fn expand_steps(&self, mut text: String, source: &str) -> String {
        // A member with a mistyped group takes the copy of the right group for one without state.
        let outside_group = self.group.as_ref().map(|group| {
            format!(
                "first make sure that no daemon outside group {group:?} makes this copy, because \
                 two writers damage it; then, "
            )
        });
        text = text.replace("<outside-group>", &outside_group.unwrap_or_default());
        text = text.replace("<needs-admin>", if self.has_admin { "" } else { NEEDS_ADMIN });
        if self.shared.contains(source) && !self.is_stopped {
            // A command locks the state in etcd, and a running group accepts no gap.
            let accept = format!("{ACCEPT_AT_START} after all members have stopped");
            text = text.replace(ACCEPT_GAP, &accept);
            text = text.replace("<start>", "");
        }
        let takes_commands = self.has_admin && !self.is_stopped;
        text = STEPS.iter().fold(text, |text, (placeholder, [live, of_service, other])| {
            let without_commands = if self.service.is_some() { of_service } else { other };
            text.replace(placeholder, if takes_commands { live } else { without_commands })
        });
        let Some(Service { unit, is_of_user }) = &self.service else {
            return text.replace("<restart-daemon>", "restart the daemon");
        };
        text.replace("<restart-daemon>", RESTART_SERVICE)
            .replace("<systemctl>", if *is_of_user { "systemctl --user" } else { "systemctl" })
            .replace("<unit>", &shell_word(unit))
    }

    /// The advice as an operator reads it.
    pub fn advise(&self, template: impl Into<AdviceTemplate>, names: &AdviceNames) -> Advice {
        let AdviceTemplate { cause, remedies } = template.into();
        let source = names.get("source").unwrap_or_default();
        let clusters = self.sources.get(source).and_then(|(_, it)| it.clusters.clone());
        if remedies.is_empty() {
            return Advice { clusters, ..Advice::default() };
        }
        let unknown = (AdviceNames::default(), remedies::generic());
        let (configured, suited) = self.sources.get(source).unwrap_or(&unknown);
        let mut all_names = (names.clone().with_some("config", self.config.as_ref()))
            .with("state-dir", self.state_dir.as_deref().unwrap_or("state_dir"));
        all_names.0.extend(configured.0.iter().cloned());
        let complete = |text: &str| {
            let text = self.name_risk_flag(suited.expand(text));
            all_names.fill(&self.translate(self.expand_steps(text, source)))
        };
        let offered = remedies.iter().filter(|remedy| suited.is_in(remedy.audience));
        let remedies = offered.map(|it| complete(&it.text)).filter(|it| !it.is_empty()).collect();
        Advice { cause: complete(&cause), remedies, is_for_case: false, clusters }
    }

    /// The advice in one line.
    pub fn fill(&self, template: impl Into<AdviceTemplate>, names: &AdviceNames) -> String {
        self.advise(template, names).to_string()
    }

    /// Names `--accept-risk` in place of the key, which a connector's file does not have. No reload
    /// applies a flag, so the step that follows the key goes too.
    fn name_risk_flag(&self, mut text: String) -> String {
        if self.is_translated {
            for risk in Risk::all() {
                let code = risk.code();
                let by_flag = format!("accept the risk by running with --accept-risk {code}");
                let by_key = risk.acceptance();
                text = text.replace(&by_key.replace("<apply>", "<reload>"), &by_flag);
                text = text.replace(&by_key, &by_flag);
            }
        }
        text
    }

    /// Names the flag and the tables as a file of Iggy's connectors runtime has them.
    fn translate(&self, mut text: String) -> String {
        if self.is_translated {
            let options = format!("--iggy-connectors <config>{}", self.risk_flags);
            text = text.replace("--config <config>", &options);
            for table in ["admin", "clusters", "daemon", "sources"] {
                text = text.replace(&format!(" in [{table}"), &format!(" in [tidegate.{table}"));
            }
        }
        text
    }
}

/// `<slot>` and `<role>` for SQL, and `<default>`, a destination, for a setting.
fn configured(plan: &RoutedPlan) -> AdviceNames {
    let key = &*plan.delivery.key;
    let default = plan.delivery.routing.default.as_ref();
    let (stream, topic) = default.map_or((key, key), |to| (&*to.stream, &*to.topic));
    let mut names = AdviceNames(vec![("default", remedies::destination(stream, topic))]);
    if let Some(postgres) = plan.postgres() {
        names.0.push(("role", sql_name(&postgres.user)));
    }
    names.with_some("slot", plan.capture().map(|it| &it.slot))
}

/// Whether a character would end a step or an alternative, begin a placeholder, or is unprintable.
fn needs_escape(c: char) -> bool {
    matches!(c, '`' | '<' | ';') || is_unprintable(c)
}

/// Whether SQL that the server has printed can stand in a step as it is.
pub(crate) fn is_inert(sql: &str) -> bool {
    !sql.replace("< ", "").replace("<= ", "").replace("<> ", "").contains(needs_escape)
}

/// An identifier of SQL.
pub(crate) fn sql_name(name: &str) -> String {
    let name = name.replace('"', "\"\"");
    match name.contains(needs_escape) {
        true => format!("U&\"{}\"", escape(&name.replace('\\', r"\\"), r"\")),
        false => format!("\"{name}\""),
    }
}

/// A string of TOML.
pub(crate) fn toml_text(text: &str) -> String {
    format!("\"{}\"", escape(&text.replace('\\', r"\\").replace('"', "\\\""), r"\u"))
}

fn escape(text: &str, prefix: &str) -> String {
    let escaped = |c| match needs_escape(c) {
        true => format!("{prefix}{:04x}", u32::from(c)),
        false => String::from(c),
    };
    text.chars().map(escaped).collect()
}

/// One word of a shell command.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,@%+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    if !text.chars().any(needs_escape) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut word = "$'".to_owned();
    for byte in text.bytes() {
        // Writing to a String cannot fail.
        let _ = match char::from(byte) {
            c if is_plain(c) => write!(word, "{c}"),
            _ => write!(word, "\\x{byte:02x}"),
        };
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_word_and_never_becomes_a_step_or_a_placeholder() {
        for (topic, word) in [
            ("shop/orders", "shop/orders"),
            ("", "''"),
            ("a\u{202e}", r"$'a\xe2\x80\xae'"),
            ("it's $HOME", r"'it'\''s $HOME'"),
            ("`id`<config>\n", r"$'\x60id\x60\x3cconfig\x3e\x0a'"),
        ] {
            let text =
                AdviceNames::of("s").with("topic", topic).fill("<source> <topic> <other> 1 < 2");
            assert_eq!(text, format!("s {word} <other> 1 < 2"));
        }
    }

    #[test]
    fn a_restart_goes_through_the_admin_interface_if_that_accepts_commands() {
        let advice = |has_admin, template| {
            Advisor { config: Some("/etc/a b.toml".into()), has_admin, ..Advisor::default() }
                .fill(template, &AdviceNames::of("shop"))
        };
        assert_eq!(
            advice(false, "<restart>"),
            "restart the daemon with `tidegate run --config '/etc/a b.toml'`"
        );
        assert_eq!(
            advice(true, "<restart>"),
            "restart the source with `tidegate restart --config '/etc/a b.toml' shop`"
        );
        assert_eq!(
            advice(true, ACCEPT_GAP),
            "`tidegate restart --config '/etc/a b.toml' shop --accept-gap`"
        );
        assert!(advice(false, ACCEPT_GAP).starts_with("`tidegate run "));
        let resume = super::super::reason::PAUSED.advice.remedies[0].1;
        assert!(advice(true, resume).ends_with("resume --config '/etc/a b.toml' shop`"));
        assert!(advice(false, resume).ends_with("needs listen and token in [admin])"));
    }

    #[test]
    fn under_systemd_no_advice_starts_the_daemon_by_hand() {
        use crate::status::reason::{NAMED, STATE_SHARED, VARIANTS};

        let advice = |has_admin, is_of_user, template: AdviceTemplate| {
            let service = Some(Service { unit: "tidegate@1".into(), is_of_user });
            Advisor { has_admin, service, ..Advisor::default() }
                .fill(template, &AdviceNames::of("shop"))
        };
        assert_eq!(
            advice(false, false, "<reload>".into()),
            "reload with `systemctl reload tidegate@1`"
        );
        let restart = "restart the daemon with `systemctl --user restart tidegate@1`";
        assert_eq!(advice(false, true, "<restart>".into()), restart);
        assert!(advice(true, true, STATE_SHARED.advice.into()).contains(restart));
        for (name, reason) in NAMED.iter().chain(VARIANTS) {
            let text = advice(false, false, reason.advice.into());
            assert!(!text.contains("tidegate run --config <config>`"), "{name}: {text}");
            assert!(!text.replace("the daemon with `systemctl", "").contains("restart the daemon"));
        }
    }

    #[test]
    fn advice_for_a_translation_names_the_flag_that_accepts_a_risk() {
        use crate::status::reason::NUMERIC_NAME;

        let advisor = Advisor {
            config: Some("r.toml".into()),
            is_translated: true,
            risk_flags: " --accept-risk invalid_text".into(),
            ..Advisor::default()
        };
        let names = AdviceNames::of("shop");
        let held = advisor.fill(NUMERIC_NAME.advice, &names);
        assert!(held.contains("--iggy-connectors r.toml --accept-risk invalid_text`"), "{held}");
        assert!(held.ends_with("--accept-risk numeric_name"), "{held}");
        let refused = advisor.fill(Risk::RowSecurity.acceptance().as_str(), &names);
        assert!(refused.ends_with("--accept-risk row_security"), "{refused}");
    }

    #[test]
    fn the_manual_has_every_reason() {
        use crate::manual::{check, marker, read, row};
        use crate::status::reason::{self, SECTIONS};

        let describe = |(reason, cause): &(reason::Reason, &str)| {
            row(&[&format!("`{}`", reason.code), reason.status.as_str(), cause.trim()])
        };
        check("reasons.md", "reasons", &["reason", "status", "cause"], |name| {
            let (_, reasons) = SECTIONS.iter().find(|it| it.0 == name).expect(name);
            let omitted = [reason::RUNNING, reason::BUFFERS_SHORT];
            reasons.iter().filter(|it| !omitted.contains(&it.0)).map(describe).collect()
        });
        let page = read("reasons.md");
        for (name, _) in SECTIONS {
            let is_shown = page.lines().any(|line| marker(line, "reasons").contains(name));
            assert!(is_shown, "add <!-- reasons: {name} --> to reasons.md");
        }
    }
}
