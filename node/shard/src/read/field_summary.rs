//! Turns the statistics in a block's header into partial aggregates.
//!
//! Invariant: a summary is the result that aggregating the block's rows would give.

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{Partial, Sum},
    id::FieldId,
    point::Value,
};

use crate::format::block::{ColumnHead, ColumnStatistics, ColumnSum as Total};

/// The aggregate of one field over the rows of one block.
pub(super) struct FieldSummary {
    pub(super) field: FieldId,
    pub(super) name: Bytes,
    pub(super) partial: Partial,
}

impl FieldSummary {
    /// Returns `None` if the column has no statistics.
    pub(super) fn of(head: &ColumnHead) -> Option<Self> {
        let partial = partial(head.statistics.as_ref()?);
        Some(Self { field: head.field, name: head.name.clone(), partial })
    }
}

fn partial(of: &ColumnStatistics) -> Partial {
    // A partial aggregate keeps no smallest or largest string.
    let end = |value: &Value| match value {
        Value::String(_) => Value::String(Bytes::new()),
        value => value.clone(),
    };
    Partial {
        count: of.count,
        sum: match of.sum {
            Total::None => Sum::None,
            Total::Float { high, low } => Sum::float(high, low),
            Total::Integer(sum) => Sum::Integer(sum),
        },
        min: end(&of.min),
        max: end(&of.max),
        first: of.first.clone(),
        last: of.last.clone(),
    }
}
