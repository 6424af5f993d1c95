//! What `top` shows: the latest status, its history and the selection. The code is pure.

use std::time::Duration;

use ratatui::crossterm::event::KeyCode;

use crate::cli::remote::Error;
use crate::cli::remote::model::{Destination, Report, Source, SourceHistory, Text};
use crate::cli::remote::tables::{self, TextTable, span};

/// Without a reply for this long, the figures are marked as stale.
const STALE_AFTER: Duration = Duration::from_secs(4);
/// The rows by which a page key scrolls.
const PAGE: usize = 10;

/// The result of one refresh.
pub(super) struct StatusUpdate {
    pub report: Report,
    /// A routed source and its destinations.
    pub destinations: Option<(Text, Vec<Destination>)>,
    /// Of the selected source.
    pub history: Option<SourceHistory>,
}

#[derive(Default)]
pub(super) struct Screen {
    pub address: String,
    pub report: Report,
    /// The index of the selected source.
    pub selected: usize,
    /// The lines of its findings, and then the rows of its details, that are scrolled out of view.
    /// Only drawing can find their end, because the lines depend on the terminal's width.
    pub scroll: usize,
    /// Whether the plots show only the last minutes.
    pub is_zoomed: bool,
    destinations: Option<(Text, Vec<Destination>)>,
    history: Option<SourceHistory>,
    updated_at: Duration,
    failure: Option<String>,
}

impl Screen {
    pub fn new(address: String, report: Report) -> Screen {
        Screen { address, report, ..Screen::default() }
    }

    pub fn handle_update(&mut self, now: Duration, update: Result<StatusUpdate, Error>) {
        let StatusUpdate { report, destinations, history } = match update {
            Ok(update) => update,
            Err(error) => return self.failure = Some(error.to_string()),
        };
        // A restarted daemon may have other sources.
        let key = self.source().map(|source| &source.key);
        self.selected = report.sources.iter().position(|it| Some(&it.key) == key).unwrap_or(0);
        self.history = history;
        self.report = report;
        self.destinations = destinations;
        self.updated_at = now;
        self.failure = None;
    }

    pub fn handle_key(&mut self, key: KeyCode) {
        let last_source = self.report.sources.len().saturating_sub(1);
        (self.selected, self.scroll) = match key {
            KeyCode::Up | KeyCode::Char('k') => (self.selected.saturating_sub(1), 0),
            KeyCode::Down | KeyCode::Char('j') => ((self.selected + 1).min(last_source), 0),
            KeyCode::PageUp => (self.selected, self.scroll.saturating_sub(PAGE)),
            KeyCode::PageDown => (self.selected, self.scroll + PAGE),
            KeyCode::Char('z') => return self.is_zoomed = !self.is_zoomed,
            _ => return,
        };
    }

    pub fn source(&self) -> Option<&Source> {
        self.report.sources.get(self.selected)
    }

    /// The partitions or the destinations of the selected source.
    pub fn details(&self) -> Option<TextTable> {
        let source = self.source()?;
        match &self.destinations {
            Some((key, all)) if *key == source.key => Some(tables::destinations(&self.report, all)),
            _ => (!source.feeds.is_empty()).then(|| tables::partitions(&self.report, source)),
        }
    }

    /// The history of the selected source, once it has arrived.
    pub fn history(&self) -> Option<&SourceHistory> {
        let key = &self.source()?.key;
        self.history.as_ref().filter(|history| history.key == *key)
    }

    /// Why the figures are out of date, if they are.
    pub fn staleness(&self, now: Duration) -> Option<String> {
        let age = now.saturating_sub(self.updated_at);
        let silence = (age > STALE_AFTER).then_some("the daemon does not answer");
        let why = self.failure.as_deref().or(silence)?;
        Some(format!("STALE, {} old: {why}", span(age)))
    }
}
