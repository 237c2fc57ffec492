//! The state machine's commands for the garbage collection of field names: they mark the fields
//! that seem to have no values, and later sweep them from the map. [`Forgetting`] has the rule.
//!
//! Invariants: a field is removed only if its mark has lasted for the whole round. Unlike a drop,
//! this retires no field id, so a late value with that id is still accepted.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{
    change::Outcome,
    id::{MetaIndex, PolicyId},
    map::{ClusterMap, Database, ForgetStep, Forgetting},
    restore::Unfinished,
};

use super::schemas;

pub(super) fn apply(map: &mut ClusterMap, index: MetaIndex, step: &ForgetStep) -> Outcome {
    let state: &mut Forgetting = Arc::make_mut(&mut map.forgetting);
    match step {
        ForgetStep::Mark { policy, fields } => {
            state.round = index;
            state.policy = *policy;
            state.marked = fields.clone();
            state.marked.sort_unstable();
        }
        ForgetStep::Keep { fields } => {
            let kept: BTreeSet<_> = fields.iter().copied().collect();
            state.marked.retain(|field| !kept.contains(field));
        }
        ForgetStep::Finish { round, fields } if *round == state.round => {
            let policy = state.policy;
            let marked = std::mem::take(&mut state.marked);
            let unused = fields.iter().copied().filter(|field| marked.binary_search(field).is_ok());
            let unused: BTreeSet<_> = unused.collect();
            if let Some(database) = may_forget(map, policy).map(|database| database.id)
                && !unused.is_empty()
            {
                schemas::drop_fields(map, database, Some(policy), &unused);
                Arc::make_mut(&mut map.forgetting).forgot_at = index;
            }
        }

        // The step belongs to a round that is not the current one.
        ForgetStep::Finish { .. } => {}
    }
    Outcome::Done
}

/// The database of a policy, if a search of the policy's shards shows which fields it needs. That
/// is not so while a restore or a lost disk may bring more values, or while policies share their
/// list.
pub fn may_forget(map: &ClusterMap, policy: PolicyId) -> Option<&Database> {
    let database: &Database =
        map.databases.iter().find(|database| database.policy(policy).is_some())?;
    let mut shards = database.policy(policy)?.groups.iter().flat_map(|group| &group.shards);
    let is_known = Unfinished::of(database).is_none()
        && schemas::check_separate(map, database).is_ok()
        && shards.all(|shard| map.not_whole_of(shard.id).is_none());
    is_known.then_some(database)
}
