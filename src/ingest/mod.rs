//! Contains the sources, which produce the messages. Every source is a state machine without I/O.
//!
//! A routed source implements the contract in [`source`] and requests I/O through [`io`]. The
//! mirror reads with [`iggy`] instead.

pub(crate) mod cursor;
pub(crate) mod file;
pub(crate) mod http;
pub mod iggy;
pub(crate) mod iggy_routed;
pub(crate) mod import;
pub(crate) mod io;
pub(crate) mod mqtt;
pub(crate) mod pg_io;
mod pg_session;
pub(crate) mod plugin;
pub(crate) mod poller;
pub(crate) mod postgres;
pub mod postgres_cdc;
pub(crate) mod postgres_poll;
pub(crate) mod random;
pub(crate) mod reset;
pub(crate) mod sample;
pub(crate) mod source;
pub(crate) mod worker_io;

use self::postgres_cdc::setup::RowMoves;
use self::postgres_cdc::source::PostgresCdc;
use self::source::CheckpointError;
use crate::batch::FeedId;
use crate::config::{RoutedPlan, SourcePlan};
use crate::statefile::routed::{Checkpoint, SLOT_KIND};

/// Creates the source that `routed` describes, positioned at its `saved` checkpoint.
pub(crate) fn open(
    id: FeedId,
    routed: &RoutedPlan,
    saved: Option<&Checkpoint>,
    accept_gap: bool,
) -> Result<Box<dyn source::Source>, CheckpointError> {
    Ok(match &routed.source {
        SourcePlan::Http(plan) => Box::new(http::Http::open(plan, saved)?),
        SourcePlan::Mqtt(plan) => Box::new(mqtt::Mqtt::new(plan.clone(), saved)?),
        SourcePlan::Poller(plan) => poller::open(&routed.delivery.key, plan, saved)?,
        SourcePlan::PostgresCdc(plan) => {
            let (saved, snapshots, guarded) = match saved {
                None => (None, Default::default(), Vec::new()),
                Some(Checkpoint::Slot(slot, snapshots, guarded)) => {
                    (Some((**slot).clone()), snapshots.clone(), guarded.clone())
                }
                Some(Checkpoint::Opaque(other)) => {
                    let seen = other.kind.clone();
                    let expected = SLOT_KIND;
                    return Err(CheckpointError::Kind { seen, expected });
                }
            };
            let moves = RowMoves::of(routed);
            let mut source = PostgresCdc::new(id, plan.clone(), saved, accept_gap);
            source.use_envelope_and_prefixes(&routed.delivery, &plan.message_prefixes);
            source.use_slot_options(routed.delivery.changes.has_row_headers);
            source.restore_snapshots(snapshots);
            source.use_column_rules(routed.delivery.columns.clone(), guarded);
            if routed.delivery.has_imported_slot {
                source.use_imported_slot();
            }
            Box::new(source.with_row_move_policy(moves))
        }
        SourcePlan::File(plan) => Box::new(file::Files::new(plan.clone(), saved)?),
        SourcePlan::PostgresPoll(plan) => {
            Box::new(postgres_poll::PostgresPoll::new(id, plan.clone(), saved)?)
        }
        SourcePlan::RoutedMirror(plan) => {
            Box::new(iggy_routed::RoutedMirror::new(plan.clone(), saved)?)
        }
        SourcePlan::Random(plan) => Box::new(random::Random::new(plan.clone(), saved)?),
        SourcePlan::Plugin(plan) => {
            Box::new(plugin::Plugin::new(plan.clone(), &routed.delivery, saved)?)
        }
    })
}
