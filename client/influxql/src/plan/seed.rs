//! Plans `fill(previous, 30d)`: the reads that find each group's *seed*, which is the result of its
//! last window with points before the range. The first windows are filled from it.
//!
//! | The branch has | The times before the range are read as |
//! |---|---|
//! | only `last()` | one lookup of the last values |
//! | one stored source | that lookup, and then the windows of the last values |
//! | subqueries, or several sources | all windows, of which the last is kept |
//!
//! Invariant: the range itself is read as under plain `fill(previous)`, so its windows with points
//! are the same.

use super::{
    build::RowDemand,
    call_rows::CallRows,
    grouping::GroupByWindows,
    input::BranchInput,
    outputs::SelectOutputs,
    refuse,
    resolve::SelectPlan,
    tree::{PerGroupWork, PlanNode, SeededNode},
};
use crate::{
    error::Error,
    operator::{AggregateFunction, ColumnReduction, ResultTimestamp},
};

/// Refuses a statement in which looking before the range has no meaning.
pub(super) fn check(
    outputs: &SelectOutputs,
    windows: Option<GroupByWindows>,
    descending: bool,
) -> Result<(), Error> {
    if descending {
        refuse!(
            "fill(previous) cannot look before the range with ORDER BY time DESC, because it then repeats the later window; \
             remove ORDER BY, or the duration in fill()"
        );
    }
    // A wildcard that finds no field in these times leaves no columns, and the answer is then
    // empty.
    let is_raw = !outputs.expressions.is_empty()
        && outputs.calls.iter().all(|call| call.aggregate.is_none());
    if windows.is_none() || is_raw {
        refuse!(
            "fill(previous) can look back before the time range only with GROUP BY time(), as in \
             SELECT last(field) ... GROUP BY time(1m) fill(previous, 30d)"
        );
    }
    Ok(())
}

/// Refuses `fill(previous)` in a call of a descending statement.
pub(super) fn check_calls(call_rows: &[CallRows], descending: bool) -> Result<(), Error> {
    if descending && call_rows.iter().any(|rows| rows.fill.is_some()) {
        refuse!(
            "a call cannot have fill(previous) with ORDER BY time DESC, because it would repeat the later window; \
             remove ORDER BY"
        );
    }
    Ok(())
}

impl SelectPlan {
    /// Builds the node of a branch, with seeds if the statement or the calls ask for them. The
    /// statement's range begins at `start`, whereas the branch may also read some earlier windows
    /// for its transformations.
    pub(super) fn seeded(&self, input: BranchInput<'_>, start: i64) -> Result<PlanNode, Error> {
        let own_reach = input.demand.rows.and_then(CallRows::fill_reach);
        let Some(look_back) = self.fill_reach.max(own_reach) else { return input.node(self) };
        let PerGroupWork::Reduce { reductions, beside, .. } = &input.work else {
            return input.node(self);
        };

        let BranchInput { arguments, variables, .. } = input;
        let floor = self.fill_floor.unwrap_or(i64::MIN);
        let times = start.saturating_sub(look_back).max(floor)..input.demand.times.start;
        let filled: Vec<_> =
            reductions.iter().map(|reduction| reduction.aggregate.is_filled()).collect();
        let is_needless = start == i64::MIN || times.is_empty() || input.demand.times.is_empty();
        if is_needless || !filled.contains(&true) {
            return input.node(self);
        }

        let demand = self.demand_for(
            times,
            &RowDemand { floor: i64::MIN, is_explained: false, ..input.demand.clone() },
        );
        let reduce = |reductions: &[ColumnReduction], grid| {
            let work = PerGroupWork::Reduce {
                reductions: reductions.to_vec(),
                grid,
                beside: beside.clone(),
            };
            BranchInput { demand: demand.clone(), arguments, variables, work }.node(self)
        };

        // Choose among the three cases in the table at the top of this file.
        let (earlier, window) =
            if reductions.iter().all(|reduction| reduction.aggregate == AggregateFunction::Last) {
                (reduce(reductions, None)?, None)
            } else if self.scope.has_subquery(demand.measurement) {
                (reduce(reductions, self.grid(&demand.times, &demand)?)?, None)
            } else {
                let count = |reduction: &ColumnReduction| ColumnReduction {
                    aggregate: AggregateFunction::Count,
                    stamp: ResultTimestamp::Window(0),
                    ..*reduction
                };
                // Add a count of the points read, unless a selector has other columns, beside which
                // a count cannot stand.
                let count = reductions.first().filter(|_| beside.is_empty()).map(count);
                let counted: Vec<_> = reductions.iter().copied().chain(count).collect();
                let grid = self.grid(&demand.times, &demand)?;
                match (reduce(&counted, grid.clone())?, grid) {
                    (PlanNode::Scan(scan), Some(grid)) => {
                        let last = |reduction: &ColumnReduction| ColumnReduction {
                            aggregate: AggregateFunction::Last,
                            stamp: ResultTimestamp::Point,
                            ..*reduction
                        };
                        let reductions = reductions.iter().map(last).collect();
                        let work = PerGroupWork::Reduce { reductions, grid: None, beside: 0..0 };
                        let lookup =
                            BranchInput { demand: demand.clone(), arguments, variables: &[], work };
                        (lookup.node(self)?, Some((scan, grid)))
                    }
                    // The branch is not a single scan, so read all windows.
                    (_, grid) => (reduce(reductions, grid)?, None),
                }
            };

        Ok(PlanNode::Seeded(Box::new(SeededNode {
            range: input.node(self)?,
            earlier,
            window,
            filled,
        })))
    }
}
