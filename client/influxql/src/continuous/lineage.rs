//! Data lineage: derives from the text of a query which measurements, series and fields a result is
//! computed from.
//!
//! Invariant: the analysis is conservative. It may report a dependency that does not exist, but
//! never misses one.

use quorate_protocol::{
    deletion::{MEASUREMENT_KEY, Predicate},
    map::ClusterMap,
    point::key::SeriesName,
    select::Matcher as Condition,
};

use super::{Place, find};
use crate::{
    ast::{Expr, Field, Fill, Input, Matcher, Operator, Select},
    plan::is_scalar,
};

/// Looks up the value of a tag, and returns `None` if it is not known. A tag that a series lacks
/// has the empty value.
type TagLookupFn<'a> = &'a dyn Fn(&[u8]) -> Option<&'a [u8]>;

/// One measurement in a `FROM` clause of the query or of a subquery.
#[derive(Debug)]
pub(super) struct LineageOrigin {
    pub(super) place: Place,
    pub(super) name: Matcher,
    /// The conditions of the statement that names the measurement, and of all enclosing statements.
    conditions: Vec<Expr>,
    /// The columns of the statement that names the measurement.
    columns: Vec<Field>,
    /// The `GROUP BY` of each statement, from the outermost to the one that names the measurement.
    groupings: Vec<Vec<Expr>>,
}

/// The measurements that a query reads, and the shape of its results.
#[derive(Debug)]
pub(super) struct QueryLineage {
    pub(super) origins: Vec<LineageOrigin>,
    columns: Vec<Field>,
    group_by: Vec<Expr>,
    has_subquery: bool,
    /// The number in `fill(0)` or the like.
    pub(super) filler: Option<f64>,
    /// Whether each result is written to a measurement with the name of its source, as with
    /// `INTO :MEASUREMENT`.
    keeps_names: bool,
}

impl QueryLineage {
    pub(super) fn of(select: &Select) -> Self {
        let mut origins = Vec::new();

        // Walk the subqueries. Each inherits the conditions and groupings of the statements around
        // it.
        let mut open = vec![(select, Vec::new(), Vec::new())];
        while let Some((select, mut conditions, mut groupings)) = open.pop() {
            conditions.extend(select.condition.clone());
            groupings.push(select.group_by.clone());
            for input in &select.from {
                match input {
                    Input::Subquery(inner) => {
                        open.push((inner, conditions.clone(), groupings.clone()))
                    }
                    Input::Measurement(measurement) => origins.push(LineageOrigin {
                        place: (
                            measurement.database.clone().unwrap_or_default(),
                            measurement.policy.clone().unwrap_or_default(),
                        ),
                        name: measurement.name.clone(),
                        conditions: conditions.clone(),
                        columns: select.fields.clone(),
                        groupings: groupings.clone(),
                    }),
                }
            }
        }

        Self {
            origins,
            columns: select.fields.clone(),
            group_by: select.group_by.clone(),
            has_subquery: select.from.iter().any(|input| matches!(input, Input::Subquery(_))),
            filler: match select.fill {
                Fill::Integer(number) => Some(number as f64),
                Fill::Float(number) => Some(number),
                _ => None,
            },
            keeps_names: select.into.as_ref().is_some_and(|target| target.measurement.is_none()),
        }
    }

    /// Whether two rows of one run may have the same series and time.
    pub(super) fn may_collide(&self) -> bool {
        let is_regex = |origin: &LineageOrigin| matches!(origin.name, Matcher::Regex(_));
        self.origins.len() > 1 || (!self.keeps_names && self.origins.iter().any(is_regex))
    }

    /// Whether two measurements give different fields of results if they share no field. A
    /// subquery may rename a field, and a filler takes the place of a missing one.
    pub(super) const fn keeps_fields_apart(&self) -> bool {
        !self.has_subquery && self.filler.is_none()
    }

    /// Whether two series with equal results also have that result together.
    pub(super) fn is_idempotent(&self) -> bool {
        const FUNCTIONS: [&str; 6] = ["min", "max", "first", "last", "mean", "median"];

        let is_listed = |column: &Field| match &column.expr {
            Expr::Call { name, .. } => FUNCTIONS.contains(&name.as_str()),
            _ => false,
        };
        !self.has_subquery && self.columns.iter().all(is_listed)
    }

    /// Whether a condition may test a stored field.
    pub(super) fn tests_fields(&self, map: &ClusterMap) -> bool {
        self.origins.iter().filter(|origin| !origin.conditions.is_empty()).any(|origin| {
            let Some((database, policy)) = find(map, &origin.place) else { return true };
            let all = map.schema(database, policy.id).measurements.iter();
            all.filter(|measurement| origin.name.matches(&String::from_utf8_lossy(&measurement.name))).any(|read| {
                let is_field = |expr: &Expr| matches!(expr, Expr::Name { name, .. } if read.field(name.as_bytes()).is_some());
                origin.conditions.iter().any(|condition| condition.find(&is_field).is_some())
            })
        })
    }

    /// Whether a result may have a field with this name.
    pub(super) fn may_write(&self, field: &str) -> bool {
        self.columns.iter().any(|column| may_be_named(column, field))
    }

    /// Whether a result of this query may have a field that the query `other` reads.
    pub(super) fn may_write_what(&self, other: &Self) -> bool {
        let is_written = |expr: &Expr| match expr {
            Expr::Name { name, .. } => self.may_write(name),
            _ => false,
        };
        other.origins.iter().any(|origin| {
            let columns = origin.columns.iter().map(|column| &column.expr);
            columns.clone().any(has_wildcard)
                || columns.chain(&origin.conditions).any(|expr| expr.find(&is_written).is_some())
        })
    }

    /// Returns the measurement of `origin` that a result comes from, or `None` if it may come from
    /// several.
    fn measurement<'a>(
        &self,
        origin: &'a LineageOrigin,
        result: &'a SeriesName,
    ) -> Option<&'a [u8]> {
        match &origin.name {
            _ if self.keeps_names => Some(&result.measurement),
            Matcher::Name(name) => Some(name.as_bytes()),
            Matcher::Regex(_) => None,
        }
    }

    /// The value that a tag has in every source of a result, if the query groups by it.
    fn tag<'a>(&self, result: &'a SeriesName, key: &[u8]) -> Option<&'a [u8]> {
        let is_grouped = self.group_by.iter().any(|dimension| match dimension {
            Expr::Name { name, .. } => name.as_bytes() == key,
            Expr::Regex(pattern) => pattern.is_match(&String::from_utf8_lossy(key)),
            other => matches!(other, Expr::Wildcard(_)),
        });
        // A subquery may have dropped a tag that its sources have.
        let absent = (!self.has_subquery).then_some(&b""[..]);
        result.tag(key).or(absent).filter(|_| is_grouped)
    }

    /// Whether a deletion in the policy of `origin` may have removed a series that is a source of
    /// `result`.
    pub(super) fn is_touched(
        &self,
        origin: &LineageOrigin,
        predicate: &Predicate,
        condition: &Condition,
        result: &SeriesName,
    ) -> bool {
        let name = predicate.measurement.as_deref().or_else(|| self.measurement(origin, result));
        let tags = |key: &[u8]| if key == MEASUREMENT_KEY { name } else { self.tag(result, key) };

        // The deletion is harmless if one of its conjuncts allows only measurements or tag values
        // that the query never reads.
        let operands = match condition {
            Condition::All(operands) => operands,
            other => std::slice::from_ref(other),
        };
        let is_unread = |operand: &Condition| match operand {
            Condition::TagIn(key, names) if key == MEASUREMENT_KEY => {
                !names.iter().any(|name| self.may_read(origin, name, result))
            }
            Condition::TagIn(key, values) => !values
                .iter()
                .any(|value| origin.admits(&|tag_key| (tag_key == key).then_some(&value[..]))),
            _ => false,
        };
        name.is_none_or(|name| self.may_read(origin, name, result))
            && evaluate_deletion(condition, &tags) != Some(false)
            && !operands.iter().any(is_unread)
    }

    /// Whether a field of `origin` is an input of the result field `result`.
    pub(super) fn is_input(&self, origin: &LineageOrigin, field: &[u8], result: &[u8]) -> bool {
        let [field, result] = [field, result].map(String::from_utf8_lossy);
        let names_it = |expr: &Expr| {
            expr.find(&|node| matches!(node, Expr::Name { name, .. } if *name == field)).is_some()
        };

        // A column without an aggregate comes from the point that the selector beside it chooses.
        let is_aggregate =
            |expr: &Expr| matches!(expr, Expr::Call { name, .. } if !is_scalar(name));
        let is_beside_selector = origin.columns.iter().any(|column| {
            may_be_named(column, &result) && column.expr.find(&is_aggregate).is_none()
        });
        let reads_all_columns = self.has_subquery || is_beside_selector;

        // A wildcard in a call names each result after its field, with a prefix.
        let expands_to_it = reads_all_columns || result.contains(&format!("_{field}"));
        let mut columns = origin
            .columns
            .iter()
            .filter(|column| reads_all_columns || may_be_named(column, &result));
        columns
            .any(|column| names_it(&column.expr) || (expands_to_it && has_wildcard(&column.expr)))
            || origin.conditions.iter().any(names_it)
    }

    /// Whether `origin` may read this measurement to compute `result`.
    fn may_read(&self, origin: &LineageOrigin, measurement: &[u8], result: &SeriesName) -> bool {
        (!self.keeps_names || measurement == result.measurement)
            && origin.name.matches(&String::from_utf8_lossy(measurement))
    }
}

impl LineageOrigin {
    /// Whether a column or a condition may read this field.
    pub(super) fn may_use(&self, field: &str) -> bool {
        let names_it = |expr: &Expr| matches!(expr, Expr::Name { name, .. } if name == field);
        let columns = self.columns.iter().map(|column| &column.expr);
        columns.clone().any(has_wildcard)
            || columns.chain(&self.conditions).any(|expr| expr.find(&names_it).is_some())
    }

    /// Whether the results have this tag of their source. A subquery inherits the tags that the
    /// statement around it names, but a wildcard finds only the tags that its subquery has kept.
    pub(super) fn keeps_tag(&self, key: &[u8]) -> bool {
        let key = String::from_utf8_lossy(key);
        let names_key = |expr: &Expr| matches!(expr, Expr::Name { name, .. } if *name == key);
        let passes_key = |expr: &Expr| match expr {
            Expr::Regex(pattern) => pattern.is_match(&key),
            other => matches!(other, Expr::Wildcard(_)),
        };
        for grouping in &self.groupings {
            if grouping.iter().any(names_key) {
                return true;
            }
            if !grouping.iter().any(passes_key) {
                return false;
            }
        }
        true
    }

    /// Whether a series with these tags may meet the conditions.
    pub(super) fn admits(&self, tags: TagLookupFn<'_>) -> bool {
        self.conditions.iter().all(|condition| may_hold(condition, tags))
    }
}

fn has_wildcard(expr: &Expr) -> bool {
    expr.find_in_values(&|node| matches!(node, Expr::Wildcard(_) | Expr::Regex(_))).is_some()
}

/// Whether a column may get this name. Wildcards and repeated names add a suffix.
fn may_be_named(column: &Field, name: &str) -> bool {
    let has_prefix = |own: &str| {
        name.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
    };
    match (&column.alias, &column.expr) {
        (None, Expr::Case(_)) => has_prefix("case"),
        (Some(own), _) | (None, Expr::Call { name: own, .. }) => has_prefix(own),
        _ => true,
    }
}

/// Whether a condition of the query may hold for a series. It is false only if a known tag rules
/// the series out.
fn may_hold(condition: &Expr, tags: TagLookupFn<'_>) -> bool {
    match condition {
        Expr::And(operands) => operands.iter().all(|operand| may_hold(operand, tags)),
        Expr::Or(operands) => operands.iter().any(|operand| may_hold(operand, tags)),
        Expr::Binary { op, left, right } => {
            let Expr::Name { name, .. } = &**left else { return true };
            let Some(value) = tags(name.as_bytes()).map(String::from_utf8_lossy) else {
                return true;
            };
            match (op, &**right) {
                (Operator::Equal, Expr::Text(text)) => value == *text,
                (Operator::NotEqual, Expr::Text(text)) => value != *text,
                (Operator::Matches, Expr::Regex(pattern)) => pattern.is_match(&value),
                (Operator::MatchesNot, Expr::Regex(pattern)) => !pattern.is_match(&value),
                _ => true,
            }
        }
        _ => true,
    }
}

/// Evaluates the condition of a deletion. Returns `None` if the outcome depends on an unknown tag
/// or on a field.
fn evaluate_deletion(condition: &Condition, tags: TagLookupFn<'_>) -> Option<bool> {
    // A single operand with the `decisive` verdict decides the whole list.
    let list = |operands: &[Condition], decisive: bool| {
        let verdicts: Vec<_> =
            operands.iter().map(|operand| evaluate_deletion(operand, tags)).collect();
        if verdicts.contains(&Some(decisive)) {
            return Some(decisive);
        }
        (!verdicts.contains(&None)).then_some(!decisive)
    };
    match condition {
        Condition::All(operands) => list(operands, false),
        Condition::Any(operands) => list(operands, true),
        Condition::Not(inner) => evaluate_deletion(inner, tags).map(|verdict| !verdict),
        Condition::TagIn(key, values) => {
            tags(key).map(|value| values.binary_search_by(|known| known[..].cmp(value)).is_ok())
        }
        Condition::TagMatches(key, pattern) => tags(key).map(|value| pattern.is_match(value)),
        Condition::TagsEqual(one, other) => Some(tags(one)? == tags(other)?),
        Condition::Field(..) | Condition::FieldMatches(..) | Condition::MeasurementIn(_) => None,
    }
}
