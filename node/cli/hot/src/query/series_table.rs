//! Lays out the parts of one series, as shards and pages deliver them, under a common header.
//!
//! Each part has only the fields that occur in it, so rows wait a while for the columns and widths
//! of later parts.
//!
//! Invariants: a part that fits into a table by itself is shown in one. The header is repeated only
//! where the columns change. Fewer than [`WAITING_ROWS`] rows are kept from one part to the next.

use std::{collections::BTreeMap, mem::take};

use bytes::Bytes;
use console::{Alignment, measure_text_width, pad_str};
use quorate_protocol::batch::Column;

use super::{format::plain, zone::Zone};
use crate::{
    piece::Series,
    table::{WIDTH, pack, printable},
};

const WAITING_ROWS: usize = 10_000;

/// Something for each column, by the name of its field. The time has no field, and comes first.
type ByColumn<T> = BTreeMap<Option<Bytes>, T>;

#[derive(Default)]
pub(super) struct SeriesTableLayout {
    widths: ByColumn<usize>,
    /// The columns of the last header.
    shown: ByColumn<usize>,
    /// The number of rows of each part, and its columns with a line for each cell.
    waiting: Vec<(usize, ByColumn<String>)>,
    waiting_rows: usize,
}

impl SeriesTableLayout {
    /// Takes a part, and returns the text that need not wait any longer.
    pub(super) fn add(&mut self, part: &Series, zone: Zone) -> String {
        let Some((own, columns)) = in_columns(part, zone) else {
            return take(self).flush() + &paragraphs(part, zone);
        };
        let mut joined = self.widths.clone();
        for (column, width) in &own {
            let most = joined.entry(column.clone()).or_default();
            *most = (*most).max(*width);
        }
        let mut text = String::new();
        if !fits(&joined) {
            text = self.flush();
            joined = own;
        }
        self.widths = joined;
        self.waiting.push((part.times.len(), columns));
        self.waiting_rows += part.times.len();
        if self.waiting_rows >= WAITING_ROWS {
            text += &self.flush();
        }
        text
    }

    /// Returns the text of all rows that wait.
    pub(super) fn flush(&mut self) -> String {
        let mut text = String::new();
        if self.shown != self.widths {
            self.shown.clone_from(&self.widths);
            self.write_row(&mut text, self.widths.keys().map(|field| heading(field.as_ref())));
        }
        self.waiting_rows = 0;
        for (rows, columns) in take(&mut self.waiting) {
            let cells_of = |column| columns.get(column).map_or("", String::as_str).lines();
            let mut cells: Vec<_> = self.widths.keys().map(cells_of).collect();
            for _ in 0..rows {
                self.write_row(
                    &mut text,
                    cells.iter_mut().map(|column| column.next().unwrap_or_default()),
                );
            }
        }
        text
    }

    fn write_row(&self, text: &mut String, cells: impl Iterator<Item = impl AsRef<str>>) {
        for ((field, width), cell) in self.widths.iter().zip(cells) {
            let (gap, alignment) =
                if field.is_some() { ("  ", Alignment::Right) } else { ("", Alignment::Left) };
            text.extend([gap, &pad_str(cell.as_ref(), *width, alignment, None)]);
        }
        text.truncate(text.trim_end().len());
        text.push('\n');
    }
}

fn heading(field: Option<&Bytes>) -> String {
    field.map_or_else(|| "time".into(), |name| printable(&String::from_utf8_lossy(name)).into())
}

fn fits(widths: &ByColumn<usize>) -> bool {
    widths.values().map(|width| width + 2).sum::<usize>() <= WIDTH + 2
}

/// The widths and the cells of a part, unless it is too wide for a table.
fn in_columns(part: &Series, zone: Zone) -> Option<(ByColumn<usize>, ByColumn<String>)> {
    let mut widths = ByColumn::new();
    let mut columns = ByColumn::new();
    for column in [None].into_iter().chain(part.columns.iter().map(Some)) {
        let field = column.map(|column| column.name.clone());
        let mut width = measure_text_width(&heading(field.as_ref()));
        let mut cells = String::new();
        for (row, time) in part.times.iter().enumerate() {
            let value = |column: &Column| column.get(row).map(plain).unwrap_or_default();
            let cell = column.map_or_else(|| zone.format(*time), value);
            // A printable cell has no line break.
            let cell = printable(&cell);
            width = width.max(measure_text_width(&cell));
            cells.extend([&cell, "\n"]);
        }
        if widths.insert(field.clone(), width).is_some() || !fits(&widths) {
            return None;
        }
        columns.insert(field, cells);
    }
    Some((widths, columns))
}

fn paragraphs(part: &Series, zone: Zone) -> String {
    let paragraphs = part.times.iter().enumerate().map(|(row, time)| {
        let fields = part.columns.iter().filter_map(|column| {
            let name = String::from_utf8_lossy(&column.name);
            column.get(row).map(|value| format!("{name}={}", plain(value)))
        });
        format!("{}\n{}", zone.format(*time), pack(fields, "  "))
    });
    paragraphs.collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::FieldId, schema::FieldType};

    use super::*;
    use crate::query::zone::parse_zone;

    /// The headers and the number of lines for parts that each have one field, with one text in so
    /// many rows.
    fn shown(parts: &[(&'static str, &str, usize)]) -> (Vec<String>, usize) {
        let mut table = SeriesTableLayout::default();
        let mut text = String::new();
        for &(field, value, rows) in parts {
            let mut column = Column::new(FieldId(1), Bytes::from(field), FieldType::String);
            for _ in 0..rows {
                column.present.push(column.values.push(value.into()));
            }
            let part = Series { times: vec![0; rows], columns: vec![column], ..Series::default() };
            text += &table.add(&part, parse_zone("UTC").unwrap());
            assert!(table.waiting.iter().map(|(rows, _)| *rows).sum::<usize>() < WAITING_ROWS);
        }
        text += &table.flush();
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        let headers = text.lines().filter_map(|line| line.strip_prefix("time"));
        (headers.map(|header| header.replace(' ', "")).collect(), text.lines().count())
    }

    #[test]
    fn a_long_series_gets_another_header_only_if_its_columns_change() {
        for (rows, last, headers) in
            [(WAITING_ROWS - 1, "wider", 1), (WAITING_ROWS, "x", 1), (WAITING_ROWS, "wider", 2)]
        {
            let expected = (vec!["a".to_owned(); headers], rows + 1 + headers);
            assert_eq!(shown(&[("a", "x\n", rows), ("a", last, 1)]), expected);
        }
    }

    #[test]
    fn a_part_that_fits_keeps_its_table_beside_wide_ones() {
        let [half, more, wide] = [28, 29, 59].map(|width| "x".repeat(width));
        assert_eq!(shown(&[("a", &half, 1), ("b", &half, 1)]).0, ["ab"]);
        assert_eq!(shown(&[("a", &half, 1), ("b", &more, 1)]).0, ["a", "b"]);
        let (headers, lines) = shown(&[("a", "x", 9), ("a", &wide, 1), ("a", "x", 9)]);
        assert_eq!((headers.len(), lines), (2, 22));
    }
}
