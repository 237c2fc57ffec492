//! Decides whether an undeclared column of CSV is a field or a tag, by what the database already
//! has under the column's name.
//!
//! Invariants: a field wins over a tag, and a column whose kind was declared never becomes a tag.
//! With `--measurement`, a column that the new measurement lacks keeps the kind that it has in the
//! measurement that the row names.

use std::{fmt, sync::Arc};

use quorate_protocol::{point::key::unescaped_tag, schema::FieldType};

use super::{
    header::{ColumnRole, CsvColumn},
    rows::{ColumnEntry, CsvRowFormat, split_unescaped, tag_pairs},
};

type HasTag = dyn Fn(&str, &str) -> bool + Send + Sync;

/// Says whether a measurement has a tag with some key. The default knows no tags.
#[derive(Clone, Default)]
pub(crate) struct TagLookup(Option<Arc<HasTag>>);

impl TagLookup {
    pub(crate) fn new(has_tag: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(has_tag)))
    }

    fn has(&self, measurement: &str, key: &str) -> bool {
        self.0.as_ref().is_some_and(|has_tag| has_tag(measurement, key))
    }
}

impl fmt::Debug for TagLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TagLookup").finish_non_exhaustive()
    }
}

impl PartialEq for TagLookup {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(own), Some(other)) => Arc::ptr_eq(own, other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}

/// The meaning of a cell according to the database, if its column is a field without a declared
/// type.
pub(super) enum CellMeaning<'r> {
    Field(FieldType),
    /// A value of the tag with this key.
    Tag(&'r str),
    /// The value of a tag that another cell of the row has too.
    RepeatedTag,
    /// The cell becomes a field that the database does not have yet.
    New,
}

impl CsvRowFormat {
    /// Looks up whether `entry` is a field or a tag in the database, for a row that is written to
    /// `measurement`.
    pub(super) fn stored<'r>(
        &self,
        measurement: &str,
        entries: &[ColumnEntry<'_>],
        entry: &ColumnEntry<'r>,
    ) -> CellMeaning<'r> {
        // `original` is the measurement that the row names, if `--measurement` replaces it.
        let named = entries.iter().filter(|entry| entry.column.role == ColumnRole::Measurement);
        let original = named.take(1).map(|entry| entry.text).filter(|name| *name != measurement);
        for name in [measurement].into_iter().chain(original) {
            if let Some(kind) = self.settings.type_of_field(name, &entry.column.name) {
                return CellMeaning::Field(kind);
            }
            if let Some(key) = self.tag_key(name, entry.column) {
                // In a query result of several measurements, a tag's value also fills the column of
                // another measurement's field of the same name.
                let is_copy = key != entry.column.name
                    && self.settings.type_of_field(name, key).is_none()
                    && entries
                        .iter()
                        .any(|other| other.column.name == key && other.text == entry.text);
                return match listed_value(entries, key) {
                    None if is_copy => CellMeaning::RepeatedTag,
                    None => CellMeaning::Tag(key),
                    Some(value) if is_escaped(value, entry.text) => CellMeaning::RepeatedTag,
                    Some(_) => CellMeaning::New,
                };
            }
        }
        CellMeaning::New
    }

    /// Whether the database makes a tag or a string of the cell at this position.
    pub(super) fn stores_as_text(&self, row: &str, at: usize) -> bool {
        let found = self.with_entries(row, |entries| {
            let measurement = self.measurement(entries)?;
            let entry =
                entries.get(at).filter(|entry| entry.column.role == ColumnRole::Field(None));
            Ok(entry.is_some_and(|entry| match self.stored(measurement, entries, entry) {
                CellMeaning::Field(kind) => kind == FieldType::String,
                CellMeaning::Tag(_) | CellMeaning::RepeatedTag => true,
                CellMeaning::New => false,
            }))
        });
        found.unwrap_or_default()
    }

    /// Whether a column may have been a tag, because the table is a result of InfluxQL and nothing
    /// declares the column.
    pub(crate) fn may_be_tag(&self, name: &[u8]) -> bool {
        let columns = &self.table.columns;
        (self.table.is_influxql || self.is_from_influx_shell())
            && columns.iter().any(|column| column.is_undeclared && column.name.as_bytes() == name)
    }

    /// Whether the table is a result from the shell of InfluxDB, which leaves out the column `tags`
    /// if the statement has no `GROUP BY`.
    pub(super) fn is_from_influx_shell(&self) -> bool {
        matches!(&self.table.columns[..], [first, second, ..]
            if first.name == "name" && first.role == ColumnRole::Measurement && second.name == "time")
    }

    /// The columns that `--tags` names.
    pub(crate) fn given_tags(&self) -> &[String] {
        self.settings.given_tags()
    }

    /// The key of the measurement's tag that a column stands for.
    fn tag_key<'r>(&self, measurement: &str, column: &'r CsvColumn) -> Option<&'r str> {
        let is_tag = |key: &str| column.is_undeclared && self.settings.tags.has(measurement, key);
        if is_tag(&column.name) {
            return Some(&column.name);
        }
        // If a field and a tag have the same name, InfluxQL appends `_1` to the name of the second
        // column.
        let key = column.name.strip_suffix("_1").filter(|_| self.table.is_influxql)?;
        let is_second = self.table.columns.iter().any(|other| other.name == key);
        (is_second && is_tag(key)).then_some(key)
    }
}

/// The escaped value that the cell `tags` gives a key.
fn listed_value<'r>(entries: &[ColumnEntry<'r>], key: &str) -> Option<&'r str> {
    let cell = entries.iter().find(|entry| entry.column.role == ColumnRole::Tags)?;
    let mut pairs = tag_pairs(cell.text).filter_map(|pair| split_unescaped(pair, '='));
    let (_, value) = pairs.find(|(other, value)| !value.is_empty() && is_escaped(other, key))?;
    Some(value)
}

/// Whether `escaped` is the form that `text` has in a series key.
fn is_escaped(escaped: &str, text: &str) -> bool {
    *unescaped_tag(escaped.as_bytes()) == *text.as_bytes()
}
