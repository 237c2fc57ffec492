//! Concatenates the rows of one series from the decoded columns of many fresh batches, which are
//! those still in memory.
//!
//! A *piece* is the range of the series' rows in one batch. A *cell* is the slot of one field in
//! one row, with or without a value. A *bundle* has some of the fields, and only the rows that have
//! them.
//!
//! Invariants: joined rows keep the order of their pieces, and each has the version of its batch.
//! Pieces that would be mostly empty cells become bundles instead, which cost only their values.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use quorate_protocol::{
    batch::{Column, Presence, Values},
    id::Version,
    rows::{Rows, sparse},
};

use crate::memtable::{index::ChargedValue, pieces::of};

/// Pieces are short if they have at most this many rows on average, as those of scrapes do.
const SHORT_PIECE_ROWS: usize = 4;
/// Joined rows may always have this many cells. Beyond that, they may have at most [`MAX_GROWTH`]
/// times the cells of their pieces.
const ALWAYS_ALLOWED_CELLS: usize = 1 << 18;
const MAX_GROWTH: usize = 4;

/// The times and the wanted columns of one measurement of one batch.
pub(super) struct FreshRowSource {
    pub(super) version: Version,
    pub(super) times: Arc<ChargedValue<Vec<i64>>>,
    pub(super) columns: Vec<Arc<ChargedValue<Column>>>,
    /// Whether some column lacks a value.
    has_gaps: bool,
}

impl FreshRowSource {
    /// A source that only one read holds.
    pub(super) fn new(
        version: Version,
        times: Vec<i64>,
        columns: impl Iterator<Item = Column>,
    ) -> Self {
        let columns = columns.map(|column| ChargedValue::column(column, None)).collect();
        Self::shared(version, ChargedValue::times(times, None), columns)
    }

    /// A source whose times and columns other reads may hold too.
    pub(super) fn shared(
        version: Version,
        times: Arc<ChargedValue<Vec<i64>>>,
        columns: Vec<Arc<ChargedValue<Column>>>,
    ) -> Self {
        let has_gaps = columns.iter().any(|column| !column.present.is_all());
        Self { version, times, columns, has_gaps }
    }

    /// The ranges of some rows in which a column has values, each with its column.
    fn runs(&self, rows: &Range<u32>) -> impl Iterator<Item = (&Column, Range<usize>)> {
        let rows = rows.start as usize..rows.end as usize;
        self.columns.iter().flat_map(move |column| {
            let column: &Column = column;
            column.present.runs_in(rows.clone()).map(move |run| (column, run))
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.times.bytes + self.columns.iter().map(|column| column.bytes).sum::<usize>()
    }
}

/// A piece: some rows of one source.
type SourceRows<'a> = (&'a FreshRowSource, &'a Range<u32>);

/// Whether the pieces have such different fields that they would be mostly empty cells when joined.
pub(super) fn is_sparse<'a>(pieces: impl Iterator<Item = SourceRows<'a>> + Clone) -> bool {
    // Count the rows and cells of the pieces, and find their lowest and highest field id.
    let mut len = 0;
    let mut cells = 0;
    let mut least = u32::MAX;
    let mut greatest = 0;
    for (source, rows) in pieces.clone() {
        len += rows.len();
        cells += rows.len() * source.columns.len();
        least = source.columns.first().map_or(least, |first| least.min(first.field.0));
        greatest = source.columns.last().map_or(greatest, |last| greatest.max(last.field.0));
    }

    // `width` is an upper bound for the number of distinct fields.
    let width = greatest.saturating_sub(least) as usize + 1;
    let values = |(source, rows): SourceRows<'_>| {
        if source.has_gaps {
            source.runs(rows).map(|(_, run)| run.len()).sum()
        } else {
            rows.len() * source.columns.len()
        }
    };
    let values = if width > sparse::FEW_FIELDS { pieces.clone().map(values).sum() } else { cells };
    let exceeds = |fields: usize| {
        sparse::is_sparse(len, fields, values)
            || len.saturating_mul(fields) > ALWAYS_ALLOWED_CELLS.max(MAX_GROWTH * cells)
    };
    // The field ids of a measurement mostly lie close together, and then the fields need not be
    // counted.
    if !exceeds(width) {
        return false;
    }

    // Count the distinct fields exactly, skipping sources with the same fields as the previous one.
    let mut fields = BTreeSet::new();
    let mut last = &[][..];
    let id = |column: &Arc<ChargedValue<Column>>| column.field;
    for (source, _) in pieces {
        if !source.columns.iter().map(id).eq(last.iter().map(id)) {
            fields.extend(source.columns.iter().map(id));
            last = &source.columns;
        }
    }

    exceeds(fields.len())
}

/// Merges the values of some pieces into bundles.
pub(super) fn bundles<'a>(pieces: impl Iterator<Item = SourceRows<'a>>) -> Vec<Rows> {
    let mut fields = sparse::Fields::default();
    for (source, rows) in pieces {
        for (column, run) in source.runs(rows) {
            fields.add_values(column, run, |row| (source.times[row], source.version));
        }
    }
    fields.into_bundles()
}

/// Concatenates rows of some sources. The result may have rows and columns without values.
pub(super) fn join<'a>(pieces: impl Iterator<Item = SourceRows<'a>> + Clone) -> Rows {
    let (count, len) =
        pieces.clone().fold((0, 0), |(count, len), (_, rows)| (count + 1, len + rows.len()));
    let mut times = Vec::with_capacity(len);
    let mut versions = Vec::with_capacity(len);
    for (source, rows) in pieces.clone() {
        times.extend_from_slice(of(&source.times, rows));
        versions.resize(times.len(), source.version);
    }

    // Short pieces are copied faster column by column, if they all have the same fields.
    let gathered = (len <= SHORT_PIECE_ROWS * count).then(|| gather(pieces.clone(), len)).flatten();
    Rows { times, versions, columns: gathered.unwrap_or_else(|| append(pieces, len)) }
}

/// Builds the columns of `len` rows, piece by piece.
fn append<'a>(pieces: impl Iterator<Item = SourceRows<'a>>, len: usize) -> Vec<Column> {
    let pad = |column: &mut Column, rows| {
        (column.present.len()..rows).for_each(|_| column.push_absent());
    };

    let mut columns = Vec::new();
    let mut start = 0;
    for (source, rows) in pieces {
        for (guess, from) in source.columns.iter().enumerate() {
            // Most sources have the same columns, so try the same position before searching.
            let order = |column: &Column| (column.field, column.kind());
            let found = if columns.get(guess).map(order) == Some(order(from)) {
                Ok(guess)
            } else {
                columns.binary_search_by_key(&order(from), order)
            };
            let at = found.unwrap_or_else(|at| {
                let values = Values::with_capacity(from.kind(), len);
                columns.insert(
                    at,
                    Column { values, ..Column::new(from.field, from.name.clone(), from.kind()) },
                );
                at
            });

            pad(&mut columns[at], start);
            columns[at].extend(from, rows.start as usize..rows.end as usize);
        }
        start += rows.len();
    }

    for column in &mut columns {
        pad(column, len);
    }
    columns
}

/// Like [`append`], but column by column. Returns `None` unless all pieces have the same fields
/// without gaps. In short pieces every value is in another cache line, and only a tight loop lets
/// the CPU fetch many of them at once.
fn gather<'a>(pieces: impl Iterator<Item = SourceRows<'a>>, len: usize) -> Option<Vec<Column>> {
    let mut rows = Vec::with_capacity(len);
    for (source, range) in pieces {
        rows.extend(range.clone().map(|row| (&source.columns[..], row as usize)));
    }

    let (first, _) = *rows.first()?;
    if rows.iter().any(|(columns, _)| columns.len() != first.len()) {
        return None;
    }

    let column = |(at, like): (usize, &Arc<ChargedValue<Column>>)| {
        macro_rules! values {
            ($kind:path) => {{
                let mut values = Vec::with_capacity(len);
                for (columns, row) in &rows {
                    let Column { field, present, values: $kind(slots), .. } = &**columns[at] else {
                        return None;
                    };
                    let is_like = *field == like.field && present.is_all();
                    values.push(slots.get(*row).filter(|_| is_like)?.to_owned());
                }
                $kind(values)
            }};
        }

        let values = match like.values {
            Values::Float(_) => values!(Values::Float),
            Values::Integer(_) => values!(Values::Integer),
            Values::Unsigned(_) => values!(Values::Unsigned),
            Values::Boolean(_) => values!(Values::Boolean),
            Values::String(_) => values!(Values::String),
        };
        Some(Column {
            field: like.field,
            name: like.name.clone(),
            present: Presence::all(len),
            values,
        })
    };
    first.iter().enumerate().map(column).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::FieldId, point::Value};

    use super::*;

    /// A source of two rows, with the field and the values of each column.
    fn source(columns: &[(u32, [Option<Value>; 2])]) -> FreshRowSource {
        let column = |(field, values): &(u32, [Option<Value>; 2])| {
            let kind = values[0].as_ref().unwrap().field_type();
            let mut column = Column::new(FieldId(*field), format!("f{field}").into(), kind);
            for value in values {
                match value {
                    Some(value) if column.values.push(value.clone()) => column.present.push(true),
                    _ => column.push_absent(),
                }
            }
            column
        };
        FreshRowSource::new(Version(1), vec![1, 2], columns.iter().map(column))
    }

    #[test]
    fn pieces_with_a_field_each_become_bundles_without_empty_cells() {
        let values = [Some(Value::Integer(1)), Some(Value::Integer(2))];
        let sources: Vec<_> = (1..=40).map(|field| source(&[(field, values.clone())])).collect();
        let rows = [0..1, 1..2];
        let pieces = sources.iter().zip(rows.iter().cycle());
        assert!(is_sparse(pieces.clone()) && !is_sparse(pieces.clone().take(sparse::FEW_FIELDS)));
        assert_eq!(
            bundles(pieces).iter().map(|bundle| bundle.len() * bundle.columns.len()).sum::<usize>(),
            40
        );
    }

    #[test]
    fn columns_are_gathered_only_if_that_gives_the_same_as_appending() {
        let [number, other, text] = [Value::Integer(1), Value::Integer(2), "a".into()].map(Some);
        let numbers = [number.clone(), other];
        let texts = [text.clone(), text];
        let first = source(&[(1, numbers.clone()), (2, texts.clone())]);
        let seconds = [
            (true, source(&[(1, numbers.clone()), (2, texts.clone())])),
            (false, source(&[(1, [number, None]), (2, texts.clone())])),
            (false, source(&[(1, numbers.clone()), (3, texts.clone())])),
            (false, source(&[(1, texts.clone()), (2, texts.clone())])),
            (false, source(&[(1, numbers.clone())])),
            (false, source(&[(1, numbers), (2, texts.clone()), (3, texts)])),
        ];
        for (is_alike, second) in &seconds {
            let pieces = [(&first, &(1..2)), (second, &(0..2))].into_iter();
            assert_eq!(gather(pieces.clone(), 3), is_alike.then(|| append(pieces, 3)));
        }
    }
}
