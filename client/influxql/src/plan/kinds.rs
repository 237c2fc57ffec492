//! Handles the fields that have different types in the measurements of a statement.
//!
//! The *shared* plan of a statement gives each name one type, in which other measurements are
//! rounded or have no values. Such a measurement is planned again in its own types. That plan takes
//! the sources and the names from the shared one, so its cost does not grow with their number.
//!
//! Invariants: only types differ between those plans. A name is a field or a tag in all of them, so
//! a condition on a field never turns into one on a missing tag. A function or an operator that
//! cannot take a measurement's own type reads the field as the shared plan does.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::schema::FieldType;

use super::{
    allowance::PlanningAllowance,
    call::PlannedCall,
    condition::WhereConjunct,
    grouping::GroupByWindows,
    lower::{is_scalar, lower},
    resolve::SelectPlan,
    scope::{NameRole, ResolvedVariable, RowOrigin, SelectScope, find},
};
use crate::{
    ast::{Cast, Expr, Field, Select},
    error::Error,
    operator::{ColumnExpression, is_number},
    syntax::{SyntaxTreeSize, additions::CaseBranch},
};

/// Which fields a measurement reads in their stored type, if other measurements have another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OwnTypes {
    /// Strings and booleans. All numbers have one type, so integers beside floats become floats.
    #[default]
    NonNumeric,
    /// All of them, because each measurement is stored in a target of its own.
    All,
}

impl OwnTypes {
    /// Returns the rule of a statement, or `None` if all its measurements are read in the same
    /// types. That is so if they go into one target, whose fields each have one type.
    pub(crate) fn of(select: &Select) -> Option<Self> {
        match &select.into {
            Some(target) => target.measurement.is_none().then_some(Self::All),
            None => (!select.is_continuous).then_some(Self::NonNumeric),
        }
    }
}

/// A measurement for which a statement or a subquery is planned again.
#[derive(Clone, Copy)]
pub(crate) struct Retyping<'a> {
    pub(crate) shared: &'a SelectPlan,
    pub(crate) measurement: &'a Bytes,
    pub(crate) types: OwnTypes,
}

/// The type of a name in one measurement, and its different type in the shared plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retyped {
    pub(super) own: FieldType,
    shared: FieldType,
}

impl SelectPlan {
    /// Whether this shared plan reads a field of the measurement in another type than `types` asks
    /// for.
    pub(crate) fn needs_retyping(&self, measurement: &Bytes, types: OwnTypes) -> bool {
        self.measurements().len() > 1
            && (!self.scope.retyped_names(measurement, types).is_empty()
                || self.subqueries().any(|inner| inner.needs_retyping(measurement, types)))
    }

    /// Finds a raw column that the measurement stores in another type. Returns the column and the
    /// stored type.
    pub(crate) fn converted_column(&self, measurement: &Bytes) -> Option<(&String, FieldType)> {
        if self.has_calls() {
            return None;
        }

        let columns: BTreeMap<_, _> = self.names.iter().zip(&self.outputs.roles).collect();
        let stored = self.scope.origins.iter().filter_map(|origin| match origin {
            RowOrigin::Stored(_, measurements) => find(measurements, measurement),
            RowOrigin::Subquery(_) => None,
        });
        stored.flat_map(|stored| &stored.fields).find_map(|field| {
            let name = String::from_utf8_lossy(&field.name).into_owned();
            let (name, role) = columns.get_key_value(&name)?;
            let differs = matches!(role, NameRole::Field(kind) if *kind != field.kind);
            differs.then_some((*name, field.kind))
        })
    }

    /// Whether the statement or one of its subqueries computes aggregates, selectors or
    /// transformations.
    pub(crate) fn has_calls(&self) -> bool {
        !self.outputs.calls.is_empty() || self.subqueries().any(Self::has_calls)
    }

    /// The names of the columns that have floats.
    pub(crate) fn float_columns(&self) -> impl Iterator<Item = &String> {
        let columns = self.names.iter().zip(&self.outputs.roles);
        columns
            .filter(|(_, role)| **role == NameRole::Field(FieldType::Float))
            .map(|(name, _)| name)
    }

    /// The type of a column of numbers or booleans. Any string in such a column is a tag's value.
    pub(crate) fn non_text_kind(&self, column: usize) -> Option<FieldType> {
        self.outputs.roles.get(column)?.kind().filter(|kind| *kind != FieldType::String)
    }
}

impl SelectScope {
    /// Finds the fields and the columns of subqueries whose type in a measurement is not the one
    /// that this scope gives them.
    pub(super) fn retyped_names(
        &self,
        measurement: &Bytes,
        types: OwnTypes,
    ) -> BTreeMap<String, Retyped> {
        let mut names: Vec<(Cow<'_, str>, FieldType)> = Vec::new();
        for origin in &self.origins {
            match origin {
                RowOrigin::Stored(_, measurements) => {
                    let Some(stored) = find(measurements, measurement) else { continue };
                    for field in &stored.fields {
                        names.push((String::from_utf8_lossy(&field.name), field.kind));
                    }
                }
                RowOrigin::Subquery(inner) if inner.measurements().contains(measurement) => {
                    for (name, role) in inner.names.iter().zip(&inner.outputs.roles) {
                        if let NameRole::Field(kind) = role {
                            names.push((Cow::Borrowed(name), *kind));
                        }
                    }
                }
                RowOrigin::Subquery(_) => {}
            }
        }

        // Sources that have the same measurement give one series, which has the preferred type.
        names.sort();
        names.dedup_by(|(later, _), (earlier, _)| later == earlier);
        names.retain(|(_, own)| types == OwnTypes::All || !is_number(*own));

        let retyped = names.into_iter().filter_map(|(name, own)| match self.column(&name)? {
            NameRole::Field(shared) if shared != own => {
                Some((name.into_owned(), Retyped { own, shared }))
            }
            _ => None,
        });
        retyped.collect()
    }

    /// Whether a variable was cast to a type in which the measurement's strings or booleans have no
    /// values.
    pub(super) fn skips_own_type(&self, variable: &ResolvedVariable) -> bool {
        let NameRole::Field(kind) = variable.role else { return false };
        let retyped = self.retyped.get(&variable.name);
        retyped.is_some_and(|retyped| retyped.own != kind && !is_number(retyped.own))
    }

    /// Makes the selected expressions valid for a measurement's own types. `has_one_call` says
    /// whether they share a single call.
    pub(super) fn fit_columns(
        &self,
        fields: &mut [Field],
        has_one_call: bool,
        windows: Option<GroupByWindows>,
        allowance: &PlanningAllowance,
    ) -> Result<(), Error> {
        let is_call = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if !is_scalar(name));
        let mut columns = fields.iter().map(|field| &field.expr).filter(|_| has_one_call);
        let sole_call = columns
            .find_map(|column| column.find(&is_call).filter(|_| self.accepts(column, windows)))
            .cloned();

        for Field { expr, .. } in fields {
            match &sole_call {
                // A selector keeps the time of its point only while it is the sole call. So a
                // column that cannot use its value becomes null, instead of a second call.
                Some(call) if expr.find(&is_call).is_some() && !self.accepts(expr, windows) => {
                    let never = Some(Expr::Boolean(false));
                    *expr = Expr::Case(vec![CaseBranch { condition: never, value: call.clone() }]);
                }
                _ => self.fit(expr, windows, allowance)?,
            }
        }
        Ok(())
    }

    /// Makes a condition valid for a measurement's own types.
    pub(super) fn fit_condition(
        &self,
        conjunct: &Arc<WhereConjunct>,
        allowance: &PlanningAllowance,
    ) -> Result<Arc<WhereConjunct>, Error> {
        if self.accepts(&conjunct.expr, None) {
            return Ok(Arc::clone(conjunct));
        }

        allowance.hold(WhereConjunct::most_bytes(&conjunct.expr))?;
        let mut expr = conjunct.expr.clone();
        self.fit(&mut expr, None, allowance)?;
        WhereConjunct::new(expr)
    }

    /// Casts names back to their shared types, in the smallest parts of an expression that cannot
    /// take their own.
    fn fit(
        &self,
        expr: &mut Expr,
        windows: Option<GroupByWindows>,
        allowance: &PlanningAllowance,
    ) -> Result<(), Error> {
        if self.accepts(expr, windows) {
            return Ok(());
        }

        allowance.spend(SyntaxTreeSize::of_expr(expr).tree / 128)?;
        for operand in operands(expr) {
            self.fit(operand, windows, allowance)?;
        }
        if !self.accepts(expr, windows) {
            self.cast_to_shared(expr);
        }
        Ok(())
    }

    /// Whether all functions and operators of an expression take the types that they get.
    fn accepts(&self, expr: &Expr, windows: Option<GroupByWindows>) -> bool {
        let is_retyped = |part: &Expr| matches!(part, Expr::Name { name, .. } if self.retyped.contains_key(name));
        if expr.find(&is_retyped).is_none() {
            return true;
        }

        let mut kinds = Vec::new();
        let lowered = lower(expr, &mut |leaf| {
            kinds.push(match leaf {
                Expr::Name { name, cast } => self.role(name, *cast).kind(),
                _ if leaf.is_date_part() => Some(FieldType::Integer),
                Expr::Call { name, arguments } => {
                    PlannedCall::new(name, arguments, self, windows)?.role().kind()
                }
                _ => None,
            });
            Ok(ColumnExpression::Column(kinds.len() - 1))
        });
        lowered.is_ok_and(|lowered| lowered.kind(&kinds).is_ok())
    }

    fn cast_to_shared(&self, expr: &mut Expr) {
        if let Expr::Name { name, cast } = expr
            && matches!(cast, None | Some(Cast::Field))
            && let Some(retyped) = self.retyped.get(name)
        {
            *cast = Some(match retyped.shared {
                FieldType::Float => Cast::Float,
                FieldType::Integer => Cast::Integer,
                FieldType::Unsigned => Cast::Unsigned,
                FieldType::Boolean => Cast::Boolean,
                FieldType::String => Cast::String,
            });
        }
        for operand in operands(expr) {
            self.cast_to_shared(operand);
        }
    }
}

/// The expressions directly inside an expression. The `WHERE` of a call is left out, because its
/// text identifies the call's rows, and it is resolved by itself.
fn operands(expr: &mut Expr) -> Vec<&mut Expr> {
    match expr {
        Expr::Binary { left, right, .. } => vec![&mut **left, &mut **right],
        Expr::Call { arguments: parts, .. } | Expr::And(parts) | Expr::Or(parts) => {
            parts.iter_mut().collect()
        }
        Expr::Case(branches) => branches
            .iter_mut()
            .flat_map(|branch| branch.condition.iter_mut().chain([&mut branch.value]))
            .collect(),
        _ => Vec::new(),
    }
}
