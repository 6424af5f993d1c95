//! The arguments of `tidegate bench relay`, and the rules for which of them go together.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};

use super::figures::ReportColumn;
use super::link::LinkOptions;
use super::matrix::MatrixRows;
use super::payloads::PayloadOptions;
use super::real::ClusterOptions;
use super::routing::RoutingOptions;
use super::{Brokers, Copier, CopierKind, Overrides, RUNS_WORTH, Setting};
use crate::bench::client::{RiskOption, ServerLogin};
use crate::bench::{flags, progress};
use crate::loopback::ServerVersion;

/// The limit on the partitions of all topics together.
pub(super) const MAX_PARTITIONS: u32 = 16_384;
/// The limit on the messages of a latency run, whose times a built-in broker keeps.
const MAX_TIMED_MESSAGES: u64 = 1 << 20;

/// Arguments of `tidegate bench relay`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The two sides alternate, and all figures are medians of the runs. docs/reference/bench.md defines
the figures, and has the limits of the flags and the defaults that depend on other flags.")]
pub(crate) struct RelayArgs {
    /// Payload bytes per message
    #[arg(long, value_name = "BYTES", default_value_t = 1_000,
          value_parser = flags::bytes::<u32>(0..=10_000_000))]
    pub size: u32,
    /// Messages per upstream record
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub record: u32,
    /// Partitions of the topic
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub partitions: u32,
    /// Shards of the mirror and threads of the peer
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub shards: u16,
    /// Seconds per run, instead of a number of messages
    #[arg(long, value_name = "SECONDS", conflicts_with = "messages",
          value_parser = flags::seconds(1..=3_600))]
    pub duration: Option<u64>,
    /// Messages per run; by default up to 2 GB or 4 million
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// Verify the checksum of every message: on or off
    #[arg(long, value_enum, ignore_case = true, default_value_t = Switch::On,
          hide_possible_values = true)]
    pub verify: Switch,
    /// max_batch_bytes of the source; by default it is not set
    #[arg(long, value_name = "BYTES", default_value_t = 8 << 20, hide_default_value = true,
          value_parser = flags::bytes::<u64>(4_096..=60 << 20))]
    pub max_batch_bytes: u64,
    /// A real server to read from: `[user:password@]host:port`
    #[arg(long, value_name = "SERVER", requires = "down")]
    pub up: Option<ServerLogin>,
    /// A real server to write to
    #[arg(long, value_name = "SERVER", requires = "up")]
    pub down: Option<ServerLogin>,
    #[command(flatten)]
    pub risk: RiskOption,
    /// Delay each reply of the built-in brokers; --link-round-trip emulates a real distance
    #[arg(long, value_name = "MS", default_value_t = 0, conflicts_with = "up",
          value_parser = flags::millis(0..=10_000))]
    pub round_trip: u64,
    /// sdk (the official client in a loop), copy (a mirror's polls and sends without reading the
    /// records) or none
    #[arg(long, value_enum, ignore_case = true, default_value_t = Peer::Copy,
          hide_possible_values = true)]
    pub peer: Peer,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Length of the latency run; 0 skips it
    #[arg(long, value_name = "SECONDS", default_value_t = 5,
          value_parser = flags::seconds(0..=90))]
    pub latency: u64,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub clusters: ClusterOptions,
    /// Spread the messages over this many topics
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4_000))]
    pub topics: Option<u32>,
    /// Messages a second for writing a real server's backlog, or else for the latency run. The
    /// mirror is not limited
    #[arg(long, value_name = "N", conflicts_with = "duration",
          value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,
    #[command(flatten)]
    pub brokers: Brokers,
    /// Compare with tidegate on built-in brokers of 0.9 or 0.10
    #[arg(long, value_name = "VERSION", value_enum, hide_possible_values = true,
          conflicts_with_all = ["peer", "up", "config_file"])]
    pub baseline_version: Option<ServerVersion>,
    /// Encrypt every connection
    #[arg(long, conflicts_with = "config_file")]
    pub tls: bool,
    #[command(flatten)]
    pub link: LinkOptions,
    #[command(flatten)]
    pub payloads: PayloadOptions,
    #[command(flatten)]
    pub routing: RoutingOptions,
    /// Send the traffic through a gateway beside the far server
    #[arg(long, requires = "link_round_trip",
          conflicts_with_all = ["tls", "matrix", "baseline_version", "round_trip"])]
    pub gateway: bool,
    /// Compare default settings with both peers in a table, which takes minutes: all (without a
    /// value), local, distant or essential
    #[arg(long, value_name = "ROWS", value_enum, ignore_case = true, num_args = 0..=1,
          hide_possible_values = true,
          default_missing_value = "all", group = "linked", conflicts_with_all = [
        "size", "record", "partitions", "shards", "duration", "verify", "max_batch_bytes",
        "round_trip", "peer", "latency", "server_version", "baseline_version", "tls",
        "link_round_trip", "link_loss", "link_far", "link_rate", "link_jitter", "link_queue",
        "link_downloads", "config_file", "topics", "rate",
    ])]
    pub matrix: Option<MatrixRows>,
    /// The command line has no `--shards`.
    #[arg(skip)]
    pub omits_shards: bool,
    /// The command line has no `--max-batch-bytes`.
    #[arg(skip)]
    pub omits_batch_bytes: bool,
    /// The command line has no `--peer`.
    #[arg(skip)]
    pub omits_peer: bool,
}

impl RelayArgs {
    /// Notes which flags with a default were left out of the command line.
    pub fn with_omissions(self, matches: &ArgMatches) -> RelayArgs {
        let omits = |id| matches.value_source(id) != Some(ValueSource::CommandLine);
        RelayArgs {
            omits_shards: omits("shards"),
            omits_batch_bytes: omits("max_batch_bytes"),
            omits_peer: omits("peer"),
            ..self
        }
    }

    /// The keys that the command line sets. Without --config, several partitions get a stated
    /// number of shards, so that the peer has as many threads.
    pub(super) fn overrides(&self, setting: &Setting) -> Overrides {
        let is_wide = setting.shape.partitions > 1 || self.topics > Some(1);
        let shards = (!self.omits_shards || (is_wide && !self.clusters.has_file()))
            .then_some(setting.shards);
        let sizes =
            if self.omits_batch_bytes { Overrides::default() } else { Overrides::all(setting) };
        Overrides { shards, route_topics: self.routing.route_topics, ..sizes }
    }

    /// Says which limit the arguments exceed together.
    pub(super) fn check(&self) -> Result<(), String> {
        let partitions = self.topics.unwrap_or(1) * self.partitions;
        let is_configured = self.clusters.has_file();
        let timed = u64::from(self.rate.unwrap_or(0)) * (self.latency + 1);
        let has_latency_run = self.latency > 0 && !is_configured && self.up.is_none();
        if partitions > MAX_PARTITIONS {
            Err(too_many_partitions(partitions))
        } else if is_configured && self.duration.is_some() {
            Err("--duration would write to your clusters without a limit; use --messages".into())
        } else if is_configured && self.round_trip > 0 {
            Err("--round-trip delays the built-in brokers; leave it out with --config".into())
        } else if has_latency_run && timed > MAX_TIMED_MESSAGES {
            Err(format!(
                "the latency run would have {timed} messages, expected at most \
                 {MAX_TIMED_MESSAGES}; lower --rate or --latency"
            ))
        } else {
            Ok(())
        }
    }

    /// The other side, or why these arguments do not go together.
    pub(super) fn peer(&self) -> Result<Option<Copier>, String> {
        let peer = |who, brokers| Ok(Some(Copier { who, column: ReportColumn::Peer, brokers }));
        let version = self.brokers.server_version;
        let is_newer = version != ServerVersion::V0_9;
        if let Some(server_version) = self.baseline_version {
            return peer(CopierKind::Ours, Brokers { server_version });
        }
        let is_own_peer = self.gateway || self.routing.route_topics.is_some();
        let instead = "--baseline-version 0.9 compares with tidegate on 0.9";
        match self.peer {
            _ if is_newer && self.up.is_some() => Err(format!(
                "--server-version {version} is for the built-in brokers; --up and --down expect \
                 servers of release 0.9"
            )),
            _ if is_own_peer && self.omits_peer => peer(CopierKind::Ours, self.brokers),
            Peer::None => Ok(None),
            _ if self.clusters.has_file() || self.topics > Some(1) => match self.omits_peer {
                true => Ok(None),
                false => Err("the peers take neither --config nor --topics; omit --peer".into()),
            },
            // This peer is the default, so its absence is no error.
            Peer::Copy if is_newer => {
                progress(self.json, format!("skipped: the peer copy speaks only 0.9; {instead}"));
                Ok(None)
            }
            Peer::Sdk if is_newer => {
                Err(format!("the peer sdk speaks only 0.9, not {version}; {instead}"))
            }
            Peer::Copy => peer(CopierKind::Copy, self.brokers),
            Peer::Sdk => peer(CopierKind::Sdk, self.brokers),
        }
    }
}

/// `--verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Verify checksums, which is the daemon's default
    On,
    /// Check only the framing
    Off,
}

/// `--peer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Peer {
    /// The official SDK, polling, sending and saving in a loop
    Sdk,
    /// The same polls and sends without reading the records, as an upper bound
    Copy,
    /// No peer
    None,
}

pub(super) fn too_many_partitions(partitions: u32) -> String {
    format!(
        "the topics have {partitions} partitions, expected at most {MAX_PARTITIONS}; lower \
         --topics or --partitions"
    )
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::bench::relay::Shape;

    fn parse(flags: &str) -> Result<ArgMatches, clap::Error> {
        let command = RelayArgs::augment_args(clap::Command::new("r"));
        command.try_get_matches_from(format!("r {flags}").split_whitespace())
    }

    fn overrides(flags: &str) -> Overrides {
        let matches = parse(flags).unwrap();
        let args = RelayArgs::from_arg_matches(&matches).unwrap();
        let Shape { size, record, .. } = Setting::usual().shape;
        let setting = Setting {
            shape: Shape { size, record, partitions: args.partitions },
            shards: args.shards,
            max_batch_bytes: args.max_batch_bytes,
            ..Setting::usual()
        };
        args.with_omissions(&matches).overrides(&setting)
    }

    #[test]
    fn a_key_is_set_only_if_its_flag_is_given() {
        assert_eq!(overrides(""), Overrides::default());
        assert_eq!(overrides("--shards 1").shards, Some(1));
        assert_eq!(overrides("--partitions 8").shards, Some(1), "as many threads as the peer");
        let stated = overrides("--max-batch-bytes 8MiB");
        assert_eq!((stated.max_batch_bytes, stated.unset()), (Some(8 << 20), vec!["shards"]));
    }

    #[test]
    fn the_matrix_refuses_the_flags_that_its_rows_decide() {
        parse("--matrix --runs 1 --messages 10 --json --up h:1 --down h:2").unwrap();
        let flags = "size 100,record 1,partitions 2,shards 1,duration 1,verify on,round-trip 1,tls,\
            max-batch-bytes 8MiB,peer sdk,latency 1,server-version 0.10,baseline-version 0.9,\
            link-round-trip 1,link-loss 1,link-far down,link-rate 1,events,gateway,\
            link-jitter 1,link-queue 1,link-downloads 1";
        for flag in flags.split(',') {
            let error = parse(&format!("--matrix --{flag}")).unwrap_err();
            assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict, "{flag}");
        }
    }

    #[test]
    fn the_flags_of_a_link_need_a_link() {
        parse("--matrix distant --link-congestion bbr").unwrap();
        parse("--link-round-trip 80ms --link-loss 0.01% --link-far down --up h --down h").unwrap();
        let alone = "gateway,link-rate 1,link-loss 1,link-far down,link-congestion bbr,\
            link-jitter 1,link-queue 1,link-downloads 1";
        let beside = "round-trip 1,link-loss NaN,link-loss 11,link-loss=-1,link-queue 1,\
            link-downloads 1";
        for (link, flags) in
            [("", alone), ("--round-trip 1", alone), ("--link-round-trip 1", beside)]
        {
            for flag in flags.split(',') {
                assert!(parse(&format!("{link} --{flag}")).is_err(), "{link} --{flag}");
            }
        }
    }

    #[test]
    fn a_bad_value_of_a_link_is_shown_with_its_range_and_a_remedy() {
        for (flag, values, range, remedy) in [
            ("jitter", ["-1", "1001", "much"], "expected 0 to 1000 ms", "omit the flag"),
            ("queue", ["-1", "0", "2s"], "expected 1 to 1000 ms", "omit the flag"),
            ("downloads", ["-1", "17", "1.5"], "expected 0 to 16", "write a whole number"),
        ] {
            for value in values {
                let flags = format!("--link-round-trip 60 --link-rate 50 --link-{flag} {value}");
                let error = parse(&flags).unwrap_err().to_string();
                let parts = [&format!("'{value}'"), range, remedy];
                assert!(parts.iter().all(|part| error.contains(part)), "{error}");
            }
        }
    }

    #[test]
    fn both_sizing_flags_together_set_every_key() {
        let stated = overrides("--shards 1 --max-batch-bytes 8MiB");
        assert_eq!(stated, Overrides::all(&Setting::usual()));
    }
}
