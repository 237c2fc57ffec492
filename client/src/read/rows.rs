//! Reads the rows of many shards as one stream, in order of series key and time.
//!
//! Invariants: a stream that ends without an error is complete. A pick holds over all shards together. Memory is
//! bounded, whether the application takes the rows or not: by `query_bytes` (`owners/budget.rs`), by the largest series
//! of a shard times the number of owners read, and by `read_ahead_bytes`. A read with its own memory limit stays within
//! that limit instead. A pick that is read newest first also holds the picked rows of one series.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    message::Scan,
    rows::Rows,
    select::{Content, Evaluator, Output, Selection, SeriesEvaluator},
};

use super::{
    outlet::{Items, Join},
    outline,
    owners::{Owners, budget::Budget},
    plan::plan,
    prepare::Outset,
    pushdown,
    query::Query,
    scan,
    series::{Reader, Reading, merged},
};
use crate::{
    core::Core,
    error::{Error, QueryError},
};

/// The result of a query, in columns. Each item is a series key with consecutive rows of that series, one row per time,
/// in ascending order. It is a [`Stream`]. [`Row::split`](super::Row::split) turns an item into single rows, and
/// [`Tags`](super::Tags) parses its key.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream stops the read.
#[derive(Debug)]
pub struct RowStream {
    items: Items<Rows>,
}

impl RowStream {
    /// Returns the next series key with its rows, or `None` at the end. A long series comes in several pieces, which
    /// follow each other in order of time, or newest first if the query says so. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would have returned.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Rows), Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Yields to the runtime if the application has been reading for a long time.
    pub(super) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.items.poll_yield(context)
    }
}

impl Stream for RowStream {
    type Item = Result<(Bytes, Rows), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.poll_next(context)
    }
}

/// Starts a query. Without an `evaluator`, the query is a plain scan.
pub(super) fn start(
    core: &Arc<Core>,
    query: &Query,
    evaluator: Option<&Evaluator>,
    bytes: Option<usize>,
    outset: Outset,
) -> Result<RowStream, Error> {
    let Some(evaluator) = evaluator else {
        return scanned(core, query, scan::Scanned::collapsed, outset);
    };
    let join = JoinRows::new(query)?;
    let reading = pushdown::reading(core, query, evaluator, bytes)?;
    Ok(RowStream { items: merged(core, query, reading, join, outset) })
}

/// Starts a plain scan. `reader` creates the reader for each shard.
pub(super) fn scanned<R: Reader<Piece = Content>>(
    core: &Arc<Core>,
    query: &Query,
    reader: fn(Owners<Scan>) -> R,
    outset: Outset,
) -> Result<RowStream, Error> {
    let shards = plan(core, query, |owners| Budget::new(core.config.query_bytes, owners))?;
    let outline = outline::question(query, &shards);
    let scanned = query.clone();
    let open = move |shard| reader(scan::of_query(shard, &scanned));
    let reading = Reading { shards, outline, first_pages: None, open };
    Ok(RowStream { items: merged(core, query, reading, JoinRows::new(query)?, outset) })
}

/// Joins the rows of a series from several shards. If the query has a pick, picks again from the rows that each shard
/// has picked, because a window may span several shards.
pub(super) struct JoinRows {
    newest_first: bool,
    pick: Option<Evaluator>,
    /// The first piece of the current series. If no second piece follows, its rows are already the final picks.
    first: Option<Rows>,
    /// Picks again among the pieces of the current series, once there is a second piece.
    picked: Option<SeriesEvaluator>,
}

impl JoinRows {
    pub(super) fn new(query: &Query) -> Result<Self, QueryError> {
        let again = |pick| Selection { output: Output::Picked(pick), ..Selection::default() };
        let pick = query.pick.clone().map(again).map(Evaluator::new).transpose()?;
        let pick = pick.map(|evaluator| evaluator.cut_after(usize::MAX));
        Ok(Self { newest_first: query.newest_first, pick, first: None, picked: None })
    }
}

fn rows_of(content: Content) -> Option<Rows> {
    match content {
        Content::Rows(rows) if !rows.is_empty() => Some(rows),
        _ => None,
    }
}

impl Join for JoinRows {
    type Piece = Content;
    type Item = Rows;

    fn add(&mut self, key: &Bytes, piece: Content) -> Option<Rows> {
        let rows = rows_of(piece)?;
        let Some(pick) = &self.pick else { return Some(rows) };
        if self.picked.is_none() {
            let Some(first) = self.first.take() else {
                self.first = Some(rows);
                return None;
            };
            self.picked = pick.begin(key.clone());
            self.picked.as_mut()?.push(first);
        }
        let picked = self.picked.as_mut()?;
        picked.push(rows);
        // Windows are picked from oldest to newest, so a newest-first read must wait for the end of the series.
        if self.newest_first { None } else { rows_of(picked.drain()) }
    }

    fn end(&mut self, _: &Bytes) -> Option<Rows> {
        self.first.take().or_else(|| rows_of(self.picked.take()?.finish()?.content))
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
