//! Expands the patterns and wildcards of one `SELECT` into measurements, fields and tag keys.
//!
//! The cluster map has every name of a policy, however long ago it was written. If it has many
//! candidates, the planner asks the shards in the statement's time range, so that names from other
//! times cost nothing. For a few candidates, that request is not worth making.
//!
//! Invariant: a name is left out only if the statement would read no value for it.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_client::Query;
use quorate_protocol::{map::Measurement, schema::FieldType};

use super::{
    PlanContext,
    allowance::{PlanningAllowance, SOURCE_COST},
    condition::{PushdownSplit, WhereConjunct},
    grouping::is_pattern,
    input::NAME,
    lookups::{LookupKind, PlannerLookups},
    scope::{NameRole, find},
};
use crate::{
    annotations::is_sample_bits,
    ast::{Cast, Expr, Field, Fill, Matcher, Select},
    error::Error,
};

/// Once this many measurements match, the shards are asked which of them they hold.
const MANY_MEASUREMENTS: usize = 16;
/// Above this number of fields, finding the fields that have values costs less than a column for
/// each.
const MANY_FIELDS: usize = 1_024;
/// The maximum size of the condition in a request that looks up such fields.
const CONDITION_BYTES: usize = 4 << 10;

/// Expands the patterns and wildcards of one `SELECT` or subquery.
pub(super) struct WildcardExpansion<'a> {
    pub(super) select: &'a Select,
    pub(super) conditions: &'a [Arc<WhereConjunct>],
    pub(super) is_subquery: bool,
    /// Whether the outermost statement has `INTO`, and is no run of a continuous query.
    pub(super) is_copy: bool,
    /// The times that the statement reads, including the windows that its functions look back at.
    pub(super) reach: &'a Range<i64>,
    pub(super) setting: PlanContext<'a>,
    pub(super) allowance: &'a PlanningAllowance,
    pub(super) lookups: &'a mut PlannerLookups,
}

impl WildcardExpansion<'_> {
    /// Whether the statement is meant to store something for each field.
    pub(super) fn copies_fields(&self) -> bool {
        let has_wildcard = |field: &Field| field.expr.find_in_values(&is_wildcard).is_some();
        self.is_copy && self.select.fields.iter().any(has_wildcard)
    }

    /// Whether the statement is meant to store each tag.
    pub(super) fn copies_tags(&self) -> bool {
        let selected = self.select.fields.iter().map(|field| &field.expr);
        self.is_copy && selected.chain(&self.select.group_by).any(is_wildcard)
    }

    /// Returns the measurements that a source matches. `all` has the measurements of the policy
    /// that `base_query` names.
    pub(super) fn measurements(
        &mut self,
        base_query: &Query,
        all: &[Arc<Measurement>],
        name: &Matcher,
    ) -> Result<Vec<Arc<Measurement>>, Error> {
        let pattern = match name {
            Matcher::Name(name) => return Ok(Vec::from_iter(find(all, name.as_bytes()).cloned())),
            Matcher::Regex(pattern) => pattern,
        };
        // A pattern such as `/^(a|b)$/` is only a list of names, which can be looked up directly.
        if let Some(list) = pattern.list().filter(|list| list.len() < all.len()) {
            self.allowance.spend(list.len())?;
            return Ok(list.values().filter_map(|name| find(all, &name).cloned()).collect());
        }

        let mut matching = Vec::new();
        for measurement in pattern.candidates(all) {
            if self.allowance.matches(pattern, &measurement.name)? {
                matching.push(Arc::clone(measurement));
            }
            if matching.len() == MANY_MEASUREMENTS && self.has_range() {
                let held =
                    self.ask(base_query.clone(), LookupKind::Measurements(pattern.clone()))?;
                return Ok(held.iter().filter_map(|name| find(all, name).cloned()).collect());
            }
        }
        Ok(matching)
    }

    /// Returns the fields of a measurement that wildcards expand to, or `None` if they expand to
    /// all its fields.
    pub(super) fn fields(
        &mut self,
        base_query: &Query,
        measurement: &Measurement,
    ) -> Result<Option<&BTreeSet<Bytes>>, Error> {
        // Skip the lookup if a limit or an outer statement may read far less than the range, or if
        // `fill()` has a number, which fills empty columns too.
        let Select { rows, series, fill, .. } = self.select;
        let is_partial = self.is_subquery || rows.limit.or(series.limit).is_some();
        if measurement.fields.len() <= MANY_FIELDS
            || is_partial
            || matches!(fill, Fill::Integer(_) | Fill::Float(_))
            || !self.has_range()
            || self.wildcard_columns(measurement)? <= MANY_FIELDS
        {
            return Ok(None);
        }

        // Only conditions on tags narrow the lookup.
        let role = |name: &str, cast: Option<Cast>| {
            let is_tag = matches!(cast, None | Some(Cast::Tag)) && name != NAME;
            (is_tag && measurement.field(name.as_bytes()).is_none()).then_some(NameRole::Tag)
        };

        let bytes: usize = self.conditions.iter().map(|conjunct| conjunct.pushed_bytes).sum();
        self.allowance.spend(SOURCE_COST + bytes / 128)?;
        self.allowance.hold(bytes.min(8 * CONDITION_BYTES))?;
        let condition = PushdownSplit::new(self.conditions, CONDITION_BYTES, &role).pushed;
        let select = self.select;
        let allowance = self.allowance;
        let wanted = LookupKind::Fields(measurement.name.clone());
        let names = self.ask(Query { condition, ..base_query.clone() }, wanted)?;

        let has_windows = select.calendar.is_some()
            || select.group_by.iter().any(|dimension| matches!(dimension, Expr::Call { .. }));
        // Without windows, a selector that is the only column has the time of its point. So a call
        // on a pattern must not shrink to a single column.
        let calls = select.fields.iter().filter(|field| !has_windows && !is_pattern(&field.expr));
        for pattern in calls.filter_map(|call| call.expr.find_in_values(&is_pattern)) {
            let mut numbers = 0;
            for field in names.iter().filter_map(|name| measurement.field(name)) {
                let is_matched = match pattern {
                    Expr::Regex(pattern) => allowance.matches(pattern, &field.name)?,
                    _ => true,
                };
                let is_number = !matches!(field.kind, FieldType::String | FieldType::Boolean)
                    && !is_sample_bits(&field.name, field.kind);
                numbers += usize::from(is_matched && is_number);
            }
            if numbers < 2 {
                return Ok(None);
            }
        }

        Ok(Some(names))
    }

    /// The tag keys of some measurements.
    pub(super) fn tag_keys(
        &mut self,
        base_query: &Query,
        measurements: &Arc<[Arc<Measurement>]>,
    ) -> Result<&BTreeSet<Bytes>, Error> {
        self.ask(base_query.clone(), LookupKind::TagKeys(Arc::clone(measurements)))
    }

    /// Returns how many columns the wildcards and patterns of the select list expand to in a
    /// measurement.
    fn wildcard_columns(&self, measurement: &Measurement) -> Result<usize, Error> {
        let mut count = 0;
        for field in &self.select.fields {
            match field.expr.find_in_values(&is_pattern) {
                None | Some(Expr::Wildcard(Some(Cast::Tag))) => {}
                Some(Expr::Regex(pattern)) => {
                    for known in &measurement.fields {
                        count += usize::from(self.allowance.matches(pattern, &known.name)?);
                    }
                }
                Some(_) => return Ok(measurement.fields.len()),
            }
        }
        Ok(count)
    }

    /// Whether the statement reads a time range that is not empty and does not cover the whole
    /// past.
    fn has_range(&self) -> bool {
        !self.reach.is_empty() && (self.reach.start > i64::MIN || self.reach.end < self.setting.now)
    }

    /// Looks names up in the shards of the statement's time range. The result is empty until the
    /// lookup has been answered.
    fn ask(&mut self, query: Query, wanted: LookupKind) -> Result<&BTreeSet<Bytes>, Error> {
        let query = Query { from: self.reach.start, to: self.reach.end, ..query };
        self.lookups.ask(query, wanted, self.setting.budget)
    }
}

const fn is_wildcard(expr: &Expr) -> bool {
    matches!(expr, Expr::Wildcard(_))
}
