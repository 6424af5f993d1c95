//! What `top` shows: the latest status, its history and the selection. The code is pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratatui::crossterm::event::KeyCode;

use crate::cli::remote::Error;
use crate::cli::remote::lag::Lag;
use crate::cli::remote::model::{Destination, Report, Source, Text};
use crate::cli::remote::tables::{self, TextTable, span};

/// Seconds of history per source, more than a terminal has columns for.
const MAX_HISTORY: usize = 300;
/// Without a reply for this long, the figures are marked as stale.
const STALE_AFTER: Duration = Duration::from_secs(4);
/// The rows by which a page key scrolls.
const PAGE: usize = 10;

/// The result of one refresh.
pub(super) struct StatusUpdate {
    pub report: Report,
    /// A routed source and its destinations.
    pub destinations: Option<(Text, Vec<Destination>)>,
}

/// One second of history. `None` is unknown.
#[derive(Clone, Copy, Default)]
pub(super) struct HistoryPoint {
    pub rate: Option<u64>,
    pub lag: Option<u64>,
}

pub(super) struct Screen {
    pub address: String,
    pub report: Report,
    /// The index of the selected source.
    pub selected: usize,
    /// The first row of its details that is shown.
    pub scroll: usize,
    destinations: Option<(Text, Vec<Destination>)>,
    /// The newest point comes first.
    history: BTreeMap<Text, VecDeque<HistoryPoint>>,
    updated_at: Duration,
    failure: Option<String>,
}

impl Screen {
    pub fn new(address: String, report: Report) -> Screen {
        let (destinations, history, updated_at, failure) = Default::default();
        Screen {
            address,
            report,
            selected: 0,
            scroll: 0,
            destinations,
            history,
            updated_at,
            failure,
        }
    }

    pub fn handle_update(&mut self, now: Duration, update: Result<StatusUpdate, Error>) {
        let StatusUpdate { report, destinations } = match update {
            Ok(update) => update,
            Err(error) => return self.failure = Some(error.to_string()),
        };
        // A restarted daemon may have other sources.
        let key = self.source().map(|source| &source.key);
        self.selected = report.sources.iter().position(|it| Some(&it.key) == key).unwrap_or(0);
        self.history.retain(|key, _| report.sources.iter().any(|it| it.key == *key));
        let passed = now.as_secs().saturating_sub(self.updated_at.as_secs());
        let is_outage = self.staleness(now).is_some();
        for source in &report.sources {
            let rate = Some(source.totals.messages_per_second.ceil() as u64);
            let point = HistoryPoint { rate, lag: Lag::of(&report, source).known() };
            let history = self.history.entry(source.key.clone()).or_default();
            for second in (0..passed.min(MAX_HISTORY as u64)).rev() {
                history.push_front(if is_outage && second > 0 {
                    HistoryPoint::default()
                } else {
                    point
                });
            }
            history.truncate(MAX_HISTORY);
        }
        (self.report, self.destinations) = (report, destinations);
        (self.updated_at, self.failure) = (now, None);
    }

    pub fn handle_key(&mut self, key: KeyCode) {
        let last_source = self.report.sources.len().saturating_sub(1);
        (self.selected, self.scroll) = match key {
            KeyCode::Up | KeyCode::Char('k') => (self.selected.saturating_sub(1), 0),
            KeyCode::Down | KeyCode::Char('j') => ((self.selected + 1).min(last_source), 0),
            KeyCode::PageUp => (self.selected, self.scroll.saturating_sub(PAGE)),
            KeyCode::PageDown => {
                let rows = self.details().map_or(0, |table| table.rows.len());
                (self.selected, (self.scroll + PAGE).min(rows.saturating_sub(1)))
            }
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
            Some((key, all)) if *key == source.key => Some(tables::destinations(all)),
            _ => (!source.feeds.is_empty()).then(|| tables::partitions(&self.report, source)),
        }
    }

    /// The history of the selected source, newest first.
    pub fn history(&self) -> impl Iterator<Item = &HistoryPoint> {
        self.source().and_then(|source| self.history.get(&source.key)).into_iter().flatten()
    }

    /// Why the figures are out of date, if they are.
    pub fn staleness(&self, now: Duration) -> Option<String> {
        let age = now.saturating_sub(self.updated_at);
        let silence = (age > STALE_AFTER).then_some("the daemon does not answer");
        let why = self.failure.as_deref().or(silence)?;
        Some(format!("STALE, {} old: {why}", span(age)))
    }
}
