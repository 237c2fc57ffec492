//! A piece of one series, with its fields by name, for queries, exports and the demo.
//!
//! Invariant: times ascend unless the piece was reversed, each column has one entry for each time,
//! and columns are sorted by the bytes of their names. So there is only one way to print a piece as
//! canonical lines.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_client::read::RowStream;
use quorate_protocol::{batch::Column, point::text};

use super::{fail::Fail, fields::FieldNames};

/// Some rows of one series.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// The canonical series key.
    pub key: Bytes,
    /// Nanoseconds since the Unix epoch.
    pub times: Vec<i64>,
    /// The fields; their names are set.
    pub columns: Vec<Column>,
}

impl Series {
    /// Gives rows, as they come from a query or of windows, their fields' names.
    pub fn new(
        key: Bytes,
        times: Vec<i64>,
        mut columns: Vec<Column>,
        names: &mut FieldNames,
    ) -> Result<Self, Fail> {
        for column in &mut columns {
            if column.name.is_empty() {
                column.name = names.get(column.field).ok_or_else(|| {
                    let text =
                        format!("field {} is in the data but not in the schema", column.field);
                    Fail::failed(text).help("see 'quorate status' and try again")
                })?;
            }
        }
        columns.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Self { key, times, columns })
    }

    /// Forgets all rows behind the first `count`.
    pub fn truncate(&mut self, count: usize) {
        if count < self.times.len() {
            self.times.truncate(count);
            for column in &mut self.columns {
                *column = column.slice(0..count);
            }
        }
    }

    /// Reverses the order of the rows.
    pub fn reverse(&mut self) {
        self.times.reverse();
        for column in &mut self.columns {
            let mut reversed = Column::new(column.field, column.name.clone(), column.kind());
            for row in (0..self.times.len()).rev() {
                reversed.extend(column, row..row + 1);
            }
            *column = reversed;
        }
    }

    /// Appends the canonical line of each row, each ended by a newline.
    pub fn write_lines(&self, out: &mut Vec<u8>) {
        for (row, time) in self.times.iter().enumerate() {
            let fields = self
                .columns
                .iter()
                .filter_map(|column| column.get(row).map(|value| (column.name.as_ref(), value)));
            text::write_line(out, &self.key, fields, *time);
            out.push(b'\n');
        }
    }
}

/// The next piece of a query's answer; none at its end.
pub fn next<'a>(
    stream: &'a mut RowStream,
    names: &'a mut FieldNames,
) -> BoxFuture<'a, Result<Option<Series>, Fail>> {
    Box::pin(async move {
        let Some((key, rows)) = stream.next().await.transpose()? else { return Ok(None) };
        Series::new(key, rows.times, rows.columns, names).map(Some)
    })
}
