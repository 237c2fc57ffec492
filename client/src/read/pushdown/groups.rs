//! Reads an aggregate of many series, such as that of a `GROUP BY`, as tables that the owners of a
//! shard compute. A *group* here is a set of series with the same values for the grouping tags. A
//! *table* covers consecutive series, and has one *cell* of aggregates for each group and time
//! window.
//!
//! One owner sends the aggregates, and the others send only digests, which the client compares cell
//! by cell. The cells in which owners differ are read again series by series.
//!
//! The owners decline if the windows of a group do not fit into a table. The time range is then
//! read in shorter *spans*. A span is halved after each decline and grows after each success, so
//! the number of requests is proportional to the number of windows. The rest of the shard is read
//! series by series if halving does not help, if too few owners support tables, if a table
//! lacks a column that its node does not know, or if the owners' tables do not cover the same
//! series.
//!
//! Invariants: a cell is used only if every asked owner has computed it from the same values. A
//! cell that is read again is emptied in its table, so no value counts twice.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    message::{Question, Select},
    point::key::measurement_of,
    rows::BlockError,
    select::{
        Condition, Content, EncodedAnswer, Evaluator, Grid, Grouping, Selection, Table,
        group::{Grouper, parts, value_of},
    },
};
use tokio::task::coop::consume_budget;

use super::{PushdownReader, compare::ComparisonContext, request};
use crate::{
    core::ClientCore,
    error::{Error, MAX_QUERY_BYTES},
    read::{
        Reduced, SeriesWindows,
        gather::MIN_GATHERED_SHARDS,
        outline,
        owners::{QuorumReader, budget::PageBudget},
        plan::{ShardReadPlan, plan},
        query::{Query, compile, encoded_bytes},
        series::{PageScheduling, QueryReadPlan, ShardSeriesReader},
    },
};

/// The maximum number of time ranges that are read again when the owners disagree on a table of
/// aggregates. The number is small because each range costs a round trip.
const MAX_CORRECTION_RANGES: usize = 4;

/// The factor between two size limits: that of a table of aggregates, and that of the encoded
/// answer for one series. The memory budget has space for the larger table, because it expects an
/// answer to grow by this factor when it is decoded.
const DECODED_SIZE_FACTOR: u32 = 4;

/// Plans to read the shards of a query. The owners aggregate many series into one table where they
/// can. Where they cannot, `by_series` aggregates each series separately.
pub(in crate::read) fn reading(
    core: &Arc<ClientCore>,
    query: &Query,
    grouping: &Grouping,
    by_series: &Evaluator,
    bytes: Option<usize>,
) -> Result<QueryReadPlan<impl FnMut(ShardReadPlan) -> GroupByReader + Send + use<>>, Error> {
    let shards = plan(core, query, |owners| {
        PageBudget::within(bytes, core.config.query_bytes, owners, true)
    })?;
    let by_series = ComparisonContext::new(core, &shards, by_series.clone());

    // Choose the maximum size of a table of aggregates once, now. A shard's share of the memory
    // grows during the read, but the owners' tables can be compared only if all owners end them at
    // the same size.
    let cut = shards.first().and_then(|shard| shard.budget.cut()).unwrap_or(u32::MAX);
    let bytes = grouping.bytes.min(cut.saturating_mul(DECODED_SIZE_FACTOR));
    let grouping = Grouping { bytes, only_digests: false, ..grouping.clone() };
    let selection = query.selection(query.output()).grouped(grouping.clone());

    // Fall back to reading by series if the grouping has so many tag keys that the request is too
    // large.
    let fits = encoded_bytes(&selection) <= MAX_QUERY_BYTES;
    let tables = fits.then(|| request(selection, by_series.request.digest));
    let first_pages = (shards.len() >= MIN_GATHERED_SHARDS).then(|| {
        let Select { selection, digest, .. } = &**tables.as_ref().unwrap_or(&by_series.request);
        Question::Select { selection: selection.clone(), digest: *digest }
    });

    let context = Arc::new(GroupByContext { grouping, by_series, tables });
    let times = query.from..query.to;
    let open = move |shard: ShardReadPlan| GroupByReader {
        context: Arc::clone(&context),
        place: shard.floor.clone(),
        times: times.clone(),
        later: Vec::new(),
        width: u64::MAX,
        source: match &context.tables {
            Some(request) => AggregateSource::Tables(Box::new(QuorumReader::new(
                shard,
                Arc::clone(request),
                None,
            ))),
            None => {
                AggregateSource::Series(PushdownReader::new(shard, context.by_series.clone(), None))
            }
        },
        series: 0,
        corrections: VecDeque::new(),
    };
    Ok(QueryReadPlan { outline: outline::question(query, &shards), shards, first_pages, open })
}

/// The state that all shards of a query share.
struct GroupByContext {
    grouping: Grouping,
    by_series: ComparisonContext,
    /// The request for tables, unless it would be too large.
    tables: Option<Arc<Select>>,
}

/// Reads the aggregates of one shard, as tables with one cell for each group of series and time
/// window. Cells on which the owners disagree are emptied. Their data is read again series by
/// series, and is returned after the table.
pub(in crate::read) struct GroupByReader {
    context: Arc<GroupByContext>,
    source: AggregateSource,
    /// The series key by which the most recent table is ordered when the results of all shards are
    /// merged. None of that table's series sorts before this key.
    place: Bytes,
    /// The time range that is being read. `later` is a stack of the time ranges that remain, with
    /// the next one on top.
    times: Range<i64>,
    later: Vec<UnreadTimeRange>,
    /// The length of the next time range to request, in ns. It is halved when a range has too many
    /// windows for one table, and grows when a range fits.
    width: u64,
    /// The number of series in the tables read so far for this time range.
    series: u64,
    corrections: VecDeque<DisputedCellsRead>,
}

/// A time range of a shard that is still to be read, for the series after the key `after`.
#[derive(Clone)]
struct UnreadTimeRange {
    shard: ShardReadPlan,
    times: Range<i64>,
    after: Option<Bytes>,
    /// The number of series that were already read for this time range, up to the key `after`.
    series: u64,
}

impl UnreadTimeRange {
    /// The part of `times` that lies within the time range of the shard's shard group.
    fn clamp_to_group(&self) -> Option<Range<i64>> {
        let map = self.shard.core.topology.map();
        let group = &map.shard(self.shard.id)?.group;
        Some(group.start.max(self.times.start)..group.end.min(self.times.end))
    }
}

enum AggregateSource {
    Tables(Box<QuorumReader<Select>>),
    Series(PushdownReader),
}

/// A second read, series by series, for the cells of a table of aggregates on which the owners
/// disagree. It covers one time range, and the series that belong to `groups`.
struct DisputedCellsRead {
    reader: PushdownReader,
    /// The last series of the table.
    last: Bytes,
    groups: BTreeSet<Bytes>,
    grouper: Grouper,
}

/// One owner's table of aggregates, and the cells on which another owner disagrees. A cell is
/// identified by the start of its window and the key of its group of series.
type ComparedTable = (Table, Vec<(i64, Bytes)>);

/// The reason why the owners' answers cannot be used as a table.
enum NoTable {
    Declined,
    OtherSeries,
}

impl ShardSeriesReader for GroupByReader {
    type Piece = Reduced;

    fn paging(&mut self) -> &mut dyn PageScheduling {
        match &mut self.source {
            AggregateSource::Tables(owners) => &mut **owners,
            AggregateSource::Series(reader) => reader.paging(),
        }
    }

    fn bytes(piece: &Reduced) -> usize {
        piece.bytes()
    }

    async fn read(&mut self) -> Result<Option<(Bytes, Reduced)>, Error> {
        while let Some(correction) = self.corrections.front_mut() {
            // Box the rare steps to keep this future small, because a query has one for each of its
            // shards.
            match Box::pin(correction.next()).await? {
                Some(piece) => return Ok(Some((self.place.clone(), piece))),
                None => self.corrections.pop_front(),
            };
        }

        loop {
            let owners = match &mut self.source {
                AggregateSource::Tables(owners) => owners,
                AggregateSource::Series(reader) => {
                    let Some((key, content)) = Box::pin(reader.read()).await? else {
                        let Some(span) = self.later.pop() else { return Ok(None) };
                        self.read_series(span)?;
                        continue;
                    };
                    match piece(&key, content) {
                        Some(piece) => return Ok(Some((self.reach(key), piece))),
                        None => consume_budget().await,
                    }
                    continue;
                }
            };

            let after = owners.last_key().cloned();
            let next = owners.next(compare).await;
            let shard = owners.shard().clone();
            let times = self.times.clone();
            match next {
                Ok(None) => match self.later.pop() {
                    Some(span) => self.read_on(span)?,
                    None => return Ok(None),
                },
                Ok(Some((last, Ok((table, differences)))))
                    if table.fits(&self.context.grouping) =>
                {
                    let table = self.without_disputed_cells(
                        table,
                        differences,
                        shard,
                        after.as_ref(),
                        &last,
                    )?;
                    let place = after.unwrap_or_default().max(self.place.clone());
                    return Ok(Some((self.reach(place), Reduced::Groups(table))));
                }
                Ok(Some((_, Err(NoTable::Declined)))) => {
                    self.split_time_range(UnreadTimeRange {
                        shard,
                        times,
                        after,
                        series: self.series,
                    })?;
                }
                Err(error) => return Err(error),
                _ => {
                    self.read_series(UnreadTimeRange { shard, times, after, series: self.series })?
                }
            }
        }
    }
}

impl GroupByReader {
    /// Returns the sort key that a result for the series `key` gets when the results of all shards
    /// are merged. A higher sort key tells the caller that all earlier series are complete. So the
    /// sort key advances to `key` only while the shard's last time range is being read, and
    /// otherwise stays as it was.
    fn reach(&mut self, key: Bytes) -> Bytes {
        if self.later.is_empty() {
            self.place = key;
        }
        self.place.clone()
    }

    /// Splits a time range that had too many windows for one table, and reads its earlier half
    /// next. A range that lies within one window cannot be split, and is read series by series
    /// instead.
    fn split_time_range(&mut self, whole: UnreadTimeRange) -> Result<(), Error> {
        self.width = whole.clamp_to_group().map_or(0, |used| used.end.abs_diff(used.start) / 2);
        match self.cut(&whole) {
            Some(middle) => self.read_before(middle, whole),
            None => self.read_series(whole),
        }
    }

    /// Starts to read the next time range, after the previous one has fitted into its tables. The
    /// new range is a quarter longer than the previous one, or four times as long if the previous
    /// one had no series.
    fn read_on(&mut self, rest: UnreadTimeRange) -> Result<(), Error> {
        let more = if self.series == 0 { self.width.saturating_mul(3) } else { self.width / 4 };
        self.width = self.width.saturating_add(more.max(1));
        match self.cut(&rest) {
            Some(end) => self.read_before(end, rest),
            None => self.read_tables(rest),
        }
    }

    /// Finds where to split a time range: at a window boundary about `self.width` ns after its
    /// start. Returns `None` if that boundary is not inside the range.
    fn cut(&self, span: &UnreadTimeRange) -> Option<i64> {
        let used = span.clamp_to_group()?;
        let (before, after) =
            self.context.grouping.grid.bounds(used.start.checked_add_unsigned(self.width)?);
        [before, after].into_iter().find(|at| used.start < *at && *at < used.end)
    }

    /// Reads the part of a span before `end` next, and keeps the rest for later.
    fn read_before(&mut self, end: i64, whole: UnreadTimeRange) -> Result<(), Error> {
        match self.later.last_mut().filter(|next| next.after == whole.after) {
            Some(next) => next.times.start = end,
            None => {
                self.later.push(UnreadTimeRange { times: end..whole.times.end, ..whole.clone() })
            }
        }
        self.read_tables(UnreadTimeRange { times: whole.times.start..end, ..whole })
    }

    fn read_tables(&mut self, span: UnreadTimeRange) -> Result<(), Error> {
        let Some(whole) = &self.context.tables else { return self.read_series(span) };
        let UnreadTimeRange { shard, times, after, series } = span;
        let selection = Selection { from: times.start, to: times.end, ..whole.selection.clone() };
        let owners = QuorumReader::new(shard, request(selection, whole.digest), after);
        self.source = AggregateSource::Tables(Box::new(owners));
        self.times = times;
        self.series = series;
        Ok(())
    }

    fn read_series(
        &mut self,
        UnreadTimeRange { shard, times, after, .. }: UnreadTimeRange,
    ) -> Result<(), Error> {
        let by_series = &self.context.by_series;
        let whole = by_series.evaluator.selection().clone();
        let evaluator = compile(Selection { from: times.start, to: times.end, ..whole }, 0)?;
        self.source =
            AggregateSource::Series(PushdownReader::new(shard, by_series.with(evaluator), after));
        Ok(())
    }

    /// Returns the table of aggregates without the cells on which the owners disagree, and queues a
    /// second read of those cells. The table covers the series keys in the range `(after, last]`.
    fn without_disputed_cells(
        &mut self,
        mut table: Table,
        differences: Vec<(i64, Bytes)>,
        shard: ShardReadPlan,
        after: Option<&Bytes>,
        last: &Bytes,
    ) -> Result<Table, Error> {
        let GroupByContext { grouping, by_series, .. } = &*self.context;
        if differences.is_empty() {
            by_series.agreed.increment(table.series);
        }

        // The second read needs only the series of this table, but a request cannot say at which
        // series to stop. So limit the first page of the answer to about as many series as the
        // table has, to avoid fetching many more.
        let budget = shard.budget.clone().for_limit(usize::try_from(table.series).ok());
        for (times, groups) in ranges(differences, &grouping.grid) {
            for group in &groups {
                table.clear(group, &times);
            }

            let whole = by_series.evaluator.selection();
            let from = whole.from.max(times.start);
            let to = whole.to.min(times.end);
            let mut selection = Selection { from, to, ..whole.clone() };
            selection.condition =
                tests_for(&grouping.tags, &groups).fold(selection.condition, Condition::and);
            let evaluator = compile(selection, 0)
                .or_else(|_| compile(Selection { from, to, ..whole.clone() }, 0))?;

            let shard = ShardReadPlan { budget: budget.clone(), ..shard.clone() };
            let reader = PushdownReader::new(shard, by_series.with(evaluator), after.cloned());
            let last = last.clone();
            let grouper = Grouper::new(&grouping.tags);
            self.corrections.push_back(DisputedCellsRead { reader, last, groups, grouper });
        }

        // In a set of measurements, each one has its own count.
        let is_next_measurement =
            after.is_some_and(|after| measurement_of(after) != measurement_of(last));
        if is_next_measurement && by_series.evaluator.matcher().measurements().is_some() {
            self.series = 0;
        }
        self.series = self.series.saturating_add(table.series);
        table.series = self.series;
        Ok(table)
    }
}

impl DisputedCellsRead {
    async fn next(&mut self) -> Result<Option<Reduced>, Error> {
        while let Some((key, content)) =
            self.reader.read().await?.filter(|(key, _)| *key <= self.last)
        {
            if self.groups.contains(self.grouper.of(&key))
                && let Some(piece) = piece(&key, content)
            {
                return Ok(Some(piece));
            }
            consume_budget().await;
        }
        Ok(None)
    }
}

pub(in crate::read) fn piece(key: &Bytes, content: Content) -> Option<Reduced> {
    match content {
        _ if content.is_empty() => None,
        Content::Rows(rows) => Some(Reduced::Rows(key.clone(), rows)),
        Content::Windows(mut fields) => {
            // Replace the series key of each field with a clone of `key`. The decoded keys are
            // slices of a network frame, and would keep that whole frame in memory.
            for field in fields.iter_mut() {
                field.key = key.clone();
            }
            Some(Reduced::Windows(SeriesWindows { key: key.clone(), fields }))
        }
    }
}

/// Compares the tables of aggregates that the owners have sent. `entries` has each owner's table,
/// or `None` if that owner's table ends at a different series. In that case the tables cannot be
/// compared.
fn compare(
    entries: &[Option<&EncodedAnswer>],
) -> Result<Result<ComparedTable, NoTable>, (usize, BlockError)> {
    let Some(entries) = entries.iter().copied().collect::<Option<Vec<_>>>() else {
        return Ok(Err(NoTable::OtherSeries));
    };
    let decode = |source: usize| entries[source].table().map_err(|error| (source, error.into()));
    let Some(first) = entries.iter().position(|table| !table.has_only_digests()) else {
        return Ok(Err(NoTable::OtherSeries));
    };
    let Some(table) = decode(first)? else { return Ok(Err(NoTable::Declined)) };
    let mut differences = Vec::new();
    for source in (0..entries.len()).filter(|source| *source != first) {
        if !entries[source].confirms(&table, entries[first]) {
            let Some(other) = decode(source)? else { return Ok(Err(NoTable::Declined)) };
            let found = table.differences(&other);
            differences.extend(found.into_iter().map(|(start, group)| (start, group.clone())));
        }
    }
    Ok(Ok((table, differences)))
}

/// Covers the given cells with a few time ranges. Each cell is the start of a window and the key of
/// a group of series. The ranges are split at the longest gaps between the windows. Each range is
/// returned with the groups that have a cell in it.
fn ranges(mut cells: Vec<(i64, Bytes)>, grid: &Grid) -> Vec<(Range<i64>, BTreeSet<Bytes>)> {
    cells.sort_unstable();
    let end = |at: usize| grid.bounds(cells[at].0).1;
    let gaps = (1..cells.len()).filter(|at| end(at - 1) < cells[*at].0);
    let mut cuts: Vec<usize> = gaps.collect();
    cuts.sort_by_cached_key(|at| !cells[*at].0.abs_diff(end(at - 1)));
    cuts.truncate(MAX_CORRECTION_RANGES - 1);
    cuts.extend([0, cells.len()]);
    cuts.sort_unstable();
    cuts.dedup();
    let range = |two: &[usize]| {
        let groups = cells[two[0]..two[1]].iter().map(|(_, group)| group.clone());
        (cells[two[0]].0..end(two[1] - 1), groups.collect())
    };
    cuts.windows(2).map(range).collect()
}

/// Returns tag conditions that match all series of these groups, and few other series.
fn tests_for(tags: &[Bytes], groups: &BTreeSet<Bytes>) -> impl Iterator<Item = Condition> {
    let mut values = vec![BTreeSet::new(); tags.len()];
    for group in groups {
        values.iter_mut().zip(parts(group)).for_each(|(values, part)| _ = values.insert(part));
    }
    tags.iter().zip(values).map(|(key, values)| Condition::TagIn {
        key: key.clone(),
        values: values.into_iter().map(value_of).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gaps_divide_the_ranges() {
        let cell = |start: i64| (start, Bytes::from(if start < 500 { "a" } else { "b" }));
        let cells = [900, 0, 10, 30, 200, 220, 500, 900].map(cell).to_vec();
        let found = ranges(cells, &Grid::new(10, 0));
        let found: Vec<_> =
            found.into_iter().map(|(times, groups)| (times, groups.len())).collect();
        assert_eq!(found, [(0..40, 1), (200..230, 1), (500..510, 1), (900..910, 1)]);
        assert_eq!(ranges(Vec::new(), &Grid::WHOLE), []);
    }
}
