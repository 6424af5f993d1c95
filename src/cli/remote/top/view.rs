//! Draws a [`Screen`]. The code is pure, and [`super::layout`] decides the height of each part.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{
    Block, Borders, Cell, Paragraph, Row, Sparkline, Table as Grid, TableState,
};

use super::layout::{Needs, wrap};
use super::screen::Screen;
use crate::cli::remote::lag::{Lag, Unit};
use crate::cli::remote::model::Source;
use crate::cli::remote::snapshots;
use crate::cli::remote::tables::{self, TextTable, span};

const KEYS: &str = "q quit   ↑↓ source   PgUp PgDn scroll   z zoom";
/// A longer cell is cut, so that one name cannot push the other columns out.
const MAX_COLUMN_WIDTH: usize = 40;
/// The title and the head of a table.
const TABLE_CHROME: usize = 2;
/// With this many rows, the plots are drawn one above the other, each at the full width.
const HEIGHT_FOR_STACKED_PLOTS: u16 = 12;
/// The time that zoomed plots cover.
const ZOOMED_SECONDS: u32 = 300;

/// Returns the scroll position that was drawn, which is never beyond the last row.
pub(super) fn draw(frame: &mut Frame<'_>, screen: &Screen, now: Duration) -> usize {
    let area = frame.area();
    let report = &screen.report;
    let stale = screen.staleness(now);
    let banner = wrap(&banner(screen, stale.as_deref()), area.width);
    let selected = screen.source().map_or(&[][..], std::slice::from_ref);
    // Only a capture has snapshots, and only a mirror has this kind of backlog.
    let (backlog_title, backlog) = match snapshots::overview(selected) {
        table if table.rows.is_empty() => ("Backlog", tables::backlogs(selected)),
        table => ("Snapshots", table),
    };
    let details = screen.details();
    let detail_rows = details.as_ref().map_or(0, |table| table.rows.len());
    let mut findings =
        Vec::from_iter(problems(screen).iter().flat_map(|line| wrap(line, area.width)));
    let scroll = screen.scroll.min((findings.len() + detail_rows).saturating_sub(1));
    let first_row = scroll.saturating_sub(findings.len());
    findings.drain(..scroll - first_row);
    let traffic = tables::traffic(report);
    let table_height = |rows: usize| if rows == 0 { 0 } else { rows + TABLE_CHROME };
    let needs = Needs {
        banner: banner.len(),
        sources: report.sources.len() + TABLE_CHROME,
        findings: findings.len(),
        backlog: table_height(backlog.rows.len()),
        details: table_height(detail_rows - first_row),
        clusters: table_height(traffic.rows.len()),
        shards: table_height(report.shards.len()),
        has_gateway: report.has_gateway(),
    };
    let areas = needs.arrange(area);
    let mut selection = TableState::new().with_selected(screen.selected);
    let table = grid("Sources", &tables::sources(report, &report.sources), 0, usize::MAX);
    frame.render_stateful_widget(table, areas.sources, &mut selection);
    frame.render_widget(grid(backlog_title, &backlog, 0, usize::MAX), areas.backlog);
    if let Some(source) = screen.source() {
        draw_plots(frame, areas.plots, screen, source);
        if let Some(table) = details {
            let title = format!("{}: from row {} of {detail_rows}", source.key, first_row + 1);
            let table = grid(&title, &table, first_row, areas.details.height.into());
            frame.render_widget(table, areas.details);
        }
    }
    let keys = match findings.len().saturating_sub(areas.findings.height.into()) {
        0 => Line::styled(KEYS, Style::new().dim()),
        more => Line::styled(format!("PgDn shows {more} more lines   q quit"), Style::new().bold()),
    };
    frame.render_widget(Paragraph::new(findings), areas.findings);
    frame.render_widget(grid("Clusters", &traffic, 0, usize::MAX), areas.clusters);
    frame.render_widget(grid("Shards", &tables::shards(report), 0, usize::MAX), areas.shards);
    frame.render_widget(keys, areas.keys);
    if stale.is_some() {
        frame.buffer_mut().set_style(area, Style::new().fg(Color::DarkGray));
    }
    frame.render_widget(Paragraph::new(banner), areas.banner);
    scroll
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
    for problem in tables::daemon_problems(&screen.report).chain(own) {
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

fn draw_plots(frame: &mut Frame<'_>, area: Rect, screen: &Screen, source: &Source) {
    let Some(history) = screen.history() else {
        return frame.render_widget(section("Rate and lag: no history yet"), area);
    };
    let halves = [Constraint::Fill(1); 2];
    let [first, second] = match area.height >= HEIGHT_FOR_STACKED_PLOTS {
        true => Layout::vertical(halves).areas(area),
        false => Layout::horizontal(halves).spacing(1).areas(area),
    };
    let step = history.step_seconds.max(1);
    let most_points = if screen.is_zoomed { (ZOOMED_SECONDS / step) as usize } else { usize::MAX };
    let mut plot = |area: Rect,
                    name: &str,
                    points: &[Option<u64>],
                    show: &dyn Fn(u64) -> String| {
        let points = &points[points.len().saturating_sub(most_points)..];
        let peak = points.iter().flatten().max().map_or("unknown".to_owned(), |peak| show(*peak));
        let covered = span(Duration::from_secs(u64::from(step) * points.len() as u64));
        let title = format!("{name}, last {covered}, peak {peak}");
        let plot = Sparkline::default().block(section(&title)).data(columns(points, area.width));
        frame.render_widget(plot.absent_value_symbol(" ").style(Style::new().cyan()), area);
    };
    let rates = history.messages_per_second.iter().map(|rate| rate.map(|rate| rate.ceil() as u64));
    let unit = Lag::of(&screen.report, source).unit.unwrap_or(Unit::Messages);
    plot(first, "Rate", &Vec::from_iter(rates), &|peak| tables::rate(peak as f64));
    plot(second, "Lag", &history.lag, &|peak| unit.show(peak));
}

/// Spreads the points over `width` columns. A column shows the largest of its points.
fn columns(points: &[Option<u64>], width: u16) -> Vec<Option<u64>> {
    let width = usize::from(width);
    let largest = |column: usize| {
        let start = column * points.len() / width;
        let end = ((column + 1) * points.len() / width).max(start + 1);
        points.get(start..end)?.iter().flatten().copied().max()
    };
    (0..width).map(largest).collect()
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

/// A destination is never green, because one that is `ready` with a `closed` breaker can still hold
/// up its source.
fn color(state: &str) -> Color {
    match state.split(' ').next().unwrap_or_default() {
        "Running" | "live" => Color::Green,
        "ready" | "closed" => Color::Reset,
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
        let history = json!({
            "key": "orders", "step_seconds": 5,
            "messages_per_second": vec![1234.5; 720], "lag": vec![1200; 720],
        });
        let history = serde_json::from_value(history).unwrap();
        StatusUpdate { report: report([orders, shop]), destinations: Some(destinations), history }
    }

    fn screen() -> Screen {
        let mut screen = Screen::new("unix:/run/t".into(), update().report);
        (1..=3).for_each(|at| screen.handle_update(Duration::from_secs(at), Ok(update())));
        screen
    }

    fn drawn(screen: &Screen, second: u64, (width, height): (u16, u16)) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| _ = draw(frame, screen, Duration::from_secs(second))).unwrap();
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
        let row = "orders iggy Running 1,235 msg/s 1,200 msg";
        let name = r"\u{1b}[2J\u{202e}\n 0";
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
    fn stale_figures_are_marked() {
        let mut screen = screen();
        assert!(!drawn(&screen, 4, (100, 30)).contains("STALE"));
        assert_shows(&screen, 9, &["STALE, 6s old: the daemon does not answer"]);
        screen.handle_update(Duration::from_secs(4), Err(Error::Unreachable("refused".into())));
        assert_shows(&screen, 4, &["STALE, 1s old: refused"]);
        screen.handle_update(Duration::from_secs(6), Ok(update()));
        assert!(!drawn(&screen, 6, (100, 30)).contains("STALE"));
    }

    #[test]
    fn the_plots_are_full_after_one_update_and_fill_a_large_terminal() {
        let mut screen = Screen::new("unix:/run/t".into(), report([]));
        let report = report([mirror(&[Some(40)], Some(1))]);
        screen.handle_update(Duration::ZERO, Ok(StatusUpdate { report, ..update() }));
        let text = drawn(&screen, 0, (120, 40));
        assert!(text.contains("Rate, last 1h 0m, peak 1,235 msg/s"), "{text}");
        assert!(text.matches('█').count() >= 120 * 24, "{text}");
        screen.handle_key(KeyCode::Char('z'));
        assert_shows(&screen, 0, &["Lag, last 5m 0s, peak 1,200 msg"]);
        assert_eq!(columns(&[Some(1), None], 4), [Some(1), Some(1), None, None]);
        assert_eq!(columns(&[Some(1), Some(9), None, Some(2)], 2), [Some(9), Some(2)]);
        assert_eq!(columns(&[], 2), [None, None]);
    }

    #[test]
    fn a_small_terminal_shows_all_advice_or_scrolls_to_it() {
        let advising = |words: usize| {
            let mut orders = mirror(&[Some(40); 30], Some(1));
            set(&mut orders, "Error", "diverged");
            orders["detail"] = format!("{}end", "word ".repeat(words)).into();
            Screen::new("unix:/run/t".into(), report([orders]))
        };
        let text = drawn(&advising(200), 0, (80, 24));
        assert!(text.matches("word").count() == 200 && text.contains("fix diverged"), "{text}");
        let mut screen = advising(300);
        let text = drawn(&screen, 0, (80, 24));
        assert!(text.contains("more lines") && !text.contains("fix diverged"), "{text}");
        screen.handle_key(KeyCode::PageDown);
        assert!(drawn(&screen, 0, (80, 24)).contains("fix diverged"));
    }

    #[test]
    fn any_size_and_any_number_of_sources_can_be_drawn() {
        let mut full = screen();
        let mut empty = screen();
        full.handle_key(KeyCode::Down);
        empty.handle_update(
            Duration::ZERO,
            Ok(StatusUpdate { report: report([]), destinations: None, history: None }),
        );
        empty.handle_key(KeyCode::Down);
        for size in [(0, 0), (1, 1), (2, 30), (7, 3), (200, 1), (30, 18)] {
            for screen in [&screen(), &full, &empty] {
                assert_eq!(drawn(screen, 99, size).starts_with('S'), size.0 > 0, "{size:?}");
            }
        }
    }
}
