//! Reads every acknowledged row back and compares each value.
//!
//! Invariant: a row counts as verified only if all its values are right and it comes exactly once.

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use indicatif::ProgressBar;
use quorate_client::{Client, Query};
use quorate_protocol::{
    consistency::Level,
    point::key::series_key,
    rows::{Rows, Values},
};
use tokio::time::Instant;

use super::drive::{BenchPlan, Driven};
use crate::{
    fail::Fail,
    fleet::{FIELDS, INTERVAL, MEASUREMENT, Table, tags},
};

/// The result of reading the rows back.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// Acknowledged rows that were read back unchanged, in the worst of the reads.
    pub verified: u64,
    /// Acknowledged rows that were missing or changed.
    pub missing: u64,
    /// The rate at which rows were read and compared at each level, in rows per second.
    pub rates: Vec<(Level, f64)>,
}

/// Reads the database once for each level.
pub fn verify<'a>(
    client: &'a Client,
    database: &'a str,
    table: &'a Table,
    plan: &'a BenchPlan,
    driven: &'a Driven,
    levels: &'a [Level],
    bar: &'a ProgressBar,
) -> LocalBoxFuture<'a, Result<Checked, Fail>> {
    Box::pin(async move {
        let shape = table.shape();
        let mut hosts = HashMap::new();
        for host in 0..shape.hosts {
            let key = series_key(MEASUREMENT.as_bytes(), &tags(shape.seed, host));
            hosts.insert(Bytes::from(key.map_err(Fail::failed)?), host);
        }

        let wanted = driven.distinct(plan);
        let is_acked = |row| wanted == plan.distinct || driven.acked(plan, row);
        let mut checked = Checked { verified: u64::MAX, ..Checked::default() };

        for &level in levels {
            bar.reset();
            let begun = Instant::now();
            let mut stream = client.query(Query { level, ..Query::all(database) }).await?;
            let mut verified = 0;
            let mut seen = vec![i64::MIN; shape.hosts];

            while let Some(next) = stream.next().await {
                let (key, rows) = next?;
                let Some(host) = hosts.get(&key) else { continue };
                advance_in_order(&mut seen[*host], &rows.times)?;
                let good = count_intact_rows(table, plan.distinct, &is_acked, *host, &rows);
                verified += good;
                bar.inc(good);
            }

            checked.verified = checked.verified.min(verified);
            checked.rates.push((level, verified as f64 / begun.elapsed().as_secs_f64()));
        }

        Ok(Checked { missing: wanted.saturating_sub(checked.verified), ..checked })
    })
}

/// Advances `seen` to the last of these times. Fails unless all of them come after `seen`.
fn advance_in_order(seen: &mut i64, times: &[i64]) -> Result<(), Fail> {
    for time in times {
        if *time <= *seen {
            return Err(Fail::failed(format!(
                "a series was read out of order: {time} after {seen}"
            )));
        }
        *seen = *time;
    }
    Ok(())
}

/// Counts the acknowledged rows of one host that were read back unchanged. `written` is the number
/// of rows of all hosts.
fn count_intact_rows(
    table: &Table,
    written: u64,
    acked: &dyn Fn(u64) -> bool,
    host: usize,
    rows: &Rows,
) -> u64 {
    let floats = |field| {
        let column = rows.column_named(field)?;
        let Values::Float(values) = &column.values else { return None };
        Some((Some(&column.present).filter(|present| !present.is_all()), &values[..]))
    };
    let Some(columns) = FIELDS.into_iter().map(floats).collect::<Option<Vec<_>>>() else {
        return 0;
    };
    let shape = table.shape();
    let mut good = 0;
    for (at, time) in rows.times.iter().enumerate() {
        let since = time - shape.start;
        let Ok(step) = usize::try_from(since / INTERVAL) else { continue };
        let row = step as u64 * shape.hosts as u64 + host as u64;
        if since % INTERVAL != 0 || row >= written || !acked(row) {
            continue;
        }
        let same = columns.iter().zip(table.values(step, host)).all(|((some, read), value)| {
            read[at].to_bits() == value.to_bits() && some.is_none_or(|some| some.get(at))
        });
        good += u64::from(same);
    }
    good
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{FieldId, Version},
        rows::Column,
        schema::FieldType,
    };

    use super::*;
    use crate::fleet::Shape;

    /// The rows of a host, as they are read back.
    fn rows(table: &Table, host: usize, steps: usize) -> Rows {
        let column = |field: usize| {
            let name = Bytes::from_static(FIELDS[field].as_bytes());
            let mut column = Column::new(FieldId(field as u32 + 1), name, FieldType::Float);
            column.present.extend_with(true, steps);
            let values = (0..steps).map(|step| table.values(step, host)[field]);
            column.values = Values::Float(values.collect());
            column
        };
        Rows {
            times: (0..steps).map(|step| table.time(step)).collect(),
            versions: vec![Version(1); steps],
            columns: (0..FIELDS.len()).map(column).collect(),
        }
    }

    #[test]
    fn nothing_is_counted_twice() {
        let mut seen = i64::MIN;
        advance_in_order(&mut seen, &[1, 2]).unwrap();
        advance_in_order(&mut seen, &[5]).unwrap();
        assert!(advance_in_order(&mut seen, &[5, 6]).is_err());
        assert!(advance_in_order(&mut seen, &[7, 6]).is_err());
    }

    #[test]
    fn only_acknowledged_rows_with_all_their_values_count() {
        let table = Table::new(Shape { hosts: 3, ..Shape::default() }, 10);
        let whole = rows(&table, 1, 10);
        let count = |rows: &Rows, acked: &dyn Fn(u64) -> bool| {
            count_intact_rows(&table, 30, acked, 1, rows)
        };
        assert_eq!(count(&whole, &|_| true), 10);
        // Host 1 has rows 1, 4, 7 and so on.
        assert_eq!(count(&whole, &|row| row != 4 && row != 5), 9);
        assert_eq!(count_intact_rows(&table, 28, &|_| true, 1, &whole), 9);
        let mut other = whole.clone();
        if let Values::Float(values) = &mut other.columns[9].values {
            values[3] += 1.0;
        }
        assert_eq!(count(&other, &|_| true), 9);
        let mut moved = whole.clone();
        moved.times[2] += 1;
        assert_eq!(count(&moved, &|_| true), 9);
        let less = Rows { columns: whole.columns[..9].to_vec(), ..whole.clone() };
        assert_eq!(count(&less, &|_| true), 0);
        assert_eq!(count(&rows(&table, 1, 6), &|_| true), 6);
        assert_eq!(count_intact_rows(&table, 30, &|_| true, 2, &whole), 0);
    }
}
