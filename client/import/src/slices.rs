//! Counts the values that InfluxDB has, and divides them into slices of time.
//!
//! InfluxDB counts and sums each field by the hour. Consecutive hours of a shard group form a slice until it is full. So
//! empty years cost nothing, and a dense week is copied in many steps.
//!
//! Invariants: the slices of a table do not overlap, and cover every value that was counted. The same data gives the same
//! slices. A slice lies within one shard group of InfluxDB, where each field has one type.

use std::sync::Arc;

use quorate_protocol::{placement::group_bounds, schema::FieldType};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    error::Error,
    influx::{Influx, Row, Token, quote},
    plan::{Field, Table},
    span::Span,
    work::Sides,
};

const HOUR: i64 = 3_600_000_000_000;
/// The times whose hours fit into 64 bits. For the minutes before and after them, `GROUP BY time` loses or misplaces values.
const WHOLE_HOURS: Span = Span { first: i64::MIN / HOUR * HOUR, last: i64::MAX / HOUR * HOUR - 1 };
/// The values at which a slice is full. InfluxDB sends that many in a few seconds, which an interruption then loses.
const FULL: u64 = 5_000_000;

/// The values of one table in a range of time. It is the unit that is copied, recorded and compared.
#[derive(Clone, Debug)]
pub(crate) struct Slice {
    pub(crate) table: Arc<Table>,
    pub(crate) span: Span,
    pub(crate) values: u64,
    /// A hash of the counts and sums. It changes if a value is added, or a number is overwritten.
    pub(crate) fingerprint: u64,
}

/// The slices of a table within a span, in order of time.
pub(crate) async fn count(
    sides: &Sides,
    table: &Arc<Table>,
    span: Option<Span>,
) -> Result<Vec<Slice>, Error> {
    let mut slices = Vec::new();
    let parts = [
        (i64::MIN, WHOLE_HOURS.first - 1),
        (WHOLE_HOURS.first, WHOLE_HOURS.last),
        (WHOLE_HOURS.last + 1, i64::MAX),
    ];
    for (first, last) in parts {
        if let Some(part) = span.and_then(|span| span.clip(first, last)) {
            let counted = sides.retry(|| count_once(&sides.influx, table, part)).await;
            slices.extend(counted.map_err(|error| table.explain(error))?);
        }
    }
    Ok(slices)
}

/// The values of all slices together.
pub(crate) fn values(slices: &[Slice]) -> u64 {
    slices.iter().map(|slice| slice.values).sum()
}

async fn count_once(influx: &Influx, table: &Arc<Table>, span: Span) -> Result<Vec<Slice>, Error> {
    let calls: Vec<String> = table.fields.iter().flat_map(calls).collect();
    let by_hour = if is_edge(span) { "" } else { " GROUP BY time(1h) fill(none)" };
    let statement =
        format!("SELECT {} FROM {} WHERE {span}{by_hour}", calls.join(", "), table.source);
    let mut answer = influx.query(&table.source.database, &statement).await?;
    let mut slices = Vec::new();
    while let Some(row) = answer.next().await? {
        append(&mut slices, hour(table, span, &calls, row)?);
    }
    Ok(slices)
}

/// Whether a span lies before or after all whole hours.
fn is_edge(span: Span) -> bool {
    span.clip(WHOLE_HOURS.first, WHOLE_HOURS.last).is_none()
}

/// The calls that count and sum a field. Each names a type, because InfluxDB would otherwise ignore the shards in which
/// the field has another one. It casts between numbers, so one call covers all of those.
fn calls(field: &Field) -> Vec<String> {
    let is_number = |kind: &FieldType| !matches!(kind, FieldType::Boolean | FieldType::String);
    let call = |name, kind: FieldType| format!("{name}({}::{})", quote(&field.source), kind.name());
    let (numbers, others): (Vec<FieldType>, Vec<FieldType>) =
        field.kinds.iter().copied().partition(is_number);
    let number = numbers.into_iter().min();
    let counts = number.into_iter().chain(others).map(|kind| call("count", kind));
    counts.chain(number.map(|kind| call("sum", kind))).collect()
}

/// The slice for one row of the counts.
fn hour(table: &Arc<Table>, within: Span, calls: &[String], row: &Row) -> Result<Slice, Error> {
    let (time, cells) = row.timed()?;
    let span = if is_edge(within) {
        Some(within)
    } else {
        within.clip(time, time.saturating_add(HOUR - 1))
    };
    let span = span.ok_or_else(Error::malformed)?;
    let (mut values, mut fingerprint) = (0_u64, 0_u64);
    for (call, cell) in calls.iter().zip(cells) {
        let bits = match *cell {
            Token::Integer(number) => number as u64,
            Token::Float(number) => number.to_bits(),
            _ => continue,
        };
        if call.starts_with("count") {
            values = values.saturating_add(bits);
        }
        // A new field has no cells in old hours, so it leaves their fingerprints alone.
        let seed = xxh3_64(call.as_bytes()) ^ time.cast_unsigned();
        fingerprint = fingerprint.wrapping_add(xxh3_64_with_seed(&bits.to_le_bytes(), seed));
    }
    Ok(Slice { table: Arc::clone(table), span, values, fingerprint })
}

/// Adds an hour to the last slice, or begins a new slice with it.
fn append(slices: &mut Vec<Slice>, hour: Slice) {
    let group = |slice: &Slice| group_bounds(slice.span.first, slice.table.group_duration);
    match slices.last_mut() {
        Some(last) if last.values < FULL && group(last) == group(&hour) => {
            last.span.last = hour.span.last;
            last.values = last.values.saturating_add(hour.values);
            last.fingerprint = last.fingerprint.wrapping_add(hour.fingerprint);
        }
        _ => slices.push(hour),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Place;

    /// The slices for rows of a time, a count and a sum, in groups of a day.
    fn slices(rows: &[(i64, u64, f64)]) -> Vec<Slice> {
        let place = Place { database: "d".into(), policy: "p".into(), measurement: "m".into() };
        let table = Arc::new(Table {
            index: 0,
            source: place.clone(),
            target: place,
            fields: Vec::new(),
            spans: Arc::new([]),
            group_duration: 24 * HOUR.cast_unsigned(),
            retention: 0,
        });
        let (calls, mut slices) = (["count(f)".to_owned(), "sum(f)".to_owned()], Vec::new());
        for &(time, count, sum) in rows {
            let (time, count) = (Token::Integer(time.into()), Token::Integer(count.into()));
            let row = Row { cells: vec![time, count, Token::Float(sum)], ..Row::default() };
            append(&mut slices, hour(&table, Span::ALL, &calls, &row).unwrap());
        }
        slices
    }

    #[test]
    fn a_slice_ends_when_it_is_full_or_its_group_ends() {
        let hours = [(0, FULL - 1), (2, 1), (3, 1), (23, 1), (24, 1)];
        let found = slices(&hours.map(|(hour, count)| (hour * HOUR, count, 0.0)));
        let found = found.iter().map(|it| (it.span.first / HOUR, it.span.last / HOUR, it.values));
        assert_eq!(found.collect::<Vec<_>>(), [(0, 2, FULL), (3, 23, 2), (24, 24, 1)]);
    }

    #[test]
    fn a_late_or_changed_value_changes_the_fingerprint() {
        let of = |count, sum| slices(&[(0, count, sum), (HOUR, 1, 1.0)])[0].fingerprint;
        assert_eq!(of(2, 3.0), of(2, 3.0));
        assert!(of(2, 3.0) != of(3, 3.0) && of(2, 3.0) != of(2, 3.5));
    }
}
