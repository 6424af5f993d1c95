//! What the program's `main`, the integration tests and the benchmarks need from private modules.
//! Any release may change or remove these items.

pub use crate::admin::STATUS_SCHEMA;
pub use crate::bench::postgres::{
    INSTALLED, Owner, command_as, give, guard, is_ready, newest_installed, reachable, words,
};
pub use crate::bench::process::{Ended, Process, Signal};
pub use crate::cli::log::BURST;
pub use crate::commit::lane::Lane;
pub use crate::config::capture_plan::TableSelection;
pub use crate::demo::compare::{Report, Seen, compare};
pub use crate::demo::workload::Workload;
pub use crate::fanout::dispatch::{SendLimits, Writer};
pub use crate::fanout::partition::{PartitionRequest, among, wish};
pub use crate::iggy_client::event::{CallError, Failure};
pub use crate::iggy_client::link::SharedLink;
pub use crate::ingest::iggy::reader::{Outcome, Reader};
pub use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent, TlsFault};
pub use crate::ingest::postgres_cdc::ids::cdc_id;
pub use crate::ingest::postgres_cdc::setup::{Level, Session, Setup, SetupSettings, Step};
pub use crate::ingest::postgres_cdc::{Item, Op, Position, Spill, Stream, StreamSettings};
pub use crate::net::error::Place;
pub use crate::net::pg::conn::{PgConn, PgConnSpec};
pub use crate::net::pg::link::{PgLink, PgLinkError};
pub use crate::net::resolve::{Resolver, ResolverThread};
pub use crate::ops::statedir::StateDir;
pub use crate::os::allocator::Allocator;
pub use crate::os::child::send_signal;
pub use crate::os::limits::{forgo_huge_pages, raise_open_files};
pub use crate::os::pin::allowed_cpus;
pub use crate::os::queue::EventQueue;
pub use crate::os::runtime::{IoDriver, Runtimes};
pub use crate::shard::event::{Input, Output};
pub use crate::shard::pipeline::paths::Pacing;
pub use crate::shard::pipeline::{Pipeline, PipelineConfig};
pub use crate::state_dir::read_state_files;
pub use crate::tls_provider::crypto_provider;

use crate::batch::FeedId;
use crate::config::{Config, SystemSecrets};
use crate::control::saved::SavedRouted;

/// The input that starts the first routed source of a valid configuration, without saved state.
pub fn first_routed_source(config: &str) -> Input {
    let config = Config::parse(config, "", &SystemSecrets).unwrap_or_else(|it| panic!("{it}"));
    let opened = SavedRouted::default().open(FeedId(0), &config.routed[0], false);
    Input::AddRouted(Box::new(opened.expect("a source without a checkpoint opens").0))
}
