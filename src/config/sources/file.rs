//! Reads the settings of a `kind = "file"` source, which follows the files that match a list of
//! globs and sends each line as a message.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use glob::{MatchOptions, Pattern};

use super::{MAX_BATCH_BYTES, SourcePlan, SourceTable, delivery, policy};
use crate::config::reader::{Section, short, words};
use crate::config::routing::read_payload_routing;
use crate::config::value::show_size;
use crate::config::{DeliveryPlan, KeyEncoding};

const MAX_GLOBS: usize = 256;
/// The highest `max_line_bytes`.
pub const MAX_LINE_BYTES: u64 = MAX_BATCH_BYTES;
const FORMATS: [(&str, FileFormat); 3] =
    [("lines", FileFormat::Lines), ("cri", FileFormat::Cri), ("docker", FileFormat::Docker)];
const EXAMPLE: &str = "[\"/var/log/app/*.log\"]";

/// What the lines of a file hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileFormat {
    Lines,
    /// The records of containerd and CRI-O.
    Cri,
    /// The records of Docker's `json-file` driver.
    Docker,
}

/// Which files a source follows, and how.
#[derive(Clone, Debug)]
pub(crate) struct FilePlan {
    /// Never empty. A relative glob starts at the working directory.
    pub paths: Vec<Pattern>,
    /// `initial_offset = "latest"`.
    pub starts_at_end: bool,
    /// The longest line, without its line ending.
    pub max_line_bytes: usize,
    /// The time between two scans.
    pub poll_interval: Duration,
    /// How long a file that no glob matches any more is followed after its last change.
    pub rotate_wait: Duration,
    pub format: FileFormat,
    /// The user header that names a line's file.
    pub path_header: Option<String>,
    /// `partition_by = "file"`.
    pub is_keyed: bool,
}

impl FilePlan {
    /// The longest line of a file that is read. A container's record adds a prefix or escapes.
    pub fn max_record_bytes(&self) -> u64 {
        let line = self.max_line_bytes as u64;
        match self.format {
            FileFormat::Lines => line,
            FileFormat::Cri | FileFormat::Docker => (6 * line + 1024).min(MAX_LINE_BYTES),
        }
    }

    /// Whether a glob matches `path`. As in a shell, a wildcard matches no `/` and no leading dot.
    pub fn matches(&self, path: &Path) -> bool {
        let options = MatchOptions {
            case_sensitive: true,
            require_literal_separator: true,
            require_literal_leading_dot: true,
        };
        self.paths.iter().any(|glob| glob.matches_path_with(path, options))
    }
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let paths = read_paths(section);
    let starts_at_end = policy(section, "initial_offset", &[("earliest", false), ("latest", true)]);
    let max_line_bytes = read_line_bytes(section);
    let poll_interval = section.interval_or("poll_interval", Duration::from_millis(100));
    let rotate_wait = section.duration_or("rotate_wait", Duration::from_secs(60));
    let format = policy(section, "format", &FORMATS);
    let path_header = read_path_header(section, format);
    let is_keyed = policy(section, "partition_by", &[("file", true), ("balanced", false)]);
    let own_key = is_keyed.then_some(KeyEncoding::KeyU32);
    let delivery =
        DeliveryPlan { own_key, ..delivery::read(table, read_payload_routing(section))? };
    let plan = FilePlan {
        paths: paths?,
        starts_at_end,
        max_line_bytes,
        poll_interval,
        rotate_wait,
        format,
        path_header,
        is_keyed,
    };
    Some((delivery, SourcePlan::File(Arc::new(plan))))
}

fn read_path_header(section: &Section<'_>, format: FileFormat) -> Option<String> {
    let text = section.text("path_header")?;
    let is_taken = text.value.starts_with("tidegate_")
        || format != FileFormat::Lines && ["stream", "time"].contains(&text.value.as_str());
    if is_taken || !(1..=255).contains(&text.value.len()) {
        let seen = format!("{:?}", short(&text.shown));
        let expected = "a name of 1 to 255 bytes that Tidegate does not use for another header";
        section.fail("path_header", words(seen, expected, "write path_header = \"path\""));
    }
    Some(text.value)
}

fn read_paths(section: &Section<'_>) -> Option<Vec<Pattern>> {
    let advice = format!("write paths = {EXAMPLE}");
    section.require("paths", "the files to read, as a list of globs", &advice)?;
    let texts = section.texts("paths", EXAMPLE)?;
    if !(1..=MAX_GLOBS).contains(&texts.len()) {
        let seen = format!("{} globs", texts.len());
        let expected = format!("1 to {MAX_GLOBS}");
        section.fail("paths", words(seen, expected, advice));
        return None;
    }
    let globs: Vec<Option<Pattern>> = (texts.iter())
        .map(|(at, text)| {
            let fail = |(problem, advice)| {
                let seen = format!("{:?} {problem}", short(&text.shown));
                section.fail_at(*at, "paths", words(seen, "a glob that matches files", advice));
            };
            parse_glob(&text.value).map_err(fail).ok()
        })
        .collect();
    globs.into_iter().collect()
}

/// The glob without `.` components and doubled slashes, or its problem and the advice.
fn parse_glob(text: &str) -> Result<Pattern, (String, &'static str)> {
    let path: PathBuf = Path::new(text).components().filter(|c| *c != Component::CurDir).collect();
    if text.trim().is_empty() || text.contains('\0') {
        Err(("is not a path".into(), "name a file, with *, ? or [a-z] where names vary"))
    } else if text.starts_with("~/") {
        Err(("begins with ~, which only a shell expands".into(), "write the full path"))
    } else if text.ends_with('/') || path.file_name().is_none_or(|name| name == "**") {
        Err(("matches only directories".into(), "add the files' names, such as /*.log"))
    } else {
        let advice = "write a literal *, ? or [ in brackets, such as [*]";
        Pattern::new(&path.to_string_lossy())
            .map_err(|error| (format!("is malformed: {}", error.msg), advice))
    }
}

fn read_line_bytes(section: &Section<'_>) -> usize {
    let bytes = section.bytes_or("max_line_bytes", section.size("max_line_bytes"), 1 << 20);
    if !(1..=MAX_BATCH_BYTES).contains(&bytes) {
        let expected = format!("1 byte to {}", show_size(MAX_BATCH_BYTES));
        let advice = "choose a size in that range; a line must fit into one Iggy request";
        section.fail("max_line_bytes", words(show_size(bytes), expected, advice));
    }
    bytes as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, OnAdmissionFailure, SystemSecrets};

    fn parse(keys: &str) -> Result<(Arc<FilePlan>, Arc<DeliveryPlan>), String> {
        let text = format!(
            "[daemon]\nstate_dir = \"/s\"\n[clusters.c]\naddress = \"127.0.0.1:1\"\n\
             username = \"u\"\npassword = \"p\"\n[sources.logs]\nkind = \"file\"\nto = \"c\"\n\
             stream = \"s\"\ntopic = \"t\"\n{keys}"
        );
        let config = Config::parse(&text, "test", &SystemSecrets).map_err(|e| e.to_string())?;
        let SourcePlan::File(plan) = &config.routed[0].source else { panic!("another kind") };
        Ok((plan.clone(), config.routed[0].delivery.clone()))
    }

    #[test]
    fn globs_match_as_in_a_shell_and_admission_holds_by_default() {
        let (plan, delivery) = parse(r#"paths = ["./logs//*.log", "/srv/**/out"]"#).unwrap();
        for path in ["logs/a.log", "/srv/out", "/srv/a/b/out"] {
            assert!(plan.matches(Path::new(path)), "{path}");
        }
        for path in ["logs/.a.log", "logs/old/a.log", "logs/a.log.1", "/srv/.git/out"] {
            assert!(!plan.matches(Path::new(path)), "{path}");
        }
        assert_eq!((plan.starts_at_end, plan.max_line_bytes), (false, 1 << 20));
        assert_eq!(delivery.routing.admission.on_failure, OnAdmissionFailure::Error);
    }

    #[test]
    fn bad_keys_are_refused_with_their_cause() {
        for (keys, cause) in [
            ("", "write paths = ["),
            ("paths = []", "0 globs"),
            ("paths = [\"a\"]\npath_header = \"\"", "1 to 255 bytes"),
            ("paths = [\"a\"]\nformat = \"cri\"\npath_header = \"time\"", "another header"),
            ("paths = [\" \"]", "is not a path"),
            ("paths = [\"~/a.log\"]", "only a shell expands"),
            ("paths = [\"/var/log/\"]", "matches only directories"),
            ("paths = [\"/var/log/**\"]", "matches only directories"),
            ("paths = [\"a[.log\"]", "is malformed"),
            ("paths = [\"a\"]\nmax_line_bytes = \"61MiB\"", "1 byte to 60MiB"),
            ("paths = [\"a\"]\ninitial_offset = \"end\"", "\"latest\""),
        ] {
            let error = parse(keys).expect_err(keys);
            assert!(error.contains(cause), "{keys}: {error}");
        }
    }
}
