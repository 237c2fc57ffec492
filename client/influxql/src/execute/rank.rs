//! Orders the series of an answer by a value. It selects the best ones with a bounded heap, as for
//! any top-k query.
//!
//! Invariants: under `SLIMIT`, only the best `SLIMIT + SOFFSET` series so far and the current one
//! are held. Series with equal values keep the order in which they came.

use std::{cmp::Ordering, collections::BinaryHeap, ops::Range, sync::Arc, vec};

use futures_util::{StreamExt, stream};
use quorate_protocol::point::ValueRef;

use super::AnswerProducer;
use crate::{
    column::Column,
    error::Error,
    limits::{Budget, Held},
    operator::AggregateFunction,
    plan::SeriesRanking,
    result::{Chunk, Chunks, Series},
};

/// The memory overhead of one tag of a series, in bytes.
const TAG_BYTES: usize = 96;
/// Short series are gathered into a chunk until it has this many values.
const GATHERED_VALUES: usize = 1_024;

/// Reads a whole answer, and returns its series in the order of a ranking.
pub(super) async fn ranked(
    mut answer: AnswerProducer,
    ranking: SeriesRanking,
) -> Result<Chunks, Error> {
    let budget = answer.execution.budget.clone();
    let mut best = TopSeries { ranking, heap: BinaryHeap::new(), count: 0, budget: budget.clone() };
    let mut current: Option<(RankAccumulator, SeriesChunks)> = None;

    while let Some(chunk) = answer.next().await? {
        budget.pause().await;
        if let Some((tally, rows)) = current.take_if(|_| !chunk.continues) {
            best.offer(&tally, rows);
        }
        if chunk.later.len() > 0 {
            best.offer_shared(chunk).await?;
            continue;
        }

        let (tally, rows) =
            current.get_or_insert_with(|| (RankAccumulator::default(), SeriesChunks::new(&budget)));
        tally.add(&chunk, ranking, 0..chunk.len());
        rows.push(chunk).await?;
    }
    if let Some((tally, rows)) = current {
        best.offer(&tally, rows);
    }

    // Pop the series one by one, worst first, because sorting them all at once could not yield to
    // other tasks.
    let mut worst_first = Vec::new();
    while best.heap.len() > ranking.series.offset
        && let Some(entry) = best.heap.pop()
    {
        worst_first.push(entry.rows);
        budget.pause().await;
    }

    let output =
        RankedOutput { worst_first, chunks: Vec::new().into_iter(), held: budget.hold(), budget };
    Ok(stream::try_unfold(output, RankedOutput::next).boxed())
}

/// The ranked series that remain to be sent.
struct RankedOutput {
    worst_first: Vec<KeptSeriesRows>,
    /// The chunks that are being sent, and their memory.
    chunks: vec::IntoIter<Chunk>,
    held: Held,
    budget: Budget,
}

impl RankedOutput {
    async fn next(mut self) -> Result<Option<(Chunk, Self)>, Error> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                self.budget
                    .count(usize::from(!chunk.continues) + chunk.later.len(), chunk.len())?;
                return Ok(Some((chunk, self)));
            }

            self.budget.pause().await;
            let SeriesChunks { chunks, held } = match self.worst_first.pop() {
                None => return Ok(None),
                Some(KeptSeriesRows::Own(rows)) => rows,
                Some(KeptSeriesRows::Shared(first)) => {
                    let mut rows = SeriesChunks::new(&self.budget);
                    rows.push(self.merge_short_series(&first)).await?;
                    rows
                }
            };
            self.chunks = chunks.into_iter();
            self.held = held;
        }
    }

    /// Builds a chunk from one short series and those that follow it in the ranking, as far as they
    /// can share a chunk.
    fn merge_short_series(&mut self, first: &SharedSeries) -> Chunk {
        let mut chunk = series_of(&first.source.chunk, first.number, first.rows.clone());
        let mut series = Series::clone(&chunk.series);

        while chunk.len() * chunk.columns.len() < GATHERED_VALUES
            && let Some(KeptSeriesRows::Shared(shared)) = self.worst_first.last()
            && shared.source.chunk.series.name == series.name
        {
            let source = &shared.source.chunk;
            match shared.number.checked_sub(1) {
                Some(later) => source.later.describe(later, &mut series),
                None => series.tags.clone_from(&source.series.tags),
            }
            chunk.later.push(chunk.len(), series.tags.iter().map(|(_, value)| value));

            if let (Some(times), Some(more)) = (&mut chunk.times, &source.times) {
                times.extend_from_slice(&more[shared.rows.clone()]);
            }
            for (column, more) in chunk.columns.iter_mut().zip(&source.columns) {
                column.extend(more, shared.rows.clone());
            }
            self.worst_first.pop();
        }
        chunk
    }
}

/// The rows of a series that is kept.
enum KeptSeriesRows {
    Own(SeriesChunks),
    /// The rows stay in the chunk that they came in. This is used without `SLIMIT`, when all series
    /// of a chunk are kept.
    Shared(SharedSeries),
}

/// One series within a shared chunk. The chunk's first series has the number 0.
struct SharedSeries {
    source: Arc<SharedChunk>,
    number: usize,
    rows: Range<usize>,
}

/// A chunk of many series, and its memory.
struct SharedChunk {
    chunk: Chunk,
    _held: Held,
}

/// The best series so far. The top of the heap is the worst of them.
struct TopSeries {
    ranking: SeriesRanking,
    heap: BinaryHeap<RankedSeries>,
    /// How many series were offered.
    count: usize,
    budget: Budget,
}

impl TopSeries {
    fn offer(&mut self, tally: &RankAccumulator, rows: SeriesChunks) {
        if let Some(rank) = self.admit(tally) {
            self.heap.push(RankedSeries { rank, rows: KeptSeriesRows::Own(rows) });
        }
    }

    /// Offers each series of a shared chunk to the heap. Under `SLIMIT`, it copies the series that
    /// are kept.
    async fn offer_shared(&mut self, chunk: Chunk) -> Result<(), Error> {
        let entries = 3 * size_of::<RankedSeries>() * (1 + chunk.later.len());
        let held = self.budget.reserve(bytes_of(&chunk) + entries).await?;
        let source = Arc::new(SharedChunk { chunk, _held: held });
        let chunk = &source.chunk;

        let mut start = 0;
        for number in 0..=chunk.later.len() {
            let end = chunk.later.start(number).unwrap_or(chunk.len());
            let own = std::mem::replace(&mut start, end)..end;

            let mut tally = RankAccumulator::default();
            tally.add(chunk, self.ranking, own.clone());
            let Some(rank) = self.admit(&tally) else { continue };

            let rows = if self.ranking.series.limit.is_some() {
                let mut rows = SeriesChunks::new(&self.budget);
                rows.push(series_of(chunk, number, own)).await?;
                KeptSeriesRows::Own(rows)
            } else {
                KeptSeriesRows::Shared(SharedSeries {
                    source: Arc::clone(&source),
                    number,
                    rows: own,
                })
            };
            self.heap.push(RankedSeries { rank, rows });
        }
        Ok(())
    }

    /// Returns the rank of the next series, and evicts the worst series if the heap is full.
    /// Returns `None` if enough better series are known.
    fn admit(&mut self, tally: &RankAccumulator) -> Option<SeriesRank> {
        let SeriesRanking { function, descending, series, .. } = self.ranking;
        let value = tally.result(function);
        let value = value.map(|value| if descending { value.negated() } else { value });
        let rank = SeriesRank { lacks_value: value.is_none(), value, number: self.count };
        self.count += 1;

        let most = series.limit.map_or(usize::MAX, |limit| limit.saturating_add(series.offset));
        if self.heap.len() >= most {
            self.heap.peek().filter(|worst| rank < worst.rank)?;
            self.heap.pop();
        }
        Some(rank)
    }
}

/// Copies one series of a shared chunk into a chunk of its own. The first series has the number 0.
fn series_of(chunk: &Chunk, number: usize, rows: Range<usize>) -> Chunk {
    let mut series = Series::clone(&chunk.series);
    if let Some(later) = number.checked_sub(1) {
        chunk.later.describe(later, &mut series);
    }

    let mut columns: Vec<_> =
        chunk.columns.iter().map(|column| column.slice(rows.clone())).collect();
    columns.iter_mut().for_each(Column::detach);
    let times = chunk.times.as_ref().map(|times| times[rows].to_vec());
    Chunk { series: Arc::new(series), times, columns, ..Chunk::default() }
}

/// The chunks of one series, and their memory.
struct SeriesChunks {
    chunks: Vec<Chunk>,
    held: Held,
}

impl SeriesChunks {
    fn new(budget: &Budget) -> Self {
        Self { chunks: Vec::with_capacity(1), held: budget.hold() }
    }

    async fn push(&mut self, chunk: Chunk) -> Result<(), Error> {
        let mut bytes = bytes_of(&chunk);
        if self.chunks.is_empty() {
            let tags = chunk.series.tags.iter();
            bytes += tags.map(|(key, value)| TAG_BYTES + key.len() + value.len()).sum::<usize>();
            bytes += chunk.series.name.as_ref().map_or(0, String::len);
            // The heap doubles as it grows.
            bytes += size_of::<Series>() + 3 * size_of::<RankedSeries>();
        }

        self.held.reserve(self.held.bytes() + bytes).await?;
        self.chunks.push(chunk);
        Ok(())
    }
}

/// Returns the memory of a chunk in a vector that doubles as it grows, without the description of
/// its first series.
fn bytes_of(chunk: &Chunk) -> usize {
    let values: usize = chunk.columns.iter().map(Column::bytes).sum();
    let times = chunk.times.as_ref().map_or(0, |times| times.capacity() * size_of::<i64>());
    2 * size_of::<Chunk>() + size_of_val(&chunk.columns[..]) + values + times + chunk.later.bytes()
}

/// A number that compares exactly, even if it is an integer that no float can hold.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
struct ExactNumber {
    rounded: f64,
    /// The exact integer, which breaks ties between equal floats.
    exact_integer: i128,
}

impl ExactNumber {
    fn of(value: ValueRef<'_>) -> Option<Self> {
        let exact_integer = match value {
            ValueRef::Integer(value) => value.into(),
            ValueRef::Unsigned(value) => value.into(),
            _ => {
                return value
                    .as_f64()
                    .map(|rounded| Self { rounded, exact_integer: rounded as i128 });
            }
        };
        Some(Self::whole(exact_integer))
    }

    const fn whole(exact_integer: i128) -> Self {
        Self { rounded: exact_integer as f64, exact_integer }
    }

    const fn negated(self) -> Self {
        Self { rounded: -self.rounded, exact_integer: self.exact_integer.saturating_neg() }
    }
}

/// The running aggregate of the ranked column in one series.
#[derive(Default)]
struct RankAccumulator {
    count: usize,
    /// The sum of the integers.
    integer_sum: i128,
    /// The sum of the floats.
    float_sum: f64,
    /// The value that a selector has picked.
    selected_value: ExactNumber,
}

impl RankAccumulator {
    fn add(&mut self, chunk: &Chunk, ranking: SeriesRanking, rows: Range<usize>) {
        let Some(column) = chunk.columns.get(ranking.column) else { return };

        for value in rows.filter_map(|row| column.get(row)) {
            match (ranking.function, value) {
                (AggregateFunction::Sum | AggregateFunction::Mean, ValueRef::Float(value)) => {
                    self.float_sum += value
                }
                (function, value) => {
                    let Some(number) = ExactNumber::of(value) else { continue };
                    self.add_number(function, number);
                }
            }
            self.count += 1;
        }
    }

    fn add_number(&mut self, function: AggregateFunction, number: ExactNumber) {
        match function {
            AggregateFunction::Sum | AggregateFunction::Mean => {
                self.integer_sum += number.exact_integer
            }
            _ if self.count == 0 => self.selected_value = number,
            AggregateFunction::Min if number < self.selected_value => self.selected_value = number,
            AggregateFunction::Max if number > self.selected_value => self.selected_value = number,
            AggregateFunction::Last => self.selected_value = number,
            _ => {}
        }
    }

    fn result(&self, function: AggregateFunction) -> Option<ExactNumber> {
        let sum = self.integer_sum as f64 + self.float_sum;
        (self.count > 0).then(|| match function {
            AggregateFunction::Sum => ExactNumber { rounded: sum, exact_integer: self.integer_sum },
            AggregateFunction::Mean => {
                ExactNumber { rounded: sum / self.count as f64, exact_integer: 0 }
            }
            _ => self.selected_value,
        })
    }
}

/// The sort key of a series in the answer. A lesser key comes first.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct SeriesRank {
    /// This field comes first, so that series without a value sort last.
    lacks_value: bool,
    /// The ranked value, negated if the ranking descends. Columns have only finite floats, so
    /// neither this nor a sum is ever NaN.
    value: Option<ExactNumber>,
    /// How many series were offered before this one.
    number: usize,
}

/// A series in the heap. Entries are ordered by their rank alone.
struct RankedSeries {
    rank: SeriesRank,
    rows: KeptSeriesRows,
}

impl Ord for RankedSeries {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank.partial_cmp(&other.rank).unwrap_or(Ordering::Equal)
    }
}

impl PartialOrd for RankedSeries {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RankedSeries {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for RankedSeries {}
