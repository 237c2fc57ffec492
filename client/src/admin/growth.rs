//! Administers growing shard groups. A retention policy with little data can give its new groups
//! longer time ranges, so that it needs fewer shards. This module turns that on, and reports which
//! policies do it. It also creates such groups in advance for a bulk load whose time range is
//! known.
//!
//! Invariant: a load also works if no groups were created in advance. Its writes then create groups
//! of the ordinary length.

use std::{collections::BTreeMap, time::Duration};

use quorate_protocol::{
    boxed,
    change::{Change, MAX_NEW_GROUPS},
    growth::{GrownGroup, History},
    id::PolicyId,
    map::Policy,
};

use super::{Admin, definitions::Definitions};

/// The timeout for asking the nodes which policies let their shard groups grow to longer time
/// ranges.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[doc(hidden)]
impl Admin<'_> {
    /// Returns the policies that have ever let their shard groups grow to longer time ranges, each
    /// with whether it still does. The result is empty if no node answers in time.
    #[boxed]
    pub async fn growth(self) -> BTreeMap<PolicyId, bool> {
        let mut known = Definitions::default();
        if let Err(error) = self.update_definitions(&mut known, REQUEST_TIMEOUT).await {
            tracing::debug!(%error, "cannot determine which retention policies have a growing shard duration");
        }
        let map = self.core.topology.map();
        let of = |policy: &Policy| {
            Some((
                policy.id,
                known.list.iter().find_map(|definition| definition.growth_of(policy))?,
            ))
        };
        map.policies().filter_map(of).collect()
    }

    /// Creates the shard groups for a bulk load in advance, in a policy that
    /// [lets its groups grow](Self::growth) to longer time ranges. `history` counts the load's
    /// values per week, which decides the lengths of the groups.
    #[boxed]
    pub async fn create_groups_for(self, policy: PolicyId, history: &History, now: i64) {
        let map = self.core.topology.map();
        let known = map.policies().find(|known| known.id == policy);
        let planned = known.map(|known| history.plan(known, now)).unwrap_or_default();
        self.create_grown_groups(policy, &planned).await;
    }

    /// Creates these groups in a policy that lets its groups grow.
    #[boxed]
    pub async fn create_grown_groups(self, policy: PolicyId, planned: &[GrownGroup]) {
        for groups in planned.chunks(MAX_NEW_GROUPS) {
            let change = Change::CreateGrownGroups { policy, groups: groups.to_vec() };
            if let Err(error) = self.change_metadata(change).await {
                tracing::debug!(%error, "cannot create the shard groups of a load in advance");
                return;
            }
        }
    }
}
