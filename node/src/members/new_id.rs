//! A node whose folder was put back from an old copy goes on under a new id, with all rows that it has.
//!
//! With the old id it could vote twice, and be credited with copies that it has forgotten. So the new id takes its place
//! as that of a lost disk does (`meta/state/replace.rs`): it lacks every shard until others have agreed with it, and
//! what only this folder has comes to them then. Journal, hints and marks stay, since rows have versions. Invariants:
//! what the cluster shall know the folder by is written down before anybody hears of it, so that whoever is killed
//! and asks again gets the same id; the old id goes on following the log until its vote counts no more
//! ([`crate::tasks::leaving`]), since the others might never agree without it; its metadata and its vote go then
//! ([`crate::members::succession`]). Members that are silent and may have been put back too are waited for
//! ([`crate::members::past`]). If the folder is from before the node's last id, the new id takes the place of that one
//! ([`take_back`]), unless that one answers: then it runs on another machine, and this node leaves.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::NodeId,
    map::Node,
    message::{Join, Propose},
};
use quorate_transport::connection::RequestError;
use tokio::time::{Instant, sleep};

use crate::core::Core;

/// How soon the cluster is asked again, and what could not be written down is tried again.
const AGAIN: Duration = Duration::from_secs(1);
/// How long the cluster may take for the command, in ms.
const COMMAND_MS: u32 = 10_000;

/// Asks for a new id once this folder is known to be an old one, for as long as the node has the old id.
pub(crate) async fn ask(core: Arc<Core>) {
    let mut instance = None;
    loop {
        core.past.became_old().await;
        match take_place(&core, &mut instance).await {
            Ok(node) => {
                tracing::warn!(
                    "the folder of this node is an old copy: it goes on under the new id {node}, and gets back what it lacks"
                );
                return;
            }
            Err(why) => core.past.waits_for(why),
        }
        sleep(AGAIN).await;
    }
}

/// Has the cluster put a new id in the place of this node; why that cannot be yet, if so.
async fn take_place(core: &Core, instance: &mut Option<u128>) -> Result<NodeId, String> {
    if !core.past.has_lost() {
        let why = "other members have not answered yet: start those that are down, and upgrade those of an earlier \
                   version";
        return Err(why.to_owned());
    }
    if let Some(other) = core.rivals.taken() {
        return Err(other);
    }
    let map = core.meta.map();
    let own = map.node(core.node).filter(|own| own.is_member());
    let own = own.ok_or("this node has not got the cluster's map yet")?;
    let instance = match *instance {
        Some(drawn) => drawn,
        None => {
            let drawn = core.data.next_instance(&map, || core.env.next_u128());
            *instance.insert(drawn.map_err(|error| error.to_string())?)
        }
    };
    let change = Change::Replace {
        old: core.node,
        name: own.name.clone(),
        addr: core.pool.dialer().introduction().addr.clone(),
        zone: own.zone.clone(),
        instance,
    };
    let after = core.directory.index();
    let request = Propose { deadline_ms: COMMAND_MS, forwarded: false, after };
    match core.propose(None, request, change).await {
        Ok((proposed, _)) => match proposed.outcome {
            Outcome::Node(node) => Ok(node),
            Outcome::Refused { detail, .. } => Err(detail),
            other => Err(format!("the cluster answers {other:?}")),
        },
        Err(failure) if failure.detail.is_empty() => Err(failure.code.to_string()),
        Err(failure) => Err(failure.detail),
    }
}

/// Asks for the place of the member that has this node's name, for a node that is no member any more. Returns the new id,
/// or none if the node is to leave.
///
/// # Errors
/// Why that is not decided yet.
pub(crate) async fn take_back(core: &Core) -> Result<Option<NodeId>, String> {
    let map = Arc::clone(&core.directory.current().map);
    let holder = map.node(core.node).and_then(|own| map.member_named(&own.name));
    let Some(holder) = holder else { return Ok(None) };
    core.past.supersede();
    let dialer = core.pool.dialer();
    let addr = dialer.introduction().addr.clone();
    if holder.addr != addr
        && dialer.dial_named(&holder.addr, holder.id, Some(&holder.name)).await.is_ok()
    {
        return Ok(None);
    }
    let instance = core.data.next_instance(&map, || core.env.next_u128());
    let instance = instance.map_err(|error| error.to_string())?;
    let zone = core.config.zone.clone().or_else(|| holder.zone.clone());
    let request = Join { addr, zone, instance, forwarded_for: None, deadline_ms: COMMAND_MS };
    let mut why = "no other member answers".to_owned();
    for connection in core.pool.up().iter().filter(|it| it.node() != core.node) {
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

/// The id under which this folder goes on, if this node has asked for one and it is in the map.
pub(crate) async fn next_id(core: &Core) -> Option<NodeId> {
    let instance = loop {
        match core.data.wanted_instance() {
            Ok(instance) => break instance?,
            Err(error) => {
                tracing::error!(%error, "this node does not know yet whether it has asked for a new id");
                sleep(AGAIN).await;
            }
        }
    };
    let map = &core.directory.current().map;
    let is_next = |node: &&Node| node.is_member() && node.instance == instance;
    map.nodes.iter().find(is_next).map(|node| node.id)
}

/// Has the next start go on under the new id, and answers nothing more.
pub(crate) async fn go_on(core: &Core, node: NodeId) {
    while let Err(error) = core.go_on_as(node) {
        tracing::error!(%error, "this node cannot take its new id yet");
        sleep(AGAIN).await;
    }
}
