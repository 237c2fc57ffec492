//! Gets a new id for a node whose data directory was restored from an old copy. The node keeps all
//! of its rows.
//!
//! Under the old id, the node could vote twice in one election, and the cluster would count on
//! replicas that it has lost. So a new id replaces the old one, as after a lost disk
//! (`meta/state/replace.rs`). Every shard counts as incomplete on the new id until it has been
//! reconciled with the other owners, which then also get the rows that only this directory has. The
//! journal, hints and marks are kept, which is safe because rows have versions.
//!
//! Invariants:
//! - The node saves its next instance number before it asks, so that it gets the same id if it is
//!   killed and asks again.
//! - The old id follows the log until its vote no longer counts ([`crate::leaving`]), because the
//!   other voters might have no majority without it. Then its metadata and its vote are deleted
//!   ([`super::succession`]).
//! - The node waits for silent members that may have been restored too
//!   ([`super::stale_directory`]).
//! - If the copy was made before the node got its latest id, the new id replaces that latest id
//!   ([`take_back`]). If a process answers under that id, it runs on another machine, and this node
//!   leaves.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::NodeId,
    map::{ClusterMap, Node},
    message::Join,
};
use quorate_transport::connection::RequestError;
use tokio::time::{Instant, sleep};

use super::ClusterMembership;
use crate::proposals;

/// The pause before the node asks the cluster again, or retries a failed write of its identity.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the cluster may take for the command, in ms.
const COMMAND_MS: u32 = 10_000;

/// Waits until this directory is known to be old, and then asks for a new id until it gets one.
pub(crate) async fn ask(membership: Arc<ClusterMembership>) {
    let mut instance = None;
    loop {
        membership.freshness.became_old().await;
        match request_new_id(&membership, &mut instance).await {
            Ok(node) => {
                tracing::warn!(
                    "the data directory of this node is an old copy: it continues under the new \
                     id {node}, and fetches the missing data"
                );
                return;
            }
            Err(why) => membership.freshness.set_wait_reason(why),
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Asks the cluster to replace this node with a new id. The error says why that is not possible
/// yet.
async fn request_new_id(
    membership: &ClusterMembership,
    instance: &mut Option<u128>,
) -> Result<NodeId, String> {
    if !membership.freshness.has_lost() {
        let why = "other members have not answered yet: start those that are down";
        return Err(why.to_owned());
    }
    if let Some(other) = membership.duplicates.taken() {
        return Err(other);
    }

    let map = membership.cx.meta.map();
    let own = map.node(membership.cx.node).filter(|own| own.is_member());
    let own = own.ok_or("this node has not received the cluster's metadata yet")?;
    let instance = match *instance {
        Some(drawn) => drawn,
        None => *instance.insert(next_instance(membership, &map).await?),
    };

    let change = Change::Replace {
        old: membership.cx.node,
        name: own.name.clone(),
        addr: membership.cx.pool.dialer().introduction().addr.clone(),
        zone: own.zone.clone(),
        instance,
    };
    match proposals::propose(&membership.cx, change, COMMAND_MS).await {
        Ok(proposed) => match proposed.outcome {
            Outcome::Node(node) => Ok(node),
            Outcome::Refused { detail, .. } => Err(detail),
            _ => Err("the cluster's response contains no new node id".to_owned()),
        },
        Err(failure) if failure.detail.is_empty() => Err(failure.code.to_string()),
        Err(failure) => Err(failure.detail),
    }
}

/// The instance number for the node's next id. It is drawn and saved on first use.
async fn next_instance(
    membership: &ClusterMembership,
    map: &Arc<ClusterMap>,
) -> Result<u128, String> {
    let map = Arc::clone(map);
    let env = membership.cx.env.clone();
    let drawn = membership.data.run(move |data| data.next_instance(&map, || env.next_u128()));
    drawn.await.map_err(|error| error.to_string())
}

/// Asks to replace the member that has this node's name, after this node's own id has stopped being
/// a member. Returns the new id, or `None` if the node must leave.
///
/// # Errors
///
/// Returns the reason if this cannot be decided yet.
pub(crate) async fn take_back(membership: &ClusterMembership) -> Result<Option<NodeId>, String> {
    let map = Arc::clone(&membership.cx.routing.current().map);
    let holder = map.node(membership.cx.node).and_then(|own| map.member_named(&own.name));
    let Some(holder) = holder else { return Ok(None) };

    membership.freshness.supersede();
    let dialer = membership.cx.pool.dialer();
    let addr = dialer.introduction().addr.clone();
    // If the present holder of the name answers elsewhere, this node is the one that leaves.
    if holder.addr != addr
        && dialer.dial_named(&holder.addr, holder.id, Some(&holder.name)).await.is_ok()
    {
        return Ok(None);
    }

    let instance = next_instance(membership, &map).await?;
    let zone = membership.cx.config.zone.clone().or_else(|| holder.zone.clone());
    let request = Join { addr, zone, instance, forwarded_for: None, deadline_ms: COMMAND_MS };

    let mut why = "no other member answers".to_owned();
    for connection in
        membership.cx.pool.up().iter().filter(|connection| connection.node() != membership.cx.node)
    {
        let deadline = Instant::now() + Duration::from_millis(COMMAND_MS.into());
        match connection.request(&request, Bytes::new(), deadline).await {
            Ok((joined, _)) => return Ok(Some(joined.node)),
            Err(RequestError::Failure(left)) if left.code == Code::AlreadyExists => {
                return Ok(None);
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

/// The node's new id, if it has asked for one and the map has it.
pub(crate) async fn next_id(membership: &ClusterMembership) -> Option<NodeId> {
    let instance = loop {
        match membership.data.run(|data| data.wanted_instance()).await {
            Ok(instance) => break instance?,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot read whether this node has requested a new id; retrying"
                );
                sleep(RETRY_PAUSE).await;
            }
        }
    };
    let map = &membership.cx.routing.current().map;
    let is_next = |node: &&Node| node.is_member() && node.instance == instance;
    map.nodes.iter().find(is_next).map(|node| node.id)
}

/// Records the new id for the next start, and stops answering requests.
pub(crate) async fn switch_to(membership: &ClusterMembership, node: NodeId) {
    while let Err(error) = membership.adopt_new_id(node).await {
        tracing::error!(%error, "cannot save the new id of this node; retrying");
        sleep(RETRY_PAUSE).await;
    }
}
