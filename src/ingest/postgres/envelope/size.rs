//! Computes a lower bound on a large row's payload before it is written. Control characters grow
//! sixfold as JSON, and a payload that exceeds the frame limit must not be built.

use super::column::column_least;
use super::{Envelope, Row};
use crate::config::EnvelopePlan;
use crate::iggy_wire::frame::MAX_REQUEST;
use crate::pg_wire::pgoutput::{Column, Tuple};
use crate::pg_wire::value::json_least;

/// Rows below this size need no check.
const LARGE: usize = 4 << 20;
/// The threshold for rows whose values may expand greatly. Smaller rows always fit a frame.
const SWELLING: usize = 4 << 10;

impl Envelope {
    /// Reserves room for a large row at once instead of by doubling. Returns the lower bound on its
    /// payload if that exceeds the frame limit.
    #[inline]
    pub(super) fn too_large(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
    ) -> Option<usize> {
        let wire = |tuple: Option<Tuple<'_>>| tuple.map_or(0, |tuple| tuple.wire().len());
        let old = row.old.map(|(_, old)| old);
        let bytes = wire(row.new) + wire(old);
        if bytes < SWELLING || bytes < LARGE && !row.relation.swells {
            return None;
        }
        let least = self.least(row, strip);
        if least > MAX_REQUEST {
            return Some(least);
        }
        if least >= LARGE {
            out.reserve_exact(least + LARGE);
        }
        None
    }

    /// A lower bound on the payload's size, counting only the columns that are sent.
    #[cold]
    fn least(&self, row: &Row<'_, '_>, strip: &[usize]) -> usize {
        let of = |tuple| object_least(row, tuple, strip);
        let old = row.old.map(|(_, old)| old);
        match &self.options.form {
            EnvelopePlan::Record => row.new.map_or(0, of) + old.map_or(0, of),
            EnvelopePlan::Flat => row.new.or(old).map_or(0, of),
            EnvelopePlan::Column { column, format } => column_least(row, column, *format),
        }
    }
}

fn object_least<'a>(row: &Row<'_, 'a>, tuple: Tuple<'a>, strip: &[usize]) -> usize {
    let columns = tuple.iter().zip(&row.relation.columns).enumerate();
    let kept = columns.filter(|(index, _)| !strip.contains(index));
    let sent = |index, value| match value {
        Column::Unchanged => row.unchanged_value(index).unwrap_or(value),
        value => value,
    };
    kept.map(|(index, (value, column))| json_least(column.form, sent(index, value))).sum()
}
