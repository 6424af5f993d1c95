//! What a file source tells its operator: log lines, the condition, and the figures of status.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::entry::{Entry, Presence, Stage};
use super::io::{Inode, Packing, Skip, Skipped, shown};
use super::registry::Registry;
use crate::config::{FilePlan, MAX_LINE_BYTES};
use crate::ingest::io::{Action, SourceCtx};
use crate::status::files::FileStatus;
use crate::status::outcomes::MessageOutcome;
use crate::status::problem::Problem;
use crate::status::reason;
use crate::time::Millis;

/// The files that a position names, and the bytes of each path. A state file takes 1 KiB of it.
const POSITIONS_SHOWN: usize = 3;
const PATH_BYTES_SHOWN: usize = 300;
/// Status names a file that ends within a line once it has been unchanged for this long.
const UNFINISHED_AFTER: Duration = Duration::from_secs(1);

/// What a listing has changed.
#[derive(Default)]
pub(super) struct Changes {
    /// Another scan must follow before anything is read.
    pub needs_scan: bool,
    /// The checkpoint has changed.
    pub needs_save: bool,
    pub notes: Vec<String>,
    /// The files that have vanished while the source did not run, and may have grown before.
    pub vanished: Vec<String>,
    /// Bytes that were written and can no longer be read, each with its cause. The number is 0 if
    /// no scan has seen them.
    pub losses: Vec<(u64, String)>,
    pub skipped: Vec<Skipped>,
    /// New files were examined, so `skipped` lacks none.
    pub is_complete: bool,
}

impl Changes {
    pub fn skip(&mut self, path: Arc<Path>, inode: Inode, why: Skip) {
        self.skipped.push(Skipped { path, inode: Some(inode), why });
    }

    pub fn report_new(&mut self, entry: &Entry) {
        if entry.stage == Stage::Followed {
            let path = shown(if entry.place.is_matched { &entry.name } else { &entry.path });
            self.notes.push(format!("following {path} from offset {}", entry.cursor.next.offset));
        }
        self.needs_scan = true;
        self.needs_save = true;
    }

    pub fn report_closed(&mut self, entry: &Entry) {
        if entry.packing == Packing::Partial {
            self.report_damage(entry);
        }
        let path = shown(&entry.path);
        let offset = entry.cursor.next.offset;
        self.notes.push(format!("closed the rotated or deleted {path} at offset {offset}"));
    }

    pub fn report_damage(&mut self, entry: &Entry) {
        let path = shown(&entry.path);
        let offset = entry.cursor.next.offset;
        let why = "is cut off, damaged, or needs more than 128 MiB to decode";
        self.losses.push((0, format!("{path} {why}; its lines after offset {offset} are lost")));
    }

    /// The search for the entry's content has failed.
    pub fn report_gone(&mut self, entry: &Entry, is_truncated: bool) {
        let path = shown(&entry.path);
        let offset = entry.cursor.next.offset;
        let rest = format!("anything written after offset {offset} is lost");
        if is_truncated {
            self.losses.push((0, format!("{path} was truncated and has no copy; {rest}")));
        } else if entry.is_listed || entry.record.head_len == 0 {
            self.notes.push(format!("{path} is gone, and was read to offset {offset}"));
        } else {
            self.vanished.push(format!("{path} is gone; {rest}"));
        }
    }

    /// Reports the written bytes that the entry's file lacks, or all unread ones if it `is_over`.
    pub fn report_loss(&mut self, entry: &mut Entry, is_over: bool) {
        let record = &mut entry.record;
        let read = entry.cursor.next.offset;
        let end = if is_over { read } else { read.max(record.size) };
        if record.written <= end {
            return;
        }
        let why = match (entry.presence, entry.packing) {
            (Presence::Gone, _) => "the file was truncated or removed before they were read",
            (_, Packing::Partial) => "the archive that had them is cut off or damaged",
            _ => "they were written after the file was copied",
        };
        let bytes = record.written - end;
        let name = shown(&entry.name);
        self.losses
            .push((bytes, format!("{bytes} bytes at offset {end} of {name} are lost: {why}")));
        record.written = end;
        self.needs_save = true;
    }
}

pub(super) struct Reporter {
    plan: Arc<FilePlan>,
    pub lost_bytes: u64,
    pub empty_lines: u64,
    /// The paths that the last scan skipped. Each is logged once.
    skipped: BTreeSet<Skipped>,
    /// The last condition, which is logged when it changes.
    detail: String,
}

impl Reporter {
    pub fn new(plan: Arc<FilePlan>, lost_bytes: u64) -> Reporter {
        let (skipped, detail) = Default::default();
        Reporter { plan, lost_bytes, empty_lines: 0, skipped, detail }
    }

    /// Logs and counts the outcome of a scan.
    pub fn handle_changes(&mut self, cx: &mut SourceCtx<'_>, changes: Changes) {
        changes.notes.into_iter().for_each(|text| cx.info(text));
        for text in changes.vanished {
            cx.batch.producer().outcomes.suspect_loss("file_gone", &text);
            cx.warn(text);
        }
        for (bytes, text) in changes.losses {
            self.lost_bytes += bytes;
            cx.record((MessageOutcome::Lost, "unread_lines"), 1, &text);
            cx.request(Action::CountError(text.clone()));
            cx.warn(text);
        }
        if changes.is_complete {
            let skipped: BTreeSet<Skipped> = changes.skipped.into_iter().collect();
            for new in skipped.difference(&self.skipped).filter(|it| !it.why.is_error()) {
                let text = format!("{} is skipped: it {}", shown(&new.path), new.why);
                cx.request(Action::Log { is_warning: new.why == Skip::Compressed, text });
            }
            self.skipped = skipped;
        }
    }

    /// Reports the condition, and logs a new fault.
    pub fn report_condition(&mut self, cx: &mut SourceCtx<'_>, files: &Registry) {
        let problem = self.condition(files, cx.now.mono);
        if problem.detail != self.detail && problem.reason != reason::RUNNING {
            cx.request(Action::CountError(problem.detail.clone()));
            cx.warn(problem.detail.clone());
        }
        self.detail.clone_from(&problem.detail);
        cx.request(Action::ReportProblem(problem));
    }

    fn condition(&self, files: &Registry, now: Millis) -> Problem {
        let entries = || files.followed();
        if let Some((entry, size)) = entries().find_map(|it| Some((it, it.cursor.held?))) {
            let offset = entry.cursor.next.offset;
            let path = shown(&entry.path);
            let detail = format!(
                "too_large: the line at offset {offset} of {path} has {size} bytes, and \
                 max_line_bytes is {}",
                self.plan.max_line_bytes
            );
            let losing = [
                "drop such lines, which loses them: <set-drop>, then <reload>",
                "record only their places as dead letters, which loses their content: \
                 <accept-bare-letters>, then <reload>",
            ];
            let raise = (size <= MAX_LINE_BYTES).then(|| {
                format!("set `max_line_bytes = \"{size}B\"` in [sources.<source>], then <reload>")
            });
            let advice = Some(raise.into_iter().chain(losing.map(str::to_owned)).collect());
            return Problem { reason: reason::LINE_TOO_LONG, detail, advice };
        }
        if let Some((entry, error)) = entries().find_map(|it| Some((it, it.error.as_ref()?))) {
            let detail = format!("{} cannot be read: {error}", shown(&entry.path));
            return (reason::FILE_UNREADABLE, detail).into();
        }
        let mut errors = self.skipped.iter().filter(|it| it.why.is_error());
        if let Some(Skipped { path, why, .. }) = errors.next() {
            let detail = format!("{} {why}{}", shown(path), and_more(errors.count()));
            return (reason::FILE_UNREADABLE, detail).into();
        }
        let is_quiet = |entry: &&Entry| now.since(entry.changed_at) >= UNFINISHED_AFTER;
        let mut unfinished = entries().filter(is_quiet).filter(|entry| entry.ends_within_line());
        let detail = match unfinished.next() {
            Some(entry) => {
                let offset = entry.cursor.next.offset;
                let path = shown(&entry.path);
                let more = and_more(unfinished.count());
                format!("the line at offset {offset} of {path} waits for its newline (LF){more}")
            }
            None if entries().next().is_none() => "no file matches paths".to_owned(),
            None => String::new(),
        };
        (reason::RUNNING, detail).into()
    }

    pub fn figures(&self, files: &Registry) -> FileStatus {
        FileStatus {
            followed: files.followed().count() as u64,
            backlog_bytes: files.followed().map(Entry::backlog).sum(),
            lost_bytes: self.lost_bytes,
            empty_lines: self.empty_lines,
        }
    }
}

/// `path:offset` of the newest files.
pub(super) fn position(files: &Registry, offset: impl Fn(&Entry) -> u64) -> String {
    let place = |entry: &Entry| {
        let path = shown(&entry.path);
        let cut = path.ceil_char_boundary(path.len().saturating_sub(PATH_BYTES_SHOWN));
        format!("{}{}:{}", if cut > 0 { "…" } else { "" }, &path[cut..], offset(entry))
    };
    let shown: Vec<String> = files.followed().rev().take(POSITIONS_SHOWN).map(place).collect();
    if shown.is_empty() {
        return "no file".to_owned();
    }
    shown.join(", ") + &and_more(files.followed().count() - shown.len())
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more)") }
}
