//! Divides the terminal among the parts of `top`, and wraps text to its width. The code is pure.
//!
//! The findings get their rows first, so that advice is not cut to make room for a figure. The
//! plots get every row that no other part needs.

use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use textwrap::Options;
use textwrap::WordSplitter::NoHyphenation;

const MAX_BANNER_HEIGHT: usize = 3;
/// A table's title, its head and one row.
const MIN_TABLE_HEIGHT: usize = 3;
/// The rows that the details get before the plots and the other tables get any.
const FIRST_DETAILS_HEIGHT: usize = 6;
const MIN_PLOT_HEIGHT: usize = 4;
/// Without a gateway the clusters matter little, and are shown only from this terminal height on.
const HEIGHT_FOR_CLUSTERS: usize = 32;
/// The start of each further row of a wrapped line.
const INDENT: &str = "         ";

/// The rows that each part needs to show everything.
pub(super) struct Needs {
    pub banner: usize,
    pub sources: usize,
    pub findings: usize,
    pub backlog: usize,
    pub details: usize,
    pub clusters: usize,
    pub shards: usize,
    pub has_gateway: bool,
}

/// The place of each part, from the top to the bottom. A part that does not fit has no rows.
pub(super) struct Areas {
    pub banner: Rect,
    pub sources: Rect,
    pub findings: Rect,
    pub backlog: Rect,
    pub plots: Rect,
    pub details: Rect,
    pub clusters: Rect,
    pub shards: Rect,
    pub keys: Rect,
}

/// The rows that are not assigned yet.
struct FreeRows(usize);

impl FreeRows {
    /// Takes up to `wanted` rows, or none if that would be fewer than `least`.
    fn take(&mut self, wanted: usize, least: usize) -> usize {
        let taken = Some(wanted.min(self.0)).filter(|rows| *rows >= least).unwrap_or(0);
        self.0 -= taken;
        taken
    }
}

impl Needs {
    pub fn arrange(&self, area: Rect) -> Areas {
        let height = usize::from(area.height);
        let mut free = FreeRows(height);
        let banner = free.take(self.banner.min(MAX_BANNER_HEIGHT), 1);
        let keys = free.take(1, 1);
        let sources = free.take(self.sources.min((height / 3).max(MIN_TABLE_HEIGHT)), 1);
        let findings = free.take(self.findings, 1);
        let mut details = free.take(self.details.min(FIRST_DETAILS_HEIGHT), MIN_TABLE_HEIGHT);
        let backlog = free.take(self.backlog, MIN_TABLE_HEIGHT);
        let mut plots = free.take(MIN_PLOT_HEIGHT, MIN_PLOT_HEIGHT);
        let shows_clusters = self.has_gateway || height >= HEIGHT_FOR_CLUSTERS;
        let clusters = if shows_clusters { self.clusters } else { 0 };
        let clusters = free.take(clusters.min(height / 5), MIN_TABLE_HEIGHT);
        let shards = free.take(self.shards.min(height / 5), MIN_TABLE_HEIGHT);
        if plots > 0 {
            // A long table of details leaves half of the remaining rows to the plots.
            plots += free.take(free.0 / 2, 0);
        }
        if details > 0 {
            details += free.take(self.details - details, 0);
        }
        if plots > 0 {
            plots += free.take(height, 0);
        }
        let rows =
            [banner, sources, findings, backlog, plots, details, clusters, shards, free.0, keys];
        let [banner, sources, findings, backlog, plots, details, clusters, shards, _, keys] =
            Layout::vertical(rows.map(|rows| Constraint::Length(rows as u16))).areas(area);
        Areas { banner, sources, findings, backlog, plots, details, clusters, shards, keys }
    }
}

/// Breaks a line of one style into rows of at most `width` columns, between words where it can.
/// The terminal library wraps too, but it does not say how many rows the result has.
pub(super) fn wrap(line: &Line<'_>, width: u16) -> Vec<Line<'static>> {
    let width = usize::from(width);
    let indent = if width > 4 * INDENT.len() { INDENT } else { "" };
    let options = Options::new(width).subsequent_indent(indent).word_splitter(NoHyphenation);
    let text = line.to_string();
    let rows = textwrap::wrap(&text, options);
    rows.into_iter().map(|row| Line::styled(row.into_owned(), line.style)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_keeps_every_character_within_the_width() {
        let text = format!("  to do: run `tidegate restart {}` and wait", "注文".repeat(40));
        for width in 4..130 {
            let rows = wrap(&Line::from(text.clone()), width);
            assert!(rows.iter().all(|row| row.width() <= usize::from(width)), "{width}: {rows:?}");
            let joined: String = rows.iter().map(ToString::to_string).collect();
            assert_eq!(joined.replace(' ', ""), text.replace(' ', ""), "{width}");
        }
    }
}
