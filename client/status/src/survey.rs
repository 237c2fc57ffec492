//! Surveys the current state of the cluster by scatter-gather: the client asks one node, which asks
//! all others concurrently.
//!
//! Invariant: a node counts as alive only if it has answered this survey.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_client::{
    Client,
    admin::{ClusterReport, Direction},
};
use quorate_protocol::{
    boxed,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::{MemoryUse, NodeStatus, Notice, QueueStatus, RaftRole},
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{
    Replicas,
    words::{count, first_few},
};

/// Timeout for a node to report its status.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a survey waits for its own connections to the nodes that have answered another node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The status of every member; none for a member that did not answer.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The cluster map, at least as new as that of the node that was asked.
    pub map: Arc<ClusterMap>,
    /// The members, each with its status if it answered.
    pub nodes: BTreeMap<NodeId, Option<NodeStatus>>,
    /// The node that asked the others; none if no node could be reached.
    pub asked: Option<NodeId>,
    /// For each node that did not answer, the reason in words.
    pub reasons: BTreeMap<NodeId, String>,
    /// The notices of each node.
    pub notices: BTreeMap<NodeId, Vec<Notice>>,
    /// The names of nodes that are joining.
    pub joining: BTreeSet<String>,
    /// The memory of each node that reports it.
    pub memory: BTreeMap<NodeId, MemoryUse>,
    /// The minor version of the protocol, for each node that the client reaches itself.
    pub minors: BTreeMap<NodeId, u16>,
    /// The connections that fail although their target node has answered the survey; see
    /// [`Self::try_directions`].
    pub failing: Vec<Direction>,
    /// The nodes that the asking client has found much slower than the others.
    #[doc(hidden)]
    pub slow: Vec<NodeId>,
    /// The bytes that wait in each queue, by holder and target.
    #[doc(hidden)]
    pub pending_bytes: BTreeMap<(NodeId, NodeId), u64>,
    /// The hints that are in the quarantine of each queue now, by holder and target.
    #[doc(hidden)]
    pub in_quarantine: BTreeMap<(NodeId, NodeId), u64>,
    /// The nodes to which the asking client has had a connection at some time; see
    /// [`Self::try_directions`].
    #[doc(hidden)]
    pub once_reached: BTreeSet<NodeId>,
}

/// Kinds of notices that would repeat a complaint about a node or a replica.
const REDUNDANT_NOTICES: [&str; 2] = ["journal_stopped", "shards_stopped"];

impl Survey {
    /// Asks all active members.
    #[boxed]
    pub async fn take(client: &Client) -> Self {
        Self::with_replicas(client, STATUS_TIMEOUT).await.0
    }

    /// Asks all active members for their status and their replicas.
    #[boxed]
    pub async fn with_replicas(client: &Client, timeout: Duration) -> (Self, Replicas) {
        match client.admin().cluster_status(timeout).await {
            Ok(report) => {
                let map = caught_up(client, report.meta_index, timeout).await;
                let (mut survey, replicas) = Self::of_report(map, report);
                survey.minors =
                    minor_versions(client, survey.answers().map(|answer| answer.node).collect())
                        .await;
                survey.slow = client.admin().slow_nodes();
                (survey, replicas)
            }
            Err(error) => {
                let map = client.map();
                let mut survey = Self::default();
                for node in map.active_nodes() {
                    survey.nodes.insert(node.id, None);
                    survey.reasons.insert(node.id, error.to_string());
                }
                (Self { map, ..survey }, Replicas::default())
            }
        }
    }

    /// Converts the report of the node that asked all members.
    fn of_report(map: Arc<ClusterMap>, report: ClusterReport) -> (Self, Replicas) {
        let mut survey = Self { asked: Some(report.node), ..Self::default() };
        let mut replicas = Replicas::default();
        for node in map.active_nodes() {
            survey.nodes.insert(node.id, None);
        }

        let members = report.members;
        let asked = report.node;
        for (node, answer) in members {
            if map.node(node).is_none_or(|node| !node.is_member()) {
                continue;
            }
            match answer {
                Ok(answer) => {
                    replicas.add(node, answer.shards, &answer.lacking);
                    if let Some(comparisons) = answer.comparisons {
                        replicas.add_comparisons(node, comparisons);
                    }
                    survey.joining.extend(answer.joining);
                    for (target, bytes) in answer.pending_bytes {
                        survey.pending_bytes.insert((node, target), bytes);
                    }
                    for (target, hints) in answer.in_quarantine {
                        survey.in_quarantine.insert((node, target), hints);
                    }
                    survey.memory.extend(answer.memory.map(|memory| (node, memory)));
                    survey.notices.insert(node, answer.notices);
                    survey.nodes.insert(node, Some(answer.status));
                }
                Err(why) => drop(survey.reasons.insert(node, why)),
            }
        }

        for (node, answer) in &survey.nodes {
            if answer.is_none() {
                let unknown = || format!("node {} does not know this node yet", map.name_of(asked));
                survey.reasons.entry(*node).or_insert_with(unknown);
            }
        }
        (Self { map, ..survey }, replicas)
    }

    /// Asks only the wanted members, each over a direct connection.
    pub async fn of(client: &Client, wanted: impl Fn(NodeId) -> bool) -> Self {
        let map = client.map();
        let nodes = map.active_nodes().map(|node| node.id).filter(|id| wanted(*id)).collect();
        Self::of_nodes(client, map, nodes).await
    }

    #[boxed]
    async fn of_nodes(client: &Client, map: Arc<ClusterMap>, nodes: Vec<NodeId>) -> Self {
        let mut asked = JoinSet::new();
        for id in nodes {
            let client = client.clone();
            asked.spawn(
                async move { (id, client.admin().node_status(id, STATUS_TIMEOUT).await.ok()) },
            );
        }
        let nodes = asked.join_all().await.into_iter().collect();
        Self { map, nodes, ..Self::default() }
    }

    /// The statuses of the nodes that answered.
    pub fn answers(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.values().flatten()
    }

    /// The status of this node, if it answered.
    pub fn answer(&self, id: NodeId) -> Option<&NodeStatus> {
        self.nodes.get(&id)?.as_ref()
    }

    /// Whether every member answered.
    pub fn complete(&self) -> bool {
        self.nodes.values().all(Option::is_some)
    }

    /// The leader. If several nodes claim to lead, the one with the newest metadata counts.
    pub fn leader(&self) -> Option<NodeId> {
        let leading = self.answers().filter(|node| node.role == RaftRole::Leader);
        leading.max_by_key(|node| node.meta_index).map(|node| node.node)
    }

    /// All queues of hints, each with its *holder*. The holder is the node that keeps the hints for
    /// the queue's target, which has missed those writes.
    pub fn queues(&self) -> impl Iterator<Item = (NodeId, &QueueStatus)> {
        self.answers().flat_map(|node| node.queues.iter().map(move |queue| (node.node, queue)))
    }

    /// The size that tables show for a queue: its pending bytes, or the size of its files if the
    /// survey has only the status of its holder.
    #[doc(hidden)]
    pub fn queue_size(&self, holder: NodeId, queue: &QueueStatus) -> u64 {
        self.pending_bytes.get(&(holder, queue.target)).copied().unwrap_or(queue.bytes)
    }

    /// The hints in the quarantine of a queue. If its holder does not report that, this is the
    /// number that were ever put there.
    #[doc(hidden)]
    pub fn quarantined_now(&self, holder: NodeId, queue: &QueueStatus) -> u64 {
        self.in_quarantine.get(&(holder, queue.target)).copied().unwrap_or(queue.quarantined)
    }

    /// The protocol of a node, such as `1.4`.
    pub fn protocol(&self, id: NodeId) -> Option<String> {
        self.minors.get(&id).map(|minor| format!("1.{minor}"))
    }

    /// Says that an upgrade is unfinished, if the nodes that answered differ in their version or
    /// their protocol.
    pub fn unfinished_upgrade(&self) -> Option<String> {
        let numbers = |node: &NodeStatus| {
            node.version.split('.').map(|part| part.parse::<u32>().ok()).collect::<Vec<_>>()
        };
        let version = self.answers().map(numbers).max()?;
        let minor = self.minors.values().max();
        let is_older = |node: &&NodeStatus| {
            numbers(node) < version
                || self.minors.get(&node.node).is_some_and(|own| Some(own) < minor)
        };
        let older: Vec<_> =
            self.answers().filter(is_older).map(|node| self.name(node.node)).collect();
        (!older.is_empty()).then(|| {
            format!(
                "the upgrade is unfinished, so new features are refused; upgrade {}",
                first_few(&older, 3)
            )
        })
    }

    /// Names the nodes that the asking client has found slow. That client may be a node's gateway,
    /// so a notice takes precedence.
    #[doc(hidden)]
    pub fn slow_line(&self) -> Option<String> {
        let has_notice = self.notices.values().flatten().any(|notice| notice.kind == "slow_node");
        let names: Vec<_> = self.slow.iter().map(|node| self.name(*node)).collect();
        (!has_notice && !names.is_empty()).then(|| {
            format!(
                "this client finds {} much slower than the other nodes, and now prefers those: \
                 check the network link and the disk",
                first_few(&names, 3)
            )
        })
    }

    /// The sum of the counters of all hint queues.
    pub fn hints(&self) -> QueueStatus {
        let mut sum = QueueStatus::default();
        for (_, queue) in self.queues() {
            sum.add(queue);
        }
        sum
    }

    /// The name of a node, or its id if the map lacks the node.
    pub fn name(&self, id: NodeId) -> String {
        self.map.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    /// How many entries of the metadata's log a node is behind the leader; none if either is not
    /// known.
    pub fn lag(&self, id: NodeId) -> Option<u64> {
        let leader = self.answer(self.leader()?)?;
        Some(leader.log_index.saturating_sub(self.answer(id)?.applied_index))
    }

    /// The reasons why the cluster is not healthy. In a healthy cluster all members are up, have
    /// finished joining, can do their work, are reached from everywhere, and follow one leader.
    pub fn complaints(&self) -> Vec<String> {
        if self.nodes.is_empty() {
            return vec!["there are no nodes".to_owned()];
        }

        let of_node = |(id, answer): (&NodeId, &Option<NodeStatus>)| {
            let what = match answer {
                None => "is down",
                Some(node) if node.poisoned => "stopped writing after a failed sync",
                Some(node) if node.role == RaftRole::Candidate || node.leader.is_none() => {
                    "sees no leader"
                }
                Some(_) => return None,
            };
            Some(format!("node {} {what}", self.name(*id)))
        };
        let mut all: Vec<String> = self.nodes.iter().filter_map(of_node).collect();
        all.extend(self.unreached());

        // A node that is down is reported as down only, because its progress in joining is unknown.
        let is_down = |name: &String| {
            let named = |id: &NodeId| self.name(*id) == *name;
            self.nodes.iter().any(|(id, answer)| answer.is_none() && named(id))
        };
        let joining = self.joining.iter().filter(|name| !is_down(name));
        all.extend(joining.map(|name| format!("node {name} is still joining")));

        for (node, notices) in &self.notices {
            let stops = notices
                .iter()
                .filter(|notice| notice.stops && !REDUNDANT_NOTICES.contains(&&notice.kind[..]));
            all.extend(stops.map(|notice| format!("node {}: {}", self.name(*node), notice.detail)));
        }

        if self.leader().is_none() {
            all.push("there is no leader".to_owned());
        }
        all
    }

    /// The reasons why hints do not count as drained: nodes that do not answer, and queues that are
    /// not empty.
    pub fn undrained(&self) -> Vec<String> {
        let down = self.nodes.iter().filter(|(_, answer)| answer.is_none());
        let mut all: Vec<String> =
            down.map(|(id, _)| format!("node {} is down", self.name(*id))).collect();
        let full = self.queues().filter(|(_, queue)| queue.pending > 0);
        all.extend(full.map(|(holder, queue)| {
            let holder = self.name(holder);
            let target = self.name(queue.target);
            let hints =
                count(usize::try_from(queue.pending).unwrap_or(usize::MAX), "hint", "hints");
            format!("{holder} has {hints} for {target}")
        }));
        all
    }
}

/// The minor protocol version of each node. A node reports it only in the greeting of a connection,
/// so this connects where necessary.
async fn minor_versions(client: &Client, nodes: Vec<NodeId>) -> BTreeMap<NodeId, u16> {
    let admin = client.admin();
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    for node in nodes.iter().filter(|node| admin.minor_version(**node).is_none()) {
        let _ = timeout_at(deadline, admin.node_status(*node, CONNECT_TIMEOUT)).await;
    }
    nodes.into_iter().filter_map(|node| Some((node, admin.minor_version(node)?))).collect()
}

/// Waits until the client's map has reached this index, and returns it. After the timeout it
/// returns the older map.
async fn caught_up(client: &Client, index: MetaIndex, timeout: Duration) -> Arc<ClusterMap> {
    let mut watch = client.watch();
    let included = watch.wait_for(|map| map.index >= index);
    let _ = timeout_at(Instant::now() + timeout, included).await;
    client.map()
}
