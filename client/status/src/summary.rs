//! Summarises a snapshot of the cluster for `quorate status`: the totals of each retention policy,
//! the nodes' notices (their health warnings), and the queues of undelivered hints.
//!
//! Invariant: a replica that a policy wants is counted even if it is missing.

use std::collections::BTreeMap;

use quorate_influxql::two_copies_warning;
use quorate_protocol::{
    id::NodeId,
    map::ShardPlace,
    message::{Notice, QueueStatus},
};

use crate::{Snapshot, words::count};

/// Maximum number of policies with two copies that get a note of their own.
const NOTED_POLICIES: usize = 3;

/// The names of a database and of one of its policies.
pub type PolicyName<'a> = (&'a str, &'a str);

/// The totals of one retention policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct PolicyTotals {
    /// Shard groups.
    pub groups: u64,
    /// Shards in all groups.
    pub shards: u64,
    /// Replicas that exist, plus those that the policy wants and that are missing.
    pub replicas: u64,
    /// Replicas that are usable, compared and not behind.
    pub sound: u64,
    /// Replicas that lack writes, or may lack some.
    pub behind: u64,
    /// Shards of which no majority of replicas is usable.
    pub without_quorum: u64,
}

impl Snapshot {
    /// The texts of the notices that ask nothing of an operator, and other notes. They are not
    /// among the problems.
    #[doc(hidden)]
    pub fn information(&self) -> Vec<String> {
        let notices = self.notices_where(Notice::is_information).into_iter();
        let notices = notices.map(|(text, _)| text);
        notices.chain(self.survey.slow_line()).chain(self.two_copies_notes()).collect()
    }

    /// Points out the policies with two copies, if the cluster has the nodes for three.
    pub(crate) fn two_copies_notes(&self) -> Vec<String> {
        let map = &self.survey.map;
        if map.active_nodes().count() < 3 {
            return Vec::new();
        }

        let mut policies = map.databases.iter().flat_map(|database| {
            let with_two = database.policies.iter().filter(|policy| policy.replication == 2);
            with_two.map(move |policy| (&database.name, &policy.name))
        });
        let noted = policies.by_ref().take(NOTED_POLICIES);
        let mut notes: Vec<String> =
            noted.map(|(database, policy)| two_copies_warning(database, policy)).collect();

        let others = policies.count();
        if others > 0 {
            let others = count(others, "more policy keeps", "more policies keep");
            notes.push(format!("{others} two copies; see 'quorate rp ls DB'"));
        }
        notes
    }

    /// The text of each wanted notice, prefixed with the names of the nodes that report it, and
    /// whether it stops some of their work.
    pub(crate) fn notices_where(&self, is_wanted: fn(&Notice) -> bool) -> Vec<(String, bool)> {
        let mut by_text: BTreeMap<&str, (Vec<String>, bool)> = BTreeMap::new();
        for (node, notices) in &self.survey.notices {
            // The status has its own sentences for these two kinds.
            let shown =
                notices.iter().filter(|notice| !["copies", "unreached"].contains(&&*notice.kind));
            for notice in shown.filter(|notice| is_wanted(notice)) {
                let (nodes, stops) = by_text.entry(&notice.detail).or_default();
                nodes.push(self.survey.name(*node));
                *stops |= notice.stops;
            }
        }
        let all = by_text.into_iter();
        all.map(|(text, (nodes, stops))| (format!("{}: {text}", nodes.join(", ")), stops)).collect()
    }

    /// The totals of each policy that has shards, ordered by name.
    pub fn policy_totals(&self) -> Vec<(PolicyName<'_>, PolicyTotals)> {
        let mut all: BTreeMap<PolicyName<'_>, PolicyTotals> = BTreeMap::new();
        for place in self.survey.map.shards() {
            let (sound, quorum) = self.replicas.sound(place.shard);
            let totals = all.entry((&place.database.name, &place.policy.name)).or_default();
            let is_first =
                place.group.shards.first().is_some_and(|shard| shard.id == place.shard.id);
            totals.groups += u64::from(is_first);
            totals.shards += 1;
            totals.replicas += (place.shard.owners.len() + self.missing_copies(&place)) as u64;
            totals.sound += sound as u64;
            let is_behind = |id: &&NodeId| self.replicas.behind(**id, place.shard.id).is_behind();
            totals.behind += place.shard.owners.iter().filter(is_behind).count() as u64;
            totals.without_quorum += u64::from(!quorum);
        }
        all.into_iter().collect()
    }

    /// Copies that a shard lacks and its policy wants. A cluster that has always had a single node
    /// lacks none.
    pub(crate) fn missing_copies(&self, place: &ShardPlace<'_>) -> usize {
        let is_alone = self.survey.map.nodes.len() < 2;
        if is_alone { 0 } else { place.policy.missing_copies(place.shard) }
    }

    /// One line for each shard with a replica that is not sound; shards with the fewest sound
    /// replicas come first.
    pub fn unsound_shards(&self) -> Vec<String> {
        let sound = |place: &ShardPlace<'_>| self.replicas.sound(place.shard).0;
        let shards = self.survey.map.shards();
        let mut unsound: Vec<_> =
            shards.filter(|place| sound(place) < place.shard.owners.len()).collect();
        unsound.sort_by_cached_key(sound);
        let line = |place: &ShardPlace<'_>| {
            let faults = self.replicas.healths(place.shard).filter_map(|(node, health)| {
                let fault = self.replicas.fault(node, place.shard, health)?;
                Some(format!("{} {fault}", self.survey.name(node)))
            });
            let faults = faults.collect::<Vec<_>>().join(", ");
            let id = place.shard.id;
            let database = &place.database.name;
            let policy = &place.policy.name;
            format!("  shard {id} ({database}.{policy}): {faults}")
        };
        unsound.iter().map(line).collect()
    }

    /// Counts the replicas that are neither sound nor known to be behind, if there are any.
    pub(crate) fn uncompared_line(&self) -> Option<String> {
        let replicas = self.uncompared().count();
        let text = count(replicas, "replica", "replicas");
        (replicas > 0).then(|| {
            format!(
                "not compared yet: {text}; nodes automatically compare their shards with each replica that is up"
            )
        })
    }

    /// The queues with pending or quarantined hints and their holders, the longest first.
    pub fn open_queues(&self) -> Vec<(NodeId, &QueueStatus)> {
        let mut open: Vec<_> = self.survey.queues().collect();
        open.retain(|(holder, queue)| {
            queue.pending > 0 || self.survey.quarantined_now(*holder, queue) > 0
        });
        open.sort_by_key(|(_, queue)| std::cmp::Reverse(queue.pending));
        open
    }
}
