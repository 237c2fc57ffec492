//! Finds the nodes that keep hints for a target, and describes hints in words.
//!
//! Invariant: a node that does not answer is reported, never ignored.

use std::{path::Path, sync::Arc, time::Duration};

use quorate_client::{Client, Error};
use quorate_node_queues::handoff::Stopped;
use quorate_protocol::{
    id::{NodeId, ShardId},
    map::ClusterMap,
    message::{HintAction, HintBatch, HintsDo, HintsDone},
};
use quorate_status::Survey;

use crate::{export::node_id, fail::Fail};
use quorate_node::tools::DataDir;
use quorate_segment::disk::SystemDisk;

/// Timeout for one node to retry or drop its hints.
const ACTION_TIMEOUT: Duration = Duration::from_hours(1);

/// The hint queues that a command line selects.
pub(super) struct SelectedHintQueues {
    survey: Survey,
    target: Option<NodeId>,
}

impl SelectedHintQueues {
    /// Asks the members that may keep such hints. The target itself is not asked, because no node
    /// keeps hints for itself, and so a target that is down causes no delay. Without `target`, the
    /// hints for all nodes are selected. `on` limits the search to one holder.
    pub(super) async fn find(
        client: &Client,
        target: Option<&str>,
        on: Option<&str>,
    ) -> Result<Self, Fail> {
        let map = client.map();
        let target = target.map(|text| target_id(&map, text)).transpose()?;
        let on = on.map(|text| node_id(&map, text)).transpose()?;
        let wanted = |id| on.is_none_or(|on| on == id) && target != Some(id);
        let survey = Survey::of(client, wanted).await;
        Ok(Self { survey, target })
    }

    pub(super) fn map(&self) -> &ClusterMap {
        &self.survey.map
    }

    /// The name of a node, or its number.
    pub(super) fn name(&self, id: NodeId) -> String {
        self.survey.name(id)
    }

    /// The holder and the target of each selected queue.
    pub(super) fn pairs(&self) -> Vec<(NodeId, NodeId)> {
        let queues = self.survey.queues().map(|(holder, queue)| (holder, queue.target));
        let is_selected =
            |(_, target): &(NodeId, NodeId)| self.target.is_none_or(|one| one == *target);
        queues.filter(is_selected).collect()
    }

    /// Applies an action to every selected queue. Returns the holder, target and result of each,
    /// and the first error. If one holder fails, the others are still asked.
    pub(super) async fn apply_action(
        &self,
        client: &Client,
        action: HintAction,
        shard: Option<u64>,
        force_any: bool,
    ) -> (Vec<(NodeId, NodeId, HintsDone)>, Option<Error>) {
        let mut all = Vec::new();
        let mut failed = None;
        for (node, target) in self.pairs() {
            let request = HintsDo { target, action, shard: shard.map(ShardId), force_any };
            match client.admin().retry_or_drop_hints(node, request, ACTION_TIMEOUT).await {
                Ok(done) => all.push((node, target, done)),
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        (all, failed)
    }

    /// Fails if a node that may keep such hints has not answered.
    pub(super) fn complete(&self) -> Result<(), Fail> {
        let silent = self.survey.nodes.iter().filter(|(_, answer)| answer.is_none());
        let down: Vec<String> = silent.map(|(id, _)| self.name(*id)).collect();
        if down.is_empty() {
            return Ok(());
        }
        let down = down.join(", ");
        Err(Fail::failed(format!(
            "no answer from {down}, so the hints that are kept there are not included"
        )))
    }
}

/// Resolves the name or id of a target. An id need not be in the map, because the node may have
/// left long ago.
fn target_id(map: &ClusterMap, text: &str) -> Result<NodeId, Fail> {
    match text.parse() {
        Ok(id) if map.node_named(text).is_none() => Ok(NodeId(id)),
        _ => node_id(map, text),
    }
}

/// Resolves a target for the data directory of a stopped node. Without a map, only an id can be
/// resolved.
pub(super) fn stopped_target(text: &str) -> Result<NodeId, Fail> {
    text.parse().map(NodeId).map_err(|_| {
        Fail::usage(format!("{text:?} is not a node id")).help(
            "give the node's id, because a data directory does not know the names of other nodes",
        )
    })
}

/// The hint queues in the data directory of a node that is stopped, and its lock.
pub(super) fn stopped(data: &Path) -> Result<(Stopped, DataDir), Fail> {
    // Opening the data directory would create it if it is missing, so its existence is checked
    // first.
    let root = data.join("handoff");
    if let Err(error) = std::fs::metadata(&root) {
        return Err(Fail::failed(format!("cannot read {}: {error}", root.display()))
            .help("--data must be the data directory of a node"));
    }
    let locked = DataDir::open(data, Arc::new(SystemDisk))
        .map_err(|error| crate::node::advised(&error, error.advice()))?;
    let found = Stopped::read(root.clone(), Arc::new(SystemDisk));
    let found =
        found.map_err(|error| Fail::failed(format!("cannot read {}: {error}", root.display())))?;
    Ok((found, locked))
}

/// The names of a batch's database and policy, if the map still has them.
pub(super) fn policy_names(map: &ClusterMap, batch: &HintBatch) -> Option<(String, String)> {
    let database = map.database(batch.database)?;
    let policy = database.policy(batch.policy)?;
    Some((database.name.clone(), policy.name.clone()))
}
