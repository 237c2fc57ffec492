//! Reads the newest rows of all selected series together, for `newest_first` with a `limit`.
//!
//! The rows arrive by key, so none can be delivered before the time of the oldest wanted row, the
//! *cut*, is known. The read goes back in time until it has seen enough rows, and counts them in a
//! histogram. The histogram gives a *floor* below which no row is wanted, and later requests leave
//! those rows out. If the rows above the floor fit into memory, they are the answer. Otherwise the
//! read narrows the floor down to the cut, and then reads the rows again as a stream.
//!
//! Invariant: at least as many rows as the limit lie at or above the floor. Of rows with the same
//! time, those of the smaller keys are kept.

use std::{collections::BTreeMap, ops::Range, pin::pin, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{rows::Rows, select::Content};
use tokio::task::coop::consume_budget;

use super::{
    nearest::{self, History},
    options::ReadOptions,
    outlet::{ResultReceiver, ResultSender},
    plan::ShardReadPlan,
    prepare::ReadPreparation,
    query::Query,
    rows::{self, JoinRows, RowStream},
    run::ReadContext,
    series::{ReadStrategy, merged},
};
use crate::{core::ClientCore, error::Error};

/// The most buckets of a histogram.
const MAX_BUCKETS: usize = 4_096;
/// The memory of a buffered piece, apart from its key and its rows.
const PIECE_BYTES: usize = 256;
/// A read begins again above a new floor once it has received this many rows, and twice the limit.
const MIN_ROWS_PER_READ: usize = 1_024;
/// The memory of a read for each wanted row, and at least. Small buffers mean small pages, of which
/// little is wasted when the read begins again.
const READ_BYTES_PER_ROW: usize = 1 << 10;
const MIN_READ_BYTES: usize = 2 << 20;

/// Starts to read the newest `limit` rows of a query.
pub(super) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    limit: usize,
    options: &ReadOptions,
    preparation: ReadPreparation,
) -> Result<RowStream, Error> {
    let read = NewestRows {
        history: History::new(core, query, true, options, &preparation.read_context)?,
        core: Arc::clone(core),
        query: Query { limit: None, ..query.clone() },
        options: options.clone(),
        read_context: preparation.read_context.clone(),
        limit,
    };
    // The smaller reads have applied the selector already.
    let join = JoinRows::new(&Query { pick: None, ..query.clone() })?;
    Ok(RowStream { receiver: merged(core, query, read, join, preparation) })
}

/// Counts the newest rows by time, in bounded memory.
struct Histogram {
    /// The rows of each bucket. A bucket has the times that agree apart from their `shift` lowest
    /// bits. Only the oldest bucket may have rows that were not counted.
    counts: BTreeMap<i64, usize>,
    shift: u32,
    total: usize,
    wanted: usize,
}

impl Histogram {
    const fn new(wanted: usize) -> Self {
        Self { counts: BTreeMap::new(), shift: 0, total: 0, wanted }
    }

    fn add(&mut self, times: &[i64]) {
        for run in times.chunk_by(|one, next| one >> self.shift == next >> self.shift) {
            *self.counts.entry(run[0] >> self.shift).or_default() += run.len();
        }
        self.total += times.len();

        while let Some(oldest) = self.counts.first_entry()
            && self.total - oldest.get() >= self.wanted
        {
            self.total -= oldest.remove();
        }
        while self.counts.len() > MAX_BUCKETS {
            self.shift += 1;
            for (bucket, count) in std::mem::take(&mut self.counts) {
                *self.counts.entry(bucket >> 1).or_default() += count;
            }
        }
    }

    /// Once there are enough rows: the times of the bucket with the oldest wanted row, and how many
    /// of its rows are wanted.
    fn oldest_bucket(&self) -> Option<(Range<i64>, usize)> {
        let (bucket, count) =
            self.counts.first_key_value().filter(|_| self.total >= self.wanted)?;
        let start = bucket << self.shift;
        let times = start..start.saturating_add_unsigned(1 << self.shift);
        Some((times, self.wanted.saturating_sub(self.total - count)))
    }

    fn floor(&self) -> i64 {
        self.oldest_bucket().map_or(i64::MIN, |(times, _)| times.start)
    }
}

/// Says which rows are wanted: those after `time`, and the first `ties` rows at that time.
#[derive(Clone, Copy)]
struct Cut {
    time: i64,
    ties: usize,
}

impl Cut {
    const KEEPS_ALL: Self = Self { time: i64::MIN, ties: usize::MAX };

    /// The cut that keeps the newest `wanted` of these times.
    fn of(mut times: Vec<i64>, wanted: usize) -> Self {
        let Some(surplus) = times.len().checked_sub(wanted) else { return Self::KEEPS_ALL };
        let (_, &mut time, newer) = times.select_nth_unstable(surplus);
        Self { time, ties: 1 + newer.iter().filter(|other| **other == time).count() }
    }

    /// Keeps the wanted rows of the next piece, in the order of keys.
    fn apply(&mut self, rows: Rows) -> Rows {
        let mut first = rows.times.partition_point(|time| *time < self.time);
        if rows.times.get(first) == Some(&self.time) {
            match self.ties.checked_sub(1) {
                Some(left) => self.ties = left,
                None => first += 1,
            }
        }
        if first == 0 { rows } else { rows.range(first..rows.len()) }
    }
}

/// What a search has seen.
struct Seen {
    histogram: Histogram,
    /// The rows at or above the floor, and some below it. `None` if they do not fit into memory.
    pieces: Option<Vec<(Bytes, Rows)>>,
    bytes: usize,
    max_bytes: usize,
}

impl Seen {
    const fn new(wanted: usize, max_bytes: usize) -> Self {
        Self { histogram: Histogram::new(wanted), pieces: Some(Vec::new()), bytes: 0, max_bytes }
    }

    fn add(&mut self, key: Bytes, rows: Rows) {
        let bytes_of =
            |key: &Bytes, rows: &Rows| PIECE_BYTES + key.len() + rows.approximate_bytes();
        self.histogram.add(&rows.times);
        let Some(pieces) = &mut self.pieces else { return };
        self.bytes += bytes_of(&key, &rows);
        pieces.push((key, rows));
        if self.bytes <= self.max_bytes {
            return;
        }

        // Dropping the surplus must free half of the memory, or it would happen too often.
        *pieces = newest_of(std::mem::take(pieces), self.histogram.wanted);
        self.bytes = pieces.iter().map(|(key, rows)| bytes_of(key, rows)).sum();
        if self.bytes > self.max_bytes / 2 {
            self.pieces = None;
        }
    }
}

/// Keeps the newest `wanted` rows, and orders them by key. The pieces of a series keep their order.
fn newest_of(mut pieces: Vec<(Bytes, Rows)>, wanted: usize) -> Vec<(Bytes, Rows)> {
    let times = pieces.iter().flat_map(|(_, rows)| rows.times.iter().copied()).collect();
    let mut cut = Cut::of(times, wanted);
    pieces.sort_by(|(one, _), (other, _)| one.cmp(other));
    let kept = pieces.into_iter().map(|(key, rows)| (key, cut.apply(rows)));
    kept.filter(|(_, rows)| !rows.is_empty()).collect()
}

struct NewestRows {
    history: History,
    core: Arc<ClientCore>,
    /// The query without its limit.
    query: Query,
    options: ReadOptions,
    read_context: ReadContext,
    limit: usize,
}

impl NewestRows {
    /// Whether a read of some times gives the query's rows of those times. A selector, or a limit
    /// for each series, would keep other rows of a shorter range.
    const fn is_divisible(&self) -> bool {
        self.query.pick.is_none() && self.query.limit_per_series.is_none()
    }

    /// Starts a read that has at least the `wanted` newest rows within `times` of each series after
    /// `after`. It may have rows of other times too.
    fn read(
        &self,
        times: Range<i64>,
        wanted: usize,
        after: Option<Bytes>,
    ) -> Result<ResultReceiver<Rows>, Error> {
        let preparation = ReadPreparation::step_of(&self.read_context);
        let after = after.or_else(|| self.options.after.clone());
        let options = ReadOptions { bytes: Some(self.read_bytes()), after, ..self.options.clone() };

        let mut query = self.query.clone();
        let start = if self.is_divisible() {
            query.from = times.start.max(query.from);
            query.to = times.end.min(query.to);
            query.limit_per_series = Some(wanted);
            rows::start
        } else {
            nearest::series::start
        };
        let evaluator = options.compile(&query, query.output())?;
        Ok(start(&self.core, &query, &evaluator, &options, preparation)?.receiver)
    }

    fn read_bytes(&self) -> usize {
        let most = 2 * self.history.part_bytes();
        let useful = self.limit.saturating_mul(READ_BYTES_PER_ROW).max(MIN_READ_BYTES);
        if self.is_divisible() { useful.min(most) } else { most }
    }

    /// Adds the rows of some times to `seen`, apart from those that are too old to be wanted.
    async fn scan(&self, mut times: Range<i64>, seen: &mut Seen) -> Result<(), Error> {
        let wanted = seen.histogram.wanted.saturating_sub(seen.histogram.total).max(1);
        let mut rows = self.read(times.clone(), wanted, None)?;
        let mut received = 0;
        let mut current = None;

        while let Some((key, piece)) = rows.next().await? {
            // Later series lose a tie, so they need only rows after an exact floor.
            let is_exact =
                seen.histogram.shift == 0 && seen.histogram.total >= seen.histogram.wanted;
            let floor = seen.histogram.floor().saturating_add(is_exact.into());
            let is_wasteful = received > MIN_ROWS_PER_READ.max(wanted.saturating_mul(2));
            if self.is_divisible()
                && is_wasteful
                && floor > times.start
                && current.as_ref() != Some(&key)
            {
                times.start = floor;
                if times.is_empty() {
                    break;
                }
                drop(rows);
                rows = self.read(times.clone(), wanted, current.clone())?;
                received = 0;
                continue;
            }

            received += piece.len();
            let piece = within(piece, &(times.start.max(seen.histogram.floor())..times.end));
            if !piece.is_empty() {
                seen.add(key.clone(), piece);
            }
            current = Some(key);
        }
        Ok(())
    }

    /// Goes back in time until enough rows were seen, or none are left.
    async fn search(&self) -> Result<Seen, Error> {
        let history = &self.history;
        let mut seen = Seen::new(self.limit, 2 * history.part_bytes());
        let mut periods = if self.is_divisible() { history.nearest() } else { 0..history.len() };
        let mut round = 0;

        while !periods.is_empty() && seen.histogram.total < self.limit {
            self.scan(history.times(&periods), &mut seen).await?;
            periods =
                history.reach(periods.end, round, horizon(&seen.histogram), self.read_bytes());
            round += 1;
        }
        Ok(seen)
    }

    /// Finds the cut within the oldest bucket of a histogram, by counting that bucket's rows again.
    async fn refine(&self, mut histogram: Histogram) -> Result<Cut, Error> {
        let mut cut = Cut::KEEPS_ALL;
        while let Some((times, wanted)) = histogram.oldest_bucket() {
            if histogram.shift == 0 {
                return Ok(Cut { time: times.start, ties: wanted });
            }

            // If a deletion has removed rows meanwhile, the whole bucket is wanted.
            cut.time = times.start;
            let mut seen = Seen { pieces: None, ..Seen::new(wanted, 0) };
            self.scan(times, &mut seen).await?;
            histogram = seen.histogram;
        }
        Ok(cut)
    }
}

/// The time by which there will be enough rows, if the older ones are as dense as those so far.
fn horizon(histogram: &Histogram) -> Option<i64> {
    let oldest = histogram.counts.first_key_value()?.0 << histogram.shift;
    let newest = histogram.counts.last_key_value()?.0 << histogram.shift;
    let missing = histogram.wanted.checked_sub(histogram.total)?;
    let spacing = newest.abs_diff(oldest) / histogram.total as u64;
    Some(oldest.saturating_sub_unsigned(spacing.saturating_mul(missing as u64)))
}

/// The rows of some times. An end of `i64::MAX` means no end.
fn within(rows: Rows, times: &Range<i64>) -> Rows {
    let is_inside = |(first, last)| first >= times.start && last < times.end;
    if rows.time_range().is_none_or(is_inside) { rows } else { rows.slice(times.start, times.end) }
}

impl ReadStrategy<JoinRows> for NewestRows {
    fn shards(&mut self) -> &mut [ShardReadPlan] {
        &mut self.history.shards
    }

    async fn read_into(
        self,
        results: &mut ResultSender<JoinRows>,
        _: Option<usize>,
    ) -> Result<(), Error> {
        let Seen { histogram, pieces, .. } = self.search().await?;
        if let Some(pieces) = pieces {
            for (key, rows) in newest_of(pieces, self.limit) {
                deliver(results, &key, rows).await;
            }
            return Ok(());
        }

        // Rows that were written after the search must not displace those that it has counted.
        let newest = histogram.counts.last_key_value().map_or(0, |(bucket, _)| *bucket);
        let end = (newest << histogram.shift).saturating_add_unsigned(1 << histogram.shift);
        let mut cut = self.refine(histogram).await?;

        let times = cut.time..end;
        let mut rows = self.read(times.clone(), self.limit, None)?;
        while !results.is_closed()
            && let Some((key, piece)) = results.during(pin!(rows.next())).await?
        {
            deliver(results, &key, cut.apply(within(piece, &times))).await;
        }
        Ok(())
    }
}

/// Passes on a piece. The smaller reads have applied the limit for each series, so each piece may
/// count as a series of its own.
async fn deliver(results: &mut ResultSender<JoinRows>, key: &Bytes, rows: Rows) {
    results.add(key, Content::Rows(rows)).await;
    results.end(key).await;
    consume_budget().await;
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_oldest_bucket_has_the_oldest_wanted_row(
            series in vec((any::<i64>(), 1_i64..1 << 40, 1_i64..3_000), 1..8),
            wanted in 1_usize..10_000,
        ) {
            let mut histogram = Histogram::new(wanted);
            let mut all = Vec::new();
            for (first, spacing, count) in series {
                let mut times: Vec<_> = (0..count).map(|row| first / 2 + row * spacing).collect();
                all.extend(&times);
                let floor = histogram.floor();
                times.retain(|time| *time >= floor);
                histogram.add(&times);
            }

            prop_assert!(histogram.counts.len() <= MAX_BUCKETS);
            prop_assert_eq!(histogram.oldest_bucket().is_some(), all.len() >= wanted);
            if let Some((times, in_bucket)) = histogram.oldest_bucket() {
                let newer = all.iter().filter(|time| **time >= times.end).count();
                prop_assert_eq!(newer + in_bucket, wanted);
                prop_assert!(times.contains(&Cut::of(all, wanted).time));
            }
        }
    }
}
