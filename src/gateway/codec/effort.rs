//! The compression levels of a gateway's link, which trade CPU time for fewer bytes.

/// A compression level. Each level takes more time than the one before it, and usually produces
/// fewer bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effort {
    /// The bytes are sent unchanged, with only the block's header and hash added.
    Plain,
    /// The messages are split into columns but not compressed, which saves about half of each
    /// message's header.
    Columns,
    /// The columns are compressed with zstd at level 1.
    #[default]
    Fast,
    /// The columns are compressed with zstd at level 5, which is about four times slower than
    /// `Fast`.
    Strong,
    /// The columns are compressed with zstd at level 9, which is about eight times slower than
    /// `Fast`.
    Strongest,
}

impl Effort {
    /// All levels, from the fastest to the strongest.
    pub(crate) const LADDER: [Effort; 5] =
        [Effort::Plain, Effort::Columns, Effort::Fast, Effort::Strong, Effort::Strongest];

    /// The zstd level, or `None` if this effort does not use zstd.
    pub(super) fn zstd_level(self) -> Option<i32> {
        match self {
            Effort::Plain | Effort::Columns => None,
            Effort::Fast => Some(1),
            Effort::Strong => Some(5),
            Effort::Strongest => Some(9),
        }
    }
}
