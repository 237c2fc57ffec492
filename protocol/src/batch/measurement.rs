//! The rows of one measurement while a batch is being filled.
//!
//! Invariant: every row belongs to a series of this measurement. A field may have several columns,
//! one per type, because the field's correct type is decided only when the batch is written.
//! Applications add rows through [`super::Batch::measurement`], and the line parser adds them too.

use bytes::Bytes;

use super::{
    encode::EncodedTags, fill::LayoutBinding, intern::Interner, series::SeriesKeyTable,
    store::FieldValueStore,
};
use crate::{
    point::{Point, PointError, Value, ValueRef, check_key_len, check_time, check_value, key},
    schema::FieldType,
};

/// A series of one measurement of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeriesRef(pub(super) u32);

impl SeriesRef {
    /// The series' index, which is below [`MeasurementBuilder::series_count`].
    #[must_use]
    pub const fn index(self) -> u32 {
        self.0
    }
}

/// A column of one measurement of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ColumnRef(pub(crate) u32);

/// A row of one measurement of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowRef(pub(super) u32);

impl RowRef {
    /// The row's index, as [`super::Selection`] and [`super::Batch::rows_iter`] have it.
    #[must_use]
    pub const fn index(self) -> u32 {
        self.0
    }
}

/// The series, columns and rows of one measurement in a batch.
#[derive(Clone, Debug)]
pub struct MeasurementBuilder {
    name: Bytes,
    pub(super) table: SeriesKeyTable,
    columns: Vec<FieldColumn>,
    pub(super) rows: Vec<BatchRowKey>,
    /// The field names. For each name and type, `field_columns` holds the column's index plus 1, or
    /// 0 if there is no such column.
    fields: Interner,
    field_columns: Vec<[u32; 5]>,
    string_bytes: usize,
    /// The layouts through which rows were added, each with its mapping to this measurement.
    pub(super) bound: Vec<LayoutBinding>,
    /// The cache of encoded tags. It is `None` until the rows are first cleared, because only a
    /// reused batch benefits from it.
    pub(super) encoded: Option<EncodedTags>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BatchRowKey {
    pub(super) series: u32,
    pub(super) time: i64,
}

/// The values of one field that have one type.
#[derive(Clone, Debug)]
pub struct FieldColumn {
    name: Bytes,
    /// The index of the field's name within its measurement. All columns of one field share it.
    field: u32,
    kind: FieldType,
    /// Whether the name needs no escaping.
    plain: bool,
    pub(super) store: FieldValueStore,
}

impl FieldColumn {
    /// The field's name, unescaped.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The type of the values.
    #[must_use]
    pub const fn kind(&self) -> FieldType {
        self.kind
    }

    /// The value of a row, if it has one.
    #[must_use]
    pub fn get(&self, row: RowRef) -> Option<ValueRef<'_>> {
        self.store.values().get(self.store.position(row.0)?)
    }

    /// The field's name as it appears in line protocol, or `None` if it would need escaping.
    pub(crate) fn plain_name(&self) -> Option<&[u8]> {
        self.plain.then_some(&self.name[..])
    }

    /// How many rows have a value.
    #[must_use]
    pub fn len(&self) -> usize {
        self.store.values().len()
    }

    /// Whether no row has a value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The rows that have a value, ascending.
    pub fn rows(&self) -> impl Iterator<Item = usize> {
        let named = self.store.rows();
        (0..self.len()).map(move |at| named.map_or(at, |rows| rows[at] as usize))
    }

    /// The values with their rows, which ascend.
    #[doc(hidden)]
    pub fn values(&self) -> impl Iterator<Item = (usize, ValueRef<'_>)> {
        let values = self.store.values();
        self.rows().enumerate().filter_map(move |(at, row)| Some((row, values.get(at)?)))
    }

    /// An empty column for the same field, but with another type.
    pub(super) fn empty_with_type(&self, kind: FieldType) -> Self {
        Self { name: self.name.clone(), kind, store: FieldValueStore::new(kind), ..*self }
    }
}

impl MeasurementBuilder {
    /// Creates an empty builder. `escaped` must be a valid escaped measurement name.
    pub(super) fn new(escaped: &[u8]) -> Self {
        Self {
            name: key::unescape_measurement(escaped).into(),
            table: SeriesKeyTable::new(escaped),
            columns: Vec::new(),
            rows: Vec::new(),
            fields: Interner::default(),
            field_columns: Vec::new(),
            string_bytes: 0,
            bound: Vec::new(),
            encoded: None,
        }
    }

    /// The measurement's name, unescaped.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The measurement's name, escaped as in series keys.
    #[must_use]
    pub(crate) fn escaped_name(&self) -> &[u8] {
        self.table.escaped()
    }

    /// The series with these tags (unescaped, in any order). Keep the result: adding a row
    /// is cheap, finding its series is not.
    ///
    /// # Errors
    /// Fails if line protocol cannot express a tag, if a tag is given twice, or if the series key
    /// is too long.
    pub fn series<K, V>(&mut self, tags: &[(K, V)]) -> Result<SeriesRef, PointError>
    where
        K: AsRef<[u8]>,
        V: AsRef<[u8]>,
    {
        self.table.by_tags(tags).map(SeriesRef)
    }

    /// The series with this canonical key, which begins with this measurement's escaped name.
    pub(crate) fn series_by_key(&mut self, key: &[u8]) -> SeriesRef {
        SeriesRef(self.table.by_key(key))
    }

    /// Looks up a series by the text of its key, exactly as an earlier line of line protocol had
    /// it. A text with two backslashes in a row is never found.
    pub(crate) fn series_by_spelling(&mut self, spelling: &[u8]) -> Option<SeriesRef> {
        self.table.by_spelling(spelling).map(SeriesRef)
    }

    /// If `line` begins with the series key that is predicted from the order of earlier lines,
    /// returns that series and the length of the key. Keys with two backslashes in a row are never
    /// found.
    pub(crate) fn next_series(&mut self, line: &[u8]) -> Option<(SeriesRef, usize)> {
        let (series, len) = self.table.by_next_spelling(line)?;
        Some((SeriesRef(series), len))
    }

    /// Finds or adds the series for `spelling`, the series key exactly as a line of line protocol
    /// has it. The key must contain no escapes, and must not have appeared in an earlier line.
    /// Returns `None` if its tag keys differ from those of the previous lines.
    pub(crate) fn series_by_spelled_tags(&mut self, spelling: &[u8]) -> Option<SeriesRef> {
        self.table.by_spelled_tags(spelling).map(SeriesRef)
    }

    /// Remembers the tag keys of a line, to speed up later lines with the same keys.
    pub(crate) fn learn_spelling(&mut self, spelling: &[u8]) {
        self.table.learn_spelling(spelling);
    }

    /// Remembers that a line wrote this series' key in a non-canonical form, for example with
    /// unsorted tags.
    pub(crate) fn add_spelling(&mut self, spelling: &[u8], series: SeriesRef) {
        self.table.add_spelling(spelling, series.0);
    }

    /// The column of a field (name unescaped) with values of one type.
    ///
    /// # Errors
    /// Fails if the name is too long, or if line protocol cannot express it.
    pub fn column(&mut self, name: &[u8], kind: FieldType) -> Result<ColumnRef, PointError> {
        if let Some(column) = self.find_column(name, kind) {
            return Ok(column);
        }
        key::check_field_name(name)?;
        check_key_len(self.table.escaped().len(), name.len())?;
        Ok(self.add_column(name, kind))
    }

    pub(crate) fn find_column(&self, name: &[u8], kind: FieldType) -> Option<ColumnRef> {
        let columns = &self.field_columns[self.fields.find(name)? as usize];
        columns[kind as usize].checked_sub(1).map(ColumnRef)
    }

    /// The column of the same field that has this type, which may be `column` itself.
    #[inline]
    pub(crate) fn column_with_type(&self, column: ColumnRef, kind: FieldType) -> Option<ColumnRef> {
        let known = &self.columns[column.0 as usize];
        if known.kind == kind {
            return Some(column);
        }
        self.field_columns[known.field as usize][kind as usize].checked_sub(1).map(ColumnRef)
    }

    /// For each field, its columns.
    pub(super) fn columns_by_field(
        &self,
    ) -> impl Iterator<Item = impl Iterator<Item = &FieldColumn> + Clone> {
        self.field_columns.iter().map(move |numbers| {
            let indices = numbers.iter().filter_map(|number| number.checked_sub(1));
            indices.map(move |index| &self.columns[index as usize])
        })
    }

    /// Returns `guess` if that column has this field name and type.
    pub(super) fn guess_column(
        &self,
        guess: ColumnRef,
        name: &[u8],
        kind: FieldType,
    ) -> Option<ColumnRef> {
        let column = self.columns.get(guess.0 as usize)?;
        (column.kind == kind && column.name == name).then_some(guess)
    }

    /// Finds or adds the column for a valid field name and a type. It tries `guess` first.
    pub(super) fn column_for(
        &mut self,
        guess: ColumnRef,
        name: &[u8],
        kind: FieldType,
    ) -> ColumnRef {
        self.guess_column(guess, name, kind)
            .or_else(|| self.find_column(name, kind))
            .unwrap_or_else(|| self.add_column(name, kind))
    }

    /// Adds a column. The name must be valid, and must not have a column of this type yet.
    pub(crate) fn add_column(&mut self, name: &[u8], kind: FieldType) -> ColumnRef {
        let (id, new) = self.fields.intern(name);
        if new {
            self.field_columns.push([0; 5]);
        }
        let plain = !name.iter().any(|byte| matches!(byte, b',' | b'=' | b' ' | b'"' | b'\\'));
        let name = Bytes::copy_from_slice(name);
        self.columns.push(FieldColumn {
            name,
            field: id,
            kind,
            plain,
            store: FieldValueStore::new(kind),
        });
        let count = u32::try_from(self.columns.len()).unwrap_or(u32::MAX);
        self.field_columns[id as usize][kind as usize] = count;
        ColumnRef(count - 1)
    }

    /// Adds a row. Rows may come in any order. If two rows have the same series and time, the later
    /// one wins, field by field. A row that gets no value is not written.
    ///
    /// # Errors
    /// Fails if the time is out of range.
    #[inline]
    pub fn row(&mut self, series: SeriesRef, time: i64) -> Result<RowRef, PointError> {
        check_time(time)?;
        Ok(self.add_row(series, time))
    }

    /// Adds a row whose time has been checked.
    #[inline]
    pub(crate) fn add_row(&mut self, series: SeriesRef, time: i64) -> RowRef {
        self.rows.push(BatchRowKey { series: series.0, time });
        RowRef(u32::try_from(self.rows.len() - 1).unwrap_or(u32::MAX))
    }

    /// Sets the value of a row in a column, replacing any earlier value.
    ///
    /// # Errors
    /// Fails if the value is invalid, or has another type than the column.
    pub fn set(&mut self, row: RowRef, column: ColumnRef, value: Value) -> Result<(), PointError> {
        check_value(value.as_ref())?;
        if let Value::String(string) = &value {
            self.string_bytes += string.len();
        }
        let column = &mut self.columns[column.0 as usize];
        column.store.set(row.0, value).map_err(|given| column.wrong(given))
    }

    /// Sets a number or boolean from its raw bits. The caller must have validated the value.
    #[inline]
    pub(crate) fn set_bits(
        &mut self,
        row: RowRef,
        column: ColumnRef,
        kind: FieldType,
        bits: u64,
    ) -> Result<(), PointError> {
        let column = &mut self.columns[column.0 as usize];
        match kind {
            FieldType::Float => column.store.set_float(row.0, f64::from_bits(bits)),
            FieldType::Integer => column.store.set_integer(row.0, bits.cast_signed()),
            FieldType::Unsigned => column.store.set_unsigned(row.0, bits),
            FieldType::Boolean => column.store.set_boolean(row.0, bits != 0),
            FieldType::String => Err(kind),
        }
        .map_err(|given| column.wrong(given))
    }

    /// A number that identifies the column's field within this measurement, whatever the column's
    /// type.
    #[inline]
    pub(crate) fn field_number(&self, column: ColumnRef) -> u32 {
        self.columns[column.0 as usize].field
    }

    /// Borrows the columns, the count of string bytes and the mappings of layouts to this
    /// measurement at the same time, for a `Filler`.
    pub(super) fn parts(&mut self) -> (&mut [FieldColumn], &mut usize, &[LayoutBinding]) {
        (&mut self.columns, &mut self.string_bytes, &self.bound)
    }

    /// The columns, in order of first appearance.
    #[must_use]
    pub fn columns(&self) -> &[FieldColumn] {
        &self.columns
    }

    /// Whether some field has columns of several types.
    #[must_use]
    pub fn has_mixed_fields(&self) -> bool {
        self.fields.len() < self.columns.len()
    }

    /// Whether some series has a tag with this escaped key. Series without rows count too.
    #[must_use]
    pub fn has_tag(&self, key: &[u8]) -> bool {
        self.table.tags().iter().any(|tag| tag.key == key)
    }

    /// The number of series, including those without rows.
    #[must_use]
    pub fn series_count(&self) -> usize {
        self.table.len()
    }

    /// The number of rows, duplicates included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The index, series and time of every row.
    pub fn rows(&self) -> impl Iterator<Item = (RowRef, SeriesRef, i64)> {
        (0_u32..).zip(&self.rows).map(|(at, row)| (RowRef(at), SeriesRef(row.series), row.time))
    }

    /// The canonical key of a series.
    #[must_use]
    #[inline]
    pub fn series_key(&self, series: SeriesRef) -> &[u8] {
        self.table.key(series.0)
    }

    /// The hash of a series' key.
    #[must_use]
    #[inline]
    pub fn series_hash(&self, series: SeriesRef) -> u64 {
        self.table.hash(series.0)
    }

    pub(super) fn point(&self, row: RowRef) -> Option<Point> {
        let BatchRowKey { series, time } = *self.rows.get(row.0 as usize)?;
        let value = |column: &FieldColumn| {
            let value = column.get(row)?.to_value();
            Some((column.name.clone(), value))
        };
        let fields: Vec<_> = self.columns.iter().filter_map(value).collect();
        let key = Bytes::copy_from_slice(self.table.key(series));
        (!fields.is_empty()).then(|| Point::from_row(key, fields, time))
    }

    /// The rows that have a field, as points. The cost depends on the number of values, and not on
    /// rows times columns.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        let mut fields: Vec<Vec<(Bytes, Value)>> = vec![Vec::new(); self.rows.len()];
        for column in &self.columns {
            for (at, row) in column.rows().enumerate() {
                let value = column.store.values().get(at);
                fields[row].extend(value.map(|value| (column.name.clone(), value.to_value())));
            }
        }
        let rows = self.rows.iter().zip(fields).filter(|(_, fields)| !fields.is_empty());
        rows.map(move |(BatchRowKey { series, time }, fields)| {
            Point::from_row(Bytes::copy_from_slice(self.table.key(*series)), fields, *time)
        })
    }

    /// Adds the rows of the same measurement in another batch.
    pub(super) fn append(&mut self, other: &Self) {
        let first_row = u32::try_from(self.rows.len()).unwrap_or(u32::MAX);
        for BatchRowKey { series, time } in &other.rows {
            let series = self.series_by_key(other.table.key(*series));
            self.add_row(series, *time);
        }

        for (guess, source) in (0..).zip(&other.columns).filter(|(_, source)| !source.is_empty()) {
            let column = self.column_for(ColumnRef(guess), &source.name, source.kind);
            let store = &mut self.columns[column.0 as usize].store;
            for (row, value) in source.values() {
                // This cannot fail, because the column has the value's type.
                let set = store.set(first_row + row as u32, value.to_value());
                debug_assert!(set.is_ok());
            }
        }
        self.string_bytes += other.string_bytes;
    }

    pub(super) fn row_bytes(&self) -> usize {
        let keys: usize = self.rows.iter().map(|row| self.table.key(row.series).len()).sum();
        let values: usize = self.columns.iter().map(FieldColumn::len).sum();
        keys + size_of::<u64>() * (self.rows.len() + values) + self.string_bytes
    }

    pub(super) fn clear_rows(&mut self) {
        self.rows.clear();
        self.encoded.get_or_insert_default();
        self.string_bytes = 0;
        for column in &mut self.columns {
            column.store.clear();
        }
    }

    pub(super) fn free_buffers(&mut self) {
        self.rows = Vec::new();
        self.encoded = None;
        self.string_bytes = 0;
        for column in &mut self.columns {
            column.store = FieldValueStore::new(column.kind);
        }
    }

    pub(super) fn approximate_bytes(&self) -> usize {
        // Count capacity instead of length, because cleared rows keep their allocation.
        let headroom = |column: &FieldColumn| 64 + 8 * column.store.capacity();
        let values: usize = self.columns.iter().map(headroom).sum();
        let bound: usize = self.bound.iter().map(LayoutBinding::approximate_bytes).sum();
        let rows = 16 * self.rows.capacity();
        let encoded = self.encoded.as_ref().map_or(0, EncodedTags::approximate_bytes);
        self.table.approximate_bytes() + values + bound + rows + encoded + self.string_bytes
    }
}

impl FieldColumn {
    fn wrong(&self, given: FieldType) -> PointError {
        PointError::WrongType { column: self.kind, given }
    }
}

macro_rules! setters {
    ($($(#[$doc:meta])* $name:ident($type:ty);)*) => {
        impl MeasurementBuilder {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// As [`Self::set`].
            #[inline]
            pub fn $name(
                &mut self,
                row: RowRef,
                column: ColumnRef,
                value: $type,
            ) -> Result<(), PointError> {
                let column = &mut self.columns[column.0 as usize];
                column.store.$name(row.0, value).map_err(|given| column.wrong(given))
            }
        )*}
    };
}

setters! {
    /// Sets an integer.
    set_integer(i64);
    /// Sets an unsigned integer.
    set_unsigned(u64);
    /// Sets a boolean.
    set_boolean(bool);
}

impl MeasurementBuilder {
    /// Sets a float.
    ///
    /// # Errors
    /// As [`Self::set`].
    #[inline]
    pub fn set_float(
        &mut self,
        row: RowRef,
        column: ColumnRef,
        value: f64,
    ) -> Result<(), PointError> {
        if !value.is_finite() {
            return Err(PointError::NotFinite);
        }
        let column = &mut self.columns[column.0 as usize];
        column.store.set_float(row.0, value).map_err(|given| column.wrong(given))
    }

    /// Sets a string.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn set_string(
        &mut self,
        row: RowRef,
        column: ColumnRef,
        value: impl Into<Bytes>,
    ) -> Result<(), PointError> {
        self.set(row, column, Value::String(value.into()))
    }
}
