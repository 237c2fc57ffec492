//! Connects a branch of the plan to its sources, and chooses the work to push down to the nodes.
//!
//! | The branch needs | The nodes send |
//! |---|---|
//! | first or last values without windows, or a selector's own time or other columns | the rows that the selector picks |
//! | only count, sum, mean, min, max, first, last and spread | partial aggregates for each window |
//! | also `stddev`, or only `integral` | the states of groups, or else rows |
//! | `top` or `bottom` by tags | the greatest or least row of each series and window |
//! | rows under a `LIMIT` | the oldest or newest rows of each series |
//! | anything else | the rows that meet the pushed conditions |
//!
//! For selectors, partial aggregates and states, `tables` usually lets the nodes aggregate whole
//! groups instead of single series.
//!
//! A *pick* is a selector that the nodes apply, such as `last`. Columns *beside* a selector are
//! other fields or tags of the selected row, as `host` is in `SELECT max(v), host`.
//!
//! Invariant: the nodes aggregate only if they can also apply the whole `WHERE` clause, and only
//! fields that are read in their stored type.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use quorate_client::Query;
use quorate_protocol::{
    map::{Field, Measurement},
    point::{Value, key::escape_tag},
    schema::FieldType,
    select::{Grid, Pick, Selector},
};

use super::{
    allowance::{COLUMN_COST, SOURCE_COST},
    build::RowDemand,
    condition::{PushdownSplit, WhereConjunct},
    lower::{date_part, joined, lower},
    missing_tags::{EnclosingClause, converted},
    outputs::NumberedVariables,
    refuse,
    resolve::SelectPlan,
    scope::{NameRole, ResolvedVariable, RowOrigin, SelectScope, find},
    tables,
    tree::{ColumnSlot, PerGroupWork, PlanNode, RegroupFeed, RegroupNode, RowShape, ScanNode},
};
use crate::{
    ast::{Cast, Expr, Page},
    error::Error,
    operator::{AggregateFunction, ColumnExpression, ColumnReduction, ResultTimestamp},
};

/// In a condition, this name stands for the measurement.
pub(super) const NAME: &str = "_name";

/// The maximum size of the fields and conditions in a request. The rest of the request is left for
/// the windows and for a portion's groups.
const REQUEST_BYTES: usize = 36 << 10;

/// Describes the input that a branch needs from its sources. Its columns are the arguments,
/// followed by the variables.
pub(super) struct BranchInput<'a> {
    pub(super) demand: RowDemand<'a>,
    /// The arguments of calls; none for raw rows.
    pub(super) arguments: &'a [ResolvedVariable],
    /// The fields and tags that are selected outside of calls.
    pub(super) variables: &'a [ResolvedVariable],
    /// Whether the rows of each group are sorted or aggregated.
    pub(super) work: PerGroupWork,
}

impl BranchInput<'_> {
    /// Builds the node that reads the branch's sources: a scan for one stored source, and otherwise
    /// a `RegroupNode` that combines them.
    pub(super) fn node(self, plan: &SelectPlan) -> Result<PlanNode, Error> {
        if let Some(node) = self.inlined(plan)? {
            return Ok(node);
        }

        let mut scans = Vec::new();
        let mut subqueries = Vec::new();
        let mut keeps_groups = true;
        let name = self.demand.measurement;
        let dimensions = self.demand.dimensions.len();
        let cost = self.cost(plan);

        for origin in
            self.demand.scope(plan).origins.iter().filter(|_| !self.demand.times.is_empty())
        {
            self.demand.allowance.spend(cost)?;
            match origin {
                RowOrigin::Stored(query, measurements) => {
                    let Some(measurement) = find(measurements, name) else { continue };
                    scans.extend(
                        self.scan(query, measurement, plan)?.map(|scan| (scan, measurement)),
                    );
                }
                RowOrigin::Subquery(inner) if inner.scope.measurements.contains(name) => {
                    keeps_groups &= inner.dimensions(&self.demand.dimensions).len() == dimensions;
                    subqueries.extend(self.subquery(inner, plan)?);
                }
                RowOrigin::Subquery(_) => {}
            }
        }

        if subqueries.is_empty()
            && scans.len() == 1
            && let Some((scan, measurement)) = scans.pop()
        {
            return Ok(PlanNode::Scan(push_down(scan, self.work, measurement, plan.descending)));
        }

        // Here the sources are combined before they are aggregated, so each scan delivers sorted
        // rows.
        let keep = if let PerGroupWork::Sort { keep } = self.work { keep } else { None };
        let scans = scans.into_iter().map(|(scan, measurement)| {
            RegroupFeed::Scan(push_down(
                scan,
                PerGroupWork::Sort { keep },
                measurement,
                plan.descending,
            ))
        });
        let feeds = scans.chain(subqueries).collect();
        Ok(PlanNode::Regroup(RegroupNode {
            feeds,
            dimensions,
            keeps_groups,
            work: self.work.on_rows(),
        }))
    }

    /// Returns the cost of planning one source.
    fn cost(&self, plan: &SelectPlan) -> usize {
        let conditions: usize = self.demand.conditions.iter().map(|conjunct| conjunct.bytes).sum();
        let columns =
            plan.outputs.calls.len() + self.variables.len() + self.demand.dimensions.len();
        SOURCE_COST + COLUMN_COST * columns + conditions / 128
    }

    /// Charges the memory that one source needs for its columns and dimensions.
    fn hold_source(&self) -> Result<(), Error> {
        let columns = self.arguments.len() + self.variables.len();
        let names = self.arguments.iter().chain(self.variables).map(|variable| &variable.name);
        self.demand.allowance.hold(size_of::<ScanNode>() + columns * size_of::<ColumnSlot>())?;
        self.demand.allowance.hold_names(names.chain(&self.demand.dimensions))
    }

    /// Returns the number of leading columns that decide whether a row exists. It exists if one of
    /// them has a value.
    const fn deciding_columns(&self) -> usize {
        if self.arguments.is_empty() { self.variables.len() } else { self.arguments.len() }
    }

    /// The read of all rows that the branch needs from a measurement, unless there can be none.
    fn scan(
        &self,
        base: &Query,
        measurement: &Measurement,
        plan: &SelectPlan,
    ) -> Result<Option<ScanNode>, Error> {
        self.hold_source()?;

        let scope = self.demand.scope(plan);
        let mut fields = BTreeSet::new();
        let mut slot = |variable: &ResolvedVariable, absent: Option<Value>| match variable.role {
            NameRole::Field(kind) => {
                let stored = field(measurement, &variable.name, kind);
                fields.extend(stored.map(|field| field.name.clone()));

                let id = stored.map(|field| field.id);
                if variable.falls_back_to_tag {
                    ColumnSlot::FieldOrTag(id, kind, escaped(&variable.name))
                } else {
                    id.map_or(ColumnSlot::Null, |id| ColumnSlot::Field(id, kind))
                }
            }
            NameRole::Tag | NameRole::Unknown => ColumnSlot::Tag(escaped(&variable.name), absent),
        };
        let all = self.arguments.iter().chain(self.variables);
        let mut slots: Vec<ColumnSlot> = all.map(|variable| slot(variable, None)).collect();

        // Functions do not take the tags of stored series.
        for slot in slots.iter_mut().take(self.arguments.len()) {
            *slot = slot.field().map_or(ColumnSlot::Null, |(id, kind)| ColumnSlot::Field(id, kind));
        }
        if slots.iter().take(self.deciding_columns()).all(|slot| slot.field().is_none()) {
            return Ok(None);
        }

        let PushdownSplit { pushed: condition, filter, rest } =
            self.split_conditions(measurement, scope)?;
        let is_field = |expr: &Expr| matches!(expr, Expr::Name { name, cast } if matches!(scope.role(name, *cast), NameRole::Field(_)));
        let reads_row = |expr: &Expr| is_field(expr) || expr.is_date_part();

        // The engine evaluates the remaining conjuncts for each row, or once for each series if
        // they read only tags.
        let (on_rows, on_tags): (Vec<_>, Vec<_>) =
            rest.into_iter().partition(|conjunct| conjunct.expr.find(&reads_row).is_some());

        // In a condition, a missing tag is the empty text.
        let empty = Some(Value::String(Bytes::new()));
        let mut tested = |variable: &ResolvedVariable| slot(variable, empty.clone());
        let selector = self.shape(Vec::new(), &on_tags, plan, &mut tested)?;
        let shape = self.shape(slots, &on_rows, plan, &mut tested)?;

        // An empty list asks for all fields.
        if !fit_request(&fields) {
            fields.clear();
        }
        let query = Query {
            measurement: Some(measurement.name.clone()),
            fields: fields.into_iter().collect(),
            condition,
            from: self.demand.times.start.max(self.demand.floor).min(self.demand.times.end - 1),
            to: self.demand.times.end,
            ..base.clone()
        };

        let dimensions = self.demand.dimensions.clone();
        let work = PerGroupWork::Sort { keep: None };
        let series = Page::default();

        // The known tag keys apply only if they were looked up for all times that this scan reads.
        let listed = scope.listed_tags.as_ref();
        let listed = listed.filter(|(times, _)| times.start <= query.from && query.to <= times.end);
        Ok(Some(ScanNode {
            known_tags: listed.map(|(_, keys)| Arc::clone(keys)),
            query,
            partials: None,
            grouping: None,
            dimensions,
            filter,
            selector,
            shape,
            projection: None,
            work,
            probed_field: None,
            series,
        }))
    }

    /// Divides `WHERE` into the condition for the nodes, and the conjuncts that they cannot
    /// evaluate or that do not fit.
    fn split_conditions(
        &self,
        measurement: &Measurement,
        scope: &SelectScope,
    ) -> Result<PushdownSplit<'_>, Error> {
        /// The memory of a pushed condition for each of its bytes in a request.
        const MEMORY_PER_REQUEST_BYTE: usize = 8;
        let role =
            |name: &str, cast| match (scope.role(name, cast), measurement.field(name.as_bytes())) {
                (NameRole::Unknown, _) if name == NAME => None,
                (NameRole::Field(kind), Some(stored)) if stored.kind != kind => None,
                (role, _) => Some(role),
            };
        let conjuncts = &self.demand.conditions;
        let headroom = REQUEST_BYTES * 2 / 3;
        let bytes: usize = conjuncts.iter().map(|conjunct| conjunct.pushed_bytes).sum();
        self.demand
            .allowance
            .hold(bytes.min(MEMORY_PER_REQUEST_BYTE * headroom) + size_of_val(&conjuncts[..]))?;
        Ok(PushdownSplit::new(conjuncts, headroom, &role))
    }

    /// Returns the feed of a subquery, or `None` if the subquery has none of the columns.
    fn subquery(
        &self,
        inner: &SelectPlan,
        plan: &SelectPlan,
    ) -> Result<Option<RegroupFeed>, Error> {
        let Some((shape, demand)) = self.demand_on(inner, plan)? else { return Ok(None) };
        Ok(Some(RegroupFeed::Subquery(Box::new(inner.stage(demand)?), shape)))
    }

    /// Returns the shape in which the branch reads a subquery's rows, and its demand on that
    /// subquery. Returns `None` if the subquery has none of the columns.
    pub(super) fn demand_on(
        &self,
        inner: &SelectPlan,
        plan: &SelectPlan,
    ) -> Result<Option<(RowShape, RowDemand<'_>)>, Error> {
        self.hold_source()?;

        let scope = &plan.scope;
        let dimensions = inner.dimensions(&self.demand.dimensions);
        let dimensions = positions(&dimensions);
        let columns = positions(&inner.names);
        let slot = |variable: &ResolvedVariable| {
            let dimension = dimensions.get(&variable.name).copied().map(ColumnSlot::Dimension);
            let column = columns
                .get(&variable.name)
                .filter(|_| !scope.skips_own_type(variable))
                .and_then(|position| column_slot(variable, inner, *position));
            match variable.role {
                NameRole::Field(_) => column,
                NameRole::Tag => dimension.or(column),
                NameRole::Unknown => column.or(dimension),
            }
        };

        let all = self.arguments.iter().chain(self.variables);
        let slots: Vec<ColumnSlot> =
            all.map(|variable| slot(variable).unwrap_or(ColumnSlot::Null)).collect();
        if slots.iter().take(self.deciding_columns()).all(|slot| *slot == ColumnSlot::Null) {
            return Ok(None);
        }

        // A condition on dimensions keeps or drops whole groups, so the subquery need not even read
        // the others.
        let is_dimension = |name: &String, cast: Option<Cast>| {
            let is_column =
                columns.contains_key(name) || matches!(scope.role(name, cast), NameRole::Field(_));
            dimensions.contains_key(name) && !is_column && !inner.reads_column(name)
        };
        let is_other =
            |expr: &Expr| matches!(expr, Expr::Name { name, cast } if !is_dimension(name, *cast));
        // `SLIMIT` in the subquery must count the groups before the outer condition drops any.
        let passes = |conjunct: &&Arc<WhereConjunct>| {
            inner.series == Page::default() && conjunct.expr.find(&is_other).is_none()
        };
        let (passed, rest): (Vec<_>, Vec<_>) = self.demand.conditions.iter().partition(passes);
        let rest: Vec<_> = rest.into_iter().map(|conjunct| &**conjunct).collect();

        let shape =
            self.shape(slots, &rest, plan, |variable| match (slot(variable), variable.role) {
                (Some(slot), _) => slot,
                (None, NameRole::Field(_)) => ColumnSlot::Null,
                (None, _) => ColumnSlot::Text(Bytes::new()),
            })?;

        let mut demand = self.demand.clone();
        demand.conditions = passed.into_iter().cloned().collect();
        Ok(Some((shape, demand)))
    }

    /// Builds a shape from `slots`, with the conditions as its filter and further slots for the
    /// columns that they read.
    fn shape(
        &self,
        mut slots: Vec<ColumnSlot>,
        conditions: &[&WhereConjunct],
        plan: &SelectPlan,
        mut slot: impl FnMut(&ResolvedVariable) -> ColumnSlot,
    ) -> Result<RowShape, Error> {
        let scope = self.demand.scope(plan);
        self.demand.allowance.hold(conditions.iter().map(|conjunct| conjunct.bytes).sum())?;
        let kept = slots.len();
        let mut tested = NumberedVariables::default();
        let mut leaf = |expr: &Expr| match expr {
            Expr::Name { name, cast } => {
                Ok(ColumnExpression::Column(kept + tested.number(scope.variable(name, *cast))))
            }
            Expr::Call { arguments, .. } if expr.is_date_part() => date_part(arguments, plan.zone),
            _ => Ok(ColumnExpression::Null),
        };
        let mut conjuncts = conditions
            .iter()
            .map(|conjunct| {
                lower(&converted(&conjunct.expr, EnclosingClause::Where, scope), &mut leaf)
            })
            .collect::<Result<Vec<_>, _>>()?;

        let tested_kinds = tested.list.iter().map(|variable| variable.role.kind());
        let kinds: Vec<_> = std::iter::repeat_n(None, kept).chain(tested_kinds).collect();
        for (conjunct, condition) in conjuncts.iter_mut().zip(conditions) {
            if let Err(error) = conjunct.settle_types(&kinds) {
                refuse!("type error: {}: {error}", condition.expr);
            }
        }

        slots.extend(tested.list.iter().map(|variable| match variable.role {
            NameRole::Unknown if variable.name == NAME => {
                ColumnSlot::Text(self.demand.measurement.clone())
            }
            _ => slot(variable),
        }));
        Ok(RowShape {
            slots,
            kept,
            filter: (!conjuncts.is_empty()).then(|| joined(conjuncts, false)),
        })
    }
}

/// Returns the slot in which a variable reads the column of a subquery at `position`, unless that
/// has no value for it.
fn column_slot(
    variable: &ResolvedVariable,
    inner: &SelectPlan,
    position: usize,
) -> Option<ColumnSlot> {
    let may_be_mixed = inner.non_text_kind(position).is_some();
    match variable.role {
        NameRole::Tag if may_be_mixed => Some(ColumnSlot::TagOfColumn(position)),
        NameRole::Field(FieldType::String) if may_be_mixed => None,
        NameRole::Field(kind) if may_be_mixed && variable.falls_back_to_tag => {
            Some(ColumnSlot::ColumnOrTag(position, kind))
        }
        role => Some(ColumnSlot::Column(position, role.kind())),
    }
}

/// Whether the names of these fields fit into a request. They count twice, because a pick repeats
/// them.
fn fit_request<'a>(fields: impl IntoIterator<Item = &'a Bytes>) -> bool {
    fields.into_iter().map(|name| 2 * (name.len() + 2)).sum::<usize>() <= REQUEST_BYTES / 3
}

/// The first position of each name.
fn positions(names: &[String]) -> HashMap<&String, usize> {
    names.iter().enumerate().rev().map(|(position, name)| (name, position)).collect()
}

/// The stored field with this name, if it can be read in this type.
fn field<'m>(measurement: &'m Measurement, name: &str, kind: FieldType) -> Option<&'m Field> {
    let is_number = |kind| !matches!(kind, FieldType::String | FieldType::Boolean);
    let fits = |field: &&Field| field.kind == kind || (is_number(field.kind) && is_number(kind));
    measurement.field(name.as_bytes()).filter(fits)
}

fn escaped(key: &str) -> Bytes {
    let mut escaped = Vec::new();
    escape_tag(&mut escaped, key.as_bytes());
    escaped.into()
}

/// Gives a scan its work, and hands as much of that as possible to the nodes.
fn push_down(
    mut scan: ScanNode,
    work: PerGroupWork,
    measurement: &Measurement,
    descending: bool,
) -> Box<ScanNode> {
    let mut may_use_tables = false;
    match &work {
        // The engine still has to filter the rows, so the nodes can neither limit nor aggregate
        // them.
        _ if scan.shape.filter.is_some() => {}
        PerGroupWork::Sort { keep } => {
            scan.query.limit_per_series = *keep;
            scan.query.newest_first = descending && keep.is_some();
            // A probe reads the times of one field, to find how far a read under a `LIMIT` must
            // reach. It saves nothing if the rows have no other column.
            if keep.is_some() && scan.shape.slots.len() > 1 {
                let fields = scan.query.fields.iter().filter_map(|name| measurement.field(name));
                let cheapest = fields.min_by_key(|field| field.kind == FieldType::String);
                scan.probed_field = cheapest.map(|field| field.name.clone());
            }
        }
        PerGroupWork::Reduce { reductions, grid, beside } => {
            if let Some(fields) = reduced_fields(&scan, reductions, measurement) {
                let whole = grid.is_none();

                // In windows, only first and last values keep their times, and a partial aggregate
                // has those.
                let needs_rows = !beside.is_empty()
                    || (whole
                        && reductions
                            .iter()
                            .any(|reduction| reduction.stamp == ResultTimestamp::Point));
                let grid = grid.as_deref().cloned().unwrap_or(Grid::WHOLE);
                // A node stops reading at the first or last value, whereas a partial aggregate
                // covers the whole range.
                let pays = |selector: &Selector| {
                    (needs_rows || (whole && matches!(selector, Selector::First | Selector::Last)))
                        && fit_request(&fields)
                };
                if let Some(selector) = common_selector(reductions).filter(pays) {
                    scan.query.pick = Some(Pick { selector, fields, grid });
                    may_use_tables = true;
                } else if let Some(selector) = selector_by_tags(&scan, reductions, beside) {
                    scan.query.pick = fit_request(&fields).then(|| Pick { selector, fields, grid });
                } else if beside.is_empty() {
                    let mut functions = reductions.iter().map(|reduction| reduction.aggregate);
                    may_use_tables = functions.clone().all(AggregateFunction::takes_tables);
                    scan.partials =
                        functions.all(AggregateFunction::takes_partials).then_some(grid);
                }
            }
        }
    }

    scan.work = work;
    if may_use_tables {
        scan.grouping = tables::grouping(&scan).map(Box::new);
    }
    if scan.grouping.is_none() {
        scan.work = scan.work.on_rows();
    }
    Box::new(scan)
}

/// Returns the selector that keeps every row which a sole `top` or `bottom` can return. There is
/// one if all keys of the call are tags, because only the best row of each series then counts.
fn selector_by_tags(
    scan: &ScanNode,
    reductions: &[ColumnReduction],
    beside: &Range<usize>,
) -> Option<Selector> {
    let [reduction] = reductions else { return None };
    let (selector, keys) = match reduction.aggregate {
        AggregateFunction::Top { keys, .. } => (Selector::Max, keys),
        AggregateFunction::Bottom { keys, .. } => (Selector::Min, keys),
        _ => return None,
    };

    let keys = scan.shape.slots.get(beside.clone())?.get(..keys)?;
    let are_tags = keys.iter().all(|slot| matches!(slot, ColumnSlot::Tag(..)));
    (are_tags && !keys.is_empty()).then_some(selector)
}

/// The names of the stored fields that are reduced, unless one is read in another type.
fn reduced_fields(
    scan: &ScanNode,
    reductions: &[ColumnReduction],
    measurement: &Measurement,
) -> Option<Vec<Bytes>> {
    let mut names = BTreeSet::new();
    let named = scan.query.fields.iter().filter_map(|name| measurement.field(name));
    let read = named.chain(measurement.fields.iter().filter(|_| scan.query.fields.is_empty()));
    let stored: HashMap<_, _> = read.map(|field| ((field.id, field.kind), &field.name)).collect();
    for reduction in reductions {
        if let Some(ColumnSlot::Field(id, kind)) = scan.shape.slots.get(reduction.column) {
            names.insert(Bytes::clone(stored.get(&(*id, *kind))?));
        }
    }
    Some(names.into_iter().collect())
}

/// Returns the selector if all reductions use the same one, and the nodes can apply it.
fn common_selector(reductions: &[ColumnReduction]) -> Option<Selector> {
    let aggregate = reductions.first()?.aggregate;
    match aggregate {
        _ if reductions.iter().any(|other| other.aggregate != aggregate) => None,
        AggregateFunction::Min => Some(Selector::Min),
        AggregateFunction::Max => Some(Selector::Max),
        AggregateFunction::First => Some(Selector::First),
        AggregateFunction::Last => Some(Selector::Last),
        _ => None,
    }
}
