//! Draws a [`Screen`]. The code is pure. A small terminal loses the tables at the bottom and the
//! plots first.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{
    Block, Borders, Cell, Paragraph, RenderDirection, Row, Sparkline, Table as Grid, TableState,
    Wrap,
};

use super::screen::{HistoryPoint, Screen};
use crate::cli::remote::lag::{Lag, Unit};
use crate::cli::remote::model::Source;
use crate::cli::remote::snapshots;
use crate::cli::remote::tables::{self, TextTable, span};

const KEYS: &str = "q quit   ↑↓ source   PgUp PgDn scroll";
/// A longer cell is cut, so that one name cannot push the other columns out.
const MAX_COLUMN_WIDTH: usize = 40;
/// The terminal heights from which the plots, the shards and the clusters are shown. With a gateway
/// the clusters matter more, and are shown as soon as the shards are.
const HEIGHT_FOR_PLOTS: u16 = 18;
const HEIGHT_FOR_SHARDS: u16 = 24;
const HEIGHT_FOR_CLUSTERS: u16 = 32;
const PLOT_HEIGHT: u16 = 4;
/// The title and the head of a table.
const TABLE_CHROME: usize = 2;

pub(super) fn draw(frame: &mut Frame<'_>, screen: &Screen, now: Duration) {
    let (area, report) = (frame.area(), &screen.report);
    let at_most = |rows: usize, most: u16| u16::try_from(rows).unwrap_or(most).min(most);
    let from = |height: u16, rows: u16| if area.height >= height { rows } else { 0 };
    let stale = screen.staleness(now);
    let banner = banner(screen, stale.as_deref());
    let problems = problems(screen);
    let selected = screen.source().map_or(&[][..], std::slice::from_ref);
    // Only a capture has snapshots, and only a mirror has this kind of backlog.
    let (behind_title, behind) = match snapshots::overview(selected) {
        table if table.rows.is_empty() => ("Backlog", tables::backlogs(selected)),
        table => ("Snapshots", table),
    };
    let behind_rows = if behind.rows.is_empty() { 0 } else { behind.rows.len() + TABLE_CHROME };
    let traffic = tables::traffic(report);
    let traffic_rows = if traffic.rows.is_empty() { 0 } else { traffic.rows.len() + TABLE_CHROME };
    let traffic_from = if report.has_gateway() { HEIGHT_FOR_SHARDS } else { HEIGHT_FOR_CLUSTERS };
    let [top, sources, backlog, plots, notes, details, clusters, shards, keys] =
        Layout::vertical([
            Constraint::Length(at_most(height(std::slice::from_ref(&banner), area.width), 3)),
            Constraint::Length(at_most(
                report.sources.len() + TABLE_CHROME,
                (area.height / 3).max(3),
            )),
            Constraint::Length(from(HEIGHT_FOR_PLOTS, at_most(behind_rows, area.height))),
            Constraint::Length(from(HEIGHT_FOR_PLOTS, PLOT_HEIGHT)),
            Constraint::Length(at_most(height(&problems, area.width), area.height / 3)),
            Constraint::Fill(1),
            Constraint::Length(from(traffic_from, at_most(traffic_rows, area.height / 5))),
            Constraint::Length(from(
                HEIGHT_FOR_SHARDS,
                at_most(report.shards.len() + TABLE_CHROME, area.height / 5),
            )),
            Constraint::Length(1),
        ])
        .areas(area);
    let mut selection = TableState::new().with_selected(screen.selected);
    let table = grid("Sources", &tables::sources(report, &report.sources), 0, usize::MAX);
    frame.render_stateful_widget(table, sources, &mut selection);
    frame.render_widget(grid(behind_title, &behind, 0, usize::MAX), backlog);
    if let Some(source) = screen.source() {
        draw_plots(frame, plots, screen, source);
        if let Some(table) = screen.details() {
            let (count, first) = (table.rows.len(), screen.scroll);
            let first = first.min(count.saturating_sub(1));
            let title = format!("{}: from row {} of {count}", source.key, count.min(first + 1));
            frame.render_widget(grid(&title, &table, first, details.height.into()), details);
        }
    }
    frame.render_widget(Paragraph::new(problems).wrap(Wrap { trim: false }), notes);
    frame.render_widget(grid("Clusters", &traffic, 0, usize::MAX), clusters);
    frame.render_widget(grid("Shards", &tables::shards(report), 0, usize::MAX), shards);
    frame.render_widget(Line::styled(KEYS, Style::new().dim()), keys);
    if stale.is_some() {
        frame.buffer_mut().set_style(area, Style::new().fg(Color::DarkGray));
    }
    frame.render_widget(Paragraph::new(banner).wrap(Wrap { trim: false }), top);
}

fn banner(screen: &Screen, stale: Option<&str>) -> Line<'static> {
    if let Some(why) = stale {
        return Line::styled(why.to_owned(), Style::new().bold().white().on_red());
    }
    let daemon = &screen.report.daemon;
    let uptime = span(screen.report.age(&daemon.started_at).unwrap_or_default());
    let mut text = format!("tidegate {} at {}, up {uptime}", daemon.version, screen.address);
    let group = screen.report.group.iter().filter(|_| screen.report.is_partial());
    text.extend(group.map(|it| format!("; only the units of {} in group {}", it.member, it.name)));
    Line::styled(text, Style::new().bold())
}

fn problems(screen: &Screen) -> Vec<Line<'static>> {
    let own = screen.source().into_iter().flat_map(|it| tables::problems(&screen.report, it));
    let mut lines = Vec::new();
    for problem in tables::shard_problems(&screen.report).chain(own) {
        lines.push(Line::styled(problem.title.clone(), Style::new().bold().yellow()));
        lines.extend(problem.details().map(Line::from));
    }
    let is_other = |it: &&Source| screen.source().is_none_or(|selected| selected.key != it.key);
    for source in screen.report.sources.iter().filter(is_other) {
        let outcomes = tables::outcomes(&screen.report, source).into_iter();
        lines.extend(outcomes.map(|it| Line::styled(it.title, Style::new().yellow())));
    }
    lines
}

/// About the rows that `lines` take. Wrapping at words leaves the end of each row unused.
fn height(lines: &[Line<'_>], width: u16) -> usize {
    let width = usize::from(width).max(1);
    let rows = |used: usize| if used <= width { 1 } else { (used + used / 6).div_ceil(width) };
    lines.iter().map(|line| rows(line.width())).sum()
}

fn draw_plots(frame: &mut Frame<'_>, area: Rect, screen: &Screen, source: &Source) {
    let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).spacing(1).areas(area);
    let mut plot = |area: Rect,
                    name: &str,
                    value: fn(&HistoryPoint) -> Option<u64>,
                    show: &dyn Fn(u64) -> String| {
        let points: Vec<_> = screen.history().take(area.width.into()).map(value).collect();
        let peak = points.iter().flatten().max().map_or("unknown".to_owned(), |it| show(*it));
        let title = format!("{name}, {}s, peak {peak}", area.width);
        let plot = Sparkline::default().block(section(&title)).data(points);
        let plot = plot.direction(RenderDirection::RightToLeft).absent_value_symbol(" ");
        frame.render_widget(plot.style(Style::new().cyan()), area);
    };
    let unit = Lag::of(&screen.report, source).unit.unwrap_or(Unit::Messages);
    plot(left, "Rate", |point| point.rate, &|peak| tables::rate(peak as f64));
    plot(right, "Lag", |point| point.lag, &|peak| unit.show(peak));
}

fn section(title: &str) -> Block<'static> {
    Block::new().borders(Borders::TOP).title(format!("{title} "))
}

/// At most `count` rows from `first` on.
fn grid(title: &str, table: &TextTable, first: usize, count: usize) -> Grid<'static> {
    let rows = || table.rows.iter().skip(first).take(count);
    let last = table.head.len() - 1;
    let widths = table.head.iter().enumerate().map(|(column, head)| {
        let widest = rows().map(|row| Span::raw(&row[column]).width()).fold(head.len(), usize::max);
        match column == last {
            true => Constraint::Fill(1),
            false => Constraint::Length(widest.min(MAX_COLUMN_WIDTH) as u16),
        }
    });
    let cell = |(text, head): (&String, &&str)| match *head {
        "STATE" | "BREAKER" => Cell::new(text.clone()).style(color(text)),
        _ => Cell::new(text.clone()),
    };
    Grid::new(rows().map(|row| Row::new(row.iter().zip(table.head).map(cell))), widths)
        .header(Row::new(table.head.iter().copied()).style(Style::new().bold()))
        .column_spacing(2)
        .row_highlight_style(Style::new().reversed())
        .block(section(title))
}

fn color(state: &str) -> Color {
    match state.split(' ').next().unwrap_or_default() {
        "Running" | "ready" | "closed" | "live" => Color::Green,
        "Error" | "open" | "circuit_open" | "STUCK" => Color::Red,
        _ => Color::Yellow,
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;
    use serde_json::json;

    use super::super::screen::StatusUpdate;
    use super::*;
    use crate::cli::remote::Error;
    use crate::cli::remote::fixture::{capture, gateway_report, mirror, report, set, snapshotting};

    fn update() -> StatusUpdate {
        let mut orders = mirror(&[Some(40); 30], Some(1));
        orders["feeds"][0]["upstream"]["topic"] = "注文\u{1b}[2J\u{202e}\n".into();
        let mut shop = capture(16, 32, Some(1));
        set(&mut shop, "Degraded", "circuit_open");
        let rows = json!([{"stream": "app", "topic": "users", "state": "held", "breaker": "open"}]);
        let destinations = ("shop".to_owned().into(), serde_json::from_value(rows).unwrap());
        StatusUpdate { report: report([orders, shop]), destinations: Some(destinations) }
    }

    fn screen() -> Screen {
        let mut screen = Screen::new("unix:/run/t".into(), update().report);
        (1..=3).for_each(|at| screen.handle_update(Duration::from_secs(at), Ok(update())));
        screen
    }

    fn drawn(screen: &Screen, second: u64, (width, height): (u16, u16)) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, screen, Duration::from_secs(second))).unwrap();
        let cells = terminal.backend().buffer().content().iter().map(|cell| cell.symbol());
        cells.collect::<String>().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn assert_shows(screen: &Screen, second: u64, expected: &[&str]) {
        let text = drawn(screen, second, (100, 30));
        expected.iter().for_each(|words| assert!(text.contains(words), "{words}: {text}"));
    }

    #[test]
    fn the_selected_source_shows_its_partitions_or_destinations() {
        let mut screen = screen();
        let (row, name) = ("orders iggy Running 1,235 msg/s 1,200 msg", r"\u{1b}[2J\u{202e}\n 0");
        assert_shows(&screen, 3, &[row, name, "peak 1,200 msg", "███", "0 live - epoll"]);
        (0..9).for_each(|_| screen.handle_key(KeyCode::PageDown));
        assert_shows(&screen, 3, &["from row 30 of 30", "shop/events 29 Running"]);
        (0..9).for_each(|_| screen.handle_key(KeyCode::Down));
        assert_shows(&screen, 3, &["app/users held open", "to do: fix circuit_open"]);
    }

    #[test]
    fn a_capture_shows_the_progress_of_its_snapshots() {
        let screen = Screen::new("unix:/run/t".into(), report([snapshotting("reading")]));
        assert_shows(
            &screen,
            0,
            &["all 3 tables 2 done 1,500 4,000 250 rows/s 10s", "reading 500"],
        );
    }

    #[test]
    fn the_clusters_show_what_a_gateway_saves() {
        let mut screen = Screen::new("unix:/run/t".into(), gateway_report());
        let text = drawn(&screen, 0, (80, 24));
        assert!(text.contains("west 1.00 GiB 1.00 KiB 0 B/s 0 B/s 5.0x 4.00 GiB"), "{text}");
        screen.report.clusters.pop();
        assert!(!drawn(&screen, 0, (80, 24)).contains("Clusters"));
        let text = drawn(&screen, 0, (80, 40));
        assert!(text.contains("RECEIVING east 1.00 KiB 5.00 GiB"), "{text}");
    }

    #[test]
    fn stale_figures_are_marked_and_an_outage_leaves_a_hole_in_the_history() {
        let mut screen = screen();
        assert!(!drawn(&screen, 4, (100, 30)).contains("STALE"));
        assert_shows(&screen, 9, &["STALE, 6s old: the daemon does not answer"]);
        screen.handle_update(Duration::from_secs(4), Err(Error::Unreachable("refused".into())));
        assert_shows(&screen, 4, &["STALE, 1s old: refused"]);
        screen.handle_update(Duration::from_secs(6), Ok(update()));
        assert!(!drawn(&screen, 6, (100, 30)).contains("STALE"));
        let known: Vec<bool> = screen.history().map(|point| point.rate.is_some()).collect();
        assert_eq!(known, [true, false, false, true, true, true]);
    }

    #[test]
    fn any_size_and_any_number_of_sources_can_be_drawn() {
        let (mut full, mut empty) = (screen(), screen());
        full.handle_key(KeyCode::Down);
        empty.handle_update(
            Duration::ZERO,
            Ok(StatusUpdate { report: report([]), destinations: None }),
        );
        empty.handle_key(KeyCode::Down);
        for size in [(0, 0), (1, 1), (2, 30), (7, 3), (200, 1), (30, 18)] {
            for screen in [&screen(), &full, &empty] {
                assert_eq!(drawn(screen, 99, size).starts_with('S'), size.0 > 0, "{size:?}");
            }
        }
    }
}
