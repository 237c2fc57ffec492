//! Lays out the rows of one series as a table.
//!
//! Invariant: the text does not depend on how shards or pages have divided the rows, although each part has only the fields
//! that occur in it.

use std::{collections::BTreeSet, iter::once};

use bytes::Bytes;

use super::{format::plain, zone::Zone};
use crate::{
    piece::Series,
    table::{Table, WIDTH, pack},
};

/// The bytes of text after which a long series continues in a new table.
const TABLE_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct SeriesTable {
    fields: BTreeSet<Bytes>,
    /// The time of each row, and its values by the names of their fields.
    rows: Vec<(String, Vec<(Bytes, String)>)>,
    bytes: usize,
}

impl SeriesTable {
    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= TABLE_BYTES
    }

    pub(super) fn add(&mut self, part: &Series, zone: Zone) {
        self.fields.extend(part.columns.iter().map(|column| column.name.clone()));
        for (row, time) in part.times.iter().enumerate() {
            let values =
                part.columns.iter().filter_map(|it| Some((it.name.clone(), plain(it.get(row)?))));
            let (time, values) = (zone.format(*time), Vec::from_iter(values));
            self.bytes += time.len() + values.iter().map(|(_, it)| it.len() + 2).sum::<usize>();
            self.rows.push((time, values));
        }
    }

    /// The text, which is empty without rows. If the columns do not fit, each row becomes a paragraph.
    pub(super) fn render(&self) -> String {
        self.in_columns().unwrap_or_else(|| {
            let pair = |(name, value): &(Bytes, String)| {
                format!("{}={value}", String::from_utf8_lossy(name))
            };
            let rows = self.rows.iter();
            rows.map(|(time, values)| format!("{time}\n{}", pack(values.iter().map(pair), "  ")))
                .collect()
        })
    }

    fn in_columns(&self) -> Option<String> {
        let names = self.fields.iter().map(|name| (String::from_utf8_lossy(name), true));
        let mut table = Table::aligned(once(("time".into(), false)).chain(names));
        // A header that fits also bounds the number of empty cells.
        if self.rows.is_empty() || table.natural_width() > WIDTH {
            return None;
        }
        for (time, values) in &self.rows {
            let cell = |field| values.iter().find(|(name, _)| name == field).map_or("", |it| &it.1);
            table.row(once(time.as_str()).chain(self.fields.iter().map(cell)));
        }
        (table.natural_width() <= WIDTH).then(|| table.render())
    }
}
