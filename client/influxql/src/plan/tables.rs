//! Decides whether the nodes can aggregate the series of a scan by group. They then answer with
//! *tables*, which have one row for each group and window, instead of one result for each series.
//! This module also chooses the columns that those tables must hold.
//!
//! Invariant: a table has no series keys, strings or whole rows, so a scan that needs any of these
//! does not use tables.

use bytes::Bytes;
use quorate_protocol::{
    schema::FieldType,
    select::{Grid, Grouping, Selector},
};

use super::tree::{PerGroupWork, ScanNode};
use crate::operator::AggregateFunction;

/// The tables that can replace the picked rows of a scan, or the input of functions that all take
/// tables.
pub(super) fn grouping(scan: &ScanNode) -> Option<Grouping> {
    let PerGroupWork::Reduce { reductions, grid, beside } = &scan.work else { return None };
    let grid = match &scan.query.pick {
        // Without windows, a node stops reading a series at its first or last values. For a table
        // it does so only if there is one field, so with more fields the picked rows are cheaper.
        Some(pick)
            if pick.grid.every() == 0
                && scan.query.fields.len() != 1
                && matches!(pick.selector, Selector::First | Selector::Last) =>
        {
            return None;
        }
        _ => grid.as_deref().cloned().unwrap_or(Grid::WHOLE),
    };

    let mut selectors: Vec<_> =
        reductions.iter().flat_map(|reduction| reduction.aggregate.selectors()).copied().collect();
    selectors.sort_by_key(|selector| *selector as u8);
    selectors.dedup();

    let has_text = reductions.iter().any(|reduction| reduction.kind == FieldType::String);
    let tests_keys = scan.filter.as_ref().is_some_and(|filter| filter.as_sublists().is_none())
        || scan.selector.filter.is_some();
    if tests_keys || !beside.is_empty() || (has_text && !selectors.is_empty()) {
        return None;
    }

    let has = |function| reductions.iter().any(|reduction| reduction.aggregate == function);
    let sums = has(AggregateFunction::Sum) || has(AggregateFunction::Mean);
    let deviations = has(AggregateFunction::Stddev);
    let areas = scan.work.merges_areas();
    let tags = scan.dimensions.iter().cloned().map(Bytes::from).collect();
    Some(Grouping { sums, selectors, deviations, areas, ..Grouping::new(grid, tags) })
}
