//! Shows a migration while it runs: the plan and the results on standard output, and the progress
//! on standard error. That is a bar on a terminal, and a line now and then elsewhere.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};

use super::text;
use crate::cli::{report, verify};
use crate::ops::migrate::copy::CopyProgress;
use crate::ops::migrate::directory::MigrationDir;
use crate::ops::migrate::preview::MigrationPreview;
use crate::ops::migrate::summary::PassSummary;
use crate::ops::migrate::{MigrationDisplay, MigrationGoal};

/// The time between two lines of progress without a terminal, and before the first.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct TerminalDisplay<'a> {
    is_json: bool,
    dir: &'a MigrationDir,
    /// The bar of the copy that is under way, and when its next line is due.
    copy: Option<(ProgressBar, Instant)>,
    /// The last step and the last problems, which are not repeated.
    step: String,
    problems: Vec<String>,
    passes: u64,
}

impl TerminalDisplay<'_> {
    pub fn new(is_json: bool, dir: &MigrationDir) -> TerminalDisplay<'_> {
        let (step, problems) = Default::default();
        TerminalDisplay { is_json, dir, copy: None, step, problems, passes: 0 }
    }

    /// Whether progress is shown. The later passes of `--follow` are short, and print one line.
    fn shows_progress(&self) -> bool {
        !self.is_json && self.passes == 0
    }
}

impl MigrationDisplay for TerminalDisplay<'_> {
    fn show_preview(&mut self, preview: &MigrationPreview) {
        if !self.is_json {
            report::out(&text::preview(preview));
        }
    }

    fn show_step(&mut self, step: &str) {
        if self.shows_progress() && self.step != step {
            report::complain(step);
            step.clone_into(&mut self.step);
        }
    }

    fn show_copy(&mut self, progress: &CopyProgress) {
        if !self.shows_progress() {
            return;
        }
        let (bar, line_due) = self.copy.get_or_insert_with(|| {
            (copy_bar(progress.total_bytes), Instant::now() + LINE_INTERVAL)
        });
        bar.set_position(progress.copied_bytes);
        // A problem's first line has its age, so the last one tells whether it is new.
        let last_lines = progress.problems.iter().filter_map(|problem| problem.lines().last());
        let last_lines = Vec::from_iter(last_lines.map(str::to_owned));
        if !last_lines.is_empty() && last_lines != self.problems {
            bar.suspend(|| report::complain(&progress.problems.join("\n")));
            self.problems = last_lines;
        }
        if bar.is_hidden() && Instant::now() >= *line_due {
            // A long copy needs fewer lines.
            *line_due =
                Instant::now() + (bar.elapsed() / 10).clamp(LINE_INTERVAL, 30 * LINE_INTERVAL);
            let [copied, total, rate] =
                [progress.copied_bytes, progress.total_bytes, bar.per_sec() as u64].map(HumanBytes);
            let left = HumanDuration(bar.eta());
            let outlook =
                if rate.0 == 0 { String::new() } else { format!(", {rate}/s, {left} left") };
            report::complain(&format!("copying: {copied} of {total}{outlook}"));
        }
    }

    fn begin_comparison(&mut self) -> ProgressBar {
        self.copy = None;
        self.show_step("comparing the new messages with their copies");
        verify::progress_bar(!self.shows_progress())
    }

    fn show_summary(&mut self, preview: &MigrationPreview, summary: &PassSummary) {
        self.copy = None;
        self.passes += 1;
        if self.is_json {
            return report::out(&text::json(preview, summary, self.dir).to_string());
        }
        let mut lines = text::summary(preview, summary, self.dir);
        if summary.goal == MigrationGoal::Follow && self.passes == 1 && !summary.is_dry_run {
            lines.push(
                "Copying continues until Ctrl-C. Then run this command with --finish.".into(),
            );
        }
        lines.iter().for_each(|line| report::out(line));
        report::summary_failure(false, summary.failure.as_ref());
    }
}

/// It is drawn only on a terminal, and is cleared when it is dropped.
fn copy_bar(total_bytes: u64) -> ProgressBar {
    let template = "copying {wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
    let style = ProgressStyle::with_template(template).expect("a valid template");
    ProgressBar::new(total_bytes).with_style(style).with_finish(ProgressFinish::AndClear)
}
