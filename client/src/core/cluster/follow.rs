//! Keeps the cached cluster map up to date with a watch, as in etcd: one long stream on which any
//! node sends the changes. This file also proposes changes of metadata.
//!
//! Invariants:
//!
//! - A write waits for the stream only if it needs a newer map.
//! - An update that does not apply to the cached map is dropped and requested again.
//! - Updates are applied only from a node whose map is known to continue the cached map
//!   ([`ClientCore::continues`]). That may not be so after the cluster was restored to an earlier
//!   state.
//! - After the client's certificate has changed to another identity, the client fetches the whole
//!   map again, because the new identity may see other databases.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::{MetaIndex, NodeId, Version},
    message::{MetaChanged, MetaGet, MetaWatch, Propose, Proposed},
};
use quorate_transport::{
    connection::{Connection, RequestError},
    patience::stretch,
};
use tokio::time::{Instant, sleep};

use super::topology::MapError;
use crate::{
    core::{ClientCore, HedgeOptions},
    error::{Error, Explanation},
};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long the watched node may lag behind a known map index before the client watches another
/// node.
const MAX_LAG: Duration = Duration::from_millis(500);
/// Once a stream has lasted this long, the client forgets which nodes it has tried, so they can be
/// watched again.
const STABLE_STREAM: Duration = Duration::from_secs(5);

/// Follows the map until the client is closed.
pub(crate) async fn follow(core: Arc<ClientCore>) {
    let mut offset = usize::from(core.env.entropy.next_u64() as u16);
    let mut changes = core.pool.changes();
    let mut tried = Vec::new();
    let following = async {
        loop {
            changes.mark_unchanged();
            let is_offline = core.pool.up().is_empty();
            if !core.topology.is_known() {
                first_map(&core).await;
            } else if let Some(connection) = next_to_watch(&core, offset, &mut tried) {
                let begun = Instant::now();
                listen(&core, &connection).await;
                if begun.elapsed() >= STABLE_STREAM {
                    tried.clear();
                }
                tried.push(connection.node());
            }
            offset = offset.wrapping_add(1);
            tokio::select! {
                biased;
                // A caller may be waiting for the first map, so the first connection is used at
                // once.
                Ok(()) = changes.changed(), if is_offline => {}
                () = sleep(RETRY_PAUSE) => {}
            }
        }
    };
    core.cancel.run_until_cancelled(following).await;
}

/// Fetches the first map from a seed, preferring the seeds that have announced the highest map
/// index.
async fn first_map(core: &ClientCore) {
    let seeds = core.pool.up();
    let newest = seeds.iter().map(|seed| seed.welcome().meta_index).max();
    for seed in seeds.into_iter().filter(|seed| Some(seed.welcome().meta_index) < newest) {
        core.doubt(seed.node());
    }
    let deadline = Instant::now() + core.scaled_to_round_trip(core.config.connect_timeout);
    let attempt = |connection| async move { receive(core, &connection).await };
    let asked = core.first_answer(
        HedgeOptions { is_large: true, ..HedgeOptions::until(deadline) },
        attempt,
        |why| {
            why.report();
            true
        },
    );
    asked.await;
}

/// Picks the node to watch: the best-ranked node that was not tried yet. Each client begins with a
/// random `offset`, to spread watchers across nodes.
fn next_to_watch(
    core: &ClientCore,
    offset: usize,
    tried: &mut Vec<NodeId>,
) -> Option<Arc<Connection>> {
    let mut up = core.pool.up();
    up.retain(|connection| core.continues(connection));
    if up.iter().all(|connection| tried.contains(&connection.node())) {
        tried.clear();
    }
    let offset = offset.checked_rem(up.len())?;
    up.rotate_left(offset);
    up.into_iter()
        .min_by_key(|connection| (tried.contains(&connection.node()), core.rank(connection.node())))
}

/// Watches the map on one node, until the stream ends or the node falls behind the others.
async fn listen(core: &ClientCore, connection: &Arc<Connection>) {
    // The stream sends changes to the current map, so it must end if that map is replaced as a
    // whole.
    let mut reloads = core.topology.watch_reloads();
    let own = connection.own_identity();
    // The client's certificate has changed to another identity, which may see other databases. If
    // the cached map was already fetched with the new identity, do not watch it over a connection
    // that still uses the old one. Such a connection will be replaced soon.
    if *own != core.pool.dialer().identity() && !core.topology.is_own(own) {
        return;
    }

    let mut wanted = core.topology.wanted.subscribe();
    // This future completes when the watched node lags. That is the case if the client has heard of
    // a newer map index, and the node does not deliver that map within `MAX_LAG`.
    let behind = async {
        loop {
            // Read the map before locking `wanted`. `CachedTopology::replace` locks the map and
            // then `wanted`, so taking the two locks in the opposite order here could deadlock.
            let index = core.topology.map().index;
            if wanted.wait_for(|wanted| *wanted > index).await.is_err() {
                return;
            }
            let index = *wanted.borrow();
            if index > core.topology.map().index {
                sleep(core.scaled_to_round_trip(MAX_LAG)).await;
                if index > core.topology.map().index {
                    return core.doubt(connection.node());
                }
            }
        }
    };

    tokio::select! {
        biased;
        _ = reloads.changed() => {}
        received = receive(core, connection) => received.unwrap_or_else(|why| why.report()),
        () = behind => {}
        () = core.demoted(connection.node()) => {}
        () = certificate_renewed(core, connection) => {}
    }
}

/// Returns when the client's certificate was renewed, and most connections use the new one. The
/// caller then ends its stream of map updates, which would otherwise keep the `old` connection
/// open.
async fn certificate_renewed(core: &ClientCore, old: &Connection) {
    core.pool.dialer().replaced(old.own()).await;
    let mut changes = core.pool.changes();
    let is_renewed = |up: &[Arc<Connection>]| {
        2 * up.iter().filter(|connection| connection.own() != old.own()).count() > up.len()
    };
    while !is_renewed(&core.pool.up()) {
        if changes.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Applies the map updates of one node until its stream ends.
async fn receive(core: &ClientCore, connection: &Arc<Connection>) -> Result<(), WatchError> {
    let is_first = core.topology.map().index.0 == 0;
    let request = MetaWatch { after: core.topology.map_of(connection.own_identity()).index };
    // The first map comes from a seed and lists the nodes. End the stream after it, so that the
    // client can watch one of those nodes instead.
    let is_done = || is_first && core.topology.map().index.0 > 0;
    let deadline = Instant::now() + core.config.connect_timeout;
    let mut stream = connection.open_stream(&request, Bytes::new(), deadline).await?;

    let most = core.config.transport.max_message as usize;
    let mut update = BytesMut::new();
    let mut passed = None;
    while !is_done()
        && let Some(((MetaChanged { left, .. }, piece), deleted)) =
            stream.next_with_more::<Version>().await?
    {
        // Make the client's next versions higher than that of the newest deletion. A deletion
        // covers all values up to its version, so it could otherwise erase the next write of a
        // client that has been idle.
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
    #[error("the cluster map is larger than {0} bytes (max_message)")]
    TooLarge(usize),
}

impl WatchError {
    fn report(&self) {
        metrics::counter!("quorate_client_map_watch_lost_total").increment(1);
        tracing::debug!(why = %self, "switching to another node for updates of the cluster map");
    }
}

/// Asks any node for a newer map.
pub(crate) async fn refresh(core: &ClientCore, deadline: Instant) {
    let attempt = |connection: Arc<Connection>| async move {
        let known = core.topology.map().index;
        if fetch(core, &connection, deadline).await.ok_or(())? < known {
            core.doubt(connection.node());
        }
        Ok(())
    };
    core.first_answer(HedgeOptions::until(deadline), attempt, |()| Instant::now() < deadline).await;
}

/// Fetches the map of this node if it is newer. Returns the node's map index if the node has
/// answered.
pub(crate) async fn fetch(
    core: &ClientCore,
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

/// Applies the map updates in a reply. Updates that do not apply are ignored, because the map
/// stream delivers them too.
pub(crate) fn take(core: &ClientCore, connection: &Connection, updates: &[u8]) {
    if !core.topology.is_own(connection.own_identity()) || !core.continues(connection) {
        return;
    }
    if let Err(why) = core.topology.update(&core.pool, connection.own_identity(), updates) {
        tracing::debug!(%why, "ignoring the cluster map updates in a node's response");
    }
}

/// Proposes a change of metadata until it is applied or refused, or the deadline has passed.
pub(crate) async fn propose(
    core: &ClientCore,
    change: Change,
    deadline: Instant,
) -> Result<Proposed, Error> {
    // These changes are idempotent: they only add missing items to a database or policy that they
    // name by id.
    let may_be_repeated = matches!(
        change,
        Change::RegisterFields { .. }
            | Change::RegisterPolicyFields { .. }
            | Change::CreateGroups { .. }
    );
    let change = change.encode();
    let change = change.map_err(|why| Error::refused(Code::Internal, why.to_string()))?;
    let request = |after, deadline_ms| Propose { deadline_ms, forwarded: false, after };
    let (connection, (proposed, updates)) = if may_be_repeated {
        core.ask_until(request, change, deadline).await?
    } else {
        Box::pin(core.ask_one_at_a_time(request, change, deadline)).await?
    };
    core.verify(&connection).await;
    take(core, &connection, &updates);
    if let Outcome::Refused { code, detail } = &proposed.outcome {
        return Err(Error::refused(*code, Explanation::from_node(detail)));
    }
    let late =
        || Error::refused(Code::NoLeader, "no node has sent the changed cluster map in time");
    core.topology.reach(proposed.index, deadline).await.map(|_| proposed).ok_or_else(late)
}
