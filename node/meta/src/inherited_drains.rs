//! Remembers that a node was being drained when it got a new id, until the drain is requested for
//! the new id too. A drain moves all shards off a node. The map stores it as a *wish*, which is an
//! operator's request.
//!
//! A replacement drops the wishes of the old id, and the state machine cannot change that, because
//! old logs are replayed. So every node notes the drain beside the map, in the same transaction,
//! and the node's `inherit_drains` proposes it again.
//!
//! Invariants: only a node of the same name inherits a drain. A node that an operator has put in
//! the place of another one is meant to keep its shards. Any later wish about the new id ends the
//! inheritance, no matter who made the wish.

use quorate_protocol::{
    change::Change,
    id::MetaIndex,
    map::{ClusterMap, Draining, Node, Wish},
};
use serde::{Deserialize, Serialize};

use super::{Meta, command::LogCommand};

/// The key of the inherited drains in the `state` table.
pub(super) const INHERITED_DRAINS_KEY: &str = "inherited";
/// How long a drain is remembered, in ns. A node that replays an old log must not revive a drain
/// that an earlier version dropped long ago.
const REMEMBERED_NS: u64 = 3_600_000_000_000;

/// A drain that has passed to a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InheritedDrain {
    drain: Draining,
    /// The time of the replacement.
    at_ns: u64,
    /// The index of the first wish about the new id. The entry stays, because a reader may still
    /// have an earlier map.
    until: Option<MetaIndex>,
}

/// Updates the inherited drains in `all` for a command that has turned the map `before` into
/// `after`.
pub(super) fn note(
    all: &mut Vec<InheritedDrain>,
    before: &ClusterMap,
    after: &ClusterMap,
    command: &LogCommand,
) {
    // Ends the open inheritances that `is_meant` selects, at this command's index.
    let mut end = |is_meant: &dyn Fn(&InheritedDrain) -> bool| {
        let open =
            all.iter_mut().filter(|inherited| inherited.until.is_none() && is_meant(inherited));
        open.for_each(|inherited| inherited.until = Some(after.index));
    };

    match &command.change {
        Change::Wish { wish: Wish::Drain { node, .. } | Wish::StopDrain { node } } => {
            end(&|inherited| inherited.drain.node == *node);
        }
        Change::Wish { wish: Wish::StopAll } => end(&|_| true),
        Change::Replace { old, name, .. } => {
            let is_same_name = before.member_named(name).is_some_and(|node| node.id == *old);
            let heir = after.member_named(name).filter(|heir| is_same_name && heir.id != *old);
            let Some(heir) = heir else { return };

            let at_ns = command.at_ns;

            // The old id may itself have inherited a drain that the map does not list yet.
            let drains = [before.wishes.draining.clone(), pending(all, before, at_ns)].concat();
            all.retain(|inherited| at_ns.saturating_sub(inherited.at_ns) < REMEMBERED_NS);
            if let Some(drain) = drains.into_iter().find(|drain| drain.node == *old) {
                all.push(InheritedDrain {
                    drain: Draining { node: heir.id, ..drain },
                    at_ns,
                    until: None,
                });
            }
        }
        _ => {}
    }
}

/// The inherited drains that have not ended in `map`, are recent enough, and concern a member.
fn pending(all: &[InheritedDrain], map: &ClusterMap, now_ns: u64) -> Vec<Draining> {
    let is_pending = |inherited: &&InheritedDrain| {
        inherited.until.is_none_or(|until| map.index < until)
            && now_ns.saturating_sub(inherited.at_ns) < REMEMBERED_NS
            && map.node(inherited.drain.node).is_some_and(Node::is_member)
    };
    all.iter().filter(is_pending).map(|inherited| inherited.drain).collect()
}

impl Meta {
    /// The drains that members of this map have inherited, and that the map does not list yet.
    pub fn inherited_drains(&self, map: &ClusterMap) -> Vec<Wish> {
        let Ok(store) = self.store() else { return Vec::new() };
        let drains = pending(&store.record_cache.get().inherited, map, (self.clock)());
        drains.into_iter().map(|Draining { node, leave }| Wish::Drain { node, leave }).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::{ClusterId, NodeId};

    use super::*;
    use crate::state;

    /// Three members, of which n3 is being drained and is to leave.
    struct Log {
        map: ClusterMap,
        all: Vec<InheritedDrain>,
    }

    impl Log {
        fn new() -> Self {
            let mut log = Self { map: ClusterMap::default(), all: Vec::new() };
            log.apply(Change::Bootstrap { cluster: ClusterId(1), name: "test".to_owned() });
            for instance in 1..=3 {
                let name = format!("n{instance}");
                let addr = "host:1".to_owned();
                log.apply(Change::AddNode { name, addr, zone: None, instance });
            }
            log.apply(Change::Wish { wish: Wish::Drain { node: NodeId(3), leave: true } });
            log
        }

        fn apply(&mut self, change: Change) {
            let before = self.map.clone();
            let command = LogCommand { at_ns: 0, change };
            state::apply(&mut self.map, before.index.0 + 1, &command);
            note(&mut self.all, &before, &self.map, &command);
        }

        fn replace(&mut self, old: u64, name: &str, instance: u128) {
            let old = NodeId(old);
            let name = name.to_owned();
            let addr = "host:1".to_owned();
            self.apply(Change::Replace { old, name, addr, zone: None, instance });
        }

        fn pending(&self) -> Vec<Draining> {
            pending(&self.all, &self.map, 0)
        }
    }

    #[test]
    fn a_drain_follows_the_name_until_the_next_wish_about_it() {
        let node = NodeId(5);
        for wish in [Wish::Drain { node, leave: true }, Wish::StopDrain { node }, Wish::StopAll] {
            let mut log = Log::new();
            for (old, instance) in [(3, 4), (3, 4), (4, 5)] {
                log.replace(old, "n3", instance);
            }
            log.apply(Change::Wish { wish: Wish::StopDrain { node: NodeId(1) } });
            assert_eq!(log.pending(), [Draining { node, leave: true }]);
            assert_eq!(pending(&log.all, &log.map, REMEMBERED_NS), [], "the log is old");
            let earlier = log.map.clone();
            log.apply(Change::Wish { wish });
            assert_eq!(log.pending(), []);
            assert_eq!(pending(&log.all, &earlier, 0).len(), 1, "that map lacks the wish");
        }
    }

    #[test]
    fn neither_a_node_of_another_name_nor_one_without_a_drain_inherits() {
        let mut log = Log::new();
        log.replace(2, "n2", 4);
        log.replace(3, "n7", 5);
        assert!(log.map.member_named("n7").is_some());
        assert_eq!(log.pending(), []);
    }
}
