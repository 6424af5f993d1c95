//! Describes what each kind of source can do, such as which admin commands it accepts and in which
//! unit it measures lag. Other code should ask these capabilities instead of testing for particular
//! kinds, so that a new kind needs no changes there.

use serde::{Deserialize, Serialize};

use super::SourcePlan;

/// The unit in which a source measures its lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LagUnit {
    /// Messages between the positions and the upstream's ends.
    Messages,
    /// Bytes of WAL between the position and the server's end.
    WalBytes,
    /// Bytes of the followed files that are not acked.
    FileBytes,
    /// Zero rows if the last polls reached the end and all is acked, and otherwise unknown.
    Rows,
    /// Bytes that were accepted and are not acked. Nothing waits upstream.
    UnackedBytes,
}

/// The default describes a source that was refused and never runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// The source runs, so it can be paused, resumed and restarted.
    pub runs: bool,
    /// Each upstream partition is a feed of its own. Every other source is routed.
    pub mirrors_partitions: bool,
    /// A group runs the source on one member at a time, and not on every daemon.
    pub can_be_shared: bool,
    /// An operator can give up a batch.
    pub can_abandon: bool,
    /// The source declares its mode when it opens. Its status then says whether it can abandon.
    pub declares_mode: bool,
    pub can_snapshot: bool,
    pub lag_unit: Option<LagUnit>,
}

impl Capabilities {
    const ROUTED: Capabilities = Capabilities {
        runs: true,
        mirrors_partitions: false,
        can_be_shared: true,
        can_abandon: false,
        declares_mode: false,
        can_snapshot: false,
        lag_unit: None,
    };
    pub const MIRROR: Self =
        Self { mirrors_partitions: true, ..Self::measuring(LagUnit::Messages) };
    pub const CAPTURE: Self =
        Self { can_abandon: true, can_snapshot: true, ..Self::measuring(LagUnit::WalBytes) };

    const fn measuring(unit: LagUnit) -> Capabilities {
        Capabilities { lag_unit: Some(unit), ..Self::ROUTED }
    }

    /// The subcommands that the source accepts.
    pub fn commands(self) -> Vec<&'static str> {
        let always = ["pause", "resume", "restart"].map(|name| (name, self.runs));
        let others = [("abandon-batch", self.can_abandon), ("snapshot", self.can_snapshot)];
        always.into_iter().chain(others).filter_map(|(name, can)| can.then_some(name)).collect()
    }
}

impl SourcePlan {
    pub fn capabilities(&self) -> Capabilities {
        let local = |unit| Capabilities { can_be_shared: false, ..Capabilities::measuring(unit) };
        match self {
            Self::File(_) => local(LagUnit::FileBytes),
            Self::Http(_) => local(LagUnit::UnackedBytes),
            // A broker does not tell how many messages wait.
            Self::Mqtt(_) => Capabilities::ROUTED,
            Self::Plugin(_) => Capabilities { declares_mode: true, ..Capabilities::ROUTED },
            Self::Poller(_) | Self::PostgresPoll(_) => Capabilities::measuring(LagUnit::Rows),
            Self::PostgresCdc(_) => Capabilities::CAPTURE,
            Self::Random(_) => Capabilities::measuring(LagUnit::UnackedBytes),
            Self::RoutedMirror(_) => Capabilities::measuring(LagUnit::Messages),
        }
    }
}
