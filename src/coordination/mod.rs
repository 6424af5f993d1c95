//! Decides which daemon of a group runs what, from the keys in etcd. It performs no I/O.
//!
//! ```text
//!  etcd ── watch ──▶ View ──▶ Member ── start, stop, saved ──▶ control thread
//!   ▲                           │ ◀──── stopped, checkpoints ───────┘
//!   └── lease, transactions ────┘
//! ```
//!
//! A *unit* is what one member runs: a mirror's partition, or a whole routed source. A group has no
//! leader. Every member computes the same [`balance`] from its [`View`], releases the units above
//! its quota, and claims those that it should have. Each write is conditional on the revisions that
//! it was decided from, so a stale view costs only a retry.

mod assignments;
mod balance;
mod eligibility;
mod keys;
mod ledger_queue;
mod member;
mod offer;
pub(crate) mod record;
mod report;
pub(crate) mod retirement;
mod session;
pub(crate) mod store;
pub(crate) mod values;
mod view;
mod writer;

pub(crate) use self::eligibility::{Eligibility, EligibilityEvidence};
pub(crate) use self::keys::{Key, Unit};
pub(crate) use self::member::{Member, Output, SaveId};
pub(crate) use self::offer::{LocalState, Obstacle, Offer, TopicFilter};
pub(crate) use self::record::Record;
pub(crate) use self::report::{members_of, report};
pub(crate) use self::values::{Header, Hold, Profile};
pub(crate) use self::view::View;
