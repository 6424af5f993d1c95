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
    goal: MigrationGoal,
    dir: &'a MigrationDir,
    /// The bar of the copy that is under way, and when its next line is due.
    copy: Option<(ProgressBar, Instant)>,
    /// The last step and the last problems, which are not repeated.
    step: String,
    problems: Vec<String>,
    passes: u64,
}

impl TerminalDisplay<'_> {
    pub fn new(is_json: bool, goal: MigrationGoal, dir: &MigrationDir) -> TerminalDisplay<'_> {
        let (step, problems) = Default::default();
        TerminalDisplay { is_json, goal, dir, copy: None, step, problems, passes: 0 }
    }

    /// Whether progress is shown. The later passes of `--follow` are short, and print one line.
    fn shows_progress(&self) -> bool {
        !self.is_json && self.passes == 0
    }
}

impl MigrationDisplay for TerminalDisplay<'_> {
    fn show_preview(&mut self, preview: &MigrationPreview, remembered: &[String]) {
        if self.is_json {
            return;
        }
        report::out(&text::preview(preview, remembered));
        // A finish shows the differences that it has found at its end.
        if self.goal != MigrationGoal::Finish {
            text::differences(&preview.differences).iter().for_each(|line| report::out(line));
        }
    }

    fn show_step(&mut self, step: &str) {
        self.copy = None;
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
        // A problem's title has its age. Its remedies are shown if the pass fails.
        let lines = progress.problems.iter().flat_map(|problem| problem.lines());
        let facts = lines.filter_map(|line| line.strip_prefix("  seen:  ").map(str::to_owned));
        let facts = Vec::from_iter(facts);
        if !facts.is_empty() && facts != self.problems {
            bar.suspend(|| facts.iter().for_each(|it| report::complain(&format!("waiting: {it}"))));
            self.problems = facts;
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
