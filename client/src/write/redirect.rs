//! Redirects a part in flight to the new owners of its shard.
//!
//! Invariant: copies on the earlier owners do not count towards the level, so an acknowledged part
//! is on a quorum of the owners of one map. Those copies are harmless, because the bytes and the
//! version stay the same. [`crate::write::part`] calls this when an owner reports a new epoch of
//! the shard.

use quorate_protocol::map::ClusterMap;

use crate::write::part::OutgoingPart;

/// Returns the part addressed to the shard's owners in this map, or `None` if the epoch is
/// unchanged or the shard is gone.
pub(super) fn renewed(part: &OutgoingPart, map: &ClusterMap) -> Option<OutgoingPart> {
    let shard = map.shard(part.shard)?.shard;
    if shard.epoch == part.epoch {
        return None;
    }
    let owners = shard.owners.clone();
    Some(OutgoingPart { epoch: shard.epoch, meta_index: map.index, owners, ..part.again() })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::{
        id::{BatchId, DatabaseId, Epoch, GroupId, MetaIndex, NodeId, PolicyId, ShardId, Version},
        map::{Database, Group, Policy, Shard},
    };

    use super::*;
    use crate::{
        core::versions::ReportedVersions,
        history::HistoryRecorder,
        write::{
            covered::CoveredRowsCollector, hint_gate::HintGate, refused::RefusedRowsCollector,
        },
    };

    fn map(epoch: u32, owners: &[u64]) -> ClusterMap {
        let owners = owners.iter().copied().map(NodeId).collect();
        let shard = Shard { id: ShardId(4), epoch: Epoch(epoch), owners };
        let group =
            Group { id: GroupId(1), start: 0, end: 1, shards: vec![shard], truncation: None };
        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: 1,
            replication: 2,
            groups: vec![group.into()],
            deleted: Vec::new(),
        };
        let database = Database {
            id: DatabaseId(1),
            name: "d".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: Vec::new(),
        };
        let databases = vec![database.into()];
        ClusterMap { index: MetaIndex(9), databases, ..ClusterMap::default() }
    }

    #[test]
    fn the_same_bytes_go_to_the_owners_of_the_next_epoch() {
        let part = OutgoingPart {
            batch: BatchId(7),
            version: Version(3),
            is_ahead: false,
            shard: ShardId(4),
            epoch: Epoch(1),
            meta_index: MetaIndex(5),
            owners: vec![NodeId(1), NodeId(2)],
            bytes: Bytes::from_static(b"batch"),
            rows: 1,
            from: 0,
            to: 0,
            renewed: false,
            is_stored: false.into(),
            hint_gate: HintGate::default(),
            coverage: CoveredRowsCollector::default(),
            refusals: RefusedRowsCollector::default(),
            reported: ReportedVersions::default(),
            recorder: HistoryRecorder::default(),
        };
        assert!(renewed(&part, &map(1, &[1, 2])).is_none());
        assert!(renewed(&part, &ClusterMap::default()).is_none(), "the shard is gone");
        let next = renewed(&part, &map(2, &[1, 3])).unwrap();
        assert_eq!((next.epoch, next.meta_index), (Epoch(2), MetaIndex(9)));
        assert_eq!((next.owners, next.bytes), (vec![NodeId(1), NodeId(3)], part.bytes));
        assert!(next.renewed);
    }
}
