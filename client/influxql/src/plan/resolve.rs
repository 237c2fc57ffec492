//! Checks a `SELECT` and its subqueries, and resolves their names, times and types.
//!
//! Invariant: a subquery inherits the range, the order and the windows of the statement around it.
//! It inherits the zone only if it has an addition that reads the calendar.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;

use super::{
    PlanContext,
    allowance::{COLUMN_COST, NAME_BYTES, PlanningAllowance, SOURCE_COST},
    call::most_lookback,
    call_rows::CallRows,
    columns::{ExpandedColumns, selects_tags},
    condition::WhereConjunct,
    dates, doubtful_clauses,
    empty_windows::{EmptyWindows, RowDestination},
    expand::WildcardExpansion,
    grouping::{self, GroupByWindows, is_pattern},
    kinds::Retyping,
    lookups::PlannerLookups,
    missing_values,
    outputs::{OutputContext, SelectOutputs},
    ranking::{RankingCandidates, SeriesRanking},
    refuse,
    scope::{NameRole, RowOrigin, SelectScope},
    seed,
    time::{self, ALWAYS, StatementClock, intersect},
};
use crate::{
    ast::{Fill, Input, Order, Page, Select},
    error::Error,
    limits::{Budget, Held},
    zone::Tz,
};

/// A `SELECT` or a subquery that has passed all checks.
#[derive(Debug)]
pub(crate) struct SelectPlan {
    /// The name of the column of times.
    pub(crate) time: String,
    /// The names of the other columns.
    pub(crate) names: Vec<String>,
    /// The columns that `INTO` writes as tags.
    pub(crate) tag_columns: Vec<usize>,
    /// The tag keys of `GROUP BY`, in order.
    pub(crate) tags: Vec<String>,
    /// The position of the first of those keys that is only a field, and so divides no series.
    pub(super) grouped_field: Option<u16>,
    pub(crate) descending: bool,
    /// The order of the series by a value. If it is set, it applies `SLIMIT` and `SOFFSET`, and
    /// `series` does not.
    pub(crate) ranking: Option<SeriesRanking>,
    /// The sources in `FROM`, and what the names of the statement mean in them.
    pub(super) scope: SelectScope,
    /// The distinct sets of clauses by which calls choose their own rows.
    pub(super) call_rows: Vec<CallRows>,
    pub(super) zone: Option<Tz>,
    pub(super) outputs: SelectOutputs,
    /// The statement's own range, without that of the statement around it.
    pub(super) times: Range<i64>,
    /// Every time that the statement may read.
    pub(super) reach: Range<i64>,
    /// The conjuncts of `WHERE` that do not test time.
    pub(super) conditions: Vec<Arc<WhereConjunct>>,
    pub(super) windows: Option<GroupByWindows>,
    pub(super) fill: Fill,
    pub(super) empty_windows: EmptyWindows,
    /// Whether the statement has a form that InfluxDB lacks, and so need not copy its quirks.
    pub(super) has_addition: bool,
    /// If `INTO` must leave out some rows of the statement, the plan that finds the windows with
    /// points.
    pub(super) occupancy: Option<Box<Self>>,
    /// How far `fill(previous)` looks before the range, in ns.
    pub(super) fill_reach: Option<i64>,
    /// The time before which that look-back reads nothing.
    pub(super) fill_floor: Option<i64>,
    /// `LIMIT` and `OFFSET`.
    pub(super) rows: Page,
    /// `SLIMIT` and `SOFFSET`.
    pub(super) series: Page,
    pub(super) budget: Budget,
    /// The memory of the plan with its subqueries. It is `None` in a subquery.
    _held: Option<Held>,
    /// The memory of the tree that was built last. It is `None` in a subquery.
    pub(super) tree_held: Mutex<Option<Held>>,
}

/// The settings that a subquery inherits from the statement around it.
struct InheritedSettings<'a> {
    times: Range<i64>,
    /// The same times, widened by the windows that functions look back at.
    reach: Range<i64>,
    is_subquery: bool,
    /// Whether the outermost statement is a run of a continuous query.
    is_continuous: bool,
    /// Whether the outermost statement has `INTO`.
    is_stored: bool,
    /// The zone of the nearest enclosing statement that has `tz()`.
    zone: Option<Tz>,
    windows: Option<GroupByWindows>,
    descending: bool,
    allowance: &'a PlanningAllowance,
    /// Set if the plan is for one measurement, in its own types.
    retyping: Option<Retyping<'a>>,
}

impl SelectPlan {
    /// Plans a statement. The result is valid only if none of the `lookups` is open afterwards.
    pub(crate) fn new(
        select: &Select,
        setting: PlanContext<'_>,
        lookups: &mut PlannerLookups,
    ) -> Result<Self, Error> {
        Self::outermost(select, None, setting, lookups)
    }

    /// Like [`Self::new`], for one measurement of a shared plan, in that measurement's own types.
    pub(crate) fn retyped(
        select: &Select,
        retyping: Retyping<'_>,
        setting: PlanContext<'_>,
        lookups: &mut PlannerLookups,
    ) -> Result<Self, Error> {
        Self::outermost(select, Some(retyping), setting, lookups)
    }

    fn outermost(
        select: &Select,
        retyping: Option<Retyping<'_>>,
        setting: PlanContext<'_>,
        lookups: &mut PlannerLookups,
    ) -> Result<Self, Error> {
        // A continuous query is checked when it is created, so that a stored one keeps running.
        if !select.is_continuous {
            dates::check_date_parts(select)?;
        }

        let descending = select.order == Some(Order::Descending);
        let allowance = PlanningAllowance::new(setting.budget);
        let inherited = InheritedSettings {
            times: ALWAYS,
            reach: ALWAYS,
            is_subquery: false,
            is_continuous: select.is_continuous,
            is_stored: select.into.is_some(),
            zone: None,
            windows: None,
            descending,
            allowance: &allowance,
            retyping,
        };
        let destination =
            if select.into.is_some() { RowDestination::Stored } else { RowDestination::Shown };
        let mut plan = Self::resolve(select, destination, &inherited, setting, lookups)?;

        if destination == RowDestination::Stored && plan.needs_occupancy() {
            let mut occupancy = Self::resolve(select, destination, &inherited, setting, lookups)?;
            occupancy.simplify_to_occupancy();
            plan.occupancy = Some(Box::new(occupancy));
        }

        plan._held = Some(allowance.into_held());
        Ok(plan)
    }

    /// The measurements that the answer can have series of, in order.
    pub(crate) const fn measurements(&self) -> &BTreeSet<Bytes> {
        &self.scope.measurements
    }

    /// Resolves a statement or a subquery.
    fn resolve(
        select: &Select,
        destination: RowDestination,
        outer: &InheritedSettings<'_>,
        setting: PlanContext<'_>,
        lookups: &mut PlannerLookups,
    ) -> Result<Self, Error> {
        if select.order.is_some_and(|order| (order == Order::Descending) != outer.descending) {
            refuse!("subqueries must be ordered in the same direction as the query itself");
        }
        if select.ranking.is_some() && (destination != RowDestination::Shown || outer.descending) {
            refuse!(
                "only the outermost SELECT without INTO can have ORDER BY a value; top() selects the greatest values \
                 elsewhere, as in SELECT top(s, room, 5) FROM (SELECT sum(kwh) AS s FROM meter GROUP BY room)"
            );
        }

        // InfluxDB keeps a subquery in UTC, and dashboards rely on that.
        let zone = select.zone.or(outer.zone.filter(|_| select.reads_calendar()));
        let clock = StatementClock { now: setting.now, zone };

        outer.allowance.hold(
            size_of::<Self>() + select.condition.as_ref().map_or(0, WhereConjunct::most_bytes),
        )?;
        let (mut times, conditions) = time::split(select.condition.as_ref(), clock)?;
        let conditions =
            conditions.into_iter().map(WhereConjunct::new).collect::<Result<Vec<_>, _>>()?;
        let windows = GroupByWindows::of(select, clock, outer.windows)?;
        // As in InfluxDB, windows end at `now()` if the range has no end.
        if windows.is_some() && intersect(&times, &outer.times).end == i64::MAX {
            times.end = setting.now.saturating_add(1);
        }

        // `reach` is every time that the statement may read: its range, widened for
        // transformations, for `OFFSET` in calls, and for the look-back of `fill(previous)`.
        let mut reach = intersect(&times, &outer.reach);
        let lookback =
            select.fields.iter().map(|field| most_lookback(&field.expr)).max().unwrap_or(0);
        if let Some(windows) = windows.filter(|_| lookback > 0) {
            outer.allowance.spend(windows.cost(&(0..0), lookback))?;
            reach = windows.widened(&reach, lookback, outer.descending);
        }

        let mut call_rows = CallRows::all(select, clock, windows, outer.allowance)?;
        reach = CallRows::widened(&call_rows, &reach);
        let fill_reach = select.fill_reach();
        let longest_reach = fill_reach.max(call_rows.iter().filter_map(CallRows::fill_reach).max());
        if let Some(look_back) = longest_reach.filter(|_| !reach.is_empty()) {
            reach.start = reach.start.saturating_sub(look_back);
        }

        let inherited = InheritedSettings {
            times: intersect(&times, &outer.times),
            reach,
            is_subquery: true,
            zone: select.zone.or(outer.zone),
            windows,
            ..*outer
        };
        let mut expansion = WildcardExpansion {
            select,
            conditions: &conditions,
            is_subquery: outer.is_subquery,
            is_copy: outer.is_stored && !outer.is_continuous,
            reach: &inherited.reach,
            setting,
            allowance: outer.allowance,
            lookups,
        };
        let scope = Self::scope(&mut expansion, &inherited, &mut call_rows)?;

        let tags = grouping::tags(&select.group_by, &scope, outer.allowance)?;
        let grouped_field = missing_values::grouped_field(&tags, &scope, &mut expansion)?;

        let resolved = conditions.iter().map(|conjunct| scope.resolved(conjunct, &mut expansion));
        let resolved = resolved.collect::<Result<Vec<_>, _>>()?;

        let groups_all = select.group_by.iter().any(is_pattern);
        let is_grouped = |tag: &str| {
            groups_all || tags.binary_search_by(|known| known.as_str().cmp(tag)).is_ok()
        };
        // An answer and a copy show a field apart from the tag of its name. An outer statement
        // refers to both by that name.
        let are_exact = !outer.is_subquery || outer.is_stored;
        let mut columns =
            ExpandedColumns::new(&select.fields, &scope, is_grouped, are_exact, outer.allowance)?;
        outer.allowance.spend(COLUMN_COST * (columns.fields.len() + tags.len()))?;

        let names = columns.names();
        if let Some(Retyping { shared, .. }) = outer.retyping {
            let has_one_call = shared.outputs.calls.len() == 1;
            scope.fit_columns(&mut columns.fields, has_one_call, windows, outer.allowance)?;
        }

        let output_context = OutputContext {
            scope: &scope,
            call_rows: &call_rows,
            windows,
            zone,
            tags: &tags,
            groups_by_pattern: groups_all,
        };
        let outputs = SelectOutputs::new(&columns.fields, output_context, &mut expansion)?;
        outputs.check(select, windows)?;
        doubtful_clauses::check_makes_series(&outputs.calls, &call_rows)?;
        seed::check_calls(&call_rows, outer.descending)?;
        if longest_reach.is_some() {
            seed::check(&outputs, windows, outer.descending)?;
        }

        let candidates = RankingCandidates {
            fields: &columns.fields,
            names: &names,
            outputs: &outputs,
            has_windows: windows.is_some(),
        };
        // A wildcard that finds no field leaves no columns, and the answer is then empty.
        let ranking = select.ranking.as_ref().filter(|_| !names.is_empty());
        let ranking = match outer.retyping {
            // A series of strings or booleans ranks as one without a value.
            Some(retyping) => retyping.shared.ranking,
            None => ranking.map(|key| SeriesRanking::new(key, select, &candidates)).transpose()?,
        };

        let is_tag =
            |column: &usize| !matches!(outputs.roles.get(*column), Some(NameRole::Field(_)));

        let mut plan = Self {
            names,
            tag_columns: columns.keys.into_iter().filter(is_tag).collect(),
            time: columns.time.unwrap_or_else(|| "time".to_owned()),
            tags,
            grouped_field,
            descending: outer.descending,
            ranking,
            scope,
            call_rows,
            zone,
            outputs,
            times,
            reach: inherited.reach.clone(),
            conditions: resolved,
            windows,
            fill: select.fill,
            empty_windows: EmptyWindows::AsFilled,
            has_addition: select.has_addition(),
            occupancy: None,
            fill_reach,
            fill_floor: fill_reach.and(setting.fill_floor),
            rows: select.rows,
            series: if ranking.is_some() { Page::default() } else { select.series },
            budget: setting.budget.clone(),
            _held: None,
            tree_held: Mutex::default(),
        };
        plan.settle_empty_windows(destination, outer.is_continuous, &inherited.times)?;
        plan.trace_months(outer.allowance)?;
        Ok(plan)
    }

    /// Resolves the sources of the statement and of its calls, which includes planning its
    /// subqueries.
    fn scope(
        expansion: &mut WildcardExpansion<'_>,
        inherited: &InheritedSettings<'_>,
        call_rows: &mut [CallRows],
    ) -> Result<SelectScope, Error> {
        let mut scope = match inherited.retyping {
            Some(retyping) => Self::retyped_sources(expansion, inherited, retyping)?,
            None => Self::sources(expansion, inherited, call_rows)?,
        };

        for rows in call_rows.iter_mut() {
            rows.resolve(&mut scope, expansion)?;
        }
        scope
            .add_offsets(call_rows.iter().filter_map(|rows| Some(rows.shift?.approximate_nanos())));
        Ok(scope)
    }

    /// Finds the measurements that `FROM` names, and plans its subqueries.
    fn sources(
        expansion: &mut WildcardExpansion<'_>,
        inherited: &InheritedSettings<'_>,
        call_rows: &[CallRows],
    ) -> Result<SelectScope, Error> {
        let select = expansion.select;
        let setting = expansion.setting;
        let mut scope = SelectScope::default();
        let lists_all =
            select.fields.iter().any(|field| field.expr.find_in_values(&is_pattern).is_some());
        let times = CallRows::widened(call_rows, &inherited.times);
        for input in &select.from {
            inherited.allowance.spend(SOURCE_COST)?;
            match input {
                Input::Measurement(stored) => scope.add_stored(stored, lists_all, expansion)?,
                Input::Subquery(inner) => {
                    let plan = Self::resolve(
                        inner,
                        RowDestination::OuterStatement,
                        inherited,
                        setting,
                        expansion.lookups,
                    )?;
                    inherited.allowance.spend(plan.measurements().len())?;
                    inherited.allowance.hold(NAME_BYTES * plan.measurements().len())?;
                    inherited.allowance.hold_names(plan.names.iter().chain(&plan.tags))?;
                    scope.add_subquery(plan, &times);
                }
            }
        }
        if selects_tags(&select.fields) || select.group_by.iter().any(is_pattern) {
            scope.add_tag_keys(expansion)?;
        }
        Ok(scope)
    }

    /// Takes the sources from the shared plan, and plans its subqueries again.
    fn retyped_sources(
        expansion: &mut WildcardExpansion<'_>,
        inherited: &InheritedSettings<'_>,
        retyping: Retyping<'_>,
    ) -> Result<SelectScope, Error> {
        let mut origins = Vec::new();
        for (input, origin) in expansion.select.from.iter().zip(&retyping.shared.scope.origins) {
            match (input, origin) {
                (_, RowOrigin::Stored(query, measurements)) => {
                    origins.push(RowOrigin::Stored(query.clone(), Arc::clone(measurements)));
                }
                (Input::Subquery(inner), RowOrigin::Subquery(shared)) => {
                    let inherited = InheritedSettings {
                        times: inherited.times.clone(),
                        reach: inherited.reach.clone(),
                        retyping: Some(Retyping { shared, ..retyping }),
                        ..*inherited
                    };
                    let plan = Self::resolve(
                        inner,
                        RowDestination::OuterStatement,
                        &inherited,
                        expansion.setting,
                        expansion.lookups,
                    )?;
                    origins.push(RowOrigin::Subquery(Box::new(plan)));
                }
                // Each origin was made from its input, so they are of the same kind.
                (Input::Measurement(_), RowOrigin::Subquery(_)) => {}
            }
        }
        SelectScope::of_measurement(retyping, origins, inherited.allowance)
    }
}
