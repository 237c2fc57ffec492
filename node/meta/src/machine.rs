//! The replicated state machine: the cluster map, kept on disk and published to the node.
//!
//! Invariants: the map, the applied index and the membership are committed and synced together
//! before the map is published or a proposer is answered. A published map is never taken back, even
//! by a restart. All nodes publish maps at the same indexes. A snapshot is made from the state
//! itself, so none is stored separately. openraft applies one list of entries at a time.

use std::{io, sync::Arc};

use futures_util::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use quorate_protocol::{
    change::Outcome,
    deletion::Deletion,
    encoding,
    map::{ClusterMap, MapDelta},
};
use serde::de::DeserializeOwned;

use super::{
    command::{AppliedEntry, LogId, RaftMembership, Snapshot, SnapshotMeta, Types},
    error::StoreError,
    forced_recovery::{GAPS_KEY, Gap},
    inherited_drains::{self, INHERITED_DRAINS_KEY, InheritedDrain},
    map_history::MapHistory,
    rows, state,
    store::{LEVEL_KEY, MetaStore, seal, unseal_part},
    version_gate::VersionGate,
};

/// The key in the `state` table of the id of the last applied entry.
pub(super) const APPLIED_KEY: &str = "applied";
/// The key in the `state` table of the last applied Raft membership.
pub(super) const MEMBERSHIP_KEY: &str = "membership";

/// The state after the applied entries.
#[derive(Clone)]
pub(super) struct AppliedState {
    map: Arc<ClusterMap>,
    applied: Option<LogId>,
    membership: RaftMembership,
    /// The highest minor version of any command; see [`super::version_gate`].
    level: u16,
    /// Ids that lost nodes may have assigned; see [`super::forced_recovery`].
    gaps: Arc<[Gap]>,
    /// Drains that have passed to new ids; see [`super::inherited_drains`]. Snapshots do not have
    /// them.
    inherited: Vec<InheritedDrain>,
}

/// The state machine as openraft sees it. It applies entries, stores the result and publishes the
/// map.
pub(super) struct MapStateMachine {
    store: MetaStore,
    view: AppliedState,
    map_history: Arc<MapHistory>,
    gate: Arc<VersionGate>,
}

impl AppliedState {
    fn load(store: &MetaStore) -> Result<Self, StoreError> {
        store.read(|store, txn| {
            Ok(Self {
                map: Arc::new(rows::load(store, txn)?),
                applied: store.get_in::<Option<LogId>>(txn, APPLIED_KEY)?.flatten(),
                membership: store.get_in(txn, MEMBERSHIP_KEY)?.unwrap_or_default(),
                level: store.get_in(txn, LEVEL_KEY)?.unwrap_or_default(),
                gaps: store.get_in::<Vec<Gap>>(txn, GAPS_KEY)?.unwrap_or_default().into(),
                inherited: store.get_in(txn, INHERITED_DRAINS_KEY)?.unwrap_or_default(),
            })
        })
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let data = encode_snapshot(&self.map, self.level, &self.gaps).map_err(io::Error::other)?;
        Ok(Snapshot { meta, snapshot: data })
    }
}

/// Encodes a snapshot: a crc32 and the map in postcard, followed by the parts that the map's
/// encoding omits. `docs/spec/metadata.md` lists them under "Snapshot".
pub(super) fn encode_snapshot(
    map: &ClusterMap,
    level: u16,
    gaps: &[Gap],
) -> Result<Vec<u8>, StoreError> {
    let deletions: Vec<&Deletion> = map.deletions.iter().flat_map(|set| set.iter()).collect();
    let ClusterMap { grants, not_whole, tokens, moves, wishes, .. } = map;
    let ClusterMap { schemas, definitions, runs, checkpoint, forgetting, .. } = map;

    // postcard adds no bytes for a tuple, so the parts follow each other.
    let parts = (
        (map, grants, level, gaps, not_whole, tokens, deletions, moves, wishes),
        (schemas, definitions, runs, map.allows_all_names, checkpoint),
        (map.allows_many_fields, map.allows_many_measurements, forgetting),
    );
    seal("snapshot", &parts)
}

/// Reads the content of a snapshot: the map, the highest minor version of any command, and the
/// gaps.
pub(super) fn decode_snapshot(data: &[u8]) -> Result<(ClusterMap, u16, Vec<Gap>), StoreError> {
    let (mut map, mut rest) = unseal_part::<ClusterMap>("snapshot", data)?;
    let rest = &mut rest;
    map.grants = next_part(rest)?;
    let level = next_part(rest)?;
    let gaps = next_part(rest)?;
    map.not_whole = next_part(rest)?;
    map.tokens = next_part(rest)?;
    for deletion in next_part::<Vec<Deletion>>(rest)? {
        map.insert_deletion(deletion).map_err(|_| StoreError::Corrupt { what: "snapshot" })?;
    }
    map.moves = next_part(rest)?;
    map.wishes = next_part(rest)?;
    (map.schemas, map.definitions, map.runs, map.allows_all_names) = next_part(rest)?;
    map.checkpoint = next_part(rest)?;
    map.allows_many_fields = next_part(rest)?;
    map.allows_many_measurements = next_part(rest)?;
    map.forgetting = next_part(rest)?;
    Ok((map, level, gaps))
}

/// Decodes the next field of a snapshot. Returns its default if the snapshot has ended.
fn next_part<T: DeserializeOwned + Default>(rest: &mut &[u8]) -> Result<T, StoreError> {
    if rest.is_empty() {
        return Ok(T::default());
    }
    let taken = encoding::take_from_bytes(rest);
    let (part, behind) = taken.map_err(|source| StoreError::Codec { what: "snapshot", source })?;
    *rest = behind;
    Ok(part)
}

impl MapStateMachine {
    /// Loads the stored state and publishes its map.
    pub(super) fn open(
        store: MetaStore,
        map_history: Arc<MapHistory>,
        gate: Arc<VersionGate>,
    ) -> Result<Self, StoreError> {
        let view = AppliedState::load(&store)?;
        gate.set_level(view.level);
        map_history.replace(&view.map);
        Ok(Self { store, view, map_history, gate })
    }

    /// Commits `next` and then publishes it. `steps` are the changes of the map that lead to it, or
    /// `None` if it replaces the whole state.
    async fn install(
        &mut self,
        next: AppliedState,
        steps: Option<Vec<MapDelta>>,
    ) -> Result<(), StoreError> {
        let steps = Arc::new(steps);
        let new = next.clone();
        let saved = Arc::clone(&steps);
        let inherited_differs = next.inherited != self.view.inherited;
        let written = self.store.persist(move |store, txn| {
            match &*saved {
                Some(steps) => rows::save(store, txn, steps)?,
                None => rows::replace(store, txn, &new.map)?,
            }
            store.put(txn, APPLIED_KEY, &new.applied)?;
            store.put(txn, MEMBERSHIP_KEY, &new.membership)?;
            if !new.gaps.is_empty() {
                store.put(txn, GAPS_KEY, &&new.gaps[..])?;
            }
            if inherited_differs {
                store.put(txn, INHERITED_DRAINS_KEY, &new.inherited)?;
            }
            store.put_level(txn, new.level)
        });
        written.await?;

        self.gate.set_level(next.level);
        match Arc::unwrap_or_clone(steps) {
            Some(steps) if steps.is_empty() => {}
            Some(steps) => self.map_history.publish(&next.map, steps),
            None => self.map_history.replace(&next.map),
        }
        self.view = next;
        Ok(())
    }
}

impl RaftStateMachine<Types> for MapStateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = AppliedState;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, RaftMembership)> {
        Ok((self.view.applied, self.view.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut next = self.view.clone();
        let mut answers = Vec::new();
        let mut steps = Vec::new();

        while let Some((entry, responder)) = entries.try_next().await? {
            let mut index = entry.log_id.index;
            next.applied = Some(entry.log_id);
            let outcome = match entry.payload {
                EntryPayload::Blank => Outcome::Done,
                // Each command gets its own delta, so that all nodes publish the same indexes
                // however openraft has batched the entries.
                EntryPayload::Normal(command) => {
                    next.level = next.level.max(command.change.required_minor());
                    let before = Arc::clone(&next.map);
                    let outcome = state::apply(Arc::make_mut(&mut next.map), index, &command);
                    inherited_drains::note(&mut next.inherited, &before, &next.map, &command);
                    steps.push(MapDelta::between(&before, &next.map));
                    // The proposer waits for a map with this index, and some commands leave the
                    // index as it is.
                    index = next.map.index.0;
                    outcome
                }
                EntryPayload::Membership(membership) => {
                    next.membership = RaftMembership::new(Some(entry.log_id), membership);
                    Outcome::Done
                }
            };
            if let Some(responder) = responder {
                answers.push((responder, AppliedEntry { index, outcome }));
            }
        }

        self.install(next, Some(steps)).await.map_err(io::Error::other)?;
        for (responder, applied) in answers {
            responder.send(applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> AppliedState {
        self.view.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let (map, level, gaps) = decode_snapshot(&snapshot).map_err(io::Error::other)?;
        let next = AppliedState {
            map: Arc::new(map),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            level,
            // A leader of an earlier version sends no gaps.
            gaps: if gaps.is_empty() { Arc::clone(&self.view.gaps) } else { gaps.into() },
            // The commands that the snapshot replaces may have ended the inherited drains.
            inherited: Vec::new(),
        };
        self.install(next, None).await.map_err(io::Error::other)
    }

    /// A snapshot of the current state. It may be newer than the last one built, which is harmless.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.view.applied.is_none() {
            return Ok(None);
        }
        self.view.snapshot().map(Some)
    }
}

impl RaftSnapshotBuilder<Types> for AppliedState {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.snapshot()
    }
}
