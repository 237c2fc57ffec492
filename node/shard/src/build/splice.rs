//! Concatenates ranges of rows from several sources, column by column, to build the blocks of a
//! run. A *source* holds rows in columns, such as a decoded block or the rows of batches.
//!
//! Invariant: each resulting column has one *slot*, an element of its vector, for each row. That
//! holds also where a source lacks the column. The slot of a row without a value has no meaning.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, Presence, Values},
    id::FieldId,
    rows::Rows,
    schema::FieldType,
};

use super::source::RowSource;

/// The field, type and name of a column.
#[derive(Clone, Debug)]
pub(crate) struct SourceColumnHead {
    field: FieldId,
    kind: FieldType,
    name: Bytes,
}

impl SourceColumnHead {
    const fn key(&self) -> (FieldId, FieldType) {
        (self.field, self.kind)
    }
}

fn find(heads: &[SourceColumnHead], column: &Column) -> Result<usize, usize> {
    heads.binary_search_by_key(&(column.field, column.kind()), SourceColumnHead::key)
}

/// Whether `source` has exactly the columns that `heads` describes, in the same order.
pub(crate) fn is_layout(heads: &[SourceColumnHead], source: &RowSource) -> bool {
    let same = |(head, column): (&SourceColumnHead, &Column)| {
        head.key() == (column.field, column.kind()) && head.name == column.name
    };
    heads.len() == source.columns.len() && heads.iter().zip(&source.columns).all(same)
}

/// The number of a source's columns that `heads` lacks.
pub(crate) fn missing_columns(heads: &[SourceColumnHead], source: &RowSource) -> usize {
    source.columns.iter().filter(|column| find(heads, column).is_err()).count()
}

/// Adds the columns of a source to `heads`.
pub(crate) fn add_heads(heads: &mut Vec<SourceColumnHead>, source: &RowSource) {
    for column in &source.columns {
        match find(heads, column) {
            // A field has only one name. Taking the smallest just keeps the result independent of
            // the order of sources.
            Ok(at) if heads[at].name > column.name => heads[at].name = column.name.clone(),
            Ok(_) => {}
            Err(at) => {
                let field = column.field;
                let kind = column.kind();
                heads.insert(at, SourceColumnHead { field, kind, name: column.name.clone() });
            }
        }
    }
}

/// Copies ranges of rows from `sources` into one `Rows`. Each entry of `ranges` is an index into
/// `sources` and a range of rows in that source.
///
/// `heads` must list every column of the sources, as [`add_heads`] collects them. A column that has
/// no value in the copied rows is left out.
pub(crate) fn rows<'a>(
    sources: &[&'a RowSource],
    ranges: Vec<(u32, Range<usize>)>,
    heads: &[SourceColumnHead],
) -> Rows {
    let splice = SplicePlan::new(ranges, sources.len());
    let times: Vec<_> = sources.iter().map(|source| Some(source.times.as_slice())).collect();
    let versions: Vec<_> = sources.iter().map(|source| Some(source.versions.as_slice())).collect();
    let mut rows = Rows {
        times: splice.slots(&times),
        versions: splice.slots(&versions),
        columns: Vec::with_capacity(heads.len()),
    };

    for head in heads {
        // Remember the column's index in the previous source, which often has the same layout.
        let mut layout = 0;
        let mut at = None;
        let find = |source: &&'a RowSource| {
            if layout == 0 || source.layout != layout {
                let key = |column: &Column| (column.field, column.kind());
                at = source.columns.binary_search_by_key(&head.key(), key).ok();
                layout = source.layout;
            }
            source.columns.get(at?)
        };
        let from: Vec<Option<&Column>> = sources.iter().map(find).collect();

        let present = splice.presence(&from);
        if present.any() {
            let values = splice.values(head.kind, &from);
            let name = head.name.clone();
            rows.columns.push(Column { field: head.field, name, present, values });
        }
    }

    rows
}

/// With more sources than this, it can be faster to first copy the wanted rows of all sources into
/// one contiguous buffer. That step is called *staging*.
const MIN_STAGED_SOURCES: usize = 8;

/// A plan for concatenating ranges of rows from several sources.
pub(crate) struct SplicePlan {
    /// The ranges of rows to copy, in order. Each comes with the index of its source in the `from`
    /// argument of [`Self::slots`] and similar methods.
    ranges: Vec<(u32, Range<usize>)>,
    len: usize,
    /// For each source, the range of rows that is first copied into one contiguous buffer. It is
    /// `None` if copying directly from the sources is faster.
    windows: Option<Vec<Range<usize>>>,
}

impl SplicePlan {
    /// Plans a copy of `ranges` from `sources` inputs.
    pub(crate) fn new(ranges: Vec<(u32, Range<usize>)>, sources: usize) -> Self {
        let len = ranges.iter().map(|(_, rows)| rows.len()).sum();
        let windows = if sources > MIN_STAGED_SOURCES && len < 4 * ranges.len() {
            windows(&ranges, sources, len)
        } else {
            None
        };
        Self { ranges, len, windows }
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = (usize, Range<usize>)> {
        self.ranges.iter().map(|(at, rows)| (*at as usize, rows.clone()))
    }

    /// Concatenates the presence bits of a column. `from` has the column of each source, if the
    /// source has it.
    pub(crate) fn presence(&self, from: &[Option<&Column>]) -> Presence {
        if from.iter().all(|column| column.is_some_and(|column| column.present.is_all())) {
            return Presence::all(self.len);
        }
        let mut present = Presence::all(0);
        for (at, rows) in self.ranges() {
            match from[at] {
                Some(column) => present.extend(&column.present, rows),
                None => rows.for_each(|_| present.push(false)),
            }
        }
        present
    }

    /// Concatenates the values of a column of this type. `from` is as for [`Self::presence`].
    pub(crate) fn values(&self, kind: FieldType, from: &[Option<&Column>]) -> Values {
        macro_rules! slots {
            ($variant:ident) => {
                from.iter()
                    .map(|column| match column.map(|column| &column.values) {
                        Some(Values::$variant(slots)) => Some(slots.as_slice()),
                        _ => None,
                    })
                    .collect::<Vec<Option<&[_]>>>()
            };
        }
        match kind {
            FieldType::Float => Values::Float(self.slots(&slots!(Float))),
            FieldType::Integer => Values::Integer(self.slots(&slots!(Integer))),
            FieldType::Unsigned => Values::Unsigned(self.slots(&slots!(Unsigned))),
            FieldType::Boolean => Values::Boolean(self.slots(&slots!(Boolean))),
            FieldType::String => Values::String(self.copied(&slots!(String))),
        }
    }

    /// Concatenates the planned ranges of one column, given its slice in each source. If single
    /// rows come from many sources in turn, nearly each would be a cache miss. In that case, the
    /// wanted range of each source is first copied into one contiguous buffer.
    pub(crate) fn slots<T: Copy + Default>(&self, from: &[Option<&[T]>]) -> Vec<T> {
        let Some(windows) = &self.windows else {
            return self.copied(from);
        };
        let mut staged: Vec<T> = Vec::with_capacity(2 * self.len);
        // For each source, the number to add to a row's index to get its position in `staged`. That
        // number may be negative, so the arithmetic wraps.
        let mut offsets = Vec::with_capacity(from.len());
        for (slots, window) in from.iter().zip(windows) {
            offsets.push(staged.len().wrapping_sub(window.start));
            match slots {
                Some(slots) => staged.extend_from_slice(&slots[window.clone()]),
                None => staged.resize(staged.len() + window.len(), T::default()),
            }
        }
        let mut out = Vec::with_capacity(self.len);
        for (at, rows) in self.ranges() {
            let staged_index = |row: usize| row.wrapping_add(offsets[at]);
            push_all(&mut out, &staged, staged_index(rows.start)..staged_index(rows.end));
        }
        out
    }

    fn copied<T: Clone + Default>(&self, from: &[Option<&[T]>]) -> Vec<T> {
        let mut out = Vec::with_capacity(self.len);
        for (at, rows) in self.ranges() {
            match from[at] {
                Some(slots) => push_all(&mut out, slots, rows),
                None => out.resize_with(out.len() + rows.len(), Default::default),
            }
        }
        out
    }
}

/// The range from the first to the last wanted row of each source. Returns `None` if these ranges
/// have more than twice the wanted rows.
fn windows(
    ranges: &[(u32, Range<usize>)],
    sources: usize,
    wanted: usize,
) -> Option<Vec<Range<usize>>> {
    let mut windows = vec![0..0; sources];
    for (at, rows) in ranges {
        let window = &mut windows[*at as usize];
        *window = if window.end == 0 {
            rows.clone()
        } else {
            window.start.min(rows.start)..window.end.max(rows.end)
        };
    }
    let spanned: usize = windows.iter().map(Range::len).sum();
    (spanned <= 2 * wanted).then_some(windows)
}

/// Like `extend_from_slice`, with a fast path for single rows, which are common when there are many
/// series.
#[inline]
fn push_all<T: Clone>(to: &mut Vec<T>, from: &[T], range: Range<usize>) {
    match &from[range] {
        [only] => to.push(only.clone()),
        many => to.extend_from_slice(many),
    }
}
