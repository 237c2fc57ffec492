//! Saves requests when a query reads many long series. A node answers with only the first *piece*
//! of a series that exceeds a size limit, and the client must request the rest. This module fetches
//! the second pieces of many series with one request.
//!
//! Series with the same sampling interval all exceed the limit at the same number of rows. With one
//! request for each second piece, the cost of a read would double as soon as its time range reached
//! that number. A third piece gets its own request, which costs little compared with such a long
//! series.
//!
//! Invariant: a second piece has exactly the rows of the times that the first piece did not cover,
//! and reports which times still remain.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::select::{Condition, Content, Evaluator, Output, Selection, SeriesAnswer};

use super::ShardAnswerReader;
use crate::{
    error::{Error, MAX_QUERY_BYTES, QueryError},
    read::query::encoded_bytes,
};

/// The minimum number of long series for which one shared request fetches the second pieces. The
/// first pieces of these series have fitted into one page of the answer, so their second pieces are
/// small too.
const MIN_SHARED_SERIES: usize = 4;
/// The maximum total size of the series keys in one request, in bytes.
const MAX_KEY_BYTES: usize = 8 << 10;
/// Long series share a request for their second pieces only if their first pieces end at about the
/// same time. The ends may differ by the duration of a first piece divided by `NEARNESS_DIVISOR`.
/// The request has one time range for all series, so larger differences would fetch many rows
/// twice.
const NEARNESS_DIVISOR: u64 = 8;

/// One request that continues several long series of a shard, each after the first piece that a
/// node has returned.
pub(super) struct SecondPieces {
    /// The series, in ascending order.
    keys: Vec<Bytes>,
    /// The time range that is read. It includes the remaining times of every series.
    times: Range<i64>,
    answers: ShardAnswerReader,
    /// A series that has arrived before it was needed.
    prefetched: Option<SeriesAnswer>,
}

impl SecondPieces {
    /// Requests the rest of the long series `first`. The request also covers the later series in
    /// the same page of the answer whose first pieces end at about the same time. Returns `None` if
    /// there are too few such series.
    pub(super) async fn ask(
        all: &mut ShardAnswerReader,
        first: &SeriesAnswer,
    ) -> Result<Option<Box<Self>>, QueryError> {
        let evaluator = &all.comparison.evaluator;
        let whole = evaluator.selection();
        let matcher = evaluator.matcher();
        let Output::Rows { limit: 0, .. } = &whole.output else { return Ok(None) };
        let Content::Rows(rows) = &first.content else { return Ok(None) };
        let compared = &mut all.compared;

        // The request for several series is sent without a condition. So it can include only series
        // whose tags alone satisfy the query's condition, which means that all their rows match.
        let is_whole = |key: &[u8]| matcher.decide(key) == Some(true);
        let Some((rest, (oldest, newest))) =
            first.rest.clone().filter(|_| is_whole(&first.key)).zip(rows.time_range())
        else {
            return Ok(None);
        };

        compared.owners.complete_pages().await;
        let is_near =
            |one: i64, other| one.abs_diff(other) <= newest.abs_diff(oldest) / NEARNESS_DIVISOR;
        let mut keys = vec![first.key.clone()];
        let mut times = rest.clone();
        let mut bytes = 0;
        for (key, entries) in compared.owners.ahead() {
            let Some(other) = entries.iter().flatten().find_map(|entry| entry.rest.as_ref()) else {
                continue;
            };
            if is_near(other.start, rest.start) && is_near(other.end, rest.end) && is_whole(key) {
                bytes += key.len();
                if bytes > MAX_KEY_BYTES {
                    break;
                }
                keys.push(Bytes::copy_from_slice(key));
                times = times.start.min(other.start)..times.end.max(other.end);
            }
        }
        if keys.len() < MIN_SHARED_SERIES {
            return Ok(None);
        }

        let series = keys.clone();
        let condition = Condition::All(Vec::new());
        let selection =
            Selection { series, condition, from: times.start, to: times.end, ..whole.clone() };
        // Leave space for one more key, because the request for a later page names the key after
        // which it starts.
        if encoded_bytes(&selection) + MAX_KEY_BYTES.max(first.key.len()) > MAX_QUERY_BYTES {
            return Ok(None);
        }

        let comparison = all.comparison.with(Evaluator::new(selection)?);
        let mut answers = ShardAnswerReader::new(all.shard(), comparison, None);
        answers.paging().ask();
        Ok(Some(Box::new(Self { keys, times, answers, prefetched: None })))
    }

    /// Whether this request covers the series `key`, and all of the time range `rest` that is still
    /// to be read for it.
    pub(super) fn has(&self, key: &Bytes, rest: &Range<i64>) -> bool {
        self.times.start <= rest.start
            && rest.end <= self.times.end
            && self.keys.binary_search(key).is_ok()
    }

    /// Whether this request covers this series or a later one.
    pub(super) fn reaches(&self, key: &Bytes) -> bool {
        self.keys.last().is_some_and(|last| last >= key)
    }

    /// The second piece of a series. Returns `None` if its rows were deleted meanwhile.
    pub(super) async fn take(
        &mut self,
        key: &Bytes,
        own: Range<i64>,
    ) -> Result<Option<SeriesAnswer>, Error> {
        while self.prefetched.as_ref().is_none_or(|answer| answer.key < key) {
            self.prefetched = self.answers.next().await?;
            if self.prefetched.is_none() {
                break;
            }
        }
        let Some(mut answer) = self.prefetched.take_if(|answer| answer.key == key) else {
            return Ok(None);
        };
        if let Content::Rows(rows) = &mut answer.content
            && own != self.times
        {
            *rows = rows.slice(own.start, own.end);
        }
        answer.rest = answer.rest.map(|rest| rest.start.max(own.start)..rest.end.min(own.end));
        answer.rest.take_if(|rest| rest.is_empty());
        Ok(Some(answer))
    }
}
