//! Decides whether a hint that has reached its age limit may be replaced by a repair mark.
//!
//! Invariant: a hint that may be the only copy of its points is not repairable. So a hint expires
//! only while another intact owner of its shard is up.

use quorate_protocol::{batch::EncodedBatch, id::NodeId};

use crate::{handoff::HintRecord, routing::RoutingSnapshot};

/// Whether a repair could replace a hint: `target` owns its shard, and another owner that can have
/// its points is intact, up, and still storing data.
pub(super) fn is_repairable(
    snapshot: &RoutingSnapshot,
    target: NodeId,
    hint: &HintRecord,
    is_up: impl Fn(NodeId) -> bool,
    is_storing: impl Fn(NodeId) -> bool,
) -> bool {
    let Some(place) = snapshot.shard(hint.shard) else { return false };
    let is_source = |owner: &NodeId| {
        *owner != target
            && !snapshot.map.is_lacking(hint.shard, *owner)
            && is_up(*owner)
            && is_storing(*owner)
    };
    if !place.owners.contains(&target) || !place.owners.iter().any(is_source) {
        return false;
    }

    // An owner with a new disk counts as intact once it has been refilled, even from the target,
    // which lacks the hint. So the hint may be the only copy if all other owners may have changed
    // since it was written. With several other owners, that takes several losses and the target's
    // return, so it is not assumed while the target is down, when moves are the likely changes.
    let others = place.owners.len() - 1;
    if others > 1 && !is_up(target) {
        return true;
    }
    let epochs_since =
        |batch: EncodedBatch| place.epoch.0.saturating_sub(batch.header().part.epoch.0);
    let changes = EncodedBatch::parse(hint.bytes.clone()).map_or(0, epochs_since);
    (changes as usize) < others
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::{Epoch, FieldId, MetaIndex, Sequence, ShardId},
        map::{ClusterMap, NotWhole, Shard},
        point::Point,
    };

    use super::*;
    use crate::routing::{RoutingTable, testing::map_of_shards};

    const SHARD: ShardId = ShardId(4);
    const TARGET: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const THIRD: NodeId = NodeId(3);

    /// The state of a shard whose hint was written in epoch 1.
    #[derive(Clone, Copy)]
    struct Scene {
        owners: &'static [NodeId],
        epoch: Epoch,
        lacking: &'static [NodeId],
        down: &'static [NodeId],
        withdrawn: &'static [NodeId],
    }

    const PAIR: Scene = Scene {
        owners: &[TARGET, OTHER],
        epoch: Epoch(1),
        lacking: &[],
        down: &[TARGET],
        withdrawn: &[],
    };

    impl Scene {
        fn map(self) -> ClusterMap {
            let shards = vec![Shard { id: SHARD, epoch: self.epoch, owners: self.owners.to_vec() }];
            let not_whole = NotWhole { shard: SHARD, lacking: self.lacking.to_vec(), gone: 0 };
            ClusterMap {
                index: MetaIndex(1),
                not_whole: vec![not_whole.into()],
                ..map_of_shards(shards, 2)
            }
        }

        fn is_repairable(self) -> bool {
            let routing = RoutingTable::new(THIRD);
            routing.install(Arc::new(self.map()));
            let is_up = |node| !self.down.contains(&node);
            let is_storing = |node| !self.withdrawn.contains(&node);
            is_repairable(&routing.current(), TARGET, &hint(), is_up, is_storing)
        }
    }

    fn hint() -> HintRecord {
        let mut batch = Batch::new();
        batch.push(&Point::builder("m").field("f", 1.0).at(0).unwrap());
        let header = PartHeader { shard: SHARD, epoch: Epoch(1), ..PartHeader::default() };
        let field_id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        let bytes = encode_part(&batch, &header, Selection::All, &field_id).unwrap();

        HintRecord { sequence: Sequence(1), shard: SHARD, appended_at: 7, any_ack: false, bytes }
    }

    #[test]
    fn a_hint_of_a_shard_that_the_map_lacks_is_not_repairable() {
        let routing = RoutingTable::new(THIRD);
        routing.install(Arc::new(PAIR.map()));
        let hint = HintRecord { shard: ShardId(5), ..hint() };
        assert!(!is_repairable(&routing.current(), TARGET, &hint, |_| true, |_| true));
    }

    #[test]
    fn a_repair_needs_another_owner_that_is_intact_and_up() {
        assert!(PAIR.is_repairable());

        assert!(!Scene { lacking: &[OTHER], ..PAIR }.is_repairable());
        assert!(!Scene { down: &[OTHER], ..PAIR }.is_repairable());
        assert!(!Scene { withdrawn: &[OTHER], ..PAIR }.is_repairable());
        assert!(!Scene { owners: &[TARGET], down: &[], ..PAIR }.is_repairable());
        assert!(!Scene { owners: &[OTHER, THIRD], ..PAIR }.is_repairable());
    }

    #[test]
    fn a_hint_may_be_the_only_copy_once_all_other_owners_may_have_changed() {
        assert!(!Scene { epoch: Epoch(2), ..PAIR }.is_repairable());

        let three = Scene { owners: &[TARGET, OTHER, THIRD], down: &[], ..PAIR };
        assert!(Scene { epoch: Epoch(2), ..three }.is_repairable());
        assert!(!Scene { epoch: Epoch(3), ..three }.is_repairable());
        assert!(Scene { epoch: Epoch(3), down: &[TARGET], ..three }.is_repairable());
    }
}
