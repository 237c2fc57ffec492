//! Reads the first or the last rows of each series, or the first rows of a few series under a
//! limit, without reading the periods that add nothing.
//!
//! The answer must ascend by key, so the series are completed in *batches* of consecutive keys. A
//! batch that outgrows its memory drops its last series, and the read continues after the series
//! that it has kept.
//!
//! Invariants: a series is delivered only when it is complete, with its rows from the nearest
//! period to the furthest. Each batch delivers at least one series. A series that does not fit
//! into a batch by itself is streamed.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    pin::pin,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    map::ClusterMap,
    point::key::{measurement_of, unescape_measurement},
    rows::Rows,
    select::{Content, Evaluator, Listed, Output, Pick},
};
use tokio::task::coop::consume_budget;

use super::{History, LocatedNames, align, in_requests, steps};
use crate::{
    core::ClientCore,
    error::Error,
    read::{
        options::ReadOptions,
        outlet::{ResultReceiver, ResultSender},
        plan::ShardReadPlan,
        prepare::ReadPreparation,
        query::Query,
        rows::{self, JoinRows, RowStream},
        series::{ReadStrategy, merged},
    },
};

/// The memory of a buffered series apart from its key and its rows, and of each piece of its rows.
const SERIES_BYTES: usize = 192;
const PIECE_BYTES: usize = 256;
/// A step names the fields that it still looks for only if they take at most this many bytes.
const MAX_FIELD_BYTES: usize = 4 << 10;
/// The search of a series that needs no further period.
const COMPLETE: Range<usize> = 0..0;

/// Starts a query of rows. It reads all shards together, unless the nearest ones are likely to be
/// enough.
pub(in crate::read) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    evaluator: &Evaluator,
    options: &ReadOptions,
    preparation: ReadPreparation,
) -> Result<RowStream, Error> {
    // Without a condition, outlines already tell a read with a limit which shards it needs.
    let has_condition = !query.tags.is_empty() || query.condition.is_some();
    let is_page = query.limit.is_some() && query.pick.is_none() && has_condition;
    let is_plain =
        preparation.unconfirmed.is_none() && options.series.is_empty() && query.node.is_none();

    if is_plain && (is_page || query.reads_one_end()) {
        let newest_first = evaluator.reads_newest_first();
        let history = History::new(core, query, newest_first, options, &preparation.read_context)?;
        if history.is_worth_locating() {
            let goal = match &evaluator.selection().output {
                Output::Picked(pick) => Goal::Fields(pick.clone(), core.topology.map()),
                _ => Goal::Rows,
            };
            let read = NearestSeries { history, goal, after: options.after.clone() };
            let join = JoinRows::new(query)?;
            return Ok(RowStream { receiver: merged(core, query, read, join, preparation) });
        }
    }
    rows::start(core, query, evaluator, options, preparation)
}

/// What completes a series.
enum Goal {
    /// As many rows as the query's limits allow.
    Rows,
    /// A value of each field that the selector names. If it names none, the map has the fields.
    Fields(Pick, Arc<ClusterMap>),
}

struct NearestSeries {
    history: History,
    goal: Goal,
    /// The series up to this key were delivered.
    after: Option<Bytes>,
}

/// A series of a batch.
struct BufferedSeries {
    key: Bytes,
    /// Its rows so far, with the nearest piece first.
    pieces: Vec<Rows>,
    /// The answer will have at least this many of its rows.
    rows: usize,
    bytes: usize,
    /// The nearest unread period that may have the series.
    next: Option<usize>,
}

/// Consecutive series that are completed together.
struct Batch {
    series: Vec<BufferedSeries>,
    rows: usize,
    bytes: usize,
    max_bytes: usize,
    /// The rows that the query's limit still allows, and the most that count for one series.
    wanted_rows: usize,
    rows_per_series: usize,
    /// The smallest key that the batch has dropped.
    dropped: Option<Bytes>,
}

impl Batch {
    /// The position of the series with this key, which is appended unless it is the last one.
    fn enter(&mut self, key: Bytes) -> usize {
        if self.series.last().is_none_or(|last| last.key != key) {
            let bytes = SERIES_BYTES + key.len();
            self.bytes += bytes;
            self.series.push(BufferedSeries {
                key,
                pieces: Vec::new(),
                rows: 0,
                bytes,
                next: None,
            });
        }
        self.series.len() - 1
    }

    /// Adds the next piece of a series. Then drops the last series while the batch is too large, or
    /// while the series before them reach the query's limit.
    fn add(&mut self, position: usize, rows: Rows) {
        let series = &mut self.series[position];
        let counted = rows.len().min(self.rows_per_series - series.rows);
        let bytes = PIECE_BYTES + rows.approximate_bytes();
        series.rows += counted;
        series.bytes += bytes;
        series.pieces.reserve_exact(usize::from(series.pieces.is_empty()));
        series.pieces.push(rows);
        self.rows += counted;
        self.bytes += bytes;

        while let Some(last) = self
            .series
            .pop_if(|last| self.bytes > self.max_bytes || self.rows - last.rows >= self.wanted_rows)
        {
            self.rows -= last.rows;
            self.bytes -= last.bytes;
            self.dropped = Some(last.key);
        }
    }
}

/// The rows of the nearest periods and the keys of all further ones, merged by key.
struct Candidates {
    rows: ResultReceiver<Rows>,
    next_rows: Option<(Bytes, Rows)>,
    names: LocatedNames,
    next_name: Option<(Bytes, usize)>,
}

impl Candidates {
    fn next_key(&self) -> Option<&Bytes> {
        let of_rows = self.next_rows.iter().map(|(key, _)| key);
        of_rows.chain(self.next_name.iter().map(|(key, _)| key)).min()
    }
}

/// One read of a round.
struct Step {
    periods: Range<usize>,
    rows: ResultReceiver<Rows>,
}

impl ReadStrategy<JoinRows> for NearestSeries {
    fn shards(&mut self) -> &mut [ShardReadPlan] {
        &mut self.history.shards
    }

    async fn read_into(
        mut self,
        results: &mut ResultSender<JoinRows>,
        _: Option<usize>,
    ) -> Result<(), Error> {
        metrics::counter!("quorate_client_reads_total", "way" => "nearest").increment(1);
        let mut candidates = self.candidates().await?;
        let mut most_series = usize::MAX;

        while candidates.next_key().is_some() {
            let mut batch = self.new_batch(results.remaining());
            results.during(pin!(self.fill(&mut batch, &mut candidates, most_series))).await?;
            results.during(pin!(self.complete(&mut batch))).await?;

            // The next batch is only as large as this one, if this one did not fit.
            let Batch { series, dropped, .. } = batch;
            let kept = series.len();
            most_series = if dropped.is_some() { kept.max(1) } else { kept.saturating_mul(2) };
            self.deliver(series, results).await;

            if let Some(key) = dropped.clone().filter(|_| kept == 0) {
                self.stream(key, results).await?;
            }
            if results.is_closed() {
                break;
            }
            if dropped.is_some() {
                drop(candidates);
                candidates = results.during(pin!(self.candidates())).await?;
            }
        }
        Ok(())
    }
}

impl NearestSeries {
    fn new_batch(&self, wanted_rows: usize) -> Batch {
        let rows_per_series = match self.goal {
            Goal::Rows => self.history.query.limit_per_series.unwrap_or(usize::MAX),
            // A further period may add rows to the selected ones, or add none.
            Goal::Fields(..) => 1,
        };
        Batch {
            series: Vec::new(),
            rows: 0,
            bytes: 0,
            max_bytes: self.history.part_bytes(),
            wanted_rows,
            rows_per_series,
            dropped: None,
        }
    }

    /// The query for some periods. Limits apply to the rows that a selector keeps of all periods,
    /// so the read of some periods cannot apply them.
    fn query_of(&self, periods: &Range<usize>) -> Query {
        let query = self.history.query_of(periods);
        match self.goal {
            Goal::Rows => query,
            Goal::Fields(..) => Query { limit: None, limit_per_series: None, ..query },
        }
    }

    /// Starts a read of the given series, or of all that were not delivered yet.
    fn read(
        &self,
        query: &Query,
        series: Vec<Bytes>,
        bytes: usize,
    ) -> Result<ResultReceiver<Rows>, Error> {
        let after = self.after.clone().filter(|_| series.is_empty());
        let options = ReadOptions { series, after, ..ReadOptions::within(bytes) };
        let evaluator = options.compile(query, query.output())?;
        let preparation = ReadPreparation::step_of(&self.history.read_context);
        Ok(rows::start(&self.history.core, query, &evaluator, &options, preparation)?.receiver)
    }

    /// Starts to read the nearest periods, and to locate the series of the others.
    async fn candidates(&self) -> Result<Candidates, Error> {
        let history = &self.history;
        let mut nearest = history.nearest();
        let mut rows = self.read(&self.query_of(&nearest), Vec::new(), history.part_bytes())?;
        let mut next_rows = rows.next().await?;

        if next_rows.is_none() {
            let first = history.first_with_measurement(nearest.end).await?;
            nearest = first.map_or(history.len()..history.len(), |first| first..first + 1);
            if !nearest.is_empty() {
                rows = self.read(&self.query_of(&nearest), Vec::new(), history.part_bytes())?;
                next_rows = rows.next().await?;
            }
        }

        let mut names =
            history.locate(&history.query, &Listed::Series, nearest.end, self.after.as_ref());
        let next_name = history.next_located(&mut names).await?;
        Ok(Candidates { rows, next_rows, names, next_name })
    }

    /// Takes whole series from the candidates. Half of the batch's memory is left for their further
    /// rows.
    async fn fill(
        &self,
        batch: &mut Batch,
        candidates: &mut Candidates,
        most_series: usize,
    ) -> Result<(), Error> {
        while batch.bytes < batch.max_bytes / 2
            && batch.rows < batch.wanted_rows
            && batch.series.len() < most_series
            && let Some(key) = candidates.next_key().cloned()
        {
            let position = batch.enter(key.clone());
            while let Some((_, rows)) = candidates.next_rows.take_if(|(next, _)| *next == key) {
                batch.add(position, rows);
                if batch.dropped.is_some() {
                    return Ok(());
                }
                candidates.next_rows = candidates.rows.next().await?;
            }

            if let Some((_, period)) = candidates.next_name.take_if(|(next, _)| *next == key) {
                batch.series[position].next = Some(period);
                candidates.next_name = self.history.next_located(&mut candidates.names).await?;
            }
        }
        Ok(())
    }

    /// Reads further periods in rounds, until all series of the batch are complete.
    async fn complete(&self, batch: &mut Batch) -> Result<(), Error> {
        for round in 0.. {
            let (mut searches, needs) = self.searches(batch, round);
            let open = searches.iter().filter(|search| !search.is_empty());
            let Some(first) = open.map(|search| search.start).min() else { break };

            // In a later round, such a read would repeat rows that some series have already.
            let in_nearest = batch.series.iter().filter(|series| series.rows > 0).count();
            if round == 0
                && let Some(periods) = self.history.rest_at_once(first, &searches, in_nearest)
            {
                return self.complete_at_once(batch, periods, searches, &needs).await;
            }

            let may_repeat = |at: usize| round == 0 || batch.series[at].pieces.is_empty();
            align(&mut searches, batch.series.len(), may_repeat);

            let mut started = VecDeque::new();
            for (periods, members) in steps(&searches) {
                let Some((query, lists)) = self.plan_step(batch, &periods, &members, &needs) else {
                    continue;
                };
                for series in lists {
                    if started.len() == self.history.concurrent_steps()
                        && let Some(step) = started.pop_front()
                    {
                        collect(step, batch, &searches).await?;
                    }
                    let rows = self.read(&query, series, self.history.step_bytes())?;
                    started.push_back(Step { periods: periods.clone(), rows });
                }
            }
            for step in started {
                collect(step, batch, &searches).await?;
            }

            for (series, search) in batch.series.iter_mut().zip(searches) {
                series.next = (search != COMPLETE).then_some(search.end);
            }
        }
        Ok(())
    }

    /// Completes all series that have a search with one read of `periods`.
    async fn complete_at_once(
        &self,
        batch: &mut Batch,
        periods: Range<usize>,
        mut searches: Vec<Range<usize>>,
        needs: &[usize],
    ) -> Result<(), Error> {
        let members: Vec<_> = (0..searches.len()).filter(|at| !searches[*at].is_empty()).collect();
        for member in &members {
            searches[*member] = periods.clone();
        }

        let Some((query, _)) = self.plan_step(batch, &periods, &members, needs) else {
            return Ok(());
        };
        let rows = self.read(&query, Vec::new(), self.history.part_bytes())?;
        collect(Step { periods, rows }, batch, &searches).await
    }

    /// For each series of the batch, the periods to read in this round, and the most rows that it
    /// still needs.
    fn searches(&self, batch: &Batch, round: u32) -> (Vec<Range<usize>>, Vec<usize>) {
        let step_bytes = self.history.step_bytes();
        let mut rows_so_far = 0;
        let search = |series: &BufferedSeries| {
            rows_so_far += series.rows;
            let need = batch
                .wanted_rows
                .saturating_sub(rows_so_far)
                .min(batch.rows_per_series - series.rows);
            let Some(next) = series.next else { return (COMPLETE, need) };

            let (is_complete, horizon) = match &self.goal {
                Goal::Rows => (need == 0, self.horizon(series, need)),
                Goal::Fields(..) => {
                    (self.missing_fields(series).is_some_and(|fields| fields.is_empty()), None)
                }
            };
            let periods = if is_complete {
                COMPLETE
            } else {
                self.history.reach(next, round, horizon, step_bytes)
            };
            (periods, need)
        };
        batch.series.iter().map(search).unzip()
    }

    /// The time by which a series will have `need` more rows, if they are as dense as those so far.
    fn horizon(&self, series: &BufferedSeries, need: usize) -> Option<i64> {
        let (first, last) = series.pieces.first()?.time_range()?;
        let (other_first, other_last) = series.pieces.last()?.time_range()?;
        let oldest = first.min(other_first);
        let newest = last.max(other_last);

        let spacing = newest.abs_diff(oldest).checked_div(series.rows as u64 - 1)?;
        let distance = spacing.saturating_mul(need as u64);
        if self.history.newest_first {
            Some(oldest.saturating_sub_unsigned(distance))
        } else {
            Some(newest.saturating_add_unsigned(distance))
        }
    }

    /// The wanted fields of which a series has no value yet, or `None` if they are not known.
    fn missing_fields(&self, series: &BufferedSeries) -> Option<Vec<&Bytes>> {
        let Goal::Fields(pick, map) = &self.goal else { return None };
        let mut wanted: Vec<_> = pick.fields.iter().collect();
        if wanted.is_empty() {
            let Query { database, policy, .. } = &self.history.query;
            let name = unescape_measurement(measurement_of(&series.key));
            let measurement = map.schema_named(database, policy.as_deref())?.measurement(&name)?;
            wanted.extend(measurement.fields.iter().map(|field| &field.name));
        }

        let columns = series.pieces.iter().flat_map(|rows| &rows.columns);
        let mut found: Vec<_> =
            columns.filter(|column| column.present.any()).map(|column| &column.name).collect();
        found.sort_unstable();
        wanted.retain(|name| found.binary_search(name).is_err());
        Some(wanted)
    }

    /// Returns the query of a step, and the series of each of its requests. An empty list stands
    /// for all. Returns `None` if the batch has dropped all of the step's series.
    fn plan_step(
        &self,
        batch: &Batch,
        periods: &Range<usize>,
        members: &[usize],
        needs: &[usize],
    ) -> Option<(Query, Vec<Vec<Bytes>>)> {
        let members = &members[..members.partition_point(|member| *member < batch.series.len())];
        let need = members.iter().map(|member| needs[*member]).max()?;
        let series = members.iter().map(|member| &batch.series[*member]);

        let mut query = Query { limit: None, ..self.query_of(periods) };
        match &self.goal {
            Goal::Rows => query.limit_per_series = Some(need),
            Goal::Fields(pick, _) => {
                if let Some(fields) = self.fields_to_find(series.clone()) {
                    // The rows must keep their columns of the fields that were found already.
                    if !query.fields.is_empty() {
                        let named: BTreeSet<_> = query.fields.iter().chain(&pick.fields).collect();
                        query.fields = named.into_iter().cloned().collect();
                    }
                    query.pick = Some(Pick { fields, ..pick.clone() });
                }
            }
        }

        let keys = series.map(|series| series.key.clone()).collect();
        let lists = in_requests(&query, keys, batch.series.len());
        Some((query, lists.unwrap_or_else(|| vec![Vec::new()])))
    }

    /// The fields that any of these series lacks, unless they are unknown, none, or too many.
    fn fields_to_find<'a>(
        &self,
        series: impl Iterator<Item = &'a BufferedSeries>,
    ) -> Option<Vec<Bytes>> {
        let mut fields = BTreeSet::new();
        for series in series {
            fields.extend(self.missing_fields(series)?);
        }
        let bytes: usize = fields.iter().map(|name| name.len() + 2).sum();
        (1..=MAX_FIELD_BYTES).contains(&bytes).then(|| fields.into_iter().cloned().collect())
    }

    async fn deliver(&mut self, batch: Vec<BufferedSeries>, results: &mut ResultSender<JoinRows>) {
        for BufferedSeries { key, pieces, .. } in batch {
            for rows in pieces {
                results.add(&key, Content::Rows(rows)).await;
            }
            results.end(&key).await;
            self.after = Some(key);
            consume_budget().await;
        }
    }

    /// Delivers the next series as it arrives, because it is too large for a batch.
    async fn stream(
        &mut self,
        key: Bytes,
        results: &mut ResultSender<JoinRows>,
    ) -> Result<(), Error> {
        let mut query = self.query_of(&(0..self.history.len()));
        let series = in_requests(&query, vec![key.clone()], 1).into_iter().flatten().flatten();
        let series: Vec<_> = series.collect();
        let has_only_one = !series.is_empty();
        let limit = query.limit.into_iter().chain(query.limit_per_series).min();
        query.limit = limit.filter(|_| has_only_one);
        query.limit_per_series = limit;

        let mut rows = self.read(&query, series, 2 * self.history.part_bytes())?;
        while !results.is_closed()
            && let Some((next, piece)) = results.during(pin!(rows.next())).await?
            && next <= key
        {
            if next == key {
                results.add(&key, Content::Rows(piece)).await;
            }
        }
        results.end(&key).await;
        self.after = Some(key);
        Ok(())
    }
}

/// Adds the rows of a step to the series that have asked for its periods.
async fn collect(
    mut step: Step,
    batch: &mut Batch,
    searches: &[Range<usize>],
) -> Result<(), Error> {
    while let Some((key, rows)) = step.rows.next().await? {
        match batch.series.binary_search_by(|series| series.key.cmp(&key)) {
            Ok(position) if searches[position].contains(&step.periods.start) => {
                batch.add(position, rows)
            }
            Err(position) if position == batch.series.len() => break,
            _ => {}
        }
    }
    Ok(())
}
