//! How much processor time a packer spends to save bytes.

/// The steps are ordered: each takes more time than the one before, and usually gives fewer bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effort {
    /// The bytes as they are, with a hash.
    Plain,
    /// Columns without compression, which saves about half of each message's header.
    Columns,
    /// Columns with zstd at its usual fast level.
    #[default]
    Fast,
    /// Columns with zstd, about four times slower than `Fast`.
    Strong,
    /// Columns with zstd, about eight times slower than `Fast`.
    Strongest,
}

impl Effort {
    /// Every step, from the cheapest.
    pub(crate) const LADDER: [Effort; 5] =
        [Effort::Plain, Effort::Columns, Effort::Fast, Effort::Strong, Effort::Strongest];

    /// The zstd level, if this step compresses.
    pub(super) fn zstd_level(self) -> Option<i32> {
        match self {
            Effort::Plain | Effort::Columns => None,
            Effort::Fast => Some(1),
            Effort::Strong => Some(5),
            Effort::Strongest => Some(9),
        }
    }
}
