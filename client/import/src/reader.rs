//! Reads a measurement with statements that are small enough for InfluxDB.
//!
//! Before the first row of a `SELECT`, InfluxDB opens a cursor for every series, column and shard,
//! and each cursor decodes a block of up to 1,000 values. So a read is divided by shards, by groups
//! of series, and by columns.
//!
//! Invariants: the statements of a read select each value exactly once. The statements of all jobs
//! together hold at most [`MAX_CURSORS`] cursors, unless one column of one group needs more because
//! it lies in several shards. A wrong estimate of series or shards changes only the size of a
//! statement, and never its result.

mod groups;
pub(crate) mod key;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{placement::group_bounds, schema::FieldType};
use tokio::sync::SemaphorePermit;

use self::groups::{SeriesGroup, SeriesGroupSizes};
use crate::{
    error::Error,
    influx::{AnswerRow, Influx, InfluxAnswer},
    span::TimeSpan,
    tasks::{ImportContext, MAX_CURSORS},
};

/// The number of cursors of a typical statement. Larger statements are no faster.
const STATEMENT_CURSORS: usize = MAX_CURSORS / 4;
/// A cursor on strings counts as this many cursors, which allows for strings of about 130 bytes.
const STRING_CURSOR_WEIGHT: usize = 8;
/// The chunks of an answer take as much memory as this many additional series would.
const CHUNK_OVERHEAD_SERIES: usize = 3;
/// A measurement with many fields is divided by columns, so that its groups need not be smaller
/// than this.
const SMALLEST_GROUP: usize = 8;
/// The maximum number of series of one shard that are listed. InfluxDB needs about 2 kB for each.
const MAX_LISTED_SERIES: usize = 10_000;

/// What is known about the shards of a policy.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KnownShardLayout {
    /// The policy has only one shard.
    One,
    /// Each span of the policy is one of several shards.
    Listed,
    /// Like `Listed`, but some shards have times in common, because their duration was changed.
    Overlapping,
    /// The user may not list the shards. New shards have this duration.
    Hidden(u64),
}

/// An expression in a `SELECT`.
pub(crate) struct SelectColumn {
    pub(crate) text: String,
    weight: usize,
}

impl SelectColumn {
    /// An expression that reads a field with these types.
    pub(crate) fn new(text: String, kinds: &[FieldType]) -> Self {
        Self { text, weight: weight(kinds) }
    }
}

fn weight(kinds: &[FieldType]) -> usize {
    if kinds.contains(&FieldType::String) { STRING_CURSOR_WEIGHT } else { 1 }
}

/// One measurement in one policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct MeasurementReader {
    influx: Arc<Influx>,
    database: String,
    /// The source of a `SELECT`.
    source: String,
    shards: KnownShardLayout,
    /// The weights of all fields together.
    total_field_weight: usize,
    sizes: SeriesGroupSizes,
    /// The number of series in all shards.
    series: usize,
    groups: Arc<[SeriesGroup]>,
}

/// A range of time, with the number of shards that InfluxDB opens for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPeriod {
    pub(crate) span: TimeSpan,
    shards: usize,
}

/// The series and shards of a measurement in one [`ShardPeriod`].
#[derive(Clone, Debug)]
pub(crate) struct PeriodScope {
    reader: Arc<MeasurementReader>,
    groups: Arc<[SeriesGroup]>,
    shards: usize,
}

/// The statements of a read that are still to be sent.
pub(crate) struct PendingStatements<'a> {
    scope: &'a PeriodScope,
    columns: &'a [SelectColumn],
    span: TimeSpan,
    group_by: &'a str,
    /// The group and the first column of the next statement.
    next: (usize, usize),
}

/// The answer to one statement of a read. Its cursors count as open until it is dropped.
pub(crate) struct StatementAnswer<'a> {
    /// The positions of its columns among those of the read.
    pub(crate) columns: Range<usize>,
    answer: InfluxAnswer,
    _cursors: Option<SemaphorePermit<'a>>,
}

impl StatementAnswer<'_> {
    pub(crate) async fn next(&mut self) -> Result<Option<&AnswerRow>, Error> {
        self.answer.next().await
    }
}

impl MeasurementReader {
    /// The number of series in all shards.
    pub(crate) const fn series(&self) -> usize {
        self.series
    }

    /// A reader for the series with these keys. `fields` has the types of each field.
    pub(crate) fn new<'a>(
        influx: &Arc<Influx>,
        database: &str,
        source: String,
        shards: KnownShardLayout,
        fields: impl Iterator<Item = &'a [FieldType]>,
        keys: &[Bytes],
    ) -> Self {
        let weights: Vec<_> = fields.map(weight).collect();
        let width = weights.iter().sum::<usize>().max(1);
        let sizes = SeriesGroupSizes {
            target_series: (STATEMENT_CURSORS / width)
                .saturating_sub(CHUNK_OVERHEAD_SERIES)
                .max(SMALLEST_GROUP),
            max_series: MAX_CURSORS / weights.into_iter().max().unwrap_or(1)
                - CHUNK_OVERHEAD_SERIES,
        };
        let database = database.to_owned();
        let groups = groups::divide(keys, sizes).into();
        let influx = Arc::clone(influx);
        Self {
            influx,
            database,
            source,
            shards,
            total_field_weight: width,
            sizes,
            series: keys.len(),
            groups,
        }
    }

    /// Divides a span of the policy into periods that have one shard each, or few enough for one
    /// statement.
    pub(crate) async fn periods(&self, span: TimeSpan) -> Result<Vec<ShardPeriod>, Error> {
        let KnownShardLayout::Hidden(duration) = self.shards else {
            return Ok(vec![ShardPeriod { span, shards: 1 }]);
        };

        // `few` is the number of shards that fit into one statement. A span with more is halved,
        // and neighbouring spans with few shards are joined again.
        let few = (STATEMENT_CURSORS
            / (self.total_field_weight * (self.series + CHUNK_OVERHEAD_SERIES)))
            .max(1);
        let mut periods = Vec::<ShardPeriod>::new();
        let mut open = vec![span];
        while let Some(span) = open.pop() {
            let shards = self.count_shards(span).await?;
            match (
                split_at_group_boundary(span, duration).filter(|_| shards > few),
                periods.last_mut(),
            ) {
                (Some([early, late]), _) => open.extend([late, early]),
                (None, Some(last)) if last.shards + shards <= few.max(last.shards).max(shards) => {
                    last.span.last = span.last;
                    last.shards += shards;
                }
                (None, _) => periods.push(ShardPeriod { span, shards }),
            }
        }
        Ok(periods)
    }

    /// Counts the shards in a span, from the `EXPLAIN` of a statement that selects no series. Any
    /// user who may read the database may run it.
    async fn count_shards(&self, span: TimeSpan) -> Result<usize, Error> {
        let source = &self.source;
        let statement =
            format!("EXPLAIN SELECT f::float FROM {source} WHERE {span} AND \" \"::tag = ' '");
        let mut answer = self.influx.query(&self.database, &statement).await?;
        let mut shards = 0;
        while let Some(row) = answer.next().await? {
            if let Some(number) = row.text(0)?.strip_prefix("NUMBER OF SHARDS: ") {
                shards = number.parse::<u32>().map_err(|_| Error::malformed())? as usize;
            }
        }
        Ok(shards)
    }

    /// Chooses the groups of series for a period. If series are short-lived, a shard has few of
    /// them, and gets its own groups. Without that, the work would grow with the product of all
    /// series and all shards.
    pub(crate) async fn scope(
        self: &Arc<Self>,
        context: &ImportContext,
        period: ShardPeriod,
    ) -> Result<PeriodScope, Error> {
        let mut groups = Arc::clone(&self.groups);
        // InfluxDB lists the keys with the time 0, and so lists none for a span that ends before
        // it.
        if groups.len() > 1
            && !matches!(self.shards, KnownShardLayout::One)
            && period.span.last >= 0
        {
            let limit = MAX_LISTED_SERIES.min(self.series / 2);
            match self.first_keys(context, period.span, limit).await {
                Ok(keys) if keys.len() < limit => groups = groups::divide(&keys, self.sizes).into(),
                // `max-select-series` refuses the list of a large shard, and may still allow its
                // groups.
                Ok(_) | Err(Error::Statement(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(PeriodScope { reader: Arc::clone(self), groups, shards: period.shards.max(1) })
    }

    /// The keys of the first series in the shards of a span. This is what `SHOW SERIES` runs if it
    /// has a condition on time.
    async fn first_keys(
        &self,
        context: &ImportContext,
        span: TimeSpan,
        limit: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let source = &self.source;
        let statement =
            format!("SELECT _seriesKey FROM {source} WHERE {span} GROUP BY * SLIMIT {limit}");
        // A listed series takes a tenth of a cursor's memory, and one that is only sorted a
        // hundredth.
        let mut answer =
            self.send(context, &statement, 0..1, limit / 10 + self.series / 100).await?;
        let mut keys = Vec::new();
        while let Some(row) = answer.next().await? {
            keys.push(row.bytes(1)?);
        }
        Ok(keys)
    }

    /// Waits until InfluxDB may open `cursors` more cursors, and sends a statement.
    async fn send<'a>(
        &self,
        context: &'a ImportContext,
        statement: &str,
        columns: Range<usize>,
        cursors: usize,
    ) -> Result<StatementAnswer<'a>, Error> {
        // The semaphore is never closed.
        let cursors = context.cursors.acquire_many(cursors.min(MAX_CURSORS) as u32).await.ok();
        let answer = self.influx.query(&self.database, statement).await?;
        Ok(StatementAnswer { columns, answer, _cursors: cursors })
    }
}

/// Divides a span near its middle, where a shard group of this duration begins. None if it lies
/// within one such group.
fn split_at_group_boundary(span: TimeSpan, duration: u64) -> Option<[TimeSpan; 2]> {
    let (start, end) = group_bounds(span.first.midpoint(span.last), duration);
    let cut = if start > span.first { start } else { end };
    Some([span.clip(i64::MIN, cut - 1)?, span.clip(cut, i64::MAX)?])
}

impl PeriodScope {
    /// Whether two shards may have the same point, which InfluxDB then returns and counts twice.
    pub(crate) fn may_repeat_points(&self) -> bool {
        matches!(self.reader.shards, KnownShardLayout::Overlapping | KnownShardLayout::Hidden(_))
    }

    /// Reads columns within a span of the period. `group_by` must include `*`.
    pub(crate) const fn read<'a>(
        &'a self,
        columns: &'a [SelectColumn],
        span: TimeSpan,
        group_by: &'a str,
    ) -> PendingStatements<'a> {
        PendingStatements { scope: self, columns, span, group_by, next: (0, 0) }
    }
}

impl PendingStatements<'_> {
    /// Sends the next statement. The caller must have dropped the previous response, because this
    /// call may wait for that response's cursors.
    pub(crate) async fn next<'s>(
        &mut self,
        context: &'s ImportContext,
    ) -> Result<Option<StatementAnswer<'s>>, Error> {
        let Some((statement, columns, cursors)) = self.next_statement() else { return Ok(None) };
        self.scope.reader.send(context, &statement, columns, cursors).await.map(Some)
    }

    /// The next statement, with its columns and the number of its cursors.
    fn next_statement(&mut self) -> Option<(String, Range<usize>, usize)> {
        let Self { scope, span, group_by, next: (position, first), .. } = *self;
        let SeriesGroup { condition, page, series } = scope.groups.get(position)?;

        // Take columns until the statement is full, but always at least one.
        let mut texts = Vec::new();
        let mut cursors = 0;
        for column in self.columns.get(first..).filter(|rest| !rest.is_empty())? {
            let more = column.weight * ((*series).max(1) * scope.shards + CHUNK_OVERHEAD_SERIES);
            if cursors > 0 && cursors + more > STATEMENT_CURSORS {
                break;
            }
            texts.push(column.text.as_str());
            cursors += more;
        }
        let end = first + texts.len();
        self.next = if end < self.columns.len() { (position, end) } else { (position + 1, 0) };
        let texts = texts.join(", ");
        let source = &scope.reader.source;
        let statement = format!(
            "SELECT {texts} FROM {source} WHERE {span}{condition} GROUP BY {group_by}{page}"
        );
        Some((statement, first..end, cursors))
    }
}

#[cfg(test)]
impl MeasurementReader {
    /// A reader of one shard, which is never asked.
    pub(crate) fn of<'a>(
        fields: impl Iterator<Item = &'a [FieldType]>,
        keys: &[Bytes],
    ) -> Arc<Self> {
        let influx = Arc::new(Influx::new("http://localhost:8086", None).unwrap());
        Arc::new(Self::new(&influx, "d", "m".to_owned(), KnownShardLayout::One, fields, keys))
    }
}

#[cfg(test)]
impl PeriodScope {
    /// The scope of so many series with fields of these types, in one shard.
    pub(crate) fn of(series: usize, kinds: &[FieldType]) -> Self {
        let keys: Vec<_> =
            (0..series).map(|n| format!("m,a={},b={}", n / 50, n % 50).into()).collect();
        let fields = kinds.iter().map(std::slice::from_ref);
        let reader = MeasurementReader::of(fields, &keys);
        Self { groups: Arc::clone(&reader.groups), reader, shards: 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_are_small_and_their_number_is_linear() {
        for kind in [FieldType::Float, FieldType::String] {
            for (series, fields) in [(1, 1_024), (600, 20), (1_000, 1), (10_000, 1), (10_000, 10)] {
                let scope = PeriodScope::of(series, &vec![kind; fields]);
                let columns: Vec<_> =
                    (0..fields).map(|_| SelectColumn::new("f".into(), &[kind])).collect();
                let mut read = scope.read(&columns, TimeSpan::ALL, "*");
                let mut cells = 0;
                let mut statements = 0;
                while let (group, Some((_, columns, cursors))) =
                    (read.next.0, read.next_statement())
                {
                    let own = scope.groups[group].series * columns.len();
                    assert!(own * weight(&[kind]) < cursors && cursors <= MAX_CURSORS);
                    cells += own;
                    statements += 1;
                }
                assert_eq!(cells, series * fields);
                let least =
                    (series + CHUNK_OVERHEAD_SERIES) * fields * weight(&[kind]) / STATEMENT_CURSORS;
                assert!(statements <= 2 * least, "{series} {fields} {statements}");
            }
        }
    }

    #[test]
    fn halving_ends_at_shard_groups() {
        const HOUR: i64 = 3_600_000_000_000;
        for time in [TimeSpan::ALL.first, -1, 0, TimeSpan::ALL.last] {
            let mut span = TimeSpan::ALL;
            while let Some([early, late]) = split_at_group_boundary(span, HOUR.cast_unsigned()) {
                assert_eq!((early.last + 1, late.first % HOUR), (late.first, 0));
                span = if time <= early.last { early } else { late };
            }
            assert!(span.last - span.first < HOUR && span.clip(time, time).is_some());
        }
    }
}
