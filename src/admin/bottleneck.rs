//! The bottleneck of a mirror, in `/status` and `/metrics`.

use std::fmt;

use serde::Serialize;

use super::board::Overview;
use super::metrics::Out;
use crate::status::bottleneck::Bottleneck;

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct BottleneckReport {
    reason: &'static str,
    detail: &'static str,
    advice: &'static str,
}

impl From<Bottleneck> for BottleneckReport {
    fn from(bottleneck: Bottleneck) -> BottleneckReport {
        let (detail, advice) = bottleneck.words();
        BottleneckReport { reason: bottleneck.reason(), detail, advice }
    }
}

pub(super) fn encode(view: &Overview, out: &mut Out<'_>) -> fmt::Result {
    let rows = view.sources.iter().filter(|it| it.info.is_mirror()).flat_map(|source| {
        Bottleneck::REASONS.map(|reason| {
            let is = source.bottleneck.map(Bottleneck::reason) == Some(reason);
            ([("source", &*source.info.key), ("reason", reason)], u64::from(is))
        })
    });
    let help = "1 for what limits the mirror while it has a backlog, else 0";
    out.gauge("tidegate_mirror_bottleneck", help, rows)
}
