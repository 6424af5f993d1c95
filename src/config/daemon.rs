//! Reads the `[daemon]` table, which has the settings of the whole process, such as the state
//! directory, the number of shards, the memory limit and the log level.

use std::path::PathBuf;
use std::time::Duration;

use super::budget::SHARD_BUFFERS;
use super::plan::{DaemonPlan, LogFormat, Shards};
use super::reader::{Document, FindingText, Section, list, nearest, short, words};

/// A larger value exceeds any machine's cores and is taken for a typo.
const MOST_SHARDS: u64 = 1024;

/// The table, and whether its `max_buffered_bytes` is `"auto"`.
pub(super) fn read_daemon(doc: &Document<'_>, root: &Section<'_>) -> Option<(DaemonPlan, bool)> {
    if !root.has("daemon") {
        let said =
            super::absent("the table [daemon]", "[daemon] with state_dir = \"/var/lib/tidegate\"");
        doc.fail(0, "daemon".to_owned(), said);
        return None;
    }
    let section = root.table("daemon")?;
    section.refuse_unknown("daemon");
    let state_dir = read_state_dir(&section);
    let shards = read_shards(&section);
    let buffers = read_buffers(&section);
    let drain_timeout = section.interval_or("drain_timeout", Duration::from_secs(30));
    let core_dumps = section.boolean_or("core_dumps", false);
    let formats =
        [("text", Some(LogFormat::Text)), ("json", Some(LogFormat::Json)), ("auto", None)];
    let log_format = section.choice("log_format", &formats);
    section.record_default("log_format", "auto");
    let log_level = section.or("log_level", read_log_level(&section), "info".to_owned());
    let plan = DaemonPlan {
        state_dir: state_dir?,
        shards: shards.unwrap_or(Shards::Auto),
        max_buffered_bytes: buffers.unwrap_or(SHARD_BUFFERS),
        drain_timeout,
        core_dumps,
        log_format: log_format.flatten(),
        log_level,
    };
    Some((plan, buffers.is_none()))
}

/// `None` for `"auto"`, and after a finding.
fn read_buffers(section: &Section<'_>) -> Option<u64> {
    const KEY: &str = "max_buffered_bytes";
    section.record_default(KEY, "auto");
    if section.value(KEY)?.get_ref().is_str() && section.text(KEY)?.is("auto") {
        return None;
    }
    section.size(KEY).map(|bytes| section.bytes_or(KEY, Some(bytes), bytes))
}

/// Checks a log filter: levels, alone or per module, separated by commas.
pub fn check_log_level(filter: &str) -> Result<(), String> {
    level_problem(filter).map_or(Ok(()), |said| {
        Err(format!("{}; expected {}; {}", said.seen, said.expected, said.advice))
    })
}

const LEVELS: &[&str] = &["off", "error", "warn", "info", "debug", "trace"];

// The filter's parser takes any bare word as a module name, so a typo such as "inof" would disable
// all logs. Here a bare word must be a level.
fn level_problem(filter: &str) -> Option<FindingText> {
    for directive in filter.split(',') {
        let level = directive.rsplit('=').next().unwrap_or_default().trim();
        if !LEVELS.contains(&level.to_lowercase().as_str()) {
            let advice = match nearest(level, LEVELS) {
                Some(near) => format!("did you mean {near:?}?"),
                None => "write a level, or module=level pairs separated by commas".to_owned(),
            };
            let expected = format!("one of {}, or module=level", list(LEVELS));
            return Some(words(format!("{:?} is not a log level", short(level)), expected, advice));
        }
    }
    let parsed = filter.parse::<tracing_subscriber::filter::Targets>();
    parsed.err().map(|error| {
        words(error.to_string(), "a level, or module=level", "write for example \"info\"")
    })
}

fn read_log_level(section: &Section<'_>) -> Option<String> {
    let text = section.text("log_level")?;
    if let Some(mut said) = level_problem(&text.value) {
        if text.value != text.shown {
            said.seen = format!("{:?} is not a log level", short(&text.shown));
        }
        section.fail("log_level", said);
        return None;
    }
    Some(text.value)
}

fn read_state_dir(section: &Section<'_>) -> Option<PathBuf> {
    let expected = "the directory for position files, such as \"/var/lib/tidegate\"";
    let advice = "add state_dir; create the directory for tidegate's user alone, mode 0700";
    section.require("state_dir", expected, advice)?;
    let text = section.text("state_dir")?;
    if text.value.trim().is_empty() || text.value.contains('\0') {
        section.fail("state_dir", words("not a path", expected, "name a directory"));
        return None;
    }
    Some(PathBuf::from(text.value))
}

fn read_shards(section: &Section<'_>) -> Option<Shards> {
    section.record_default("shards", "auto");
    if section.is_integer("shards") {
        let count = section.number("shards", 1..=MOST_SHARDS)?;
        return u16::try_from(count).ok().map(Shards::Count);
    }
    let text = section.text("shards")?;
    if text.is("auto") {
        return Some(Shards::Auto);
    }
    let advice = if text.value.trim().parse::<u16>().is_ok() {
        "write the number without quotes"
    } else {
        "write shards = \"auto\" for one per allowed CPU, or a number without quotes"
    };
    let seen = format!("{:?}", short(&text.shown));
    section.fail("shards", words(seen, format!("\"auto\" or 1 to {MOST_SHARDS}"), advice));
    None
}
