//! Counts the values that InfluxDB has, and divides them into *portions*, the units that an import
//! copies and compares. A portion is the values of one *table*, which is a measurement as the
//! import has planned it, in a range of time. A *column* is one field of one series.
//!
//! InfluxDB counts and sums each field of each series by the hour. Consecutive hours of a shard
//! group form a portion until it is full. So empty years cost nothing, and a dense week is copied
//! in many steps. From files, a portion is all that a table has in one set of shards.
//!
//! Invariants: the portions of a table do not overlap, and cover every value that was counted. The
//! same data gives the same portions. A portion of a running InfluxDB lies within one shard group,
//! where each field has one type.

pub(crate) mod files;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use quorate_protocol::{placement::group_bounds, point::key::series_key, schema::FieldType};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    catalog::MeasurementOrigin,
    error::Error,
    extent::ShardSetExtent,
    ids::{column, series},
    influx::{AnswerRow, MsgpackToken},
    names::fix_tag,
    plan::{PlannedField, PlannedTable},
    quoting::quote,
    reader::{MeasurementReader, PeriodScope, SelectColumn},
    span::TimeSpan,
    tasks::ImportContext,
};

const HOUR: i64 = 3_600_000_000_000;
/// The times whose hours fit into 64 bits. For the minutes before and after them, `GROUP BY time`
/// loses or misplaces values.
const WHOLE_HOURS: TimeSpan =
    TimeSpan { first: i64::MIN / HOUR * HOUR, last: i64::MAX / HOUR * HOUR - 1 };
/// The number of values at which a portion is full. InfluxDB sends that many in a few seconds, so
/// an interruption loses only that much work.
pub(crate) const PORTION_VALUES: u64 = 5_000_000;
/// In an import of files, the maximum number of columns that one [`ColumnTally`] holds, on average.
const SHARE_COLUMNS: u64 = 200_000;

/// The values of one table in a range of time. It is the unit that is copied, recorded and
/// compared.
#[derive(Clone, Debug)]
pub(crate) struct TablePortion {
    pub(crate) table: Arc<PlannedTable>,
    pub(crate) selection: PortionSource,
    pub(crate) span: TimeSpan,
    pub(crate) values: u64,
    /// A hash of the counts and sums of all series. It changes if a value is added or moved to
    /// another series, or a number is overwritten. From files, it is a hash of all values.
    pub(crate) fingerprint: u64,
    /// A checksum of the counts: the wrapping sum of the [`column`] id of each value. The cluster
    /// has the same sum if it has the same counts in the same series.
    pub(crate) census: u64,
}

/// The source from which the values of a portion are read.
#[derive(Clone, Debug)]
pub(crate) enum PortionSource {
    Server(PeriodScope),
    Files(Arc<ShardSetExtent>),
}

/// A hash partition of the columns: those whose id has one remainder. A portion with very many
/// columns is compared one share at a time, to bound memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColumnPartition {
    remainder: u64,
    divisor: u64,
}

impl ColumnPartition {
    pub(crate) const ALL: Self = Self { remainder: 0, divisor: 1 };

    pub(crate) const fn has(self, column: u64) -> bool {
        column % self.divisor == self.remainder
    }
}

/// The number of values in each [`column`].
pub(crate) type ColumnTally = HashMap<u64, u64>;

/// A call in a statement that counts or sums a field.
struct CountOrSumCall<'a> {
    text: String,
    field: &'a str,
    kind: FieldType,
    is_count: bool,
}

impl TablePortion {
    /// Whether InfluxDB may count a value twice, because two of its shards have it.
    pub(crate) fn may_repeat_points(&self) -> bool {
        matches!(&self.selection, PortionSource::Server(scope) if scope.may_repeat_points())
    }

    /// Whether it may replace results that a continuous query has computed in the cluster.
    pub(crate) fn supersedes(&self) -> bool {
        self.table.superseded.iter().any(|superseded| self.span.first < superseded.replace_before)
    }

    /// The shares that together have all columns.
    pub(crate) fn shares(&self) -> impl Iterator<Item = ColumnPartition> + use<> {
        let divisor = match &self.selection {
            PortionSource::Server(_) => 1,
            PortionSource::Files(extent) => extent.columns(&self.table).div_ceil(SHARE_COLUMNS),
        };
        (0..divisor).map(move |remainder| ColumnPartition { remainder, divisor })
    }

    fn add(&mut self, other: &Self) {
        self.span.last = self.span.last.max(other.span.last);
        self.values = self.values.saturating_add(other.values);
        self.fingerprint = self.fingerprint.wrapping_add(other.fingerprint);
        self.census = self.census.wrapping_add(other.census);
    }
}

/// Names a table's source and target in the keys of the state file. A policy that is dropped and
/// created again gets a new id, and thus new keys.
pub(crate) fn identify(
    context: &ImportContext,
    PlannedTable { source, target, .. }: &PlannedTable,
) -> String {
    let map = context.client.map();
    let database = map.database_named(&target.database);
    let policy = database.and_then(|database| database.policy_named(Some(&target.policy)));
    let cluster = map.cluster.0;
    let policy = policy.map_or(0, |policy| policy.id.0);
    format!("{} {:?} {source} {cluster} {policy} {target}", context.source, source.database)
}

/// A hash of the values of a row, each with its series, field and time.
pub(crate) fn hash_row(
    series: u64,
    time: i64,
    fields: &[PlannedField],
    cells: &[MsgpackToken],
) -> u64 {
    let mut sum = 0_u64;
    for (field, cell) in fields.iter().zip(cells) {
        let bits = match cell {
            MsgpackToken::Float(number) => number.to_bits(),
            MsgpackToken::Integer(number) => *number as u64,
            MsgpackToken::Boolean(truth) => u64::from(*truth),
            MsgpackToken::Text(text) => xxh3_64_with_seed(text, 0),
            _ => continue,
        };
        let words = [time.to_le_bytes(), bits.to_le_bytes()];
        let hash = xxh3_64_with_seed(words.as_flattened(), column(series, &field.key));
        sum = sum.wrapping_add(hash);
    }
    sum
}

/// Identifies the series that a row gets in Quorate.
pub(crate) fn series_of(table: &PlannedTable, row: &AnswerRow) -> u64 {
    let tags: Vec<_> = row.tags.iter().map(|(key, value)| (fix_tag(key), fix_tag(value))).collect();
    // The cluster cannot store a series with an invalid key, so all such series count as one
    // missing series.
    series(&series_key(&table.measurement, &tags).unwrap_or_default())
}

/// The portions of a table within one of its spans, and the number of its expired values there.
pub(crate) async fn find(
    context: &ImportContext,
    table: &Arc<PlannedTable>,
    span: TimeSpan,
) -> Result<(Vec<TablePortion>, u64), Error> {
    let horizon = context.earliest_retained_time(table.retention);
    let extent = match &table.origin {
        MeasurementOrigin::Server(reader) => {
            return find_in_server(context, reader, table, span, horizon).await;
        }
        MeasurementOrigin::Files(extents) => extents.at(span),
    };
    let Some(extent) = extent else { return Ok((Vec::new(), 0)) };

    let old = extent.portion(table, span.clip(i64::MIN, horizon.saturating_sub(1))).await?;
    let retained = extent.portion(table, span.clip(horizon, i64::MAX)).await?;
    Ok((retained.into_iter().collect(), old.map_or(0, |portion| portion.values)))
}

async fn find_in_server(
    context: &ImportContext,
    reader: &Arc<MeasurementReader>,
    table: &Arc<PlannedTable>,
    span: TimeSpan,
    horizon: i64,
) -> Result<(Vec<TablePortion>, u64), Error> {
    let mut portions = Vec::new();
    let mut expired = 0;
    let periods = context.retry(|| reader.periods(span)).await;
    for period in periods.map_err(|error| table.explain(error))? {
        let scope = context.retry(|| reader.scope(context, period)).await;
        let scope = scope.map_err(|error| table.explain(error))?;

        let old = period.span.clip(i64::MIN, horizon.saturating_sub(1));
        expired += values(&count(context, table, &scope, old).await?);
        let retained = period.span.clip(horizon, i64::MAX);
        portions.extend(count(context, table, &scope, retained).await?);
    }
    Ok((portions, expired))
}

/// The portions of a table within a span, in order of time.
async fn count(
    context: &ImportContext,
    table: &Arc<PlannedTable>,
    scope: &PeriodScope,
    span: Option<TimeSpan>,
) -> Result<Vec<TablePortion>, Error> {
    let mut portions = Vec::new();
    let ranges = [
        (i64::MIN, WHOLE_HOURS.first - 1),
        (WHOLE_HOURS.first, WHOLE_HOURS.last),
        (WHOLE_HOURS.last + 1, i64::MAX),
    ];
    for (first, last) in ranges {
        if let Some(clipped) = span.and_then(|span| span.clip(first, last)) {
            let counted = context.retry(|| count_once(context, table, scope, clipped)).await;
            portions.extend(counted.map_err(|error| table.explain(error))?);
        }
    }
    Ok(portions)
}

/// The values of all portions together.
pub(crate) fn values(portions: &[TablePortion]) -> u64 {
    portions.iter().map(|portion| portion.values).sum()
}

/// Counts the values of each series and field of a share, within a span of a portion.
pub(crate) async fn tally(
    context: &ImportContext,
    portion: &TablePortion,
    span: Option<TimeSpan>,
    partition: ColumnPartition,
) -> Result<ColumnTally, Error> {
    let Some(span) = span else { return Ok(ColumnTally::new()) };
    let table = &portion.table;
    let tally = match &portion.selection {
        PortionSource::Server(scope) => {
            context.retry(|| tally_once(context, table, scope, span)).await
        }
        PortionSource::Files(extent) => extent.tally(table, span, partition).await,
    };
    tally.map_err(|error| table.explain(error))
}

/// Like [`tally`] for all columns, but a point that two shards have counts once. For that, InfluxDB
/// must send the rows.
pub(crate) async fn tally_distinct(
    context: &ImportContext,
    portion: &TablePortion,
    span: Option<TimeSpan>,
) -> Result<ColumnTally, Error> {
    let table = &portion.table;
    match (&portion.selection, span) {
        (PortionSource::Server(scope), Some(span)) if scope.may_repeat_points() => {
            let tally = context.retry(|| tally_rows(context, table, scope, span)).await;
            tally.map_err(|error| table.explain(error))
        }
        _ => tally(context, portion, span, ColumnPartition::ALL).await,
    }
}

/// Counts the values of each column by reading all rows, so that a repeated point counts once.
async fn tally_rows(
    context: &ImportContext,
    table: &PlannedTable,
    scope: &PeriodScope,
    span: TimeSpan,
) -> Result<ColumnTally, Error> {
    let columns: Vec<_> = table.fields.iter().map(PlannedField::column).collect();
    let mut tally = ColumnTally::new();
    let mut read = scope.read(&columns, span, "*");
    while let Some(mut answer) = read.next(context).await? {
        let fields = &table.fields[answer.columns.clone()];
        // The rows of a series come in order of time, so the two copies of a point are adjacent.
        let mut latest = vec![None; fields.len()];
        let mut series = 0;
        while let Some(row) = answer.next().await? {
            if row.begins_series {
                series = series_of(table, row);
            }

            let (time, cells) = row.split_time()?;
            for ((field, cell), latest) in fields.iter().zip(cells).zip(&mut latest) {
                if *cell != MsgpackToken::Nil
                    && latest.replace((series, time)) != Some((series, time))
                {
                    *tally.entry(column(series, &field.key)).or_default() += 1;
                }
            }
        }
    }
    Ok(tally)
}

/// Counts the values of each column with InfluxDB's `count()`, in one attempt.
async fn tally_once(
    context: &ImportContext,
    table: &PlannedTable,
    scope: &PeriodScope,
    span: TimeSpan,
) -> Result<ColumnTally, Error> {
    let calls: Vec<_> =
        table.fields.iter().flat_map(aggregate_calls).filter(|call| call.is_count).collect();
    let columns = columns(&calls);
    let mut tally = ColumnTally::new();
    let mut read = scope.read(&columns, span, "*");
    while let Some(mut answer) = read.next(context).await? {
        let calls = &calls[answer.columns.clone()];
        while let Some(row) = answer.next().await? {
            let series = series_of(table, row);
            for (call, cell) in calls.iter().zip(row.split_time()?.1) {
                if let MsgpackToken::Integer(count @ 1..) = *cell {
                    *tally.entry(column(series, call.field.as_bytes())).or_default() +=
                        count as u64;
                }
            }
        }
    }
    Ok(tally)
}

/// Has InfluxDB count and sum a span by the hour, and joins the hours into portions.
async fn count_once(
    context: &ImportContext,
    table: &Arc<PlannedTable>,
    scope: &PeriodScope,
    span: TimeSpan,
) -> Result<Vec<TablePortion>, Error> {
    let calls: Vec<CountOrSumCall<'_>> = table.fields.iter().flat_map(aggregate_calls).collect();
    let groups = if is_edge(span) { "*" } else { "time(1h), * fill(none)" };
    let columns = columns(&calls);
    let mut hours = BTreeMap::<TimeSpan, TablePortion>::new();
    let mut series = 0;
    let mut read = scope.read(&columns, span, groups);
    while let Some(mut answer) = read.next(context).await? {
        let calls = &calls[answer.columns.clone()];
        while let Some(row) = answer.next().await? {
            if row.begins_series {
                series = series_of(table, row);
            }
            let hour = hour_portion(table, scope, span, calls, series, row)?;
            hours.entry(hour.span).and_modify(|others| others.add(&hour)).or_insert(hour);
        }
    }
    let mut portions = Vec::new();
    for hour in hours.into_values() {
        append(&mut portions, hour);
    }
    Ok(portions)
}

fn columns(calls: &[CountOrSumCall<'_>]) -> Vec<SelectColumn> {
    calls.iter().map(|call| SelectColumn::new(call.text.clone(), &[call.kind])).collect()
}

/// Whether a span lies before or after all whole hours.
fn is_edge(span: TimeSpan) -> bool {
    span.clip(WHOLE_HOURS.first, WHOLE_HOURS.last).is_none()
}

/// Returns the calls that count and sum a field. Each call names a type, because InfluxDB would
/// otherwise ignore the shards in which the field has another type. InfluxDB casts between numeric
/// types, so one call covers all of those.
fn aggregate_calls(field: &PlannedField) -> Vec<CountOrSumCall<'_>> {
    let is_number = |kind: &FieldType| !matches!(kind, FieldType::Boolean | FieldType::String);
    let call = |name, kind: FieldType| CountOrSumCall {
        text: format!("{name}({}::{})", quote(&field.source), kind.name()),
        field: &field.source,
        kind,
        is_count: name == "count",
    };
    let (numbers, others): (Vec<FieldType>, Vec<FieldType>) =
        field.kinds.iter().copied().partition(is_number);
    let number = numbers.into_iter().min();
    let counts = number.into_iter().chain(others).map(|kind| call("count", kind));
    counts.chain(number.map(|kind| call("sum", kind))).collect()
}

/// Converts one row of the counts, which covers one hour of one series, into a portion.
fn hour_portion(
    table: &Arc<PlannedTable>,
    scope: &PeriodScope,
    within: TimeSpan,
    calls: &[CountOrSumCall<'_>],
    series: u64,
    row: &AnswerRow,
) -> Result<TablePortion, Error> {
    let (time, cells) = row.split_time()?;
    let span = if is_edge(within) {
        Some(within)
    } else {
        within.clip(time, time.saturating_add(HOUR - 1))
    };
    let span = span.ok_or_else(Error::malformed)?;

    let mut values = 0_u64;
    let mut fingerprint = 0_u64;
    let mut census = 0_u64;
    for (call, cell) in calls.iter().zip(cells) {
        let bits = match *cell {
            // Zero counts are ignored. One appears only beside another count of the same statement,
            // so it depends on how the read is divided into statements.
            MsgpackToken::Integer(0) if call.is_count => continue,
            MsgpackToken::Integer(number) => number as u64,
            MsgpackToken::Float(number) => number.to_bits(),
            _ => continue,
        };

        if call.is_count {
            values = values.saturating_add(bits);
            census = census.wrapping_add(column(series, call.field.as_bytes()).wrapping_mul(bits));
        }
        // A new field has no cells in old hours, so it does not change their fingerprints.
        let seed = xxh3_64_with_seed(call.text.as_bytes(), series) ^ time.cast_unsigned();
        fingerprint = fingerprint.wrapping_add(xxh3_64_with_seed(&bits.to_le_bytes(), seed));
    }

    Ok(TablePortion {
        table: Arc::clone(table),
        selection: PortionSource::Server(scope.clone()),
        span,
        values,
        fingerprint,
        census,
    })
}

/// Adds an hour to the last portion, or begins a new portion with it.
fn append(portions: &mut Vec<TablePortion>, hour: TablePortion) {
    let group =
        |portion: &TablePortion| group_bounds(portion.span.first, portion.table.group_duration);
    match portions.last_mut() {
        Some(last) if last.values < PORTION_VALUES && group(last) == group(&hour) => {
            last.add(&hour)
        }
        _ => portions.push(hour),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::MeasurementName;

    /// The portions for rows of a time, a count and a sum, in groups of a day.
    fn portions(series: u64, rows: &[(i64, u64, f64)]) -> Vec<TablePortion> {
        let place =
            MeasurementName { database: "d".into(), policy: "p".into(), measurement: "m".into() };
        let table = Arc::new(PlannedTable {
            index: 0,
            source: place.clone(),
            target: place,
            fields: Vec::new(),
            measurement: "m".into(),
            origin: MeasurementOrigin::Server(MeasurementReader::of([].into_iter(), &[])),
            spans: Arc::new([]),
            group_duration: 24 * HOUR.cast_unsigned(),
            retention: 0,
            superseded: Vec::new(),
        });
        let scope = PeriodScope::of(1, &[]);
        let kind = FieldType::Float;
        let call = |text: &str, is_count| CountOrSumCall {
            text: text.to_owned(),
            field: "f",
            kind,
            is_count,
        };
        let calls = [call("count(f)", true), call("sum(f)", false)];
        let mut portions = Vec::new();
        for &(time, count, sum) in rows {
            let time = MsgpackToken::Integer(time.into());
            let count = MsgpackToken::Integer(count.into());
            let row = AnswerRow {
                cells: vec![time, count, MsgpackToken::Float(sum)],
                ..AnswerRow::default()
            };
            append(
                &mut portions,
                hour_portion(&table, &scope, TimeSpan::ALL, &calls, series, &row).unwrap(),
            );
        }
        portions
    }

    #[test]
    fn a_portion_ends_when_it_is_full_or_its_group_ends() {
        let hours = [(0, PORTION_VALUES - 1), (2, 1), (3, 1), (23, 1), (24, 1)];
        let found = portions(0, &hours.map(|(hour, count)| (hour * HOUR, count, 0.0)));
        let found = found
            .iter()
            .map(|portion| (portion.span.first / HOUR, portion.span.last / HOUR, portion.values));
        assert_eq!(found.collect::<Vec<_>>(), [(0, 2, PORTION_VALUES), (3, 23, 2), (24, 24, 1)]);
    }

    #[test]
    fn a_late_or_changed_value_changes_the_fingerprint() {
        let of = |count, sum| portions(0, &[(0, count, sum), (HOUR, 1, 1.0)])[0].fingerprint;
        assert_eq!(of(2, 3.0), of(2, 3.0));
        assert!(of(2, 3.0) != of(3, 3.0) && of(2, 3.0) != of(2, 3.5));
    }

    #[test]
    fn equal_counts_and_sums_of_another_series_are_a_change() {
        let [a, b] = [1, 2].map(|series| portions(series, &[(0, 2, 3.0)]).remove(0));
        assert!(a.values == b.values && a.fingerprint != b.fingerprint && a.census != b.census);
    }
}
