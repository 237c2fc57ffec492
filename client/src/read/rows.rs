//! Returns the rows of a query as one stream, merged from all its shards in order of series key and
//! time.
//!
//! Invariants:
//!
//! - A stream that ends without an error is complete.
//! - A selector (`Query::pick`), such as "the largest value of each window", applies to all shards
//!   together.
//! - Memory is bounded, even if the application takes no rows. A read with its own memory limit
//!   stays within that limit. Any other read takes `query_bytes` for the owners' answers (see
//!   `owners/budget.rs`), and `read_ahead_bytes` for finished results. A read with versions also
//!   takes the rows of one page for each owner that is read.
//! - A query with a selector that reads newest first also buffers the selected rows of one series.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    rows::Rows,
    select::{Content, Evaluator, Output, Selection, SeriesEvaluator},
};

use super::{
    options::ReadOptions,
    outlet::{ResultReceiver, SeriesJoin},
    outline,
    owners::budget::PageBudget,
    plan::plan,
    prepare::ReadPreparation,
    pushdown,
    query::Query,
    scan::{ShardScanReader, of_query},
    series::{QueryReadPlan, merged},
};
use crate::{
    core::ClientCore,
    error::{Error, QueryError},
};

/// The result of a query, in columns. Each item is a series key with consecutive rows of that
/// series, one row per time, in ascending order. It is a [`Stream`].
/// [`Row::split`](super::Row::split) turns an item into single rows, and [`Tags`](super::Tags)
/// parses its key.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
#[derive(Debug)]
pub struct RowStream {
    pub(super) receiver: ResultReceiver<Rows>,
}

impl RowStream {
    /// Returns the next series key with its rows, or `None` at the end. A long series comes in
    /// several pieces, which follow each other in order of time, or newest first if the query says
    /// so. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Rows), Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Yields to the runtime if the application has been reading for a long time.
    pub(super) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.receiver.poll_yield(context)
    }
}

impl Stream for RowStream {
    type Item = Result<(Bytes, Rows), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_next(context)
    }
}

/// Starts a query that reads all its shards together.
pub(super) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    evaluator: &Evaluator,
    options: &ReadOptions,
    preparation: ReadPreparation,
) -> Result<RowStream, Error> {
    let mut read_plan = pushdown::reading(core, query, evaluator, options.bytes)?;
    for shard in &mut read_plan.shards {
        shard.after.clone_from(&options.after);
    }
    // An outline describes whole measurements, so it is not worth a round trip for a few series.
    if !options.series.is_empty() {
        read_plan.outline = None;
    }
    Ok(RowStream { receiver: merged(core, query, read_plan, JoinRows::new(query)?, preparation) })
}

/// Starts a scan that returns the version of each value.
pub(super) fn with_versions(
    core: &Arc<ClientCore>,
    query: &Query,
    preparation: ReadPreparation,
) -> Result<RowStream, Error> {
    let shards = plan(core, query, |owners| PageBudget::new(core.config.query_bytes, owners))?;
    let outline = outline::question(query, &shards);
    let scanned = query.clone();
    let open = move |shard| ShardScanReader::versioned(of_query(shard, &scanned));
    let read_plan = QueryReadPlan { shards, outline, first_pages: None, open };
    Ok(RowStream { receiver: merged(core, query, read_plan, JoinRows::new(query)?, preparation) })
}

/// Joins the rows of a series from several shards. If the query has a selector (`Query::pick`),
/// such as the maximum of each window, each shard has applied it only to its own rows. A window may
/// span several shards, so the selector is applied again here.
pub(super) struct JoinRows {
    newest_first: bool,
    selector: Option<Evaluator>,
    /// The latest rows of the current series, in a query with a selector. If no more follow in
    /// their last window, the selector need not be applied again.
    latest: Option<Rows>,
    /// Applies the selector again to the further rows of the current series, once two pieces have
    /// shared a window.
    series_selector: Option<SeriesEvaluator>,
}

impl JoinRows {
    pub(super) fn new(query: &Query) -> Result<Self, QueryError> {
        let again = |pick| Selection { output: Output::Picked(pick), ..Selection::default() };
        let pick = query.pick.clone().map(again).map(Evaluator::new).transpose()?;
        let pick = pick.map(|evaluator| evaluator.cut_after(usize::MAX));
        Ok(Self {
            newest_first: query.newest_first,
            selector: pick,
            latest: None,
            series_selector: None,
        })
    }
}

/// Whether all of `later` lies in windows of the selector after those of `earlier`.
fn is_in_later_windows(selector: &Evaluator, earlier: &Rows, later: &Rows) -> bool {
    let Output::Picked(pick) = &selector.selection().output else { return false };
    let window = |time: &i64| pick.grid.bounds(*time).0;
    earlier.times.last().map(window) < later.times.first().map(window)
}

fn rows_of(content: Content) -> Option<Rows> {
    match content {
        Content::Rows(rows) if !rows.is_empty() => Some(rows),
        _ => None,
    }
}

impl SeriesJoin for JoinRows {
    type Piece = Content;
    type Item = Rows;

    fn add(&mut self, key: &Bytes, piece: Content) -> Option<Rows> {
        let rows = rows_of(piece)?;
        let Some(pick) = &self.selector else { return Some(rows) };
        if self.series_selector.is_none() {
            let Some(earlier) = self.latest.take() else {
                self.latest = Some(rows);
                return None;
            };
            if !self.newest_first && is_in_later_windows(pick, &earlier, &rows) {
                self.latest = Some(rows);
                return Some(earlier);
            }
            self.series_selector = pick.begin(key.clone());
            self.series_selector.as_mut()?.push(earlier);
        }
        let picked = self.series_selector.as_mut()?;
        picked.push(rows);
        // The selector returns its windows from oldest to newest, so a newest-first read must wait
        // for the end of the series.
        if self.newest_first { None } else { rows_of(picked.drain()) }
    }

    fn end(&mut self, _: &Bytes) -> Option<Rows> {
        self.latest.take().or_else(|| rows_of(self.series_selector.take()?.finish()?.content))
    }

    fn keep(&self, rows: &mut Rows, most: usize) -> usize {
        if rows.len() > most {
            let start = if self.newest_first { rows.len() - most } else { 0 };
            *rows = rows.range(start..start + most);
        }
        rows.len()
    }

    fn bytes(rows: &Rows) -> usize {
        rows.approximate_bytes()
    }
}
