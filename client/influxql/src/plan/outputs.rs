//! Plans the expression that each column of an answer computes.
//!
//! Invariant: the expressions read a frame whose columns are the results of the function calls,
//! followed by the plain fields and tags (the *variables*). A statement has both kinds only if its
//! single call is a selector.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use quorate_protocol::schema::FieldType;

use super::{
    call::PlannedCall,
    call_rows::CallRows,
    expand::WildcardExpansion,
    grouping::GroupByWindows,
    lower::{date_part, is_scalar, lower},
    missing_tags::{EnclosingClause, converted},
    refuse,
    scope::{NameRole, ResolvedVariable, SelectScope},
    shared_names,
    time::is_time,
};
use crate::{
    ast::{Cast, Expr, Field, Fill, Select},
    error::Error,
    operator::{AggregateFunction, ColumnExpression},
    syntax::additions::CallClauses,
    zone::Tz,
};

/// Variables that are numbered in the order of their first use.
#[derive(Debug, Default)]
pub(super) struct NumberedVariables {
    pub(super) list: Vec<ResolvedVariable>,
    numbers: HashMap<ResolvedVariable, usize>,
}

impl NumberedVariables {
    /// Returns the number of a variable, and adds the variable if it is new.
    pub(super) fn number(&mut self, variable: ResolvedVariable) -> usize {
        self.numbers.get(&variable).copied().unwrap_or_else(|| self.push(variable))
    }

    fn push(&mut self, variable: ResolvedVariable) -> usize {
        self.numbers.insert(variable.clone(), self.list.len());
        self.list.push(variable);
        self.list.len() - 1
    }
}

/// The columns of one `SELECT`.
#[derive(Debug, Default)]
pub(super) struct SelectOutputs {
    /// The distinct calls.
    pub(super) calls: Vec<PlannedCall>,
    /// The fields and tags outside of calls. The keys of `top` or `bottom` come first.
    pub(super) variables: NumberedVariables,
    /// The calls that give the times of selected points to an outer derivative. Their columns
    /// follow the variables.
    pub(super) timing: Vec<PlannedCall>,
    pub(super) expressions: Arc<[ColumnExpression]>,
    /// The role of each column in an outer query.
    pub(super) roles: Vec<NameRole>,
}

/// The context in which the columns of one `SELECT` are resolved.
#[derive(Clone, Copy)]
pub(super) struct OutputContext<'a> {
    pub(super) scope: &'a SelectScope,
    pub(super) call_rows: &'a [CallRows],
    pub(super) windows: Option<GroupByWindows>,
    pub(super) zone: Option<Tz>,
    /// The tag keys of `GROUP BY`, in order.
    pub(super) tags: &'a [String],
    /// Whether `GROUP BY` has a wildcard or a regular expression.
    pub(super) groups_by_pattern: bool,
}

impl OutputContext<'_> {
    /// Returns the value of a name that is the same in all rows of a group, if it is such a tag.
    /// `has_rows` says whether the statement selects stored rows, which may have a field of that
    /// name.
    fn group_tag(
        &self,
        name: &String,
        cast: Option<Cast>,
        has_rows: bool,
    ) -> Option<ColumnExpression> {
        let may_mean_field = has_rows || cast.is_some();
        if may_mean_field && matches!(self.scope.role(name, cast), NameRole::Field(_)) {
            return None;
        }
        if self.tags.binary_search(name).is_ok() {
            return Some(ColumnExpression::GroupTag(name.clone()));
        }

        // A pattern expands only to the tags that the range has, and others are missing everywhere.
        let is_known = self.scope.tags.contains(name) || self.scope.column(name).is_some();
        (self.groups_by_pattern && !is_known).then_some(ColumnExpression::Null)
    }
}

impl SelectOutputs {
    pub(super) fn new(
        fields: &[Field],
        context: OutputContext<'_>,
        expansion: &mut WildcardExpansion<'_>,
    ) -> Result<Self, Error> {
        let OutputContext { scope, zone, .. } = context;
        let mut outputs = Self::default();
        let mut numbers = HashMap::new();

        for field in fields {
            if field.expr.find(&reads).is_none() {
                let expr = &field.expr;
                refuse!(
                    "field must contain at least one variable, but got {expr}; names take double \
                     quotes"
                );
            }
            outputs.add_calls(&field.expr, &mut numbers, context)?;
        }
        // `top` and `bottom` expect their keys as the first columns beside their value.
        for key in outputs.calls.iter().flat_map(|call| &call.keys) {
            outputs.variables.push(key.clone());
        }

        let has_rows = matches!(&outputs.calls[..], [only] if only.is_selector());
        let sees_fields = has_rows || outputs.calls.is_empty();

        // Lowers a name or a call to the input column that holds its values. `column` is the
        // selected expression, and `has_choice` says whether that has `CASE` or `coalesce`.
        let mut leaf = |expr: &Expr, column: &Expr, has_choice: bool| match expr {
            Expr::Name { name, .. } if has_choice && name == "time" => {
                refuse!(
                    "CASE and coalesce() can use time only through date_part(), as in \
                     date_part('hour', time) >= 22 or \
                     date_part('epoch', time) >= 1700000000"
                )
            }
            Expr::Name { name, .. } if name == "time" => {
                refuse!(
                    "time cannot be used in arithmetic; use elapsed() for the time between rows"
                )
            }
            // InfluxQL has no literal for null, and a missing field could not stand beside an
            // aggregate.
            Expr::Name { name, cast: None }
                if has_choice
                    && name.eq_ignore_ascii_case("null")
                    && scope.role(name, None) == NameRole::Unknown =>
            {
                Ok(ColumnExpression::Null)
            }
            Expr::Call { arguments, .. } if expr.is_date_part() => date_part(arguments, zone),
            Expr::Name { name, cast } => {
                if has_choice
                    && !outputs.calls.is_empty()
                    && let Some(tag) = context.group_tag(name, *cast, has_rows)
                {
                    return Ok(tag);
                }

                let variable = match column {
                    Expr::Name { .. } => scope.shown_variable(name, *cast),
                    _ => scope.variable(name, *cast),
                };
                let number = outputs.variables.number(variable);
                Ok(ColumnExpression::Column(outputs.calls.len() + number))
            }
            _ => Ok(numbers
                .get(&expr.to_string())
                .map_or(ColumnExpression::Null, |call| ColumnExpression::Column(*call))),
        };

        let expressions = fields.iter().map(|field| {
            let has_choice = field.expr.find(&Expr::is_choice).is_some();
            let mut column = Cow::Borrowed(&field.expr);
            if has_choice && sees_fields {
                shared_names::resolve_column(column.to_mut(), scope, expansion)?;
            }

            lower(&converted(&column, EnclosingClause::Column, scope), &mut |expr| {
                leaf(expr, &column, has_choice)
            })
        });
        let mut expressions = expressions.collect::<Result<Vec<_>, Error>>()?;

        let kinds: Vec<_> = outputs.inputs().map(NameRole::kind).collect();
        for (expression, field) in expressions.iter_mut().zip(fields) {
            if let Err(error) = expression.settle_types(&kinds) {
                refuse!("type error: {}: {error}", field.expr);
            }
        }

        outputs.expressions = expressions.into();
        outputs.roles = outputs.roles_of(fields)?;

        Ok(outputs)
    }

    /// The roles of the columns that the expressions read.
    pub(super) fn inputs(&self) -> impl Iterator<Item = NameRole> {
        self.calls
            .iter()
            .map(PlannedCall::role)
            .chain(self.variables.list.iter().map(|variable| variable.role))
    }

    /// Refuses combinations that have no meaning.
    pub(super) fn check(
        &self,
        select: &Select,
        windows: Option<GroupByWindows>,
    ) -> Result<(), Error> {
        let exprs = || select.fields.iter().map(|field| &field.expr);
        let reads_data = |expr: &Expr| reads(expr) && !is_time(expr);
        if exprs().any(|expr| expr.find(&Expr::is_date_part).is_some())
            && exprs().all(|expr| expr.find(&reads_data).is_none())
        {
            refuse!(
                "date_part() alone returns no rows; also select a field, as in SELECT v, \
                 date_part('hour', time)"
            );
        }

        let has_variables = !self.variables.list.is_empty();
        if has_variables && self.calls.iter().any(|call| call.rows.is_some()) {
            refuse!(
                "a call with its own FROM, WHERE, OFFSET, IGNORING or fill() cannot be selected \
                 with a plain field or tag; put tags into GROUP BY, \
                 and fields into calls such as last(field)"
            );
        }
        if self.calls.is_empty() && has_variables {
            return check_raw(select.fill, windows);
        }
        for call in &self.calls {
            check_alone(call, self.calls.len(), has_variables, select.rows.limit)?;
        }
        if has_variables && !self.calls.iter().all(PlannedCall::is_selector) {
            refuse!(
                "mixing aggregate and non-aggregate queries is not supported; put tags into GROUP BY, and fields into calls"
            );
        }
        if has_variables && self.calls.len() > 1 {
            refuse!(
                "mixing multiple selector functions with tags or fields is not supported; put tags into GROUP BY"
            );
        }
        Ok(())
    }

    /// Adds the calls in an expression that are not scalar. `numbers` finds them by their text.
    fn add_calls(
        &mut self,
        expr: &Expr,
        numbers: &mut HashMap<String, usize>,
        context: OutputContext<'_>,
    ) -> Result<(), Error> {
        let OutputContext { scope, call_rows, windows, .. } = context;
        match expr {
            Expr::Call { name, arguments } if !is_scalar(name) => {
                // A call is planned only once, however often its text appears.
                if *numbers.entry(expr.to_string()).or_insert(self.calls.len()) == self.calls.len()
                {
                    let clauses = expr.find(&|part| CallClauses::of(part).is_some());
                    let text = clauses.and_then(CallClauses::of).map(|clauses| clauses.to_string());
                    let rows =
                        text.and_then(|text| call_rows.iter().position(|rows| *rows.text == text));
                    let own_scope = rows.and_then(|rows| call_rows[rows].scope.as_ref());

                    let mut call =
                        PlannedCall::new(name, arguments, own_scope.unwrap_or(scope), windows)?;
                    call.rows = rows;
                    call.text = rows.map(|_| expr.to_string().into());
                    self.calls.push(call);
                }
                Ok(())
            }
            _ => expr.children().try_for_each(|part| self.add_calls(part, numbers, context)),
        }
    }

    fn roles_of(&self, fields: &[Field]) -> Result<Vec<NameRole>, Error> {
        let inputs: Vec<NameRole> = self.inputs().collect();
        let kinds: Vec<_> = inputs.iter().map(|role| role.kind()).collect();
        let role = |(expression, field): (&ColumnExpression, &Field)| match (
            expression,
            expression.kind(&kinds),
        ) {
            (_, Err(error)) => refuse!("type error: {}: {error}", field.expr),
            (ColumnExpression::Column(input), _) => {
                Ok(inputs.get(*input).copied().unwrap_or(NameRole::Unknown))
            }
            (ColumnExpression::Choice(_), Ok(None)) => Ok(NameRole::Unknown),
            // Arithmetic with a missing field has a value under fill(0), and that is a number.
            (_, Ok(kind)) => Ok(NameRole::Field(kind.unwrap_or(FieldType::Float))),
        };
        self.expressions.iter().zip(fields).map(role).collect()
    }
}

/// Whether an expression reads data itself, instead of only computing with its operands.
fn reads(expr: &Expr) -> bool {
    match expr {
        Expr::Call { name, .. } => !is_scalar(name),
        _ => matches!(expr, Expr::Name { .. } | Expr::Wildcard(_) | Expr::Regex(_)),
    }
}

/// Refuses `fill()` modes and windows that need a function, in a statement that has none.
fn check_raw(fill: Fill, windows: Option<GroupByWindows>) -> Result<(), Error> {
    match (fill, windows) {
        (Fill::None, _) => refuse!("fill(none) must be used with a function"),
        (Fill::Linear, _) => refuse!("fill(linear) must be used with a function"),
        (_, Some(GroupByWindows { is_inherited: false, .. })) => {
            refuse!("GROUP BY requires at least one aggregate function")
        }
        _ => Ok(()),
    }
}

/// Checks that `distinct`, `top` or `bottom` is the only call. They give several rows for a window,
/// which cannot be lined up with the rows of another call.
fn check_alone(
    call: &PlannedCall,
    calls: usize,
    has_variables: bool,
    limit: Option<usize>,
) -> Result<(), Error> {
    let (name, count) = match call.aggregate {
        Some(AggregateFunction::Distinct) if calls > 1 || has_variables => {
            refuse!(
                "aggregate function distinct() cannot be combined with other functions or fields"
            )
        }
        Some(AggregateFunction::Top { count, .. }) => ("top", count),
        Some(AggregateFunction::Bottom { count, .. }) => ("bottom", count),
        _ => return Ok(()),
    };
    if calls > 1 || !call.transforms.is_empty() {
        refuse!("selector function {name}() cannot be combined with other functions");
    }
    match limit {
        Some(limit) if count > limit => {
            refuse!(
                "limit ({count}) in {name} function can not be larger than the LIMIT ({limit}) in the select statement"
            )
        }
        _ => Ok(()),
    }
}
