//! Plans `IGNORING` in a call, which takes tags out of the call's grouping and drops the
//! statement's conditions on them.
//!
//! Invariant: a condition is dropped whole or kept whole. One that tests an ignored tag together
//! with anything else is refused, because its remainder would have no clear meaning.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    build::RowDemand,
    condition::WhereConjunct,
    expand::WildcardExpansion,
    grouping::is_pattern,
    refuse,
    scope::{NameRole, SelectScope},
};
use crate::{
    ast::{Cast, Expr, Select},
    error::Error,
    syntax::Name,
};

/// The tags after `IGNORING`. The set is empty for a call without that clause.
#[derive(Debug)]
pub(super) struct IgnoredTags(BTreeSet<String>);

impl IgnoredTags {
    pub(super) fn new<'t>(tags: impl Iterator<Item = &'t str>) -> Self {
        Self(tags.map(str::to_owned).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, tag: &str) -> bool {
        self.0.contains(tag)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the conditions of the statement that still hold for the call. `scope` is that of the
    /// statement.
    pub(super) fn kept_conditions<'a>(
        &self,
        expansion: &mut WildcardExpansion<'a>,
        scope: &SelectScope,
    ) -> Result<Vec<&'a Arc<WhereConjunct>>, Error> {
        let mut shared = BTreeSet::new();
        for name in self.iter() {
            if scope.is_shared(name, expansion)? {
                shared.insert(name);
            }
        }

        let is_field = |name: &str, cast: Option<Cast>| {
            let may_be_tag = cast.is_none() && shared.contains(name);
            !may_be_tag && matches!(scope.role(name, cast), NameRole::Field(_))
        };
        for name in &self.0 {
            if is_field(name, None) && !is_used_as_tag(name, expansion.select) {
                refuse!(
                    "IGNORING takes tags, but {} is a field; to test a field for some calls only, put the \
                     condition into those, as in sum(kwh WHERE kwh > 0)",
                    Name(name)
                );
            }
        }

        let is_ignored = |expr: &Expr| matches!(expr, Expr::Name { name, cast } if self.contains(name) && !is_field(name, *cast));
        let is_other = |expr: &Expr| matches!(expr, Expr::Name { .. }) && !is_ignored(expr);

        let mut kept = Vec::new();
        for conjunct in expansion.conditions {
            let Some(tag) = conjunct.expr.find(&is_ignored) else {
                kept.push(conjunct);
                continue;
            };
            if let Some(other) = conjunct.expr.find(&is_other) {
                refuse!(
                    "IGNORING cannot drop the condition {}, which joins {tag} with {other}. Test \
                     them in separate conditions with AND between them, or move the condition \
                     into the other calls, as in sum(kwh WHERE room = 'attic' OR kwh > 1)",
                    conjunct.expr
                );
            }
        }
        Ok(kept)
    }

    /// Takes the tags out of what a branch is asked for. The demand's conditions come from outer
    /// statements and select whole series, which the other calls decide on.
    pub(super) fn remove_from(&self, demand: &mut RowDemand<'_>) {
        if self.is_empty() {
            return;
        }

        let is_ignored =
            |expr: &Expr| matches!(expr, Expr::Name { name, .. } if self.contains(name));
        demand.dimensions.retain(|tag| !self.contains(tag));
        demand.conditions.retain(|conjunct| conjunct.expr.find(&is_ignored).is_none());
    }

    /// Returns the positions of the dimensions that the call keeps, or `None` if it has no
    /// `IGNORING`.
    pub(super) fn kept_dimensions(&self, dimensions: &[String]) -> Option<Vec<usize>> {
        let kept = (0..dimensions.len()).filter(|at| !self.contains(&dimensions[*at]));
        (!self.is_empty()).then(|| kept.collect())
    }
}

/// Whether a statement may group by a name, or tests it as a tag. A measurement can have a field
/// and a tag with the same name.
fn is_used_as_tag(tag: &str, select: &Select) -> bool {
    let groups =
        |expr: &Expr| is_pattern(expr) || matches!(expr, Expr::Name { name, .. } if name == tag);
    let tests =
        |expr: &Expr| matches!(expr, Expr::Name { name, cast: Some(Cast::Tag) } if name == tag);
    select.group_by.iter().any(groups)
        || select.condition.as_ref().is_some_and(|condition| condition.find(&tests).is_some())
}
