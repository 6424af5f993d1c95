//! Keeps the `Source` trait from earlier releases, which only describes the mirror's reader. Routed
//! sources implement the trait in `ingest::source` instead.

pub use crate::config::SourceMode as Mode;
use crate::ingest::iggy::Reader;

/// The mode of an upstream and the position at which reading continues.
pub trait Source {
    /// See [`Mode`].
    fn mode(&self) -> Mode;
    /// The next upstream position to read.
    fn position(&self) -> u64;
}

impl Source for Reader {
    fn mode(&self) -> Mode {
        Mode::Polling { destructive: false }
    }

    fn position(&self) -> u64 {
        self.cursor()
    }
}
