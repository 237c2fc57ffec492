//! Cuts a chunk with mixed columns, which hold a field's numbers or booleans and a tag's values,
//! into chunks whose columns each have one type.
//!
//! Invariant: the parts have the rows of the chunk in their order, and each has only one series.

use std::sync::Arc;

use quorate_protocol::schema::FieldType;

use crate::{
    plan::SelectPlan,
    result::{Chunk, LaterSeries},
};

/// The parts of one chunk that have not been returned yet.
pub(super) struct TypedParts {
    /// The chunk, whose `series` is that of the latest part.
    chunk: Chunk,
    /// The position of each mixed column, and the type of its field.
    mixed: Vec<(usize, FieldType)>,
    /// The first row of the next part.
    start: usize,
    /// How many of the chunk's later series have begun.
    begun: usize,
}

impl TypedParts {
    /// Returns the position of each mixed column of a chunk, and the type of its field.
    pub(super) fn mixed_columns(chunk: &Chunk, plan: &SelectPlan) -> Vec<(usize, FieldType)> {
        let columns = chunk.columns.iter().enumerate();
        let texts = columns.filter(|(_, column)| column.kind() == FieldType::String);
        texts.filter_map(|(number, _)| Some((number, plan.non_text_kind(number)?))).collect()
    }

    pub(super) const fn new(chunk: Chunk, mixed: Vec<(usize, FieldType)>) -> Self {
        Self { chunk, mixed, start: 0, begun: 0 }
    }
}

impl Iterator for TypedParts {
    type Item = Chunk;

    fn next(&mut self) -> Option<Chunk> {
        let Self { chunk, mixed, start, begun } = self;
        let first = *start;
        if first == chunk.len() {
            return None;
        }

        let begins_series = chunk.later.start(*begun) == Some(first);
        if begins_series {
            chunk.later.describe(*begun, Arc::make_mut(&mut chunk.series));
            *begun += 1;
        }
        let continues = if first == 0 { chunk.continues } else { !begins_series };

        let has_tags = |row: usize| {
            let columns = &chunk.columns;
            mixed.iter().map(move |(number, _)| columns[*number].has_tag_at(row))
        };
        let series_end = chunk.later.start(*begun).unwrap_or(chunk.len());
        let change = (first..series_end).find(|row| has_tags(*row).ne(has_tags(first)));
        *start = change.unwrap_or(series_end);

        let rows = first..*start;
        let mut columns: Vec<_> =
            chunk.columns.iter().map(|column| column.slice(rows.clone())).collect();
        for (number, field_kind) in mixed.iter() {
            let column = &mut columns[*number];
            let kind = if column.has_tag_at(0) { FieldType::String } else { *field_kind };
            *column = column.unmixed(kind);
        }

        // Without later series, this has only the exact bytes of the series' names.
        let later =
            if chunk.later.len() == 0 { chunk.later.clone() } else { LaterSeries::default() };
        let times = chunk.times.as_ref().map(|times| times[rows].to_vec());
        Some(Chunk { series: Arc::clone(&chunk.series), continues, times, columns, later })
    }
}
