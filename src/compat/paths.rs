//! Released paths and names of items that have moved or were renamed.
//!
//! Each module here is named after the module that lost the items, which re-exports it with a glob.
#![allow(missing_docs, reason = "the items carry their own documentation")]

pub mod admin {
    pub use crate::admin::StatusCache as Board;
    pub use crate::compat::admin::{CaptureView, DaemonInfo, SourceInfo, SourceKind,
    SourceView, View, liveness, readiness, status_report};
}
pub mod bench_relay { pub use crate::bench::relay::CopierKind as Who; }
pub mod batch { pub use crate::batch::CaptureStatus as Custody; }
pub mod cli {
    pub use crate::{daemon::announce, ops::statedir};
    pub mod check_online { pub use crate::compat::cli::findings; }
    pub use crate::compat::commands::{Arguments, Command};
    pub mod bench { pub use crate::{bench::{capture, hop, postgres, relay, route, saves},
        compat::commands::{BenchCommand, run_bench as run}}; }
    pub mod demo { pub use crate::{bench::process, demo::{DemoArgs, compare, run, workload}}; }
    pub mod null_sink { pub use crate::bench::null_sink::{NullSink, NullSinkArgs, Report, SLOTS}; }
    pub mod scratch { pub use crate::bench::scratch::{Scratch, free_port}; }
}
pub mod cli_loopback { pub use crate::compat::commands::{LoopbackArgs, run_loopback as run}; }
pub mod cli_route {
    pub use crate::compat::{cli::test_findings, commands::{RouteCommand, run_route as run}};
}
pub mod cli_run { pub use crate::compat::{cli::run, commands::RunArgs}; }
pub mod cli_state { pub use crate::compat::commands::{StateCommand, run_state as run}; }
pub mod cli_statedir { pub use crate::compat::state::read_files; }
pub mod config { pub use crate::compat::config::{load, load_without_credentials, parse,
    parse_without_credentials}; }
pub mod config_capture_plan { pub use crate::compat::capture_plan::{CapturePlan, Tables}; }
pub mod config_plan { pub use crate::compat::config::Plan; }
pub mod fanout_dispatch { pub use crate::fanout::dispatch::SendLimits as Most; }
pub mod fanout_ensure { pub use crate::fanout::ensure::TopicSpec as Recipe; }
pub mod fanout_explain { pub use crate::compat::routed::explain; }
pub mod fanout {
    pub mod lanes { pub use crate::fanout::queues::{Acked, QueueId as LaneId, QueueOptions as
        LaneSettings, PartitionQueues as Lanes, Outside, Send}; }
    pub mod outlet { pub use crate::fanout::producer::{ProducerRequest as Ask, DestinationSnapshot,
        Latency, Notice, Producer as Outlet, ProducerCounters as OutletCounters, Token,
        DestinationError as Trouble, Written}; }
}
pub mod fanout_partition { pub use crate::fanout::partition::PartitionRequest as Wish; }
pub mod ingest_iggy { pub use crate::ingest::iggy::PollRequest as Ask; }
pub mod ingest_postgres_cdc_lineage { pub use crate::compat::capture::{meet, review}; }
pub mod ingest_postgres_cdc_stream { pub use crate::compat::capture::StreamOptions; }
pub mod ingest_postgres_cdc_setup {
    pub use crate::compat::capture::{Names, SetupOptions};
    pub use crate::ingest::postgres_cdc::setup::{QueryRequest as Ask, StreamFailure as Trouble};
}
pub mod ingest_postgres_cdc {
    pub mod test_lines { pub use crate::ingest::postgres_cdc::test_decoding::{FactColumn, Known,
        Lines, TableFact, commit_time}; }
}
pub mod pg_wire_startup { pub use crate::pg_wire::startup::StartupSslMode as SslWish; }
pub mod loopback { pub use crate::loopback::InProcessBroker as Inside; }
pub mod shard {
    pub mod ballot { pub use crate::shard::cluster::quorum::{EndOffsetQuery as Inquiry, Shown,
        Silence, heard, highest, stranger}; }
    pub mod large_slot { pub use crate::control::oversize_permit::OversizePermit as LargeSlot; }
    pub mod nodes { pub use crate::shard::cluster::nodes::{Heard, MOST_HOPS, Nodes, Voters,
        address_of}; }
    pub mod order { pub use crate::shard::admin_command::{Abandon, Action, Answer, AdminRequest as
        Ask, Refused}; }
    pub mod placement { pub use crate::{compat::control::{first_capture, first_topics},
        control::placement::{fullest, place}}; }
    pub mod provision {
        pub use crate::{shard::event::RequestError as Trouble, status::condition};
        pub use crate::control::provision::{NewFeed, Next, Notice, Output,
        Provisioner, Side, options}; }
    pub use crate::ops::rebuild::search as rebuild;
    pub mod reason { pub use crate::{compat::delivery::of_destination, status::reason::*}; }
    pub mod saved { pub use crate::{control::saved::SavedSource, compat::control::{CaptureStart,
        SavedCapture, SourceStart, capture_start, known_feeds, source_start}}; }
}
pub mod shard_driver {
    pub mod control { pub use crate::{control::{Ended, STOP_TIMEOUT, StartError},
        compat::control::{Publish, RunOptions, RunOutcome, plan_shards, run}}; }
    pub mod inside { pub use crate::shard::driver::in_process::{Broker, MakeBroker}; }
}
pub mod shard_driver_files { pub use crate::compat::state::read_all; }
pub mod shard_driver_shard { pub use crate::compat::shard::{Decide, spawn}; }
pub mod shard_driver_signals { pub use crate::shard::driver::signals::StopWaker as StopBell; }
pub mod shard_event { pub use crate::compat::{conn_error::{ConnError, RequestError},
    events::{Command, Event, FromControl, ToControl}}; }
pub mod shard_mailbox { pub use crate::{compat::shard::{FromShard, Signed, ToShard},
    shard::mailbox::{Waker as Bell, ChannelSender as Post}}; }
pub mod shard_pipeline {
    pub use crate::ingest::postgres_cdc::source::benchmark::RoutingBenchmark as Press;
}
pub mod shard_driver_pg_conn { pub use crate::compat::postgres::PgDial; }
pub mod shard_pipeline_budget { pub use crate::shard::pipeline::budget::{
    OVERSIZE_PERMIT_BYTES as LARGE_SLOT, Reservation as Holding}; }
pub mod shard_pipeline_conns { pub use crate::{shard::pipeline::conns::ConnOptions as Wish,
    compat::waiter::{ReleasedPurpose as Purpose, ReleasedWaiter as Waiter}}; }
pub mod shard_rebuild { pub use crate::ops::rebuild::search::ReadRequest as Ask; }
pub mod shard_snapshot { pub use crate::shard::snapshot::ProducerCounters as OutletCounters; }
pub mod statefile_format { pub use crate::compat::state::decode; }
