//! Keeps the cached cluster map up to date over one long stream from any node, and proposes changes of metadata.
//!
//! Invariants: a write waits for the stream only if it needs a newer map. An update that does not apply to the cached
//! map is dropped and requested again. After the client's identity has changed, the client fetches the whole map again,
//! because the new identity may see other databases. Updates count only from a node that continues the history of the map
//! ([`Core::continues`]).

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::{MetaIndex, Version},
    message::{MetaChanged, MetaGet, MetaWatch, Propose, Proposed},
};
use quorate_transport::{
    connection::{Connection, RequestError},
    patience::stretch,
};
use tokio::time::{Instant, sleep};

use crate::{
    core::{Core, topology::MapError},
    error::Error,
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the watched node may lag behind a known map index before the client watches another node.
const MAX_LAG: Duration = Duration::from_millis(500);

/// Follows the map until the client is closed. Each client starts at a random node, to spread watchers across nodes.
pub(crate) async fn follow(core: Arc<Core>) {
    let mut attempt = usize::from(core.env.entropy.next_u64() as u16);
    let mut changes = core.pool.changes();
    loop {
        changes.mark_unchanged();
        let is_offline = core.any(attempt).is_none();
        tokio::select! {
            biased;
            () = core.cancel.cancelled() => return,
            () = listen(&core, attempt) => {}
        }
        attempt = attempt.wrapping_add(1);
        tokio::select! {
            biased;
            () = core.cancel.cancelled() => return,
            // A caller may be waiting for the first map, so the first connection is used at once.
            Ok(()) = changes.changed(), if is_offline => {}
            () = sleep(RETRY_PAUSE) => {}
        }
    }
}

/// Watches the map on one node, until the stream ends or the node falls behind the others.
async fn listen(core: &Core, attempt: usize) {
    let Some(connection) = core.any(attempt).filter(|it| core.continues(it)) else { return };
    // The stream continues the map that the client has now.
    let mut reloads = core.topology.watch_reloads();
    let own = connection.own_identity();
    // This connection has the old identity and will be replaced soon. The map already belongs to the new identity.
    if *own != core.pool.dialer().identity() && !core.topology.is_own(own) {
        return;
    }
    let mut wanted = core.topology.wanted.subscribe();
    // The node counts as behind if it does not send an index that is known to exist.
    let behind = async {
        loop {
            // The map is not read under the lock of `wanted`, because a reload takes the two in the other order.
            let index = core.topology.map().index;
            if wanted.wait_for(|wanted| *wanted > index).await.is_err() {
                return;
            }
            let lacks = || {
                let index = *wanted.borrow();
                index > core.topology.map().index
            };
            if lacks() {
                sleep(stretch(MAX_LAG, connection.rtt())).await;
                if lacks() {
                    return;
                }
            }
        }
    };
    let received = async {
        if let Err(why) = receive(core, &connection).await {
            metrics::counter!("quorate_client_map_watch_lost_total").increment(1);
            tracing::debug!(%why, "the cluster map is followed elsewhere");
        }
    };
    tokio::select! {
        biased;
        _ = reloads.changed() => {}
        () = received => {}
        () = behind => {}
        () = renewed(core, attempt, &connection) => {}
    }
}

/// Returns when there is a connection with the client's new certificate. Otherwise the map stream would keep the old
/// connection open.
async fn renewed(core: &Core, attempt: usize, old: &Connection) {
    core.pool.dialer().replaced(old.own()).await;
    let mut changes = core.pool.changes();
    while core.any(attempt).is_none_or(|it| it.own() == old.own()) {
        if changes.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Applies the map updates of one node until its stream ends.
async fn receive(core: &Core, connection: &Arc<Connection>) -> Result<(), WatchError> {
    let is_first = core.topology.map().index.0 == 0;
    let request = MetaWatch { after: core.topology.map_of(connection.own_identity()).index };
    // The first map comes from a seed and lists the nodes. The client then watches one of those instead.
    let is_done = || is_first && core.topology.map().index.0 > 0;
    let deadline = Instant::now() + core.config.connect_timeout;
    let mut stream = connection.open_stream(&request, Bytes::new(), deadline).await?;
    let most = core.config.transport.max_message as usize;
    let (mut update, mut passed) = (BytesMut::new(), None);
    while !is_done()
        && let Some(((MetaChanged { left, .. }, piece), deleted)) =
            stream.next_with_more::<Version>().await?
    {
        // Otherwise a deletion could cover the next write of a client that has been idle.
        if let Some(version) = deleted.filter(|_| deleted != passed) {
            core.versions.move_past(version, connection, stretch(MAX_LAG, connection.rtt())).await;
            passed = deleted;
        }
        if update.len() + piece.len() > most {
            return Err(WatchError::TooLarge(most));
        }
        if left == 0 && update.is_empty() {
            core.topology.update(&core.pool, connection.own_identity(), &piece)?;
            continue;
        }
        update.extend_from_slice(&piece);
        if left == 0 {
            core.topology.update(&core.pool, connection.own_identity(), &update.split())?;
        }
    }
    Ok(())
}

/// Why a map stream has ended.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Map(#[from] MapError),
    #[error("the map is over {0} bytes (max_message)")]
    TooLarge(usize),
}

/// Asks one node once for a newer map.
pub(crate) async fn refresh(core: &Core, deadline: Instant) {
    if let Some(connection) = core.any(0) {
        fetch(core, &connection, deadline).await;
    }
}

/// Fetches the map of this node if it is newer. Returns the node's map index if the node has answered.
pub(crate) async fn fetch(
    core: &Core,
    connection: &Arc<Connection>,
    deadline: Instant,
) -> Option<MetaIndex> {
    let request = MetaGet { after: core.topology.map().index };
    let most = core.config.transport.max_message as usize;
    let (state, updates) =
        connection.exchange(&request, Bytes::new(), deadline, most).await.ok()?;
    take(core, connection, &updates);
    Some(state.index)
}

/// Applies the map updates in a reply. Updates that do not apply are ignored, because the map stream delivers them too.
pub(crate) fn take(core: &Core, connection: &Connection, updates: &[u8]) {
    if !core.topology.is_own(connection.own_identity()) || !core.continues(connection) {
        return;
    }
    if let Err(why) = core.topology.update(&core.pool, connection.own_identity(), updates) {
        tracing::debug!(%why, "an answer's map updates are not used");
    }
}

/// Proposes a change of metadata until it is applied or refused, or the deadline has passed.
pub(crate) async fn propose(
    core: &Core,
    change: Change,
    deadline: Instant,
) -> Result<Proposed, Error> {
    let change = change.encode();
    let change = change.map_err(|why| Error::refused(Code::Internal, why.to_string()))?;
    let request = |after, deadline_ms| Propose { deadline_ms, forwarded: false, after };
    let (connection, (proposed, updates)) = core.ask_until(0, request, change, deadline).await?;
    core.verify(&connection).await;
    take(core, &connection, &updates);
    if let Outcome::Refused { code, detail } = proposed.outcome {
        return Err(Error::Refused { code, detail });
    }
    let late = || Error::refused(Code::NoLeader, "no node has sent the changed map in time");
    core.topology.reach(proposed.index, deadline).await.map(|_| proposed).ok_or_else(late)
}
