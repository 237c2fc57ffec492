//! Builds the tree of a plan for one measurement: its branches, and a pipeline for each call.
//!
//! A *branch* is one input of the statement, such as a scan. A *pipeline* is the list of steps,
//! such as filling and transformations, that one call applies to the output of its branch.
//!
//! Invariant: calls that need the same rows share one branch, and therefore one read of the
//! cluster.

use std::{collections::HashSet, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{point::Value, schema::FieldType, select::Grid};

use super::{
    allowance::PlanningAllowance,
    call::PlannedCall,
    call_rows::CallRows,
    condition,
    empty_windows::EmptyWindows,
    grouping::span,
    input::BranchInput,
    outputs::NumberedVariables,
    resolve::SelectPlan,
    scope::{NameRole, ResolvedVariable},
    shift::TimeShift,
    time::{ALWAYS, intersect},
    tree::{
        BranchClauses, BranchOutput, CallPipeline, FillStep, PerGroupWork, PipelineStep, PlanNode,
        SelectStage,
    },
};
use crate::{
    ast::{self, Page},
    error::Error,
    operator::{AggregateFunction, ColumnReduction, FillStrategy, ResultTimestamp},
};

/// Describes the rows that are requested from a statement, or from its sources.
#[derive(Clone)]
pub(super) struct RowDemand<'a> {
    pub(super) measurement: &'a Bytes,
    pub(super) times: Range<i64>,
    /// No point before this time is read. Unlike the start of `times`, it does not affect filling.
    pub(super) floor: i64,
    /// The tag keys by which the rows must be grouped.
    pub(super) dimensions: Vec<String>,
    /// Conditions that all rows must meet.
    pub(super) conditions: Vec<Arc<condition::WhereConjunct>>,
    /// The per-call clauses of a branch, if it has any. The other fields already include their
    /// effect.
    pub(super) rows: Option<&'a CallRows>,
    /// Whether the rows are those of the answer, so that a message may explain them. They are not
    /// if they are read only to find seeds or the windows with points.
    pub(super) is_explained: bool,
    pub(super) allowance: &'a PlanningAllowance,
}

/// Describes the rows that a call needs.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CallInputNeed<'a> {
    /// Whether the rows must be in order of time. Otherwise they are reduced as they arrive.
    in_order: bool,
    /// How many windows before the range the call's transformations read.
    lookback: usize,
    /// The columns that must stay with the rows that are selected.
    beside: &'a [ResolvedVariable],
    /// The index of the call's own clauses in `SelectPlan::call_rows`, if it has any.
    rows: Option<usize>,
}

impl SelectPlan {
    /// Builds the tree that answers the statement for one of its measurements. The tree's memory
    /// stays charged until the next call.
    pub(crate) fn tree(&self, measurement: &Bytes) -> Result<SelectStage, Error> {
        let mut held = self.tree_held.locked();
        *held = None;
        let paid = PlanningAllowance::new(&self.budget);
        let stage = self.stage(RowDemand {
            measurement,
            times: ALWAYS,
            floor: i64::MIN,
            dimensions: Vec::new(),
            conditions: Vec::new(),
            rows: None,
            is_explained: self.empty_windows != EmptyWindows::OnlyFindsPoints,
            allowance: &paid,
        })?;
        *held = Some(paid.into_held());
        Ok(stage)
    }

    /// Builds the stage of this statement or subquery, for the rows that `demand` asks for.
    pub(super) fn stage(&self, mut demand: RowDemand<'_>) -> Result<SelectStage, Error> {
        demand.times = intersect(&demand.times, &self.times);
        demand.allowance.hold_names(demand.dimensions.iter().chain(&self.tags))?;
        demand.allowance.hold(self.all_calls().count() * 4 * size_of::<CallPipeline>())?;
        demand.dimensions = self.dimensions(&demand.dimensions);
        demand.rows = None;

        let needs = self.needs();
        let (mut branches, pipelines) = if needs.is_empty() {
            self.build_raw_branch(&demand)?
        } else {
            self.build_call_branches(&needs, &demand)?
        };
        let mut clauses = Vec::new();
        if !self.call_rows.is_empty() {
            clauses.extend(needs.iter().map(|need| {
                let rows = &self.call_rows[need.rows?];
                let kept_dimensions = rows.ignored.kept_dimensions(&demand.dimensions);
                Some(BranchClauses { text: Arc::clone(&rows.text), kept_dimensions })
            }));
        }

        // Push `SLIMIT` down to the scans only if no call has its own clauses. Scans of different
        // rows would each choose other series.
        let mut series = self.series;
        if clauses.is_empty() && branches.iter().all(|branch| matches!(branch, PlanNode::Scan(_))) {
            for branch in &mut branches {
                if let PlanNode::Scan(scan) = branch {
                    scan.series = series;
                }
            }
            series = Page::default();
        }

        let fill = self
            .fill_strategy()
            .filter(|fill| *fill != FillStrategy::Linear)
            .unwrap_or(FillStrategy::Null);
        let columns = Arc::clone(&self.outputs.expressions);
        let message = self.why_no_rows().map(str::to_owned).or_else(|| self.why_one_group());
        let message = message.filter(|_| demand.is_explained);
        let dimensions = demand.dimensions;
        let rows = self.rows;
        Ok(SelectStage {
            branches,
            clauses,
            dimensions,
            message,
            pipelines,
            fill,
            columns,
            rows,
            series,
        })
    }

    /// The dimensions of the statement, given those of the statement around it.
    pub(super) fn dimensions(&self, outer: &[String]) -> Vec<String> {
        let known: HashSet<_> = outer.iter().collect();
        outer.iter().chain(self.tags.iter().filter(|tag| !known.contains(tag))).cloned().collect()
    }

    /// Builds the single branch and pipeline of a statement without calls.
    fn build_raw_branch(
        &self,
        demand: &RowDemand<'_>,
    ) -> Result<(Vec<PlanNode>, Vec<CallPipeline>), Error> {
        let demand = self.demand_of(None, demand);
        let keep = self.rows.limit.map(|limit| limit.saturating_add(self.rows.offset));
        let variables = &self.outputs.variables.list[..];
        let work = PerGroupWork::Sort { keep };
        let node = BranchInput { demand, arguments: &[], variables, work }.node(self)?;
        let kinds = self.outputs.inputs().map(NameRole::kind).collect();
        let pipeline = CallPipeline {
            branch: 0,
            output: BranchOutput::Frame(0),
            steps: Vec::new(),
            kinds,
            is_call: false,
            gaps: None,
            facts: None,
        };
        Ok((vec![node], vec![pipeline]))
    }

    fn need<'a>(&'a self, call: &'a PlannedCall) -> CallInputNeed<'a> {
        let in_order = call.aggregate.is_none_or(AggregateFunction::needs_order);
        let beside = match &call.monthly {
            Some(monthly) if !in_order => std::slice::from_ref(&monthly.points),
            _ if call.gives_times => &[],
            _ => &self.outputs.variables.list[..],
        };
        CallInputNeed { in_order, lookback: call.lookback(), beside, rows: call.rows }
    }

    fn all_calls(&self) -> impl Iterator<Item = &PlannedCall> {
        self.outputs.calls.iter().chain(&self.outputs.timing)
    }

    /// Returns the distinct needs of the calls. Each need gets one branch.
    fn needs(&self) -> Vec<CallInputNeed<'_>> {
        let mut needs = Vec::new();
        for need in self.all_calls().map(|call| self.need(call)) {
            if !needs.contains(&need) {
                needs.push(need);
            }
        }
        needs
    }

    /// Builds one branch for each need, and the pipelines in the order of their calls.
    fn build_call_branches(
        &self,
        needs: &[CallInputNeed<'_>],
        demand: &RowDemand<'_>,
    ) -> Result<(Vec<PlanNode>, Vec<CallPipeline>), Error> {
        let mut branches = Vec::new();
        let mut pipelines = Vec::new();
        for (branch, need) in needs.iter().enumerate() {
            branches.push(self.calls(*need, demand, branch, &mut pipelines)?);
        }
        pipelines.sort_by_key(|(call, _)| *call);
        Ok((branches, pipelines.into_iter().map(|(_, pipeline)| pipeline).collect()))
    }

    /// Builds the branch for the calls with one need, and adds their pipelines, each with the
    /// number of its call.
    fn calls(
        &self,
        need: CallInputNeed<'_>,
        demand: &RowDemand<'_>,
        branch: usize,
        pipelines: &mut Vec<(usize, CallPipeline)>,
    ) -> Result<PlanNode, Error> {
        let cost = self.windows.map(|windows| windows.cost(&(0..0), need.lookback));
        demand.allowance.spend(cost.unwrap_or(0))?;
        let times = self.windows.map_or(demand.times.clone(), |windows| {
            windows.widened(&demand.times, need.lookback, self.descending)
        });

        let grid = self.grid(&times, demand)?;

        // With an offset, the rows are read and reduced at other times than those at which the
        // results are shown.
        let reading = self.demand_of(need.rows.map(|rows| &self.call_rows[rows]), demand);
        let shift = reading.shift();
        let mut read_times = shift.map_or(times.clone(), |shift| shift.earlier(&times));
        let read_grid =
            if shift.is_some() { self.grid(&read_times, &reading)? } else { grid.clone() };

        let variables = need.beside;
        let source = self.call_source(&reading)?;

        let mut arguments = NumberedVariables::default();
        let mut reductions = Vec::new();
        let mut has_only_integrals = need.in_order && variables.is_empty();
        let calls = self.all_calls().enumerate();
        for (number, call) in calls.filter(|(_, call)| self.need(call) == need) {
            let column = arguments.number(call.argument.clone());
            let reduction = self.reduction(call, column, &times);
            let mut steps = Vec::new();

            // A call that needs its rows in order reduces them in its pipeline. Any other call is
            // reduced in the branch, and takes one frame of its results.
            let output = if need.in_order {
                steps.extend(
                    reduction.map(|reduction| PipelineStep::Reduce(reduction, read_grid.clone())),
                );
                let points =
                    call.monthly.as_ref().map(|monthly| arguments.number(monthly.points.clone()));
                has_only_integrals &= reduction.is_some() && points.is_none();
                match (points, reduction) {
                    (Some(points), _) => BranchOutput::Timed(column, points),
                    (None, Some(_)) => BranchOutput::Points(column),
                    (None, None) => BranchOutput::Column(column),
                }
            } else {
                reductions.extend(reduction);
                BranchOutput::Frame(reductions.len() - 1)
            };

            // A total without windows already has the start of the statement's range as its time,
            // so it needs no shift.
            let has_read_times = grid.is_some()
                || reduction.is_some_and(|reduction| reduction.stamp == ResultTimestamp::Point);
            if let Some(shift) = shift.filter(|_| has_read_times) {
                steps.push(PipelineStep::Shift(shift.step(read_grid.clone(), grid.clone())));
            }
            steps.extend(self.noting_points(call));
            if call.gives_times {
                steps.push(PipelineStep::GivePoints);
            }

            let mut gaps = self.filling(call, grid.as_ref(), &times);
            if self.empty_windows != EmptyWindows::Omitted {
                steps.extend(gaps.take().map(PipelineStep::Fill));
            }
            // The join pads with nulls by itself.
            let gaps = gaps.filter(|gaps| gaps.fill != FillStrategy::Null).map(Box::new);
            steps.extend(self.transforming(
                call,
                self.reach_of(&times, demand),
                demand.allowance,
            )?);

            let shown = variables.iter().filter(|_| call.monthly.is_none());
            let roles = [call.role()].into_iter().chain(shown.map(|variable| variable.role));
            let kinds = roles.map(NameRole::kind).collect();
            let doubt = self.check_clauses(call, &demand.dimensions)?;
            let facts =
                call.facts(source.as_ref(), doubt).filter(|_| demand.is_explained).map(Arc::new);
            let pipeline =
                CallPipeline { branch, output, steps, kinds, is_call: true, gaps, facts };
            pipelines.push((number, pipeline));
        }

        let arguments = &arguments.list[..];
        let beside = arguments.len()..arguments.len() + variables.len();
        let work = if has_only_integrals {
            // The pipelines apply the units, so all integrals of a column share its areas.
            let areas = |column| ColumnReduction {
                aggregate: AggregateFunction::Integral { unit: 1 },
                column,
                kind: FieldType::Float,
                stamp: ResultTimestamp::Point,
            };
            let reductions = (0..arguments.len()).map(areas).collect();
            PerGroupWork::Reduce { reductions, grid: read_grid, beside }
        } else if need.in_order {
            PerGroupWork::Sort { keep: None }
        } else {
            PerGroupWork::Reduce { reductions, grid: read_grid, beside }
        };

        // A shard group that is created during the read must not bring rows from before the first
        // month of the grid.
        if self.has_months() && !self.scope.has_subquery(demand.measurement) {
            read_times = self.span(&read_times);
        }
        let demand = self.demand_for(read_times, &reading);
        self.seeded(BranchInput { demand, arguments, variables, work }, reading.times.start)
    }

    /// Returns the demand on the sources for these times. If the range has no start, a floor keeps
    /// subqueries within the months of the grid.
    pub(super) fn demand_for<'a>(
        &self,
        times: Range<i64>,
        demand: &RowDemand<'a>,
    ) -> RowDemand<'a> {
        let mut floor = demand.floor;
        if self.has_months() && times.start == i64::MIN {
            floor = floor.max(self.span(&times).start.saturating_sub(self.scope.overhang));
        }
        RowDemand { times, floor, ..demand.clone() }
    }

    fn has_months(&self) -> bool {
        self.windows.is_some_and(|windows| windows.months.is_some())
    }

    /// Returns `times`. If they have no start, they begin at the earliest time that can have data.
    fn span(&self, times: &Range<i64>) -> Range<i64> {
        span(times, self.scope.extent.as_ref().unwrap_or(&(0..0)))
    }

    /// Returns the time range that a grid must cover. A grid of months has only the months of that
    /// range, and a subquery can have rows outside the statement's range.
    fn reach_of(&self, times: &Range<i64>, demand: &RowDemand<'_>) -> Range<i64> {
        let Range { start, end } = self.span(times);
        if !self.has_months() || !self.scope.has_subquery(demand.measurement) {
            return start..end;
        }
        // The floor lies one overhang before the start, and a point at the floor may give a row
        // before it.
        let overhang = self.scope.overhang;
        start.min(end).saturating_sub(overhang.saturating_mul(2))..end.saturating_add(overhang)
    }

    /// Returns how far outside its range the statement may have rows, in ns. A window begins before
    /// its points, a transformation reads other windows, and a forecast adds windows.
    pub(super) fn overhang(&self) -> i64 {
        let windows = self.outputs.calls.iter().map(|call| {
            let forecasts = call.transforms.iter().map(|transform| transform.added_rows());
            // One more window allows for changes of the clock.
            forecasts.fold(call.lookback() + 2, usize::saturating_add)
        });
        let windows = i64::try_from(windows.max().unwrap_or(0)).unwrap_or(i64::MAX);
        let own = self.windows.map_or(0, |own| own.every.saturating_mul(windows));
        own.saturating_add(self.scope.overhang)
    }

    /// The grid of the statement for the rows that are read for these times, if it has windows.
    pub(super) fn grid(
        &self,
        times: &Range<i64>,
        demand: &RowDemand<'_>,
    ) -> Result<Option<Arc<Grid>>, Error> {
        let Some(windows) = self.windows else { return Ok(None) };
        let times = self.reach_of(times, demand);
        demand.allowance.spend(windows.cost(&times, 0))?;
        let grid = windows.earlier_grid(demand.shift().map_or(0, TimeShift::lead), times);
        demand.allowance.hold(size_of_val(grid.changes(ALWAYS)))?;
        Ok(Some(Arc::new(grid)))
    }

    /// Returns the reduction of a call that aggregates, and chooses the time that its results get.
    fn reduction(
        &self,
        call: &PlannedCall,
        column: usize,
        times: &Range<i64>,
    ) -> Option<ColumnReduction> {
        let aggregate = call.aggregate?;
        let stamp = match aggregate {
            // As in InfluxDB, a sole selector without windows keeps the time of its point.
            _ if self.windows.is_none() && self.outputs.calls.len() == 1 && call.is_selector() => {
                ResultTimestamp::Point
            }
            _ if self.noting_points(call).is_some() => ResultTimestamp::Point,
            // InfluxDB gives a total the start of its range, but an integral of floats the time 0,
            // where it meets no other call.
            AggregateFunction::Integral { .. }
                if call.input == FieldType::Float && !self.has_addition =>
            {
                ResultTimestamp::Window(0)
            }
            _ => ResultTimestamp::Window(if times.start == i64::MIN { 0 } else { times.start }),
        };
        Some(ColumnReduction { aggregate, column, kind: call.input, stamp })
    }

    /// Returns how the empty windows of a call are filled, or `None` if they get no rows.
    fn filling(
        &self,
        call: &PlannedCall,
        grid: Option<&Arc<Grid>>,
        times: &Range<i64>,
    ) -> Option<FillStep> {
        call.aggregate.filter(|aggregate| aggregate.is_filled() && !call.gives_times)?;

        // The statement's fill applies to the windows that the call's own has left empty.
        let leading = self.fill_strategy().map(|fill| match fill {
            FillStrategy::Null if call.is_count() => FillStrategy::Value(Value::Integer(0)),
            fill => fill,
        });
        let fill =
            if self.fills_itself(call) { FillStrategy::Previous } else { leading.clone()? };

        let grid = Arc::clone(grid?);
        let earliest = (times.start > i64::MIN).then(|| grid.bounds(times.start).0);
        let latest = grid.bounds(times.end.saturating_sub(1)).0;
        let needs_earliest = self.fill_floor.is_some();
        let is_bounded = earliest.is_some() || self.rows.limit.is_some();
        let unbounded_length =
            self.windows.filter(|_| !is_bounded).map(|windows| windows.every.unsigned_abs());
        Some(FillStep { fill, leading, earliest, latest, grid, needs_earliest, unbounded_length })
    }

    /// Whether a call has its own `fill(previous)`.
    pub(super) fn fills_itself(&self, call: &PlannedCall) -> bool {
        call.rows.is_some_and(|rows| self.call_rows[rows].fill.is_some())
    }

    /// Converts the statement's `fill()` to the operator's form. `fill(none)` gives `None`.
    const fn fill_strategy(&self) -> Option<FillStrategy> {
        Some(match self.fill {
            ast::Fill::None => return None,
            ast::Fill::Null => FillStrategy::Null,
            ast::Fill::Previous => FillStrategy::Previous,
            ast::Fill::Linear => FillStrategy::Linear,
            ast::Fill::Integer(value) => FillStrategy::Value(Value::Integer(value)),
            ast::Fill::Float(value) => FillStrategy::Value(Value::Float(value)),
        })
    }
}
