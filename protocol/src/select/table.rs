//! The table that a client decodes from a node's answer to an aggregate query. It has the
//! aggregates of many series, for each group of series (by tag values) and each time window.
//!
//! Invariants: groups ascend by key, and the windows of a group by time. Every column that is
//! present has one entry for each window of each group. Decoding takes at most a fixed multiple of
//! the bytes that were received.

use std::{cmp::Ordering, ops::Range};

use bytes::Bytes;

use super::{Grouping, Selector, group};
use crate::{
    aggregate::{Area, Deviations, Sum},
    batch::{DecodeError, codec::Reader},
    id::FieldId,
    point::Value,
    schema::FieldType,
};

/// The selectors, in the order of their columns.
pub(super) const SELECTORS: [Selector; 4] =
    [Selector::Min, Selector::Max, Selector::First, Selector::Last];

/// The bits that announce the columns of deviations and of areas.
pub(super) const DEVIATIONS_BIT: usize = 5;
pub(super) const AREAS_BIT: usize = 6;

/// The first byte of a table that has digests and no fields.
pub(super) const ONLY_DIGESTS: u8 = 2;

/// The aggregates of some series, by group of series and time window. Each pair of a group and a
/// window is called a *cell*, and has the same index in every column.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The number of series that have added a value.
    pub series: u64,
    /// The key of the table's last series. If the read names a set of measurements, all series of a
    /// table belong to the measurement of this one.
    #[doc(hidden)]
    pub last: Bytes,
    groups: Vec<(Bytes, Range<usize>)>,
    starts: Vec<i64>,
    /// The digest of each cell. The list is empty if no digests were requested.
    digests: Vec<u64>,
    fields: Vec<FieldCells>,
    /// The length in bytes of the table's encoding, up to where the fields' columns begin.
    pub(super) head_len: usize,
}

/// The columns of one field in a [`Table`].
#[derive(Clone, Debug, PartialEq)]
pub struct FieldCells {
    /// The field's id in the cluster map.
    pub field: FieldId,
    /// The type of its values.
    pub kind: FieldType,
    counts: Vec<u64>,
    /// The sum of each cell. This column and the following ones are empty unless they were
    /// requested.
    sums: Vec<[u64; 2]>,
    selected: [Vec<[u64; 2]>; 4],
    deviations: Vec<[u64; 5]>,
    areas: Vec<[u64; 6]>,
}

impl FieldCells {
    /// The number of values in a cell.
    #[must_use]
    pub fn count(&self, cell: usize) -> u64 {
        self.counts.get(cell).copied().unwrap_or(0)
    }

    /// The sum of a cell, if it has numbers and sums were asked for.
    #[must_use]
    pub fn sum(&self, cell: usize) -> Sum {
        match self.sums.get(cell).filter(|_| self.count(cell) > 0) {
            None => Sum::None,
            Some(&[high, low]) if self.kind == FieldType::Float => {
                Sum::float(f64::from_bits(high), f64::from_bits(low))
            }
            Some(&[low, high]) => Sum::Integer(i128::from(high) << 64 | i128::from(low)),
        }
    }

    /// The minimum, maximum, first or last value of a cell, with its time. Returns `None` if the
    /// cell has no values, or if the query did not ask for this selector.
    #[must_use]
    pub fn selected(&self, selector: Selector, cell: usize) -> Option<(i64, Value)> {
        let [time, bits] =
            *self.selected[selector as usize].get(cell).filter(|_| self.count(cell) > 0)?;
        let value = match self.kind {
            FieldType::Float => Value::Float(f64::from_bits(bits)),
            FieldType::Integer => Value::Integer(bits.cast_signed()),
            FieldType::Unsigned => Value::Unsigned(bits),
            FieldType::Boolean => Value::Boolean(bits != 0),
            FieldType::String => return None,
        };
        Some((time.cast_signed(), value))
    }

    /// The squared deviations of a cell, if it has numbers and they were asked for.
    #[must_use]
    pub fn deviations(&self, cell: usize) -> Option<Deviations> {
        let words = self.deviations.get(cell).filter(|_| self.count(cell) > 0)?;
        Some(Deviations::from_words(self.count(cell), *words))
    }

    /// The area under the points of a cell, if it has numbers and areas were asked for.
    #[must_use]
    pub fn area(&self, cell: usize) -> Option<Area> {
        self.areas.get(cell).filter(|_| self.count(cell) > 0).copied().map(Area::from_words)
    }

    fn decode(reader: &mut Reader<'_>, cells: usize) -> Result<Self, DecodeError> {
        let field = FieldId(reader.u32()?);
        let kind = FieldType::from_u8(reader.u8()?)
            .ok_or(DecodeError::Invalid("a field type is unknown"))?;
        let (columns, possible) = match kind {
            FieldType::String => (reader.u8()?, 0),
            FieldType::Boolean => (reader.u8()?, 0b1_1110),
            _ => (reader.u8()?, 0b111_1111),
        };
        if columns & !possible != 0 {
            return Err(DecodeError::Invalid("a field has a column that its type cannot have"));
        }
        let counts = column(cells, |_| reader.varint())?;
        let has = |bit: usize| columns >> bit & 1 == 1;
        let mut pairs = |bit: usize| words(reader, &counts, has(bit));
        let sums = pairs(0)?;
        let selected = [pairs(1)?, pairs(2)?, pairs(3)?, pairs(4)?];
        let deviations = words(reader, &counts, has(DEVIATIONS_BIT))?;
        let areas = words(reader, &counts, has(AREAS_BIT))?;

        let is_finite = |[_, bits]: &[u64; 2]| f64::from_bits(*bits).is_finite();
        let has_finite_ends = |area: Area| area.first.1.is_finite() && area.last.1.is_finite();
        if (kind == FieldType::Float && !selected.iter().flatten().all(is_finite))
            || !areas.iter().copied().map(Area::from_words).all(has_finite_ends)
        {
            return Err(DecodeError::Invalid("a float is not finite"));
        }
        Ok(Self { field, kind, counts, sums, selected, deviations, areas })
    }
}

/// Reads a column with `N` words for each cell that has values. It is empty unless `is_present`.
fn words<const N: usize>(
    reader: &mut Reader<'_>,
    counts: &[u64],
    is_present: bool,
) -> Result<Vec<[u64; N]>, DecodeError> {
    column(if is_present { counts.len() } else { 0 }, |cell| {
        let mut words = [0; N];
        if counts[cell] > 0 {
            for slot in &mut words {
                *slot = word(reader)?;
            }
        }
        Ok(words)
    })
}

fn word(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    reader.array().map(u64::from_le_bytes)
}

fn column<T>(
    cells: usize,
    mut read: impl FnMut(usize) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let mut column = Vec::with_capacity(cells);
    for cell in 0..cells {
        column.push(read(cell)?);
    }
    Ok(column)
}

impl Table {
    /// The groups, each with its [key](group) and its cells.
    #[must_use]
    pub fn groups(&self) -> &[(Bytes, Range<usize>)] {
        &self.groups
    }

    /// The start of each cell's window.
    #[must_use]
    pub fn starts(&self) -> &[i64] {
        &self.starts
    }

    /// The fields, in ascending order of id and type.
    #[must_use]
    pub fn fields(&self) -> &[FieldCells] {
        &self.fields
    }

    /// The approximate memory of the table, in bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn bytes(&self) -> usize {
        let pairs = |field: &FieldCells| field.sums.len() + field.selected.iter().flatten().count();
        let states =
            |field: &FieldCells| size_of_val(&field.deviations[..]) + size_of_val(&field.areas[..]);
        let of_field =
            |field: &FieldCells| 8 * field.counts.len() + 16 * pairs(field) + states(field);
        let fields = self.fields.iter().map(of_field);
        let keys = self.groups.iter().map(|group| size_of_val(group) + group.0.len());
        8 * (self.starts.len() + self.digests.len()) + fields.chain(keys).sum::<usize>()
    }

    /// Whether the table has the groups and the columns that were asked for.
    #[doc(hidden)]
    #[must_use]
    pub fn fits(&self, grouping: &Grouping) -> bool {
        let has_columns = |field: &FieldCells| {
            let is_number = !matches!(field.kind, FieldType::String | FieldType::Boolean);
            let has = |selector: &Selector| !field.selected[*selector as usize].is_empty();
            let lacks_numbers = (grouping.sums && field.sums.is_empty())
                || (grouping.deviations && field.deviations.is_empty())
                || (grouping.areas && field.areas.is_empty());
            !(is_number && lacks_numbers) && grouping.selectors.iter().all(has)
        };
        let has_tags = |key: &Bytes| group::parts(key).count() == grouping.tags.len();
        self.fields.iter().all(has_columns) && self.groups.iter().all(|(key, _)| has_tags(key))
    }

    /// Whether the cells have digests.
    #[doc(hidden)]
    #[must_use]
    pub const fn has_digests(&self) -> bool {
        !self.digests.is_empty()
    }

    /// Compares the tables of two owners, and returns the window start and group key of each cell
    /// that differs. A cell differs if its digests differ, if only one table has it, or if it has
    /// no digest.
    #[doc(hidden)]
    #[must_use]
    pub fn differences<'a>(&'a self, other: &'a Self) -> Vec<(i64, &'a Bytes)> {
        let cells = |table: &'a Self| {
            let groups = table.groups.iter().flat_map(move |(key, cells)| {
                cells.clone().map(move |at| ((key, table.starts[at]), table.digests.get(at)))
            });
            groups.peekable()
        };
        let mut own = cells(self);
        let mut others = cells(other);
        let mut found = Vec::new();
        loop {
            let order = match (own.peek(), others.peek()) {
                (None, None) => return found,
                (Some(one), Some(other)) => one.0.cmp(&other.0),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let one = own.next_if(|_| order.is_le());
            let other = others.next_if(|_| order.is_ge());
            if let Some(((key, start), digest)) = one.or(other)
                && (one != other || digest.is_none())
            {
                found.push((start, key));
            }
        }
    }

    /// Empties those cells of one group whose window starts within `starts`.
    #[doc(hidden)]
    pub fn clear(&mut self, group: &[u8], starts: &Range<i64>) {
        let Ok(at) = self.groups.binary_search_by(|(key, _)| key[..].cmp(group)) else { return };
        for cell in self.groups[at].1.clone().filter(|cell| starts.contains(&self.starts[*cell])) {
            for field in &mut self.fields {
                field.counts[cell] = 0;
            }
        }
    }

    /// Reads a table as `SPEC.md` defines it. The keys share the memory of `bytes`.
    pub(super) fn decode(last: Bytes, bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let flags = reader.u8()?;
        let series = reader.varint()?;

        let mut cells = 0;
        let groups = column(reader.count(2)?, |_| {
            let key = bytes.slice_ref(reader.bytes()?);
            let first = cells;
            cells += reader.count(1)?;
            if first < cells && cells <= reader.remaining() {
                Ok((key, first..cells))
            } else {
                Err(DecodeError::Invalid("a group has an impossible number of windows"))
            }
        })?;

        let mut start = 0_i64;
        let mut step = 0_i64;
        let starts = column(cells, |_| {
            step = step.wrapping_add(reader.zigzag()?);
            start = start.wrapping_add(step);
            Ok(start)
        })?;

        let digests = column(if flags > 0 { cells } else { 0 }, |_| word(&mut reader))?;
        let mut fields = Vec::new();
        let head_len = bytes.len() - reader.remaining();
        while cells > 0 && reader.remaining() > 0 {
            fields.push(FieldCells::decode(&mut reader, cells)?);
        }

        let ascends = |cells: &Range<usize>| starts[cells.clone()].is_sorted_by(|a, b| a < b);
        let is_valid = (flags < ONLY_DIGESTS || (flags == ONLY_DIGESTS && fields.is_empty()))
            && cells > 0
            && groups.is_sorted_by(|one, next| one.0 < next.0)
            && groups.iter().all(|(_, cells)| ascends(cells))
            && fields.is_sorted_by(|one, next| (one.field, one.kind) < (next.field, next.kind));
        if !is_valid {
            return Err(DecodeError::Invalid(
                "a table is empty, out of order, or has unknown flags",
            ));
        }
        Ok(Self { series, last, groups, starts, digests, fields, head_len })
    }
}
