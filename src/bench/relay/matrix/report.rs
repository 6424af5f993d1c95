//! The report of the matrix: every ratio beside its target, as a Markdown table and as JSON.

use serde_json::{Value, json};

use super::rows::{Network, Row, RowPeer};
use crate::bench::figures::{Spread, or_dash, rounded};
use crate::bench::relay::figures::{Column, Figures};

/// The JSON name and the heading of each ratio.
const RATIOS: [(&str, &str); 3] = [
    ("rate_over_peer", "rate ÷ peer's"),
    ("peer_cpu_over_ours", "peer's CPU ÷ ours"),
    ("cpu_over_peer", "our CPU ÷ peer's"),
];

/// A row and its runs.
pub struct Measured {
    pub row: Row,
    /// Messages of each run.
    pub messages: u64,
    pub figures: Figures,
    /// The conditions of the row's link.
    pub link: Option<Value>,
}

#[derive(Clone, Copy)]
enum Target {
    AtLeast(f64),
    AtMost(f64),
}

/// The ratio of two medians.
#[derive(Clone, Copy)]
struct Ratio {
    value: f64,
    target: Option<Target>,
}

impl Ratio {
    fn is_missed(self) -> bool {
        self.target.is_some_and(|target| match target {
            Target::AtLeast(least) => self.value < least,
            Target::AtMost(most) => self.value > most,
        })
    }

    /// A table cell; a miss is bold.
    fn cell(self) -> String {
        let mark = if self.is_missed() { "**" } else { "" };
        let target = match self.target {
            Some(Target::AtLeast(least)) => format!(" (≥ {least})"),
            Some(Target::AtMost(most)) => format!(" (≤ {most})"),
            None => String::new(),
        };
        format!("{mark}{:.2}{mark}{target}", self.value)
    }

    fn json(self) -> Value {
        let (value, met) = (self.value, !self.is_missed());
        match self.target {
            Some(Target::AtLeast(least)) => {
                json!({ "value": value, "at_least": least, "met": met })
            }
            Some(Target::AtMost(most)) => json!({ "value": value, "at_most": most, "met": met }),
            None => json!({ "value": value }),
        }
    }
}

impl Measured {
    /// Our figure and the peer's.
    fn both(&self, of: fn(&Figures, Column) -> Spread) -> [Spread; 2] {
        [Column::Ours, Column::Peer].map(|column| of(&self.figures, column))
    }

    /// In the order of [`RATIOS`]. The CPU ratio is in the direction of its target.
    fn ratios(&self) -> [Option<Ratio>; 3] {
        let ratio = |[over, under]: [Spread; 2], target| {
            Some(Ratio { value: rounded(over.ratio(under)), target })
        };
        let rates = self.both(Figures::megabytes_per_second);
        let [ours, theirs] = self.both(Figures::cpu_per_gb);
        match self.row.peer {
            RowPeer::Sdk { rate, cpu } => [
                ratio(rates, Some(Target::AtLeast(rate))),
                cpu.and_then(|cpu| ratio([theirs, ours], Some(Target::AtLeast(cpu)))),
                None,
            ],
            RowPeer::Copy { cpu } | RowPeer::OneShard { cpu } => {
                [ratio(rates, None), None, ratio([ours, theirs], Some(Target::AtMost(cpu)))]
            }
        }
    }

    fn line(&self) -> String {
        let pair = |digits: usize, [ours, theirs]: [Spread; 2]| {
            format!("{:.digits$} and {:.digits$}", ours.median, theirs.median)
        };
        let ratios = self.ratios().map(|ratio| or_dash(ratio.map(Ratio::cell))).join(" | ");
        let rates = pair(0, self.both(Figures::megabytes_per_second));
        let cpu = pair(2, self.both(Figures::cpu_per_gb));
        format!("| {} | {} | {ratios} | {rates} | {cpu} |", self.row.work(), self.row.peer.name())
    }

    pub fn json(&self) -> Value {
        let Measured { row, messages, figures, link } = self;
        let mut ratios = json!({});
        for ((name, _), ratio) in RATIOS.into_iter().zip(self.ratios()) {
            ratios[name] = ratio.map(Ratio::json).into();
        }
        json!({
            "work": row.work(),
            "against": row.peer.name(),
            "size": row.size,
            "partitions": row.partitions,
            "round_trip_ms": row.round_trip_millis(),
            "link": link,
            "tls": row.network == Network::Tls,
            "servers": if row.network == Network::Real { "real" } else { "loopback" },
            "messages": messages,
            "ours": figures.side_json(Column::Ours),
            "peer": figures.side_json(Column::Peer),
            "ratio": ratios,
        })
    }
}

/// The number of ratios that miss their target.
pub fn missed(all: &[Measured]) -> usize {
    all.iter().flat_map(Measured::ratios).flatten().filter(|ratio| ratio.is_missed()).count()
}

/// The Markdown table.
pub fn table(all: &[Measured]) -> String {
    let ratios = RATIOS.map(|(_, heading)| heading).join(" | ");
    let head = format!(
        "| work | peer | {ratios} | MB/s, ours and peer's | CPU s/GB, ours and peer's |\n\
         |---|---|---|---|---|---|---|"
    );
    std::iter::once(head).chain(all.iter().map(Measured::line)).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::relay::figures::Run;
    use crate::bench::relay::link::Far;

    /// Builds a row from runs of a million messages, given as (elapsed ms, CPU ms).
    fn measured(peer: RowPeer, ours: &[(u64, u64)], theirs: &[(u64, u64)]) -> Measured {
        let (messages, mut figures) = (1_000_000, Figures::new(1_000, Some(peer.name())));
        for (column, runs) in [(Column::Ours, ours), (Column::Peer, theirs)] {
            for &(elapsed, cpu) in runs {
                let [elapsed, cpu] = [elapsed, cpu].map(Duration::from_millis);
                let (counted, sends, peak_memory) = (messages, 1, 0);
                figures.add(column, Run { counted, elapsed, messages, sends, cpu, peak_memory });
            }
        }
        let row =
            Row { size: 1_000, partitions: 2, network: Network::link(5, 0.01, Far::Up), peer };
        Measured { row, messages, figures, link: None }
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
