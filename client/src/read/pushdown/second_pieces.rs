//! Fetches the second pieces of many long series with one request.
//!
//! Series that are sampled alike all become too long for one piece at the same number of rows. With a request for each, a read
//! would cost twice as much from that row on. A third piece has a request of its own, which then costs little beside its series.
//!
//! Invariant: a series gets exactly the rows of the times that its first piece has left, and says which of those remain.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::select::{Condition, Content, Evaluator, Output, Selection, SeriesAnswer};

use super::{Answers, Source};
use crate::{
    error::{Error, MAX_QUERY_BYTES, QueryError},
    read::query::encoded_bytes,
};

/// The least number of series that share a request. Their first pieces have fitted into one page, so the second ones are small too.
const FEW: usize = 4;
/// The most bytes of their keys.
const KEY_BYTES: usize = 8 << 10;
/// The first pieces of these series end within this fraction of their duration, so few rows come twice.
const SLACK: u64 = 8;

/// The second pieces of some series of one shard.
pub(super) struct SecondPieces {
    /// The series, in ascending order.
    keys: Vec<Bytes>,
    /// The times that are read, which include those that each series has left.
    times: Range<i64>,
    answers: Answers,
    /// A series that has arrived before it was needed.
    early: Option<SeriesAnswer>,
}

impl SecondPieces {
    /// Asks for the rest of a first piece, and of the later ones in its page that were cut at about the same time. Returns `None` if
    /// those are too few.
    pub(super) async fn ask(
        all: &mut Answers,
        first: &SeriesAnswer,
    ) -> Result<Option<Box<Self>>, QueryError> {
        let evaluator = &all.comparison.evaluator;
        let whole = evaluator.selection();
        let matcher = evaluator.matcher();
        let (Output::Rows { limit: 0, .. }, Content::Rows(rows), Source::Pushed(compared)) =
            (&whole.output, &first.content, &mut all.source)
        else {
            return Ok(None);
        };
        // The request has no condition, so it is only for series whose tags alone select all their rows.
        let is_whole = |key: &[u8]| matcher.decide(key) == Some(true);
        let Some((rest, (oldest, newest))) =
            first.rest.clone().filter(|_| is_whole(&first.key)).zip(rows.time_range())
        else {
            return Ok(None);
        };
        compared.owners.complete_pages().await;
        let is_near = |one: i64, other| one.abs_diff(other) <= newest.abs_diff(oldest) / SLACK;
        let mut keys = vec![first.key.clone()];
        let mut times = rest.clone();
        let mut bytes = 0;
        for (key, entries) in compared.owners.ahead() {
            let Some(other) = entries.iter().flatten().find_map(|entry| entry.rest.as_ref()) else {
                continue;
            };
            if is_near(other.start, rest.start) && is_near(other.end, rest.end) && is_whole(key) {
                bytes += key.len();
                if bytes > KEY_BYTES {
                    break;
                }
                keys.push(Bytes::copy_from_slice(key));
                times = times.start.min(other.start)..times.end.max(other.end);
            }
        }
        if keys.len() < FEW {
            return Ok(None);
        }
        let series = keys.clone();
        let condition = Condition::All(Vec::new());
        let selection =
            Selection { series, condition, from: times.start, to: times.end, ..whole.clone() };
        // The request for a later page repeats one of the keys.
        if encoded_bytes(&selection) + KEY_BYTES.max(first.key.len()) > MAX_QUERY_BYTES {
            return Ok(None);
        }
        let comparison = all.comparison.with(Evaluator::new(selection)?);
        let mut answers = Answers::new(all.shard(), comparison, None);
        answers.paging().ask();
        Ok(Some(Box::new(Self { keys, times, answers, early: None })))
    }

    /// Whether the second piece of a series is here, given the times that its first piece has left.
    pub(super) fn has(&self, key: &Bytes, rest: &Range<i64>) -> bool {
        self.times.start <= rest.start
            && rest.end <= self.times.end
            && self.keys.binary_search(key).is_ok()
    }

    /// Whether this series or a later one is here.
    pub(super) fn reaches(&self, key: &Bytes) -> bool {
        self.keys.last().is_some_and(|last| last >= key)
    }

    /// The second piece of a series. Returns `None` if its rows were deleted meanwhile.
    pub(super) async fn take(
        &mut self,
        key: &Bytes,
        own: Range<i64>,
    ) -> Result<Option<SeriesAnswer>, Error> {
        while self.early.as_ref().is_none_or(|answer| answer.key < key) {
            self.early = self.answers.next().await?;
            if self.early.is_none() {
                break;
            }
        }
        let Some(mut answer) = self.early.take_if(|answer| answer.key == key) else {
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
