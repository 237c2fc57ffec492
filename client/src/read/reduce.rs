//! Streams the result of `Client::reduce`, which aggregates many series by groups of equal tag
//! values and by time window. Each shard returns partial aggregates of its own rows, and the caller
//! merges them.
//!
//! Invariant: every selected value counts in exactly one item of the stream, unless only the first
//! or last value of each group is wanted. The order of the items does not depend on when the
//! answers arrive.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    aggregate::Partial,
    rows::Rows,
    select::{Condition, Grouping, Output, Selector, Table},
};

use super::{
    SeriesWindows,
    nearest::{History, groups::NearestGroups},
    options::ReadOptions,
    outlet::{ResultReceiver, SeriesJoin},
    prepare::{ReadPreparation, prepared},
    pushdown::groups,
    query::{Query, compile},
    run::TimeLimit,
    series::merged,
};
use crate::{core::ClientCore, error::Error};

/// The result of [`Client::reduce`](crate::Client::reduce). It is a [`Stream`].
///
/// Each item comes with a series key. These keys never decrease, and all series that sort before an
/// item's key have been delivered completely.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
#[derive(Debug)]
pub struct ReducedStream {
    receiver: ResultReceiver<Reduced>,
}

/// A partial aggregate. The caller merges the partial aggregates that have the same group and
/// window.
#[derive(Clone, Debug, PartialEq)]
pub enum Reduced {
    /// The aggregates of many series of one shard. A shard may return several tables for one time
    /// range. [`Table::series`] is then a running total, which includes the series of the earlier
    /// tables.
    Groups(Table),
    /// Some windows of one series, which the owners could not reduce by group.
    Windows(SeriesWindows),
    /// The key of one series, and the rows that the query's selector (`Query::pick`) has kept in
    /// one shard. A query with a selector gets this variant instead of `Windows`. So does one that
    /// asks for deviations or areas, with all its rows.
    Rows(Bytes, Rows),
}

pub(crate) async fn reduce(
    core: &Arc<ClientCore>,
    query: Query,
    grouping: Grouping,
    options: &ReadOptions,
    time: &TimeLimit,
) -> Result<ReducedStream, Error> {
    let query = Query { limit: None, limit_per_series: None, ..query };
    let only_ends = query.pick.is_some();
    let grouping = Grouping { has_times: grouping.has_times || only_ends, only_ends, ..grouping };
    Query { pick: None, ..query.clone() }.check_without_rows()?;
    let by_series = compile(query.selection(output_by_series(&query, &grouping)), 0)?;

    // The nearest shards may be enough for the first or last value of each group. A table must then
    // show its measurement, because each measurement has its own fields.
    let end = by_series.selection().clone().grouped(grouping.clone()).end();
    let names_set = query.condition.as_ref().and_then(Condition::measurement_set).is_some();
    let end = end.filter(|end| {
        query.pick.as_ref().is_some_and(|pick| {
            pick.selector == *end && (pick.fields.is_empty() || pick.fields == query.fields)
        }) && query.reads_one_end()
            && query.node.is_none()
            && (query.measurement.is_some() || names_set)
    });

    let begin = |preparation: ReadPreparation| {
        if let Some(end) = end.filter(|_| preparation.unconfirmed.is_none()) {
            let newest_first = end == Selector::Last;
            let history =
                History::new(core, &query, newest_first, options, &preparation.read_context)?;
            if let Some(read) = NearestGroups::new(history, grouping.clone()) {
                let join = PassThroughJoin(|_, piece| Some(piece));
                return Ok(merged(core, &query, read, join, preparation));
            }
        }
        start(core, &query, &grouping, options.bytes, preparation)
    };
    let receiver = prepared(core, &query, "windows", time, options.bytes, begin).await?;
    Ok(ReducedStream { receiver })
}

/// The form of the answer for a series that the owners cannot reduce by group.
fn output_by_series(query: &Query, grouping: &Grouping) -> Output {
    match grouping.grid_by_series() {
        _ if query.pick.is_some() => query.output(),
        Some(grid) => Output::Windows(grid.clone()),
        None => Output::Rows { newest_first: false, limit: 0 },
    }
}

/// Starts to reduce all shards of a query together.
pub(super) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    grouping: &Grouping,
    bytes: Option<usize>,
    preparation: ReadPreparation,
) -> Result<ResultReceiver<Reduced>, Error> {
    let by_series = compile(query.selection(output_by_series(query, grouping)), 0)?;
    let query = Query { pick: None, ..query.clone() };
    let read_plan = groups::reading(core, &query, grouping, &by_series, bytes)?;

    // With too little memory for all shards, the read visits them a few at a time, and may stop and
    // resume at any series. A table of aggregates covers many series and cannot be split there. So
    // such a read aggregates each series separately.
    if read_plan.shards.first().is_some_and(|shard| shard.budget.multi_pass_limits().is_some()) {
        let read_plan = super::pushdown::reading(core, &query, &by_series, bytes)?;
        return Ok(merged(core, &query, read_plan, PassThroughJoin(groups::piece), preparation));
    }
    Ok(merged(core, &query, read_plan, PassThroughJoin(|_, piece| Some(piece)), preparation))
}

impl ReducedStream {
    /// Returns the next partial aggregate, or `None` at the end. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Reduced), Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for ReducedStream {
    type Item = Result<(Bytes, Reduced), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_next(context)
    }
}

/// An implementation of `SeriesJoin` that does not combine the shards' results for a series. It
/// only converts each result with the wrapped function, and passes it on.
pub(super) struct PassThroughJoin<P>(fn(&Bytes, P) -> Option<Reduced>);

impl<P: Send + 'static> SeriesJoin for PassThroughJoin<P> {
    type Piece = P;
    type Item = Reduced;

    fn add(&mut self, key: &Bytes, piece: P) -> Option<Reduced> {
        self.0(key, piece)
    }

    fn end(&mut self, _: &Bytes) -> Option<Reduced> {
        None
    }

    /// Keeps the whole item, because a reduce query has no limits.
    fn keep(&self, _: &mut Reduced, _: usize) -> usize {
        1
    }

    fn bytes(item: &Reduced) -> usize {
        item.bytes()
    }
}

impl Reduced {
    /// The approximate memory of this item, in bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Groups(table) => table.bytes(),
            Self::Rows(_, rows) => rows.approximate_bytes(),
            Self::Windows(SeriesWindows { fields, .. }) => {
                let windows = fields.iter().map(|field| field.windows.len());
                windows.sum::<usize>() * size_of::<(i64, Partial)>() + size_of_val(&fields[..])
            }
        }
    }
}
