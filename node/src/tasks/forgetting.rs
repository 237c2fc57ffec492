//! Garbage collection of field names, by mark and sweep: the leader removes the fields of a policy
//! from the map once all their values have expired. Unlike in a tracing collector, a mark here
//! means that the field seems unused.
//!
//! The leader asks the members twice which fields they have no value of. The first answers choose
//! the fields to mark, so that writes to fields in use never have to remove a mark. The second
//! question follows the marks and a fence, which waits for the writes that older maps have
//! admitted. Only the second answers decide which fields are removed ("forgotten").
//!
//! Invariants: every member of the map that has the marks must answer. Nothing is proposed while
//! all fields are in use.

mod search;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_protocol::{
    change::Change,
    code::Code,
    encoding,
    id::{FieldId, GroupId, MetaIndex, PolicyId},
    map::{ClusterMap, Database, DeleteReason, ForgetStep, Policy},
    message::{Failure, RaftRole, SearchFields},
};
use quorate_transport::image::exchange_patiently;
use tokio::time::sleep;

use self::search::FieldSightings;
use crate::{
    context::NodeContext,
    handoff::Handoff,
    meta::may_forget,
    repair::{RepairService, rebuild::propose},
    replica::LocalReplicas,
};

/// How long a new field may take to get its first value. A slower write costs one more command.
const FIRST_VALUE_GRACE: Duration = Duration::from_secs(5);
/// The most fields in a round, which bounds its commands and the change that every client applies.
const MAX_FIELDS_PER_ROUND: usize = 4_096;
/// How long a member may search. The next attempt begins with the shard that it has not finished.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(900);

/// The state of the garbage collection of fields.
pub(crate) struct FieldGc {
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    repairs: Arc<RepairService>,
    handoff: Arc<Handoff>,
    sightings: FieldSightings,
}

/// Runs for as long as the node does.
pub(crate) async fn run(forgetting: Arc<FieldGc>) {
    let cx = &forgetting.cx;
    // The policies that this process has searched, each with the last group that had expired by
    // then.
    let mut searched = BTreeMap::<PolicyId, Option<GroupId>>::new();
    let mut obstacles = BTreeMap::<PolicyId, String>::new();

    loop {
        sleep(cx.config.retention_check()).await;
        let map = cx.meta.map();
        if cx.meta.role() != RaftRole::Leader {
            continue;
        }
        if !map.forgetting.marked.is_empty() {
            // An earlier attempt has left its round open. If closing it fails, the next iteration
            // tries again.
            let _ = forgetting.finish_round(map.forgetting.round, Vec::new()).await;
        }

        let live: BTreeSet<_> = map.policies().map(|policy| policy.id).collect();
        searched.retain(|policy, _| live.contains(policy));
        let due = policies_to_search(&map, &searched);
        if !due.is_empty() {
            sleep(FIRST_VALUE_GRACE).await;
        }

        // An obstacle is logged only if it differs from the last one of its policy.
        let logged = std::mem::take(&mut obstacles);
        for (policy, expired) in due {
            let Some(database) = may_forget(&map, policy) else { continue };
            match forgetting.forget_unused(policy, candidates(&map, database, policy)).await {
                Ok(true) => {}
                // The search has marked no field.
                Ok(false) => {
                    searched.insert(policy, expired);
                }
                Err(Failure { detail, .. }) => {
                    if logged.get(&policy) != Some(&detail) {
                        tracing::info!(
                            database = %database.name,
                            why = %detail,
                            "cannot remove the names of expired fields yet"
                        );
                    }
                    obstacles.insert(policy, detail);
                }
            }
        }
    }
}

/// The policies in which values may have expired since their last search, each with its last
/// expired group.
fn policies_to_search(
    map: &ClusterMap,
    searched: &BTreeMap<PolicyId, Option<GroupId>>,
) -> Vec<(PolicyId, Option<GroupId>)> {
    let if_due = |policy: &Policy| {
        let last = policy.deleted.iter().rfind(|deleted| deleted.reason == DeleteReason::Expired);
        let last = last.map(|deleted| deleted.group);
        let expires = policy.duration > 0 || last.is_some();
        (expires && searched.get(&policy.id) != Some(&last)).then_some((policy.id, last))
    };
    map.policies().filter_map(if_due).collect()
}

/// The fields of a policy, and those of its database that no policy lists, as after an inventory or
/// a dropped policy.
fn candidates(map: &ClusterMap, database: &Database, policy: PolicyId) -> Vec<FieldId> {
    let lists: Vec<_> =
        database.policies.iter().map(|policy| map.schema(database, policy.id)).collect();
    let mut listed: Vec<_> =
        lists.iter().flat_map(|schema| schema.fields()).map(|(_, field)| field.id).collect();
    listed.sort_unstable();
    let unlisted =
        database.schema().fields().filter(|(_, field)| listed.binary_search(&field.id).is_err());
    map.schema(database, policy).fields().chain(unlisted).map(|(_, field)| field.id).collect()
}

impl FieldGc {
    pub(crate) fn new(
        replicas: &Arc<LocalReplicas>,
        repairs: Arc<RepairService>,
        handoff: Arc<Handoff>,
    ) -> Self {
        Self {
            cx: Arc::clone(&replicas.cx),
            replicas: Arc::clone(replicas),
            repairs,
            handoff,
            sightings: FieldSightings::default(),
        }
    }

    /// Removes those of these fields that have no value in a policy. Returns whether it has marked
    /// any. Writes may have disturbed such a round, so only a search that finds nothing ends the
    /// work.
    async fn forget_unused(&self, policy: PolicyId, fields: Vec<FieldId>) -> Result<bool, Failure> {
        let map = self.cx.meta.map();
        let mut has_marked = false;
        if let Some(down) = map.active_nodes().find(|node| !self.cx.is_up(node.id)) {
            return Err(self.cx.failure(Code::Unavailable, format!("node {} is down", down.name)));
        }
        let request = SearchFields { meta_index: map.index, policy };
        let fields = self.unused_here(request, fields).await?;
        for chunk in fields.chunks(MAX_FIELDS_PER_ROUND) {
            let fields = self.unused_elsewhere(request, chunk.to_vec()).await?;
            if !fields.is_empty() {
                self.run_round(policy, fields).await?;
                has_marked = true;
            }
        }
        Ok(has_marked)
    }

    /// Marks the fields, searches all members again, and removes those that are still unused. The
    /// round is closed even if the search fails.
    async fn run_round(&self, policy: PolicyId, fields: Vec<FieldId>) -> Result<(), Failure> {
        let step = ForgetStep::Mark { policy, fields: fields.clone() };
        let round = propose(&self.cx, Change::Forget { step }).await?;
        let request = SearchFields { meta_index: round, policy };
        let unused = match self.unused_here(request, fields).await {
            Ok(fields) => self.unused_elsewhere(request, fields).await,
            failed => failed,
        };
        self.finish_round(round, unused.clone().unwrap_or_default()).await?;
        let fields = unused?.len();
        tracing::info!(%policy, fields, "removed fields that no longer have points");
        Ok(())
    }

    /// Closes a round, and removes `fields`. With no fields, it only ends the marks.
    async fn finish_round(&self, round: MetaIndex, fields: Vec<FieldId>) -> Result<(), Failure> {
        let step = ForgetStep::Finish { round, fields };
        propose(&self.cx, Change::Forget { step }).await.map(drop)
    }

    /// Those of these fields that no other member has a value of. This node's map has reached the
    /// index of the request.
    async fn unused_elsewhere(
        &self,
        request: SearchFields,
        mut fields: Vec<FieldId>,
    ) -> Result<Vec<FieldId>, Failure> {
        let map = self.cx.meta.map();
        let others: Vec<_> = map.active_nodes().filter(|node| node.id != self.cx.node).collect();
        for node in others {
            if fields.is_empty() {
                break;
            }
            let failed = |why: String| {
                self.cx.failure(Code::Unavailable, format!("node {}: {why}", node.name))
            };
            let connection =
                self.cx.connection(node.id).ok_or_else(|| failed("it is down".to_owned()))?;
            let answer = exchange_patiently(
                &connection,
                &request,
                self.cx.encoded(&fields)?,
                SEARCH_TIMEOUT,
            )
            .await;
            let (_, unused) = answer.map_err(|error| failed(error.to_string()))?;
            fields = encoding::from_bytes(&unused).map_err(|error| failed(error.to_string()))?;
        }
        Ok(fields)
    }
}
