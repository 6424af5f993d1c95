//! Groups the flags of the benchmarks that have many under headings.
//!
//! If the values of one flag have help of their own, clap gives every flag of the command three or
//! more lines. Such a flag therefore sets `hide_possible_values`, and names its values itself.

use clap::Command;

const GROUPED_BENCHMARKS: [&str; 3] = ["relay", "live", "restart"];

/// Each heading with its flags, in the order of the help. A benchmark has only some of them.
const GROUPS: &[(&str, &[&str])] = &[
    ("Runs", &["runs", "messages", "duration", "seconds", "latency", "matrix", "json"]),
    ("Payloads", &["size", "sizes", "events", "payloads"]),
    ("Traffic", &["topics", "partitions", "record", "sends", "rate", "busy"]),
    ("Mirror", &["shards", "verify", "max-batch-bytes", "route-topics", "gateway"]),
    ("Comparison", &["peer", "baseline-version", "baseline-topics"]),
    (
        "Servers",
        &[
            "server-version",
            "round-trip",
            "up",
            "down",
            "tls",
            "accept-risk",
            "config",
            "from",
            "to",
        ],
    ),
    (
        "Emulated link",
        &[
            "link-round-trip",
            "link-rate",
            "link-loss",
            "link-jitter",
            "link-queue",
            "link-downloads",
            "link-far",
            "link-congestion",
            "no-link",
        ],
    ),
];

/// Arranges the help of the subcommands of `tidegate bench`.
pub(crate) fn group_flags(bench: Command) -> Command {
    bench.mut_subcommands(|benchmark| match GROUPED_BENCHMARKS.contains(&benchmark.get_name()) {
        true => with_headings(benchmark),
        false => benchmark,
    })
}

fn with_headings(mut benchmark: Command) -> Command {
    for (heading, flags) in GROUPS {
        for (position, flag) in flags.iter().enumerate() {
            let found = benchmark.get_arguments().find(|arg| arg.get_long() == Some(*flag));
            let Some(id) = found.map(|arg| arg.get_id().clone()) else { continue };
            // This also moves the flag to the end, which puts the headings in order.
            benchmark =
                benchmark.mut_arg(id, |arg| arg.help_heading(*heading).display_order(position));
        }
    }
    benchmark
}

#[cfg(test)]
mod tests {
    use clap::Subcommand;

    use super::*;
    use crate::bench::Benchmark;

    #[test]
    fn every_flag_has_a_heading() {
        let bench = group_flags(Benchmark::augment_subcommands(Command::new("bench")));
        for name in GROUPED_BENCHMARKS {
            for arg in bench.find_subcommand(name).expect(name).get_arguments() {
                assert!(arg.get_help_heading().is_some(), "add {} to GROUPS", arg.get_id());
            }
        }
    }
}
