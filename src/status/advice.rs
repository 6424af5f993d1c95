//! Completes advice with the names and positions of the case at hand, so that it can be pasted.
//!
//! Advice is prose in which every step stands between backticks, in the order of execution:
//!
//! | step | form |
//! |---|---|
//! | shell command | starts with `tidegate` |
//! | SQL | starts with a keyword in capitals |
//! | setting | `key = value`, followed by ` in [table]` |
//!
//! "; or " separates alternatives. A template names values as `<source>`. [`AdviceNames`] supplies
//! those of one feed. The [`Advisor`] adds `<config>`, the [`remedies`] that suit the source, and
//! the [`STEPS`] that suit the daemon. A quoted value contains neither a backtick nor `<`, so a
//! name can never become a step or a placeholder. A command that destroys data has no `--yes`. A
//! reason has one template. Advice that depends on the case ends the detail ([`with_fix`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::reason::{CHECKPOINT_UNREADABLE, NONEMPTY_DESTINATION, Reason, STATE_UNREADABLE};
use super::remedies::{self, Remedies};
use super::{Condition, Status};
use crate::config::iggy_connectors::unmarked;
use crate::config::{Config, RoutedPlan};

/// The advice of a reason whose detail always ends with a fix.
const IN_DETAIL: &str = "see the end of the detail";
/// Separates a detail from its fix. No quoted name contains it, so the last one counts.
pub(crate) const TO_DO: &str = "; to do: ";
const RESTART_DAEMON: &str = "restart the daemon with `tidegate run --config <config>`";
const RELOAD: &str = "reload with `tidegate reload --config <config>`";
const RESTART_SOURCE: &str =
    "restart the source with `tidegate restart --config <config> <source>`";
const START: &str =
    " while the daemon is stopped, then start it with `tidegate run --config <config>`";
const ACCEPT_AT_START: &str = "`tidegate run --config <config> --accept-gap=<source>`";
/// Each placeholder with its text for a daemon that takes commands, and for any other.
const STEPS: [(&str, &str, &str); 7] = [
    // Only a reload applies a changed file, and only a restart ends an error without one.
    ("<apply>", "<reload> and <restart>", RESTART_DAEMON),
    ("<restart>", RESTART_SOURCE, RESTART_DAEMON),
    ("<reload>", RELOAD, RESTART_DAEMON),
    (ACCEPT_GAP, "`tidegate restart --config <config> <source> --accept-gap`", ACCEPT_AT_START),
    // After `tidegate state` for a source in `Error`; around it for one that runs.
    ("<start>", "", START),
    ("<pause>", "pause the source with `tidegate pause --config <config> <source>`, ", ""),
    ("<resume>", ", and resume it with `tidegate resume --config <config> <source>`", START),
];
const ACCEPT_GAP: &str = "<restart --accept-gap>";
/// The steps that only the admin interface can take.
const ADMIN_STEPS: [&str; 3] = ["`tidegate pause", "`tidegate resume", "`tidegate abandon-batch"];

/// A reason and a detail whose advice is the template `fix`.
pub(crate) fn with_fix(reason: Reason, seen: &str, fix: &str) -> (Reason, String) {
    (Reason { advice: IN_DETAIL, ..reason }, format!("{seen}{TO_DO}{fix}"))
}

/// What was seen, and the fix of a condition that has one.
pub(crate) fn split_detail(condition: &Condition) -> (&str, Option<&str>) {
    let parts = condition.detail.rsplit_once(TO_DO).filter(|_| condition.advice == IN_DETAIL);
    parts.map_or((&condition.detail, None), |(seen, fix)| (seen, Some(fix)))
}

/// The template of a condition's advice. Each alternative of a fix ends with the restart it needs.
pub(crate) fn template(condition: &Condition) -> String {
    let Some(fix) = split_detail(condition).1 else { return condition.advice.to_owned() };
    let complete = |steps: &str| {
        let has_sql =
            steps.split('`').skip(1).step_by(2).any(|it| it.starts_with(char::is_uppercase));
        match (steps.contains("[sources."), condition.status == Status::Error) {
            _ if STEPS.iter().any(|(step, ..)| steps.contains(step)) => steps.to_owned(),
            (false, false) => steps.to_owned(),
            (false, true) if has_sql => format!("{steps}, then <restart>"),
            (false, true) => format!("{steps}, then <apply>"),
            (true, _) => format!("{steps}, then <reload>"),
        }
    };
    fix.split("; or").map(complete).collect::<Vec<_>>().join("; or")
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
    /// Whether the admin interface accepts commands.
    has_admin: bool,
    /// The daemon's `[coordination] group`.
    group: Option<String>,
    /// The daemon does not run, so a start applies every change.
    is_stopped: bool,
    /// The sources that the group shares.
    shared: BTreeSet<String>,
    /// What the configuration says about each routed source.
    sources: BTreeMap<String, (AdviceNames, Remedies)>,
}

impl Advisor {
    pub fn new(config: &Config) -> Advisor {
        Advisor {
            config: config.file.as_ref().map(|it| unmarked(it).unwrap_or(it).display().to_string()),
            is_translated: config.is_translated(),
            has_admin: config.admin.as_ref().is_some_and(|admin| admin.token.is_some()),
            group: config.coordination.as_ref().map(|plan| plan.group.clone()),
            is_stopped: false,
            shared: config
                .sources()
                .map(|(key, _)| key.to_string())
                .filter(|key| config.is_shared(key))
                .collect(),
            sources: config
                .routed
                .iter()
                .map(|it| (it.delivery.key.to_string(), (configured(it), remedies::of(it))))
                .collect(),
        }
    }

    /// For a command that may be used without a daemon.
    pub fn running(self, is_running: bool) -> Advisor {
        Advisor { is_stopped: !is_running, ..self }
    }

    /// Replaces the remedies and the steps.
    fn expand(&self, template: &str, source: &str) -> String {
        let remedies = self.sources.get(source).map(|(_, remedies)| remedies);
        let is_for_mirror = remedies.is_some() && template == STATE_UNREADABLE.advice;
        let mut text =
            if is_for_mirror { CHECKPOINT_UNREADABLE.advice } else { template }.to_owned();
        for (placeholder, remedy) in remedies.unwrap_or(&remedies::generic()) {
            text = text.replace(placeholder, remedy);
        }
        if self.shared.contains(source) && !self.is_stopped {
            // A command locks the state in etcd, and a running group accepts no gap.
            let accept = format!("{ACCEPT_AT_START} after all members have stopped");
            text = text.replace(ACCEPT_GAP, &accept);
            text = ["<start>", "<pause>", "<resume>"]
                .iter()
                .fold(text, |text, it| text.replace(it, ""));
        }
        let takes_commands = self.has_admin && !self.is_stopped;
        STEPS.iter().fold(text, |text, (placeholder, live, other)| {
            text.replace(placeholder, if takes_commands { live } else { other })
        })
    }

    /// The advice as an operator reads it.
    pub fn fill(&self, template: &str, names: &AdviceNames) -> String {
        if !template.contains('<') && !self.is_translated {
            return template.to_owned();
        }
        let mut text = self.expand(template, names.get("source").unwrap_or_default());
        // A member with a mistyped group takes the copy of the right group for one without state.
        if let Some(group) = self.group.as_ref().filter(|_| template == NONEMPTY_DESTINATION.advice)
        {
            text = format!(
                "first make sure that no daemon outside group {group:?} makes this copy, because \
                 two writers damage it; otherwise {text}"
            );
        }
        if !self.has_admin && ADMIN_STEPS.iter().any(|step| text.contains(step)) {
            text.push_str(" (that command needs listen and token in [admin])");
        }
        if self.is_translated {
            text = text.replace("--config <config>", "--iggy-connectors <config>");
            for table in ["admin", "clusters", "daemon", "sources"] {
                text = text.replace(&format!(" in [{table}"), &format!(" in [tidegate.{table}"));
            }
        }
        let mut names = names.clone().with_some("config", self.config.as_ref());
        let configured = names.get("source").and_then(|key| self.sources.get(key));
        names.0.extend(configured.into_iter().flat_map(|(it, _)| it.0.clone()));
        names.fill(&text)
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

/// Whether a character commands a terminal, breaks the line, reorders the text or is invisible.
pub(crate) fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
}

/// `text` with those characters escaped.
pub(crate) fn escape_unprintable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_unprintable(c) {
            true => shown.extend(c.escape_default()),
            false => shown.push(c),
        }
    }
    shown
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
    fn only_the_end_of_a_detail_is_its_fix() {
        let name = "a; to do: `b`";
        let fix =
            format!("`DROP {}`; or set `k = {}` in [sources.s]", sql_name(name), toml_text(name));
        let (reason, detail) = with_fix(super::super::reason::CAPTURE_REFUSED, name, &fix);
        let condition = super::super::condition(reason, detail, Default::default());
        let expected = String::from(
            "`DROP U&\"a\\003b to do: \\0060b\\0060\"`, then <restart>; or set \
             `k = \"a\\u003b to do: \\u0060b\\u0060\"` in [sources.s], then <reload>",
        );
        assert_eq!((split_detail(&condition).0, template(&condition)), (name, expected));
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
        let resume = super::super::reason::PAUSED.advice;
        assert!(advice(true, resume).ends_with("resume --config '/etc/a b.toml' shop`"));
        assert!(advice(false, resume).ends_with("needs listen and token in [admin])"));
    }

    #[test]
    fn the_manual_has_every_reason() {
        use crate::manual::{check, marker, read, row};
        use crate::status::reason::SECTIONS;

        let advisor = Advisor { has_admin: true, ..Advisor::default() };
        let names = ["source", "topic", "partition", "position", "position+1"];
        let names = AdviceNames(names.map(|name| (name, name.to_uppercase())).into());
        let describe = |(reason, cause): &(Reason, &str)| {
            let advice = (advisor.expand(reason.advice, ""))
                .replace(RELOAD, "reload")
                .replace(RESTART_SOURCE, "restart the source")
                .replace(" --config <config>", "");
            let advice = if advice.is_empty() { "none".to_owned() } else { names.fill(&advice) };
            row(&[&format!("`{}`", reason.code), reason.status.as_str(), cause.trim(), &advice])
        };
        check("reasons.md", "reasons", &["reason", "status", "cause", "advice"], |name| {
            let (_, reasons) = SECTIONS.iter().find(|it| it.0 == name).expect(name);
            reasons.iter().filter(|it| !it.0.code.is_empty()).map(describe).collect()
        });
        let page = read("reasons.md");
        for (name, _) in SECTIONS {
            let is_shown = page.lines().any(|line| marker(line, "reasons").contains(name));
            assert!(is_shown, "add <!-- reasons: {name} --> to reasons.md");
        }
    }
}
