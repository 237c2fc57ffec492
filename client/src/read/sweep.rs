//! Merges more shards than a read has memory to keep open, by visiting them a few at a time.
//!
//! A *sweep* is one pass over all shards, in order. It buffers the series with the smallest keys,
//! as many as fit into memory, and then delivers them. The next sweep begins with the smallest key
//! that did not fit. No shard has a smaller key left, so that series needs no buffer and is
//! delivered as it arrives, however long it is.
//!
//! Queries for names, totals or last values seldom need a second sweep, because the buffered
//! results of all shards for one series are combined into one.
//!
//! Invariants: a series is delivered with its pieces from all shards, in the order of the shards.
//! Every sweep after the first moves past at least one series.

use std::{collections::BTreeMap, pin::pin};

use bytes::Bytes;
use quorate_protocol::message::Question;
use tokio::task::coop::consume_budget;

use super::{
    gather::ShardRequestBatcher,
    outlet::{ResultSender, SeriesJoin},
    owners::budget::MultiPassLimits,
    plan::ShardReadPlan,
    series::ShardSeriesReader,
};
use crate::error::Error;

/// The bytes that a buffered series takes in addition to its key and its pieces.
const SERIES_BYTES: usize = 192;

/// The series that the current pass over the shards has buffered so far.
struct BufferedSeries<P> {
    /// The buffered data of each series, and the bytes of memory that the series takes.
    series: BTreeMap<Bytes, (Vec<P>, usize)>,
    bytes: usize,
    /// The smallest key that did not fit.
    end: Option<Bytes>,
}

/// Reads the shards until they end or the outlet takes no more. `limit` is the query's limit.
pub(super) async fn run<R: ShardSeriesReader, J: SeriesJoin<Piece = R::Piece>>(
    mut shards: Vec<ShardReadPlan>,
    first_pages: Option<Question>,
    mut open: impl FnMut(ShardReadPlan) -> R,
    size: MultiPassLimits,
    limit: Option<usize>,
    results: &mut ResultSender<J>,
) -> Result<(), Error> {
    let required = shards.iter().map(ShardReadPlan::required).max().unwrap_or(1);
    let together = (size.owners / required.max(1)).max(1);
    let mut front: Option<Bytes> = None;
    // An estimate of how many series fit into the buffer. Without this estimate, the first shards
    // of each pass would fill the buffer with series that later shards evict again.
    let mut fitting = usize::MAX;

    loop {
        let mut buffered = BufferedSeries { series: BTreeMap::new(), bytes: 0, end: None };
        let mut has_front = false;
        let mut has_more = Vec::with_capacity(shards.len());
        for some in shards.chunks(together) {
            let mut readers: Vec<_> = some.iter().cloned().map(&mut open).collect();
            let mut batcher =
                first_pages.clone().map(|question| ShardRequestBatcher::new(&some[0], question));
            if let Some(batcher) = &mut batcher {
                for reader in &mut readers {
                    reader.paging().enlist(batcher);
                }
                batcher.send();
            }
            for reader in &mut readers {
                reader.paging().ask();
            }

            for mut reader in readers {
                let mut has_later = false;
                loop {
                    let read = results.during(pin!(reader.read())).await?;
                    let Some((key, piece)) = read else { break };
                    consume_budget().await;

                    // `front` is the smallest key that the previous pass over the shards left over,
                    // so that series is delivered without buffering. A series with an even smaller
                    // key was written after the read began, and is skipped.
                    if let Some(front) = front.as_ref().filter(|front| key <= **front) {
                        if key == *front {
                            has_front = true;
                            results.add(&key, piece).await;
                        }
                        if results.is_closed() {
                            return Ok(());
                        }
                        continue;
                    }

                    has_later = true;
                    if buffered.end.as_ref().is_some_and(|end| key >= *end) {
                        break;
                    }
                    buffered.add(&reader, key, piece);
                    buffered.trim(size.kept_bytes, limit.unwrap_or(usize::MAX).min(fitting));
                }
                has_more.push(has_later);
            }
        }

        if let Some(front) = front.as_ref().filter(|_| has_front) {
            results.end(front).await;
        }
        fitting =
            (buffered.series.len().saturating_mul(size.kept_bytes) / buffered.bytes.max(1)).max(1);
        let after = buffered.series.keys().next_back().cloned().or(front);
        for (key, (pieces, _)) in buffered.series {
            for piece in pieces {
                results.add(&key, piece).await;
            }
            results.end(&key).await;
            consume_budget().await;
        }

        if buffered.end.is_none() || results.is_closed() {
            return Ok(());
        }
        front = buffered.end;
        let mut has_more = has_more.into_iter();
        shards.retain(|_| has_more.next() == Some(true));
        if after.is_some() {
            for shard in &mut shards {
                shard.after.clone_from(&after);
            }
        }
    }
}

impl<P> BufferedSeries<P> {
    fn add<R: ShardSeriesReader<Piece = P>>(&mut self, reader: &R, key: Bytes, piece: P) {
        let (pieces, bytes) = self.series.entry(key.clone()).or_default();
        // Only the last piece can change, so measure only that one and any new piece.
        let unchanged = pieces.len().saturating_sub(1);
        let changing = |pieces: &[P]| pieces[unchanged..].iter().map(R::bytes).sum::<usize>();
        let before = changing(pieces);
        reader.keep(&key, pieces, piece);
        let now = (*bytes).max(SERIES_BYTES + key.len()) - before + changing(pieces);
        self.bytes = self.bytes - *bytes + now;
        *bytes = now;
    }

    /// Evicts the series with the greatest keys until the limits hold. A later pass over the shards
    /// reads the evicted series again.
    fn trim(&mut self, most_bytes: usize, most_series: usize) {
        while (self.bytes > most_bytes || self.series.len() > most_series)
            && let Some((key, (_, bytes))) = self.series.pop_last()
        {
            self.bytes -= bytes;
            self.end = Some(key);
        }
    }
}
