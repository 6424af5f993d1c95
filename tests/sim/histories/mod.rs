//! Runs both engines of a mirror in one world, whose upstream log is trimmed, ended and disguised,
//! and holds them to one [`oracle`].
//!
//! A [`trial`] is that world. [`upstream`] changes its log, [`nodes`] lets single nodes show
//! another one, and [`engine`] hides what differs between the engines. [`directed`] has a test for
//! each known hazard, and [`random`] combines them by chance. [`planted_bugs`] shows that they test
//! every rule of the judge. [`ledger`] has the stories in which only the count reveals a loss.
//!
//! ```text
//! cargo test --lib sim::histories::                                all of them
//! SEED=n STORY=1 cargo test --lib random::a_plain -- --nocapture   replays one seed
//! SEEDS=n cargo test --lib random::a_routed                        runs more seeds
//! ```

mod directed;
pub mod engine;
mod ledger;
mod nodes;
mod oracle;
mod planted_bugs;
pub mod random;
mod trial;
mod upstream;
