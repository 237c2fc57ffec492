//! The version gate for rolling upgrades: it allows only the changes that every member can apply.
//!
//! Invariants: a change of a later minor version is proposed only after every member has announced
//! that version, because a node must stop at a command that it does not know. A member's
//! announcement is kept across restarts and while the member is down. Once such a command is in the
//! log, no node of an earlier version may join. [`Meta::propose`](super::Meta::propose) and
//! the handler of joins use the gate.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU16, Ordering},
    },
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    change::Change,
    growth::is_left_to_grow,
    hello::OLDEST_MINOR,
    id::NodeId,
    map::{ClusterMap, Node},
    restore::RestoreStep,
};

use super::{
    error::{MetaError, StoreError},
    store::MetaStore,
};

/// The key in the `state` table of the minor version that each node has announced.
pub(super) const NODE_VERSIONS_KEY: &str = "spoken";

/// The minor versions that the cluster's members speak.
#[derive(Debug, Default)]
pub(super) struct VersionGate {
    spoken: Mutex<BTreeMap<NodeId, u16>>,
    /// Held while the record is written, so that concurrent writers do not lose each other's
    /// entries.
    writing: tokio::sync::Mutex<()>,
    /// The highest minor version of any command that was applied.
    level: AtomicU16,
}

impl VersionGate {
    pub(super) fn load(store: &MetaStore) -> Result<Self, StoreError> {
        let spoken: Vec<(NodeId, u16)> = store.get(NODE_VERSIONS_KEY)?.unwrap_or_default();
        let spoken = Mutex::new(spoken.into_iter().collect());
        Ok(Self { spoken, ..Self::default() })
    }

    /// The highest minor version of any command that was applied.
    pub(super) fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    pub(super) fn set_level(&self, level: u16) {
        self.level.store(level, Ordering::Relaxed);
    }

    /// Whether this version differs from the one recorded for the node.
    pub(super) fn is_news(&self, node: NodeId, minor: u16) -> bool {
        self.spoken.locked().get(&node) != Some(&minor)
    }

    /// Records the minor version that a node speaks, on disk first.
    pub(super) async fn note(
        &self,
        store: &MetaStore,
        node: NodeId,
        minor: u16,
    ) -> Result<(), StoreError> {
        let _writing = self.writing.lock().await;
        let mut spoken = self.spoken.locked().clone();
        spoken.insert(node, minor);
        let spoken: Vec<(NodeId, u16)> = spoken.into_iter().collect();
        let written = store
            .run(move |store| store.write(|store, txn| store.put(txn, NODE_VERSIONS_KEY, &spoken)));
        written.await?;
        self.spoken.locked().insert(node, minor);
        Ok(())
    }

    /// The change to propose for a requested one: its newer, more detailed variant if every member
    /// knows that variant.
    pub(super) fn newest(&self, map: &ClusterMap, change: Change) -> Change {
        let later = match &change {
            Change::LeaveNode { node } => Change::Leave { node: *node },
            Change::Delete { request, version } => {
                Change::DeleteShared { request: request.clone(), version: *version }
            }
            Change::Restore { step: RestoreStep::Deletions { database, deletions } } => {
                Change::RestoreSharedDeletions { database: *database, deletions: deletions.clone() }
            }
            // A repeated creation changes nothing, so it must not keep nodes of earlier versions
            // out.
            Change::CreateDatabase { name, policy }
                if is_left_to_grow(policy) && map.database_named(name).is_none() =>
            {
                Change::CreateGrowingDatabase { name: name.clone(), policy: policy.clone() }
            }
            Change::CreatePolicy { database, policy, default }
                if is_left_to_grow(policy)
                    && map.database_named(database).is_some_and(|database| {
                        database.policy_named(Some(&policy.name)).is_none()
                    }) =>
            {
                let database = database.clone();
                let policy = policy.clone();
                Change::CreateGrowingPolicy { database, policy, default: *default }
            }
            _ => return change,
        };
        if self.check(map, &later).is_ok() { later } else { change }
    }

    /// Refuses a change until every member has announced the minor version that the change needs.
    /// The node that a `Replace` replaces is exempt, because it is lost and applies nothing.
    pub(super) fn check(&self, map: &ClusterMap, change: &Change) -> Result<(), MetaError> {
        let lost = match change {
            Change::Replace { old, .. } => Some(*old),
            _ => None,
        };
        self.check_minor(map, change.required_minor(), lost)
    }

    /// Fails unless every member except `lost` is known to speak this minor version.
    pub(super) fn check_minor(
        &self,
        map: &ClusterMap,
        minor: u16,
        lost: Option<NodeId>,
    ) -> Result<(), MetaError> {
        // Once a command of this version is in the log, every member knows the version. A member
        // below the oldest version cannot connect until it is upgraded.
        if minor <= self.level().max(OLDEST_MINOR) {
            return Ok(());
        }

        let spoken = self.spoken.locked();
        let said = |node: &&Node| spoken.get(&node.id).copied();
        let members = || map.active_nodes().filter(|node| Some(node.id) != lost);
        let names = |nodes: Vec<&Node>| {
            nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ")
        };

        let earlier: Vec<&Node> =
            members().filter(|node| said(node).is_some_and(|theirs| theirs < minor)).collect();
        if !earlier.is_empty() {
            return Err(MetaError::Earlier { nodes: names(earlier) });
        }

        let silent: Vec<&Node> = members().filter(|node| said(node).is_none()).collect();
        if !silent.is_empty() {
            return Err(MetaError::Unheard { nodes: names(silent) });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{code::Code, map::NodeState};

    use super::*;

    fn map(states: &[NodeState]) -> ClusterMap {
        let nodes = states.iter().zip(1..).map(|(state, id)| Node {
            id: NodeId(id),
            name: format!("n{id}"),
            addr: format!("host:{id}"),
            zone: None,
            state: *state,
            instance: u128::from(id),
        });
        ClusterMap { nodes: nodes.collect(), ..ClusterMap::default() }
    }

    /// The members speak so many minor versions beyond the oldest.
    fn gate(spoken: &[(u64, u16)]) -> VersionGate {
        let spoken = spoken.iter().map(|(id, minor)| (NodeId(*id), OLDEST_MINOR + minor)).collect();
        VersionGate { spoken: Mutex::new(spoken), ..VersionGate::default() }
    }

    #[test]
    fn a_later_change_waits_until_every_member_knows_it() {
        let three = map(&[NodeState::Active, NodeState::NonVoter, NodeState::Active]);
        let refused = |gate: &VersionGate| {
            let error = gate.check_minor(&three, OLDEST_MINOR + 1, None).unwrap_err();
            (error.code(), error.to_string())
        };
        let (code, text) = refused(&gate(&[(1, 1), (2, 0), (3, 1)]));
        assert_eq!(code, Code::Unsupported);
        assert!(text.contains("n2") && !text.contains("n1"), "{text}");
        let (code, text) = refused(&gate(&[(1, 1), (2, 1)]));
        assert_eq!(code, Code::NotReady);
        assert!(text.contains("n3"), "{text}");
        let all = gate(&[(1, 1), (2, 2), (3, 1)]);
        assert!(all.check_minor(&three, OLDEST_MINOR + 1, None).is_ok());
        assert!(
            all.check_minor(&three, OLDEST_MINOR + 2, None).is_err(),
            "not all know a still later one"
        );
        assert!(
            gate(&[]).check_minor(&three, OLDEST_MINOR, None).is_ok(),
            "what was always there waits for nobody"
        );
    }

    /// A cluster that was stopped for its upgrade still has the old versions on disk.
    #[test]
    fn a_recorded_version_below_the_oldest_holds_up_only_later_changes() {
        let two = map(&[NodeState::Active, NodeState::Active]);
        let spoken = BTreeMap::from([(NodeId(1), OLDEST_MINOR + 1), (NodeId(2), 1)]);
        let gate = VersionGate { spoken: Mutex::new(spoken), ..VersionGate::default() };

        assert!(gate.check_minor(&two, OLDEST_MINOR, None).is_ok());
        assert!(gate.check_minor(&two, OLDEST_MINOR + 1, None).is_err());
        assert!(gate.is_news(NodeId(2), OLDEST_MINOR + 1));
    }

    #[test]
    fn who_has_left_holds_nothing_up() {
        let one = map(&[NodeState::Active, NodeState::Removed]);
        assert!(gate(&[(1, 1), (2, 0)]).check_minor(&one, OLDEST_MINOR + 1, None).is_ok());
    }

    #[test]
    fn who_is_replaced_need_not_know_how() {
        let two = map(&[NodeState::Active, NodeState::Active]);
        let check =
            |gate: VersionGate, lost| gate.check_minor(&two, OLDEST_MINOR + 1, Some(NodeId(lost)));
        assert!(check(gate(&[(1, 1), (2, 0)]), 2).is_ok());
        assert!(check(gate(&[(1, 1)]), 2).is_ok());
        assert!(check(gate(&[(1, 1), (2, 0)]), 1).is_err());
    }

    #[test]
    fn a_leave_is_counted_although_no_member_has_said_its_version() {
        let two = map(&[NodeState::Active, NodeState::Active]);
        let node = NodeId(2);
        assert_eq!(gate(&[]).newest(&two, Change::LeaveNode { node }), Change::Leave { node });
    }
}
