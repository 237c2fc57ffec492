//! Feeds aggregators from the tables into which nodes have reduced many series.
//!
//! Invariant: a cell gives the same result as the rows behind it, apart from the rounding of floats.

use std::ops::Range;

use quorate_protocol::{aggregate::Partial, id::FieldId, point::Value, select::Table};

use crate::operator::{Aggregate, Aggregator};

/// The cells of one group in a table.
pub(super) struct Cells<'a> {
    table: &'a Table,
    /// The first and the last of them have a value.
    cells: Range<usize>,
}

impl<'a> Cells<'a> {
    /// Returns `None` if none of the cells has a value, so that the group does not exist for the answer.
    pub(super) fn new(table: &'a Table, cells: Range<usize>) -> Option<Self> {
        let has_value = |cell: &usize| table.fields().iter().any(|field| field.count(*cell) > 0);
        let (first, last) = (cells.clone().find(has_value)?, cells.rev().find(has_value)?);
        Some(Self { table, cells: first..last + 1 })
    }

    pub(super) fn len(&self) -> usize {
        self.cells.len()
    }

    /// The starts of the first and the last window.
    pub(super) fn times(&self) -> (i64, i64) {
        (self.table.starts()[self.cells.start], self.table.starts()[self.cells.end - 1])
    }

    /// Adds the cells of a field to the aggregator of a function.
    pub(super) fn feed(&self, id: FieldId, aggregate: Aggregate, aggregator: &mut Aggregator) {
        let fields = self.table.fields();
        let fields = fields[fields.partition_point(|field| field.field < id)..].iter();
        let (selectors, starts) = (aggregate.selectors(), self.table.starts());
        // Counts, sums and means look at nothing else in a partial.
        let mut total = Partial::one(0, Value::Integer(0));
        for field in fields.take_while(|field| field.field == id) {
            for cell in self.cells.clone().filter(|cell| field.count(*cell) > 0) {
                if selectors.is_empty() {
                    (total.count, total.sum) = (field.count(cell), field.sum(cell));
                    aggregator.push_partial(starts[cell], &total);
                }
                for (time, value) in selectors.iter().filter_map(|it| field.selected(*it, cell)) {
                    aggregator.push_partial(starts[cell], &Partial::one(time, value));
                }
            }
        }
    }
}
