//! Determines the columns of an answer: expands wildcards, and gives each column a name.
//!
//! Invariant: the names and their order are the same as in InfluxDB, because dashboards and outer
//! queries refer to them.

use std::collections::HashMap;

use quorate_protocol::schema::FieldType;

use super::{
    allowance::{NAME_BYTES, PlanningAllowance},
    grouping::is_pattern,
    kinds::OwnTypes,
    lower::check_choices,
    refuse,
    scope::{NameRole, SelectScope},
};
use crate::{
    annotations::{SAMPLE_BITS, is_annotation},
    ast::{Cast, Expr, Field},
    error::Error,
    syntax::SyntaxTreeSize,
};

/// The most columns of a statement. Wildcards in nested subqueries could otherwise multiply without
/// bound. The limit leaves room for all fields of a measurement, and for its tags.
const MAX_COLUMNS: usize = 20_000;

/// The select list, with wildcards expanded and without `time`.
#[derive(Default)]
pub(super) struct ExpandedColumns {
    pub(super) fields: Vec<Field>,
    /// The alias of `time`.
    pub(super) time: Option<String>,
    /// The positions of the columns that `top(field, key, ..., n)` and `bottom` add for their keys.
    pub(super) keys: Vec<usize>,
}

impl ExpandedColumns {
    /// Expands the select list. `is_grouped` says which tags a wildcard leaves out, because
    /// `GROUP BY` has them. With `are_exact`, a stored field of a wildcard never falls back to a
    /// tag.
    pub(super) fn new(
        fields: &[Field],
        scope: &SelectScope,
        is_grouped: impl Fn(&str) -> bool,
        are_exact: bool,
        allowance: &PlanningAllowance,
    ) -> Result<Self, Error> {
        if fields.iter().all(|field| is_time_column(&field.expr)) {
            refuse!("at least 1 non-time field must be queried");
        }
        let mut columns = Self::default();
        for field in fields {
            check_choices(&field.expr)?;
            match (&field.expr, pattern_argument(&field.expr)) {
                (expr, _) if is_time_column(expr) => columns.time.clone_from(&field.alias),
                (pattern, _) if is_pattern(pattern) => {
                    columns.add_names(pattern, scope, &is_grouped, are_exact, allowance)?;
                }
                (_, Some((function, pattern))) => {
                    columns.add_calls(field, function, pattern, scope, allowance)?
                }
                _ => columns.add(field, allowance)?,
            }
        }
        Ok(columns)
    }

    /// The name of each column. A name that is taken gets a number, unless it is an alias.
    pub(super) fn names(&self) -> Vec<String> {
        let aliases = self.fields.iter().filter_map(|field| field.alias.clone());
        let mut taken: HashMap<String, usize> = aliases.map(|alias| (alias, 1)).collect();
        let mut unique = |base: String| {
            let mut name = base.clone();
            while taken.contains_key(&name) {
                let number = taken.entry(base.clone()).or_insert(1);
                name = format!("{base}_{number}");
                *number += 1;
            }
            taken.insert(name.clone(), 1);
            name
        };
        let name =
            |field: &Field| field.alias.clone().unwrap_or_else(|| unique(name_of(&field.expr)));
        self.fields.iter().map(name).collect()
    }

    /// Adds a column, and one more for each key of `top` or `bottom`.
    fn add(&mut self, field: &Field, allowance: &PlanningAllowance) -> Result<(), Error> {
        self.push(field.clone(), allowance)?;
        if let Expr::Call { name, arguments } = &field.expr
            && let ("top" | "bottom", [_, keys @ .., _]) = (name.as_str(), arguments.as_slice())
        {
            for key in keys {
                self.keys.push(self.fields.len());
                self.push(Field { expr: key.clone(), alias: None }, allowance)?;
            }
        }
        Ok(())
    }

    /// Adds a column, and charges the memory of its name and of all the forms that planning gives
    /// its expression.
    fn push(&mut self, field: Field, allowance: &PlanningAllowance) -> Result<(), Error> {
        if self.fields.len() == MAX_COLUMNS {
            refuse!(
                "a statement can select at most {MAX_COLUMNS} columns; name the fields that you need"
            );
        }
        let bytes =
            SyntaxTreeSize::of_expr(&field.expr).tree + field.alias.as_ref().map_or(0, String::len);
        allowance.spend(bytes / 64)?;
        allowance.hold(2 * NAME_BYTES + 4 * bytes)?;
        self.fields.push(field);
        Ok(())
    }

    /// Adds the fields and tags that match, ordered by name together.
    fn add_names(
        &mut self,
        pattern: &Expr,
        scope: &SelectScope,
        is_grouped: &impl Fn(&str) -> bool,
        are_exact: bool,
        allowance: &PlanningAllowance,
    ) -> Result<(), Error> {
        allowance.spend((scope.columns.len() + scope.tags.len()) / 4)?;
        let fields = scope.columns.iter().map(|(name, role)| (name, *role));
        let tags = scope.tags.iter().filter(|tag| !is_grouped(tag)).map(|tag| (tag, NameRole::Tag));
        let mut names = Vec::new();
        for (name, role) in fields.chain(tags) {
            if matches(pattern, name, role, allowance)? {
                names.push((name, role));
            }
        }
        names.sort_unstable();

        // The column of a subquery is passed on with any values that it has taken from a tag.
        let are_columns = scope.has_only_subqueries();
        names.into_iter().try_for_each(|(name, role)| {
            let cast = match (role, pattern) {
                (NameRole::Tag, _) => Some(Cast::Tag),
                (_, Expr::Wildcard(None) | Expr::Regex(_))
                    if are_columns || (!are_exact && scope.tags.contains(name)) =>
                {
                    None
                }
                _ => Some(Cast::Field),
            };
            self.push(
                Field { expr: Expr::Name { name: name.clone(), cast }, alias: None },
                allowance,
            )
        })
    }

    /// Adds one call for each field that matches and has a type that the innermost function
    /// accepts. Annotations get no call, because a single one would change the columns, the times
    /// or the values of every such statement.
    fn add_calls(
        &mut self,
        call: &Field,
        function: &str,
        pattern: &Expr,
        scope: &SelectScope,
        allowance: &PlanningAllowance,
    ) -> Result<(), Error> {
        let takes = |kind| match function {
            "count" | "first" | "last" | "elapsed" | "mode" | "sample" => true,
            "min" | "max" => kind != FieldType::String,
            _ => !matches!(kind, FieldType::String | FieldType::Boolean),
        };
        let is_hidden = |name: &str, kind| {
            is_annotation(name.as_bytes(), kind)
                && (name != SAMPLE_BITS || scope.may_have_sample_bits())
        };
        allowance.spend(scope.columns.len() / 4)?;
        let prefix = call.alias.clone().unwrap_or_else(|| name_of(&call.expr));
        for (name, shared) in scope.columns.iter() {
            // All series of an answer have the same columns, whereas each target has its own.
            let retyped = scope.retyped.get(name).filter(|_| scope.types == OwnTypes::All);
            let role = retyped.map_or(*shared, |retyped| NameRole::Field(retyped.own));
            if matches!(role, NameRole::Field(kind) if takes(kind) && !is_hidden(name, kind))
                && matches(pattern, name, role, allowance)?
            {
                let expr = with_argument(&call.expr, name);
                self.push(Field { expr, alias: Some(format!("{prefix}_{name}")) }, allowance)?;
            }
        }
        Ok(())
    }
}

/// Whether the list has a wildcard or a regular expression that can stand for tags.
pub(super) fn selects_tags(fields: &[Field]) -> bool {
    fields
        .iter()
        .any(|field| is_pattern(&field.expr) && field.expr != Expr::Wildcard(Some(Cast::Field)))
}

fn is_time_column(expr: &Expr) -> bool {
    matches!(expr, Expr::Name { name, .. } if name == "time")
}

fn matches(
    pattern: &Expr,
    name: &str,
    role: NameRole,
    allowance: &PlanningAllowance,
) -> Result<bool, Error> {
    Ok(match pattern {
        Expr::Regex(regex) => allowance.matches(regex, name.as_bytes())?,
        Expr::Wildcard(Some(Cast::Tag)) => role == NameRole::Tag,
        Expr::Wildcard(Some(_)) => role != NameRole::Tag,
        _ => true,
    })
}

/// Returns the innermost function of nested calls and its first argument, if that argument is a
/// pattern and the function accepts patterns.
fn pattern_argument(expr: &Expr) -> Option<(&str, &Expr)> {
    let Expr::Call { name, arguments } = expr else { return None };
    match arguments.first()? {
        _ if matches!(name.as_str(), "distinct" | "top" | "bottom") => None,
        pattern if is_pattern(pattern) => Some((name, pattern)),
        inner => pattern_argument(inner),
    }
}

/// Returns the nested calls with `field` as their innermost first argument.
fn with_argument(expr: &Expr, field: &str) -> Expr {
    let Expr::Call { name, arguments } = expr else {
        return Expr::Name { name: field.to_owned(), cast: None };
    };
    let first = arguments.first().map(|first| with_argument(first, field));
    let arguments = first.into_iter().chain(arguments.iter().skip(1).cloned()).collect();
    Expr::Call { name: name.clone(), arguments }
}

/// Returns the default column name of an expression. Arithmetic is named after its operands, as in
/// `mean_sum`.
fn name_of(expr: &Expr) -> String {
    match expr {
        Expr::Case(_) => "case".to_owned(),
        Expr::Name { name, .. } | Expr::Call { name, .. } => name.clone(),
        _ => expr
            .children()
            .map(name_of)
            .filter(|name| !name.is_empty())
            .collect::<Vec<_>>()
            .join("_"),
    }
}
