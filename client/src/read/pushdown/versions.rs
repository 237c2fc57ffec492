//! Evaluates a query in the client, for the series on which the owners of a shard disagree. It
//! fetches each owner's rows of such a series with their versions, merges them, and computes the
//! result from the merged rows.
//!
//! Invariants: a timestamp is evaluated only once every asked owner has sent all its rows for it.
//! The rows of a series come in bounded pieces, and no more pieces are fetched than the answer
//! needs.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{
    message::Select,
    rows::{BlockError, Rows},
    select::{
        Content, EncodedAnswer, Evaluator, Output, Selection, Selector, SeriesAnswer,
        SeriesEvaluator,
    },
};
use tokio::task::yield_now;

use super::request;
use crate::{
    error::{Error, MAX_QUERY_BYTES},
    read::{owners::QuorumReader, plan::ShardReadPlan, query::encoded_bytes, scan::merge_copies},
};

/// The minimum number of timestamps in the first request for a series, if the query may need only a
/// few rows, as with a limit. It is also the factor by which each further request grows.
const FIRST_PIECE_TIMES: u64 = 16;
/// The maximum size of a key's length prefix in a request, in bytes.
const KEY_OVERHEAD: usize = 3;

/// The rows of several series, fetched with one request to each owner.
pub(super) struct DisputedSeriesFetch {
    evaluator: Evaluator,
    /// The series, in ascending order.
    keys: Vec<Bytes>,
    owners: QuorumReader<Select>,
    /// A series that has arrived before it was needed.
    prefetched: Option<(Bytes, MergedSeriesChunk)>,
}

/// The merged rows of a series, and the time range in which some owner has further rows.
#[derive(Default)]
struct MergedSeriesChunk {
    rows: Rows,
    rest: Option<Range<i64>>,
}

impl DisputedSeriesFetch {
    /// Creates the request for the rows of several series. It covers the first of the ascending
    /// `keys`, and as many further keys as fit into a request.
    pub(super) fn new<'a>(
        shard: ShardReadPlan,
        evaluator: Evaluator,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Self {
        let mut selection = versions(&evaluator, first_limit(&evaluator));
        let mut bytes = encoded_bytes(&selection);
        let mut longest = 0;
        for key in keys {
            bytes += key.len() + KEY_OVERHEAD;
            // Leave space for one more key, because the request for a later page names the key
            // after which it starts.
            longest = key.len().max(longest);
            if bytes + longest > MAX_QUERY_BYTES && !selection.series.is_empty() {
                break;
            }
            selection.series.push(Bytes::copy_from_slice(key));
        }
        let keys = selection.series.clone();
        let evaluator = match shard.budget.cut() {
            Some(cut) => evaluator.cut_after(cut as usize),
            None => evaluator,
        };
        let owners = QuorumReader::new(shard, request(selection, None), None);
        Self { evaluator, keys, owners, prefetched: None }
    }

    pub(super) fn has(&self, key: &Bytes) -> bool {
        self.keys.binary_search(key).is_ok()
    }

    pub(super) fn continues_after(&self, key: &Bytes) -> bool {
        self.keys.last().is_some_and(|last| last > key)
    }

    /// Computes the answer for a series of this batch. Series must be evaluated in ascending order.
    pub(super) async fn evaluate(&mut self, key: &Bytes) -> Result<Option<SeriesAnswer>, Error> {
        let Some(mut series) = self.evaluator.begin(key.clone()) else { return Ok(None) };
        let mut piece = self.first_piece(key).await?;
        let mut limit = first_limit(&self.evaluator);
        while let Some(Range { start: from, end: to }) = piece.rest {
            let rows = if self.evaluator.reads_newest_first() {
                piece.rows.slice(to, i64::MAX)
            } else {
                piece.rows.slice(i64::MIN, from)
            };
            push(&self.evaluator, &mut series, rows).await;
            if series.is_done() {
                return Ok(series.finish());
            }
            limit = limit.saturating_mul(FIRST_PIECE_TIMES);
            let rest = Selection {
                series: vec![key.clone()],
                from,
                to,
                ..versions(&self.evaluator, limit)
            };
            let shard = self.owners.shard();
            let shard = ShardReadPlan { budget: shard.budget.at_front(), ..shard.clone() };
            let mut owners = QuorumReader::new(shard, request(rest, None), None);
            piece = owners.next(merge).await?.map(|(_, piece)| piece).unwrap_or_default();
        }
        push(&self.evaluator, &mut series, piece.rows).await;
        Ok(series.finish())
    }

    /// Skips ahead to a series, and returns the first piece of its rows, which may be empty. If the
    /// read has switched to other owners meanwhile, some requested series may no longer be needed,
    /// or may have no rows.
    async fn first_piece(&mut self, key: &Bytes) -> Result<MergedSeriesChunk, Error> {
        while self.prefetched.as_ref().is_none_or(|(early, _)| early < key) {
            let Some(next) = self.owners.next(merge).await? else { break };
            self.prefetched = Some(next);
        }
        let found = self.prefetched.take_if(|(early, _)| *early == *key);
        Ok(found.map(|(_, piece)| piece).unwrap_or_default())
    }
}

/// Evaluates rows, and lets other tasks run in between if the condition makes that slow.
async fn push(evaluator: &Evaluator, series: &mut SeriesEvaluator, rows: Rows) {
    for (index, part) in evaluator.portions(rows).enumerate() {
        if index > 0 {
            yield_now().await;
        }
        series.push(part);
    }
}

/// Builds a selection of the versioned rows that an evaluator needs, with at most `limit`
/// timestamps per series. The caller fills in the series.
fn versions(evaluator: &Evaluator, limit: u64) -> Selection {
    let Selection { ref measurement, from, to, .. } = *evaluator.selection();
    Selection {
        measurement: measurement.clone(),
        fields: evaluator.fields_to_read().to_vec(),
        from,
        to,
        output: Output::Versions { newest_first: evaluator.reads_newest_first(), limit },
        ..Selection::default()
    }
}

/// The number of timestamps to fetch first, or 0 if the answer needs all rows.
fn first_limit(evaluator: &Evaluator) -> u64 {
    match &evaluator.selection().output {
        Output::Rows { limit: limit @ 1.., .. } => FIRST_PIECE_TIMES.max(*limit),
        Output::Picked(pick)
            if matches!(pick.selector, Selector::First | Selector::Last)
                && pick.grid.every() == 0
                && !pick.fields.is_empty() =>
        {
            FIRST_PIECE_TIMES
        }
        _ => 0,
    }
}

fn merge(copies: &[Option<&EncodedAnswer>]) -> Result<MergedSeriesChunk, (usize, BlockError)> {
    let mut parts = Vec::with_capacity(copies.len());
    for (source, copy) in copies.iter().enumerate() {
        let answer =
            copy.map(EncodedAnswer::decode).transpose().map_err(|error| (source, error))?;
        if let Some(SeriesAnswer { content: Content::Rows(rows), .. }) = answer {
            parts.push(rows);
        }
    }
    let rests = copies.iter().flatten().filter_map(|copy| copy.rest.clone());
    let rest = rests.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
    Ok(MergedSeriesChunk { rows: merge_copies(parts), rest })
}
