//! Collects the lookups that the planner needs from the shards to expand patterns and wildcards.
//!
//! The planner records each lookup, and continues as if the answer were empty. The caller performs
//! the pending lookups and plans again.
//!
//! Invariant: an answer never changes, so all plans of one statement see the same names.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_client::Query;
use quorate_protocol::map::Measurement;

use super::allowance::NAME_BYTES;
use crate::{
    ast::Pattern,
    error::Error,
    limits::{Budget, Held},
};

/// The names that a lookup asks for.
#[derive(Debug, PartialEq)]
pub(crate) enum LookupKind {
    /// The measurements that match. Those that no shard of the query holds may be left out.
    Measurements(Pattern),
    /// The tag keys that these measurements have in the shards of the query.
    TagKeys(Arc<[Arc<Measurement>]>),
    /// The fields of this measurement of which the query selects a value.
    Fields(Bytes),
}

/// One lookup. It is *open* until the shards have answered it, and `found` then has the result.
#[derive(Debug)]
pub(crate) struct PlannerLookup {
    pub(crate) query: Query,
    pub(crate) wanted: LookupKind,
    pub(crate) is_open: bool,
    pub(crate) found: FoundNames,
}

/// The unescaped names that a lookup has found. Their memory is charged to the query's budget.
#[derive(Debug)]
pub(crate) struct FoundNames {
    names: BTreeSet<Bytes>,
    held: Held,
}

impl FoundNames {
    pub(crate) async fn add(&mut self, name: &[u8]) -> Result<(), Error> {
        if !self.names.contains(name) {
            self.held.reserve(self.held.bytes() + NAME_BYTES + name.len()).await?;
            self.names.insert(Bytes::copy_from_slice(name));
        }
        Ok(())
    }
}

/// The lookups of one statement.
#[derive(Debug, Default)]
pub(crate) struct PlannerLookups(Vec<PlannerLookup>);

impl PlannerLookups {
    /// Returns the lookups that have no result yet.
    pub(crate) fn open(&mut self) -> Vec<&mut PlannerLookup> {
        self.0.iter_mut().filter(|lookup| lookup.is_open).collect()
    }

    /// Whether the statement may have left out measurements that its patterns match.
    pub(crate) fn narrows_sources(&self) -> bool {
        self.0.iter().any(|lookup| matches!(lookup.wanted, LookupKind::Measurements(_)))
    }

    /// Returns the result of a lookup, and records the lookup if it is new. The result is empty
    /// while the lookup is open.
    pub(super) fn ask(
        &mut self,
        query: Query,
        wanted: LookupKind,
        budget: &Budget,
    ) -> Result<&BTreeSet<Bytes>, Error> {
        let is_same = |lookup: &PlannerLookup| {
            let known = &lookup.query;
            (known.from, known.to, &lookup.wanted) == (query.from, query.to, &wanted)
                && (&known.database, &known.policy, &known.condition)
                    == (&query.database, &query.policy, &query.condition)
        };
        let at = self.0.iter().position(is_same).unwrap_or(self.0.len());
        if at == self.0.len() {
            let count = if let LookupKind::TagKeys(names) = &wanted { names.len() } else { 0 };
            let mut found = FoundNames { names: BTreeSet::new(), held: budget.hold() };
            found.held.set(2 * size_of::<PlannerLookup>() + count * NAME_BYTES)?;
            self.0.push(PlannerLookup { query, wanted, is_open: true, found });
        }
        Ok(&self.0[at].found.names)
    }
}
