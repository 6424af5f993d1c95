//! Formats the result of `bench relay --matrix` as a Markdown table and as JSON. Each measured
//! ratio between the daemon and its baseline is shown next to its target.

use serde_json::{Value, json};

use super::rows::{MatrixRow, Network, RowPeer};
use crate::bench::figures::{Spread, or_dash, rounded};
use crate::bench::relay::figures::{RelayFigures, ReportColumn};
use crate::bench::relay::link::Path;
use crate::bench::relay::payloads::MESSAGE_HEADER;

/// The JSON name and the heading of each ratio.
const RATIOS: [(&str, &str); 3] = [
    ("rate_over_peer", "rate ÷ peer's"),
    ("peer_cpu_over_ours", "peer's CPU ÷ ours"),
    ("cpu_over_peer", "our CPU ÷ peer's"),
];

/// The same for our use of a link with a rate.
const LINK_RATIOS: [(&str, &str); 3] = [
    ("share_of_link", "rate ÷ link's"),
    ("link_bytes_over_stored", "bytes on the link ÷ stored"),
    ("neighbour_over_idle", "neighbour's round trip ÷ idle"),
];

/// A mirror fills its equal share of a limited link, sends little twice, and at most doubles a
/// neighbour's round trip. The last target does not apply beside a download, which fills the
/// queue.
fn link_targets(path: Path) -> [Option<RatioTarget>; 3] {
    [
        Some(RatioTarget::AtLeast(0.9 / f64::from(1 + path.downloads))),
        Some(RatioTarget::AtMost(1.12)),
        (path.downloads == 0).then_some(RatioTarget::AtMost(2.0)),
    ]
}

/// A row and its runs.
pub struct MeasuredRow {
    pub row: MatrixRow,
    /// The servers were those of `--up` and `--down`.
    pub is_real: bool,
    /// Messages of each run.
    pub messages: u64,
    pub figures: RelayFigures,
    /// The conditions of the row's link.
    pub link: Option<Value>,
    /// What the payloads are, unless one is repeated.
    pub payloads: Option<Value>,
}

#[derive(Clone, Copy)]
enum RatioTarget {
    AtLeast(f64),
    AtMost(f64),
}

/// The ratio of two medians.
#[derive(Clone, Copy)]
struct Ratio {
    value: f64,
    target: Option<RatioTarget>,
}

impl Ratio {
    fn is_missed(self) -> bool {
        self.target.is_some_and(|target| match target {
            RatioTarget::AtLeast(least) => self.value < least,
            RatioTarget::AtMost(most) => self.value > most,
        })
    }

    /// A table cell; a miss is bold.
    fn cell(self) -> String {
        let mark = if self.is_missed() { "**" } else { "" };
        let target = match self.target {
            Some(RatioTarget::AtLeast(least)) => format!(" (≥ {least})"),
            Some(RatioTarget::AtMost(most)) => format!(" (≤ {most})"),
            None => String::new(),
        };
        format!("{mark}{:.2}{mark}{target}", self.value)
    }

    fn json(self) -> Value {
        let value = self.value;
        let met = !self.is_missed();
        match self.target {
            Some(RatioTarget::AtLeast(least)) => {
                json!({ "value": value, "at_least": least, "met": met })
            }
            Some(RatioTarget::AtMost(most)) => {
                json!({ "value": value, "at_most": most, "met": met })
            }
            None => json!({ "value": value }),
        }
    }
}

impl MeasuredRow {
    /// Our figure and the peer's.
    fn both(&self, of: fn(&RelayFigures, ReportColumn) -> Spread) -> [Spread; 2] {
        [ReportColumn::Ours, ReportColumn::Peer].map(|column| of(&self.figures, column))
    }

    /// In the order of [`RATIOS`]. The CPU ratio is in the direction of its target.
    fn ratios(&self) -> [Option<Ratio>; 3] {
        let ratio = |[over, under]: [Spread; 2], target| {
            Some(Ratio { value: rounded(over.ratio(under)), target })
        };
        let rates = self.both(RelayFigures::megabytes_per_second);
        let [ours, theirs] = self.both(RelayFigures::cpu_per_gb);
        match self.row.peer {
            RowPeer::Sdk { rate, cpu } => [
                ratio(rates, Some(RatioTarget::AtLeast(rate))),
                cpu.and_then(|cpu| ratio([theirs, ours], Some(RatioTarget::AtLeast(cpu)))),
                None,
            ],
            RowPeer::SdkOnLimitedLink => [ratio(rates, None), None, None],
            RowPeer::NoGateway { rate } => {
                [ratio(rates, Some(RatioTarget::AtLeast(rate))), None, None]
            }
            RowPeer::Copy { cpu } | RowPeer::OneShard { cpu } => {
                [ratio(rates, None), None, ratio([ours, theirs], Some(RatioTarget::AtMost(cpu)))]
            }
        }
    }

    /// In the order of [`LINK_RATIOS`]. `None` unless the row has a link with a rate.
    fn link_ratios(&self) -> Option<[Ratio; 3]> {
        let path = self.row.path()?;
        let figures = &self.figures;
        let size = f64::from(self.row.size);
        let stored = f64::from(self.row.size + MESSAGE_HEADER);
        let messages_per_second =
            figures.megabytes_per_second(ReportColumn::Ours).median * 1e6 / size;
        // On average, each of the two directions adds half of the jitter.
        let idle_millis = (path.round_trip_millis + path.jitter_millis) as f64;
        let values = [
            messages_per_second * stored / path.payload_rate()?,
            figures.link_bytes_per_message(ReportColumn::Ours)?.median / stored,
            figures.neighbour_millis(ReportColumn::Ours)?.median / idle_millis,
        ];
        let has_targets = matches!(self.row.peer, RowPeer::SdkOnLimitedLink);
        Some(std::array::from_fn(|at| Ratio {
            value: rounded(values[at]),
            target: link_targets(path)[at].filter(|_| has_targets),
        }))
    }

    /// The row's line in the table of limited links.
    fn link_line(&self) -> Option<String> {
        let ratios = self.link_ratios()?.map(Ratio::cell).join(" | ");
        let pair = |of: fn(&RelayFigures, ReportColumn) -> Option<Spread>| {
            let [ours, theirs] =
                [ReportColumn::Ours, ReportColumn::Peer].map(|side| of(&self.figures, side));
            Some(format!("{:.0} and {:.0}", ours?.median, theirs?.median))
        };
        let bytes = pair(RelayFigures::link_bytes_per_message)?;
        let neighbour = pair(RelayFigures::neighbour_millis)?;
        let downloads = or_dash(pair(RelayFigures::download_percent));
        let work = self.row.work();
        let peer = self.row.peer.name();
        Some(format!("| {work} | {peer} | {ratios} | {bytes} | {neighbour} | {downloads} |"))
    }

    fn line(&self) -> String {
        let pair = |digits: usize, [ours, theirs]: [Spread; 2]| {
            format!("{:.digits$} and {:.digits$}", ours.median, theirs.median)
        };
        let ratios = self.ratios().map(|ratio| or_dash(ratio.map(Ratio::cell))).join(" | ");
        let rates = pair(0, self.both(RelayFigures::megabytes_per_second));
        let cpu = pair(2, self.both(RelayFigures::cpu_per_gb));
        format!("| {} | {} | {ratios} | {rates} | {cpu} |", self.row.work(), self.row.peer.name())
    }

    pub fn json(&self) -> Value {
        let MeasuredRow { row, is_real, messages, figures, link, payloads } = self;
        let mut ratios = json!({});
        for ((name, _), ratio) in RATIOS.into_iter().zip(self.ratios()) {
            ratios[name] = ratio.map(Ratio::json).into();
        }
        for ((name, _), ratio) in
            LINK_RATIOS.into_iter().zip(self.link_ratios().into_iter().flatten())
        {
            ratios[name] = ratio.json();
        }
        json!({
            "work": row.work(),
            "against": row.peer.name(),
            "size": row.size,
            "payloads": payloads,
            "partitions": row.partitions,
            "round_trip_ms": row.round_trip_millis(),
            "link": link,
            "tls": row.network == Network::Tls,
            "servers": if *is_real { "real" } else { "loopback" },
            "messages": messages,
            "ours": figures.side_json(ReportColumn::Ours),
            "peer": figures.side_json(ReportColumn::Peer),
            "ratio": ratios,
        })
    }
}

/// The number of ratios that miss their target.
pub fn missed(all: &[MeasuredRow]) -> usize {
    let of_links = all.iter().filter_map(MeasuredRow::link_ratios).flatten();
    let ratios = all.iter().flat_map(MeasuredRow::ratios).flatten().chain(of_links);
    ratios.filter(|ratio| ratio.is_missed()).count()
}

/// The Markdown table, and after it one for the links with a rate.
pub fn table(all: &[MeasuredRow]) -> String {
    let ratios = RATIOS.map(|(_, heading)| heading).join(" | ");
    let head = format!(
        "| work | peer | {ratios} | MB/s, ours and peer's | CPU s/GB, ours and peer's |\n\
         |---|---|---|---|---|---|---|"
    );
    let mut lines: Vec<String> =
        std::iter::once(head).chain(all.iter().map(MeasuredRow::line)).collect();
    let limited: Vec<String> = all.iter().filter_map(MeasuredRow::link_line).collect();
    if !limited.is_empty() {
        let ratios = LINK_RATIOS.map(|(_, heading)| heading).join(" | ");
        lines.push(format!(
            "\n| work | peer | {ratios} | bytes on the link per message, ours and peer's | \
             neighbour's round trip in ms, beside us and the peer | \
             downloads' share in %, beside us and the peer |\n|---|---|---|---|---|---|---|---|"
        ));
        lines.extend(limited);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::rows::{ROWS, RowContent};
    use super::*;
    use crate::bench::relay::figures::RelayRun;
    use crate::bench::relay::link::{Far, LinkUse};

    /// Builds a row from runs of a million messages, given as (elapsed ms, CPU ms).
    fn measured(peer: RowPeer, ours: &[(u64, u64)], theirs: &[(u64, u64)]) -> MeasuredRow {
        let messages = 1_000_000;
        let mut figures = RelayFigures::new(1_000, Some(peer.name()));
        for (column, runs) in [(ReportColumn::Ours, ours), (ReportColumn::Peer, theirs)] {
            for &(elapsed, cpu) in runs {
                let [elapsed, cpu] = [elapsed, cpu].map(Duration::from_millis);
                let counted = messages;
                let sends = 1;
                let peak_memory = 0;
                figures.add(
                    column,
                    RelayRun {
                        counted,
                        elapsed,
                        phases: None,
                        messages,
                        sends,
                        cpu,
                        peak_memory,
                        link: None,
                    },
                );
            }
        }
        let row = MatrixRow {
            size: 1_000,
            content: RowContent::Repeated,
            partitions: 2,
            network: Network::link(5, 0.01, Far::Up),
            peer,
        };
        MeasuredRow { row, is_real: false, messages, figures, link: None, payloads: None }
    }

    /// Builds the first row that has a limited link with this many downloads.
    fn limited(downloads: u32) -> MeasuredRow {
        let is_limited = |row: &MatrixRow| matches!(row.peer, RowPeer::SdkOnLimitedLink);
        let mut rows = ROWS.into_iter().filter(is_limited);
        let row = rows.find(|row| row.path().unwrap().downloads == downloads).unwrap();
        let row = MatrixRow { size: 91, ..row };
        let mut figures = RelayFigures::new(row.size, Some("sdk"));
        for (column, bytes, millis, percent) in
            [(ReportColumn::Ours, 207, 100.0, 40.0), (ReportColumn::Peer, 144, 149.0, 25.0)]
        {
            let neighbour_millis = Some(millis);
            let download_percent = (downloads > 0).then_some(percent);
            let link = Some(LinkUse { bytes: bytes * 80_000, neighbour_millis, download_percent });
            let elapsed = Duration::from_secs(1);
            let cpu = Duration::from_secs(1);
            let counted = 80_000;
            let messages = 80_000;
            let sends = 1;
            let peak_memory = 0;
            figures.add(
                column,
                RelayRun {
                    counted,
                    elapsed,
                    phases: None,
                    messages,
                    sends,
                    cpu,
                    peak_memory,
                    link,
                },
            );
        }
        MeasuredRow { row, is_real: false, messages: 80_000, figures, link: None, payloads: None }
    }

    #[test]
    fn beside_a_download_the_target_is_half_of_the_link_and_its_share_is_shown() {
        let all = [limited(1)];
        let cells = "(≥ 0.45) | **1.49** (≤ 1.12) | 1.67 | 207 and 144 | 100 and 149 | 40 and 25 |";
        assert!(table(&all).ends_with(cells), "{}", table(&all));
        assert_eq!(all[0].json()["peer"]["download_share_percent"], 25.0);
    }

    #[test]
    fn a_limited_link_has_targets_for_its_share_its_bytes_and_its_neighbour() {
        let all = [limited(0)];
        let cells = "0.92 (≥ 0.9) | **1.49** (≤ 1.12) | 1.25 (≤ 2) | 207 and 144 | 100 and 149 |";
        assert!(table(&all).ends_with(&format!("{cells} - |")), "{}", table(&all));
        assert_eq!(missed(&all), 1);
        assert_eq!(all[0].json()["ratio"]["link_bytes_over_stored"]["met"], false);
    }

    #[test]
    fn a_ratio_of_medians_is_bold_if_it_misses_its_target() {
        let ours = [(1_000, 500), (9_000, 9_000), (500, 100)];
        let all = [
            measured(RowPeer::Sdk { rate: 2.0, cpu: Some(2.0) }, &ours, &[(2_000, 900)]),
            measured(RowPeer::Copy { cpu: 1.2 }, &ours, &[(800, 400)]),
            measured(RowPeer::OneShard { cpu: 1.25 }, &ours, &[(2_000, 400)]),
        ];
        let table = table(&all);
        let cells = |line: &str| line.split(" | ").skip(1).collect::<Vec<_>>().join("; ");
        assert_eq!(
            table.lines().skip(2).map(cells).collect::<Vec<_>>(),
            [
                "sdk; 2.00 (≥ 2); **1.80** (≥ 2); -; 1000 and 500; 0.50 and 0.90 |",
                "copy; 0.80; -; **1.25** (≤ 1.2); 1000 and 1250; 0.50 and 0.40 |",
                "1 shard; 2.00; -; 1.25 (≤ 1.25); 1000 and 500; 0.50 and 0.40 |",
            ]
        );
        assert!(table.lines().all(|line| line.matches('|').count() == 8), "{table}");
        assert_eq!(missed(&all), 2);
        let expected = json!({
            "rate_over_peer": { "value": 2.0, "at_least": 2.0, "met": true },
            "peer_cpu_over_ours": { "value": 1.8, "at_least": 2.0, "met": false },
            "cpu_over_peer": null,
        });
        assert_eq!(all[0].json()["ratio"], expected);
        assert_eq!(all[0].json()["work"], "1,000 B, upstream at 5 ms, 0.01 % loss, 2 partitions");
    }
}
