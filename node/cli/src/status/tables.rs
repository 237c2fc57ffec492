//! The tables and lines that both text forms of the status share: the plain report and the overview.
//!
//! Invariant: scripts read the plain report, so these columns and words stay as they were released.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    id::NodeId,
    map::{Node, ShardPlace},
    message::QueueStatus,
};

use super::Snapshot;
use crate::{
    table::{Table, bytes, count, grouped},
    time::format_time,
};

/// The names of a database and of one of its policies.
pub(super) type PolicyName<'a> = (&'a str, &'a str);

/// The totals of one retention policy.
#[derive(Default)]
pub(super) struct PolicyTotals {
    groups: BTreeSet<u64>,
    pub(super) shards: u64,
    /// Replicas that exist, plus those that the policy wants and that are missing.
    pub(super) replicas: u64,
    pub(super) sound: u64,
    pub(super) behind: u64,
    pub(super) without_quorum: u64,
}

impl Snapshot {
    /// The first line: the names of the cluster and of its leader.
    pub(super) fn title(&self) -> String {
        let survey = &self.survey;
        let leader = survey.leader().map_or_else(|| "none".to_owned(), |id| survey.name(id));
        format!("cluster '{}', leader {leader}", survey.map.name)
    }

    /// The table of these nodes.
    pub(super) fn node_table<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>) -> Table {
        let header = [">id", "name", "address", "zone", "state", "role", ">lag", "version"];
        let mut table = Table::new(&header);
        for node in nodes {
            let answer = self.survey.answer(node.id);
            let state = match answer {
                None => "down",
                Some(answer) if answer.poisoned => "poisoned",
                Some(_) => "alive",
            };
            table.row([
                node.id.to_string(),
                node.name.clone(),
                node.addr.clone(),
                node.zone.clone().unwrap_or_default(),
                state.to_owned(),
                answer.map_or("", |answer| answer.role.name()).to_owned(),
                self.survey.lag(node.id).map(grouped).unwrap_or_default(),
                answer.map(|answer| answer.version.clone()).unwrap_or_default(),
            ]);
        }
        table
    }

    /// The text of each notice behind the names of the nodes that report it, and whether it stops some of their work.
    /// Notices of missing copies are left out, because the shards show those.
    pub(super) fn notices(&self) -> Vec<(String, bool)> {
        let mut by_text: BTreeMap<&str, (Vec<String>, bool)> = BTreeMap::new();
        for (node, notices) in &self.survey.notices {
            for notice in notices.iter().filter(|notice| notice.kind != "copies") {
                let (nodes, stops) = by_text.entry(&notice.detail).or_default();
                nodes.push(self.survey.name(*node));
                *stops |= notice.stops;
            }
        }
        let all = by_text.into_iter();
        all.map(|(text, (nodes, stops))| (format!("{}: {text}", nodes.join(", ")), stops)).collect()
    }

    /// The totals of each policy that has shards, ordered by name.
    pub(super) fn policy_totals(&self) -> Vec<(PolicyName<'_>, PolicyTotals)> {
        let mut all: BTreeMap<PolicyName<'_>, PolicyTotals> = BTreeMap::new();
        for place in self.survey.map.shards() {
            let (sound, quorum) = self.replicas.sound(place.shard);
            let totals = all.entry((&place.database.name, &place.policy.name)).or_default();
            totals.groups.insert(place.group.id.0);
            totals.shards += 1;
            totals.replicas += (place.shard.owners.len() + self.missing_copies(&place)) as u64;
            totals.sound += sound as u64;
            let is_behind = |id: &&NodeId| self.replicas.behind(**id, place.shard.id).is_behind();
            totals.behind += place.shard.owners.iter().filter(is_behind).count() as u64;
            totals.without_quorum += u64::from(!quorum);
        }
        all.into_iter().collect()
    }

    /// Copies that a shard lacks and its policy wants. A cluster that has always had a single node lacks none.
    pub(super) fn missing_copies(&self, place: &ShardPlace<'_>) -> usize {
        let is_alone = self.survey.map.nodes.len() < 2;
        if is_alone { 0 } else { place.policy.missing_copies(place.shard) }
    }

    /// One line for each shard with a replica that is not sound; shards with the fewest sound replicas come first.
    pub(super) fn unsound_shards(&self) -> Vec<String> {
        let sound = |place: &ShardPlace<'_>| self.replicas.sound(place.shard).0;
        let shards = self.survey.map.shards();
        let mut unsound: Vec<_> = shards.filter(|it| sound(it) < it.shard.owners.len()).collect();
        unsound.sort_by_cached_key(sound);
        let line = |place: &ShardPlace<'_>| {
            let faults = self.replicas.healths(place.shard).filter_map(|(node, health)| {
                let fault = self.replicas.fault(node, place.shard, health)?;
                Some(format!("{} {fault}", self.survey.name(node)))
            });
            let faults = faults.collect::<Vec<_>>().join(", ");
            let (id, database, policy) = (place.shard.id, &place.database.name, &place.policy.name);
            format!("  shard {id} ({database}.{policy}): {faults}")
        };
        unsound.iter().map(line).collect()
    }

    /// Counts the replicas that are neither sound nor known to be behind, if there are any.
    pub(super) fn uncompared_line(&self) -> Option<String> {
        let replicas = self.uncompared().count();
        let text = count(replicas, "replica", "replicas");
        (replicas > 0).then(|| {
            format!("not compared yet: {text}; nodes compare them once the other owners are up")
        })
    }

    /// The queues with pending or quarantined hints and their holders, the longest first.
    pub(super) fn open_queues(&self) -> Vec<(NodeId, &QueueStatus)> {
        let queues = self.survey.queues();
        let mut open: Vec<_> =
            queues.filter(|(_, queue)| queue.pending > 0 || queue.quarantined > 0).collect();
        open.sort_by_key(|(_, queue)| std::cmp::Reverse(queue.pending));
        open
    }

    /// The table of these queues.
    pub(super) fn queue_table(&self, queues: &[(NodeId, &QueueStatus)]) -> Table {
        let mut table =
            Table::new(&["hints on", "for", ">pending", ">quarantined", ">size", "oldest"]);
        for (holder, queue) in queues {
            let oldest = i64::try_from(queue.oldest_ns).unwrap_or(i64::MAX);
            table.row([
                self.survey.name(*holder),
                self.survey.name(queue.target),
                grouped(queue.pending),
                grouped(queue.quarantined),
                bytes(queue.bytes),
                if oldest == 0 { String::new() } else { format_time(oldest) },
            ]);
        }
        table
    }

    /// The totals of all hint queues.
    pub(super) fn hints_line(&self) -> String {
        let sum = self.survey.hints();
        let [pending, delivered, accepted] =
            [sum.pending, sum.delivered, sum.accepted].map(grouped);
        format!("hints: {pending} pending, {delivered} delivered of {accepted} accepted")
    }

    /// The nodes whose acknowledged writes a power cut can lose, with their sync intervals in milliseconds.
    pub(super) fn late_syncs(&self) -> impl Iterator<Item = (&str, u64)> {
        self.survey.map.active_nodes().filter_map(|node| {
            let interval = self.survey.answer(node.id)?.sync_interval_ms;
            (interval > 0).then_some((&node.name[..], u64::from(interval)))
        })
    }

    /// Names the node whose certificate expires first.
    pub(super) fn expiry_line(&self) -> Option<String> {
        let ends = self.survey.answers().map(|node| (node.certificate_expires_s, node.node));
        let (seconds, node) = ends.min()?;
        let at = i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1_000_000_000);
        let name = self.survey.name(node);
        Some(format!("certificates: {name}'s ends first, on {}", format_time(at)))
    }
}

/// The table of these policies.
pub(super) fn policy_table(policies: &[(PolicyName<'_>, PolicyTotals)]) -> Table {
    let mut table = Table::new(&[
        "database",
        "policy",
        ">groups",
        ">shards",
        ">replicas",
        ">sound",
        ">behind",
        ">without quorum",
    ]);
    for ((database, policy), totals) in policies {
        table.row([
            (*database).to_owned(),
            (*policy).to_owned(),
            grouped(totals.groups.len() as u64),
            grouped(totals.shards),
            grouped(totals.replicas),
            grouped(totals.sound),
            grouped(totals.behind),
            grouped(totals.without_quorum),
        ]);
    }
    table
}

/// Breaks text into indented lines of at most `width` columns. Text that ends with a command must not be cut.
pub(super) fn wrap(text: &str, width: usize) -> String {
    let (mut out, mut column) = (String::from(" "), 1);
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if column + 1 + length > width && column > 4 {
            out.push_str("\n   ");
            column = 3;
        }
        out.push(' ');
        out.push_str(word);
        column += 1 + length;
    }
    out
}
