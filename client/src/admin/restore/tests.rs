//! Tests of the pure rules of a restore.

use super::*;

#[test]
fn a_shard_is_filled_when_it_can_be_read_and_nothing_is_left_to_copy() {
    let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
    let judge = |epoch: u32, owners: &[u64], lacking: &[u64], up: &[u64]| {
        let shard = Shard { id: ShardId(1), epoch: epoch.into(), owners: ids(owners) };
        is_filled(&shard, &ids(lacking), &ids(up))
    };
    assert!(judge(2, &[1], &[], &[1]), "the cluster has one node");
    assert!(judge(4, &[1, 2, 3], &[3], &[1, 2, 4]), "the last owner is filled when it returns");
    assert!(!judge(1, &[1], &[], &[1]), "the shard is not loaded");
    assert!(!judge(3, &[1, 2], &[2], &[1]), "a read at quorum needs node 2");
    assert!(!judge(4, &[1, 2, 3], &[3], &[1, 3]), "node 3 is not filled");
}

#[test]
fn a_drop_of_many_fields_is_restored_in_records_that_fit_a_command() {
    use quorate_protocol::deletion::{DeletionRequest, Predicate};

    let database = DatabaseId(1);
    let predicate = Predicate::default();
    let whole = Deletion {
        id: 1.into(),
        request: DeletionRequest { nonce: 7, database, predicate, drops: false },
        version: 1.into(),
        retired: (0..=2 * RETIRED_AT_ONCE as u32).map(FieldId).collect(),
        index: 1.into(),
        at_ns: 0,
        next_group: 1.into(),
    };
    let parts = split_retired(whole.clone());
    assert_eq!(parts.iter().map(|part| part.request.nonce).collect::<BTreeSet<_>>().len(), 3);
    assert!(parts.iter().flat_map(|part| &part.retired).eq(&whole.retired));
}

#[test]
fn a_long_list_is_split_by_size_and_keeps_its_order() {
    let sizes = [100_000, 100_000, 100_000, 2 * COMMAND_BYTES, 1, 1];
    let items = Vec::from(sizes.map(|bytes| "x".repeat(bytes)));
    let lists = split(items.clone());
    assert_eq!(lists.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1, 2]);
    assert_eq!(lists.concat(), items);
    assert!(split(Vec::<u8>::new()).is_empty());
}
