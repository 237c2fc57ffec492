//! Holds the client's cached copy of the cluster map, which [`super::follow`] keeps up to date.
//!
//! Invariants: the map belongs to the client's own cluster. An older map replaces a newer one only
//! if the cluster was restored to an earlier state ([`super::lineage`]). The pool of connections
//! knows every node of the map before any caller sees that map.

use std::sync::{Arc, Mutex, OnceLock};

use quorate_certs::Identity;
use quorate_memory::MutexExt;
use quorate_protocol::{
    id::MetaIndex,
    map::{ClusterMap, UpdateError, apply_updates},
};
use quorate_transport::pool::{Member, Pool};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::shard_finder::ShardFinder;

/// Why the updates from a node were not applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MapError {
    #[error(transparent)]
    Update(#[from] UpdateError),
    #[error("the cluster map belongs to another cluster")]
    OtherCluster,
}

/// The cached map, and the highest map index that any node or receipt has mentioned (`wanted`).
pub(crate) struct CachedTopology {
    map: watch::Sender<Arc<ClusterMap>>,
    pub(crate) wanted: watch::Sender<MetaIndex>,
    /// How often [`Self::replace`] has replaced the map. It changes under the lock of `map`.
    reloads: watch::Sender<u64>,
    /// The identity in the client certificate with which this map was fetched. Different identities
    /// may see different databases.
    fetched_by: Mutex<Option<Identity>>,
    /// When the client chose which of its seeds' clusters to join.
    pub(crate) chosen_at: OnceLock<Instant>,
    pub(crate) shards: ShardFinder,
}

impl CachedTopology {
    pub(crate) fn new() -> Self {
        Self {
            map: watch::Sender::new(Arc::new(ClusterMap::default())),
            wanted: watch::Sender::new(MetaIndex(0)),
            reloads: watch::Sender::new(0),
            fetched_by: Mutex::default(),
            chosen_at: OnceLock::new(),
            shards: ShardFinder::default(),
        }
    }

    /// Whether the map was fetched with this identity. Also true if no map was fetched yet.
    pub(crate) fn is_own(&self, own: &Identity) -> bool {
        self.fetched_by.locked().as_ref().is_none_or(|fetched_by| fetched_by == own)
    }

    /// The cached map, or an empty map if it was fetched with a client identity other than `own`.
    pub(crate) fn map_of(&self, own: &Identity) -> Arc<ClusterMap> {
        if self.is_own(own) { self.map() } else { Arc::default() }
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.borrow())
    }

    /// Whether any node has sent a map yet.
    pub(crate) fn is_known(&self) -> bool {
        self.map.borrow().index.0 > 0
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Records that a map with this index exists. If the watched node does not send it, another
    /// node is watched.
    pub(crate) fn want(&self, index: MetaIndex) {
        self.wanted.send_if_modified(|wanted| {
            let newer = index > *wanted;
            if newer {
                *wanted = index;
            }
            newer
        });
    }

    /// Waits until the map has at least this index. Returns `None` at the deadline.
    pub(crate) async fn reach(
        &self,
        index: MetaIndex,
        deadline: Instant,
    ) -> Option<Arc<ClusterMap>> {
        self.want(index);
        let mut watch = self.map.subscribe();
        let reached = watch.wait_for(|map| map.index >= index);
        let map = timeout_at(deadline, reached).await.ok()?.ok()?;
        Some(Arc::clone(&map))
    }

    /// How many times the cached map was replaced as a whole, instead of being updated with
    /// changes. That happens, for example, after the cluster was restored to an earlier state.
    pub(crate) fn reloads(&self) -> u64 {
        *self.reloads.borrow()
    }

    pub(crate) fn watch_reloads(&self) -> watch::Receiver<u64> {
        self.reloads.subscribe()
    }

    /// Replaces the cached map with a whole map, which may come from a cluster that was restored to
    /// an earlier state. Returns whether it was replaced.
    ///
    /// A map with a lower index is accepted only if `goes_back` equals [`Self::reloads`], which
    /// counts these replacements. The caller reads that count before it requests the map. So if
    /// another task has replaced the map in the meantime, the lower index is refused.
    pub(super) fn replace(
        &self,
        pool: &Pool,
        own: &Identity,
        map: Arc<ClusterMap>,
        goes_back: Option<u64>,
    ) -> bool {
        self.map.send_if_modified(|current| {
            let takes = map.index >= current.index || goes_back == Some(self.reloads());
            if takes {
                pool.update(map.active_nodes().map(Member::from));
                *self.fetched_by.locked() = Some(own.clone());
                // Forget the highest index that the client has heard of. If the cluster was
                // restored to an earlier state, a map with that index no longer exists.
                self.wanted.send_replace(map.index);
                self.reloads.send_modify(|count| *count += 1);
                *current = map;
            }
            takes
        })
    }

    /// Applies the updates that a node has sent to the identity `own`.
    pub(super) fn update(
        &self,
        pool: &Pool,
        own: &Identity,
        updates: &[u8],
    ) -> Result<(), MapError> {
        let reloads = self.reloads();
        let old = self.map_of(own);
        let Some(map) = apply_updates(&old, updates)? else { return Ok(()) };
        if !pool.dialer().local().is_ours(map.cluster) {
            return Err(MapError::OtherCluster);
        }
        let nodes: Vec<Member> = map.active_nodes().map(Member::from).collect();
        self.map.send_if_modified(|current| {
            let is_other = old.index < current.index;
            let newer = map.index > current.index || (is_other && map.index == current.index);
            let newer = newer && self.reloads() == reloads;
            if newer {
                // The pool is updated first, because a reader of the map may need its nodes at
                // once. That happens under the lock, so that the older of two concurrent maps
                // cannot overwrite the newer one.
                pool.update(nodes);
                *self.fetched_by.locked() = Some(own.clone());
                *current = map;
            }
            newer
        });
        Ok(())
    }
}
