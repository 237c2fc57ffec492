//! Counts the shards of this node that have fewer copies than their policy wants.
//!
//! Invariant: every owner in the map counts, even if it is down, because such a node comes back. An
//! owner that has left does not count.

use quorate_protocol::{map::ShardPlace, message::Notice, shell};

use crate::{notice::notice, service::NodeServices};

impl NodeServices {
    /// The number of this node's shards that have too few copies.
    pub(crate) fn under_replicated_shards(&self) -> usize {
        let map = &self.cx.routing.current().map;
        map.shards().filter(|place| self.is_under_replicated(place)).count()
    }

    fn is_under_replicated(&self, place: &ShardPlace<'_>) -> bool {
        place.policy.missing_copies(place.shard) > 0 && place.shard.owners.contains(&self.cx.node)
    }

    /// Reports missing copies. A node that has always been alone gets no notice, because it can
    /// have only one copy.
    pub(crate) fn copies_notice(&self) -> Option<Notice> {
        let map = &self.cx.routing.current().map;
        let mut lacking = map.shards().filter(|place| self.is_under_replicated(place));
        let first = lacking.next().filter(|_| map.nodes.len() > 1)?;
        let shards = 1 + lacking.count();
        let policy = first.policy;
        let wanted = policy.replication;
        let grows = map.copies_wanted(policy, first.group.id).is_none_or(|copies| copies >= wanted);
        let remedy = if grows && map.active_nodes().count() < wanted as usize {
            format!(
                "and the cluster adds copies once there are {wanted} nodes ('quorate invite', then 'quorate join')"
            )
        } else {
            let options = format!("--replication {wanted} --existing");
            let arguments = shell::arguments(&[&first.database.name, &policy.name], &options);
            format!(
                "and if 'quorate node-ctl moves' plans no copies, run 'quorate rp alter {arguments}'"
            )
        };
        let detail = format!(
            "under-replicated shards on this node: {shards} (for example, shard {} has {} of \
             {wanted} replicas); keep their other replicas ('quorate shard ls'), {remedy}",
            first.shard.id,
            first.shard.owners.len(),
        );
        Some(notice("copies", false, detail))
    }
}
