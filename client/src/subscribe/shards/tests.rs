//! Tests of the choice of sources and the tracking of owners, without any nodes.

use quorate_protocol::{id::BatchId, message::ShardPosition};

use super::*;

const SHARD: ShardId = ShardId(6);
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const OWNERS: [NodeId; 3] = [ONE, TWO, THREE];

/// Plans a subscription to one shard with these nodes up, and builds the requests.
fn plan(shards: &mut SubscribedShards, up: &[NodeId]) -> BTreeMap<NodeId, RequestedShards> {
    let list = [(SHARD, &OWNERS[..])];
    let (requested, _) = shards.plan(list.into_iter(), |node| up.contains(&node), Instant::now());
    for (node, requested) in &requested {
        shards.request(*node, requested);
    }
    requested
}

fn source(requested: &BTreeMap<NodeId, RequestedShards>) -> NodeId {
    let whole = |requested: &RequestedShards| requested.contains(&(SHARD, true));
    *requested.iter().find(|(_, requested)| whole(requested)).unwrap().0
}

fn notice(sequence: u64, batch: u128) -> Followed {
    Followed {
        shard: SHARD,
        sequence: Sequence(sequence),
        batch: BatchId(batch),
        version: Version(1),
        checksum: 5,
        length: u32::from(batch > 0) * 100,
        missed: 0,
        gap: false,
        ended: None,
    }
}

/// The position after which a request to this node would start.
fn asks(shards: &mut SubscribedShards, node: NodeId) -> Option<u64> {
    let request = shards.request(node, &vec![(SHARD, true)]);
    request[0].after.map(|after| after.0)
}

fn limited(pending: usize) -> SubscribedShards {
    let options = SubscribeOptions { pending, ..SubscribeOptions::default() };
    SubscribedShards::new(&options, SeenBatches::new(1 << 16))
}

/// All owners have started, after positions 10, 20 and 30. The first owner is the source.
fn begun(pending: usize) -> SubscribedShards {
    let mut shards = limited(pending);
    assert_eq!(source(&plan(&mut shards, &OWNERS)), ONE);
    assert!(shards.waits(|_| true).is_some());
    for (node, place) in OWNERS.into_iter().zip([10, 20, 30]) {
        assert_eq!(shards.take(node, &notice(place, 0), false, Instant::now()).gap, None);
    }
    assert!(shards.waits(|_| true).is_none());
    shards.begun();
    shards
}

#[test]
fn the_next_owner_is_asked_for_what_the_first_has_not_sent() {
    let mut shards = begun(100);
    for (place, batch) in [(21, 1), (22, 2), (23, 3)] {
        assert!(!shards.take(TWO, &notice(place, batch), false, Instant::now()).deliver);
    }
    // Batches 1 and 3 were sent, so the second owner's floor is at batch 1.
    assert!(shards.take(ONE, &notice(11, 1), true, Instant::now()).deliver);
    assert!(shards.take(ONE, &notice(12, 3), true, Instant::now()).deliver);
    assert!(!shards.take(ONE, &notice(13, 3), true, Instant::now()).deliver, "it came twice");
    let requested = plan(&mut shards, &[TWO, THREE]);
    assert_eq!((source(&requested), asks(&mut shards, TWO)), (TWO, Some(21)));
    assert_eq!(
        shards.take(TWO, &notice(21, 0), false, Instant::now()),
        AnswerActions { begun: true, ..AnswerActions::default() }
    );
    assert!(shards.take(TWO, &notice(22, 2), true, Instant::now()).deliver);
    assert!(!shards.take(TWO, &notice(23, 3), true, Instant::now()).deliver);
    assert_eq!(asks(&mut shards, TWO), Some(23));
}

#[test]
fn a_gap_is_told_once_and_only_where_it_cannot_be_excluded() {
    let unknown = Some(Gap { shard: SHARD, reason: GapReason::Unknown, missed: None });
    // The owner no longer has all batches after its floor.
    let mut shards = begun(100);
    plan(&mut shards, &[TWO, THREE]);
    assert_eq!(
        shards.take(TWO, &Followed { gap: true, ..notice(25, 0) }, false, Instant::now()).gap,
        unknown
    );
    assert_eq!(shards.take(THREE, &notice(30, 0), false, Instant::now()).gap, None);
    plan(&mut shards, &[THREE]);
    assert_eq!(shards.take(THREE, &notice(30, 0), false, Instant::now()).gap, None);

    // This owner joined after the subscription began, so an owner that was there from the start is
    // preferred.
    let mut shards = limited(100);
    plan(&mut shards, &[ONE, THREE]);
    shards.take(ONE, &notice(10, 0), false, Instant::now());
    shards.take(THREE, &notice(30, 0), false, Instant::now());
    shards.begun();
    plan(&mut shards, &OWNERS);
    assert_eq!(shards.take(TWO, &notice(20, 0), false, Instant::now()).gap, None);
    assert_eq!(source(&plan(&mut shards, &[TWO, THREE])), THREE);
    assert_eq!(source(&plan(&mut shards, &[TWO])), TWO);
    assert_eq!(shards.take(TWO, &notice(20, 0), false, Instant::now()).gap, unknown);

    // The owner announces more batches than the limit on pending names.
    let mut shards = begun(3);
    for batch in 1..=4 {
        shards.take(TWO, &notice(20 + batch, batch.into()), false, Instant::now());
    }
    assert_eq!(source(&plan(&mut shards, &[TWO, THREE])), THREE);
    plan(&mut shards, &[TWO]);
    assert_eq!(asks(&mut shards, TWO), Some(21));
    assert_eq!(shards.take(TWO, &notice(21, 0), false, Instant::now()).gap, unknown);
}

#[test]
fn rows_that_came_without_a_batch_are_a_gap_of_whoever_sends() {
    let unknown = Some(Gap { shard: SHARD, reason: GapReason::Unknown, missed: None });
    let without = Followed { gap: true, ..notice(0, 0) };
    let mut shards = begun(100);
    assert_eq!(shards.take(ONE, &without, false, Instant::now()).gap, unknown);
    // An owner that only sends names causes the gap only once it becomes the source.
    assert_eq!(shards.take(TWO, &without, false, Instant::now()).gap, None);
    assert_eq!(source(&plan(&mut shards, &[TWO])), TWO);
    assert_eq!(asks(&mut shards, TWO), Some(20), "its place stays");
    assert_eq!(shards.take(TWO, &notice(20, 0), false, Instant::now()).gap, unknown);
}

#[test]
fn who_has_what_does_not_come_in_time_sends_it() {
    let mut shards = begun(100);
    let now = Instant::now();
    let patience = shards.lag_timeout;
    let later = |ms| now + patience + Duration::from_millis(ms);
    let sends = |shards: &mut SubscribedShards, at| {
        let list = [(SHARD, &OWNERS[..])];
        source(&shards.plan(list.into_iter(), |_| true, at).0)
    };
    shards.take(TWO, &notice(21, 1), false, now);
    shards.take(THREE, &notice(31, 2), false, now + Duration::from_millis(10));
    shards.take(THREE, &notice(32, 1), false, now + Duration::from_millis(10));
    assert_eq!(sends(&mut shards, now + patience / 2), ONE);
    shards.take(ONE, &notice(11, 1), true, now);
    assert_eq!(sends(&mut shards, later(5)), ONE);
    assert_eq!(sends(&mut shards, later(20)), THREE);
    let request = shards.request(THREE, &vec![(SHARD, true)]);
    assert_eq!((request[0].after, request[0].bodies), (Some(Sequence(30)), Bodies::All));
}

#[test]
fn a_new_shard_is_asked_for_from_its_beginning() {
    let mut shards = begun(100);
    let new = ShardId(7);
    let list = [(SHARD, &OWNERS[..]), (new, &OWNERS[..])];
    let (requested, _) = shards.plan(list.into_iter(), |_| true, Instant::now());
    let request = shards.request(TWO, &requested[&TWO]);
    let asked = request.iter().find(|asked| asked.shard == new).unwrap();
    assert_eq!((asked.after, asked.bodies), (Some(Sequence(0)), Bodies::All));
    let late = Followed { shard: new, gap: true, ..notice(50, 0) };
    assert!(shards.take(TWO, &late, false, Instant::now()).gap.is_some());
}

#[test]
fn names_that_were_left_out_are_asked_for_again_and_batches_are_a_gap() {
    let mut shards = begun(100);
    let missed = |batch| Followed { missed: 2, ..notice(40, batch) };
    assert!(shards.take(TWO, &missed(9), false, Instant::now()).must_resend);
    let actions = shards.take(ONE, &missed(9), true, Instant::now());
    let gap = Gap { shard: SHARD, reason: GapReason::Slow, missed: Some(2) };
    assert_eq!((actions.gap, actions.deliver), (Some(gap), true));
}

#[test]
fn a_node_that_fails_is_left_alone_for_longer_each_time() {
    let mut shards = begun(100);
    let mut pauses = Vec::new();
    let mut now = Instant::now();
    for _ in 0..9 {
        shards.failed(ONE, Code::Busy, String::new(), now);
        let list = [(SHARD, &OWNERS[..])];
        let (requested, again) = shards.plan(list.into_iter(), |_| true, now);
        assert!(!requested.contains_key(&ONE) && source(&requested) != ONE);
        pauses.push((again.unwrap() - now).as_millis());
        now = again.unwrap();
        let (requested, again) = shards.plan(list.into_iter(), |_| true, now);
        assert!(requested.contains_key(&ONE) && again.is_none());
    }
    assert_eq!(pauses, [50, 100, 200, 400, 800, 1600, 3200, 5000, 5000]);
    shards.take(ONE, &notice(10, 0), false, Instant::now());
    assert!(shards.failed.is_empty());
}

#[test]
fn a_start_is_hopeless_when_all_owners_refuse_for_good() {
    let mut shards = limited(100);
    plan(&mut shards, &OWNERS);
    for node in OWNERS {
        assert!(!shards.waits(|_| true).unwrap().all_refuse);
        shards.failed(node, Code::Unsupported, "old".to_owned(), Instant::now());
    }
    let waits = shards.waits(|_| true).unwrap();
    assert!(waits.all_refuse);
    assert_eq!(waits.refused().unwrap().code(), Code::Unsupported);
}

#[test]
fn forwarding_has_a_gap_only_when_no_followed_owner_is_proven() {
    // Only the first owner has kept its position.
    let resumed = || {
        let mut shards = limited(100);
        let sequence = Sequence(10);
        shards.forward_from(Some(&[(
            ONE,
            ShardPosition { shard: SHARD, sequence, is_proven: true },
        )]));
        assert_eq!(source(&plan(&mut shards, &OWNERS)), ONE);
        for (node, place) in OWNERS.into_iter().zip([10, 20, 30]) {
            assert_eq!(shards.take(node, &notice(place, 0), false, Instant::now()).gap, None);
        }
        assert!(shards.gaps().is_empty() && shards.begin_proof());
        shards
    };
    let gaps_without_the_first = |shards: &mut SubscribedShards| {
        plan(shards, &[TWO, THREE]);
        shards.take(TWO, &notice(20, 0), false, Instant::now());
        shards.gaps().len()
    };
    let mut shards = resumed();
    assert_eq!([gaps_without_the_first(&mut shards), shards.gaps().len()], [1, 0]);

    // A catch-up does not prove an owner that has reported a gap while it ran.
    let mut shards = resumed();
    shards.take(THREE, &Followed { gap: true, ..notice(0, 0) }, false, Instant::now());
    shards.end_proof();
    assert_eq!(
        shards.position().iter().map(|(_, position)| position.is_proven).collect::<Vec<_>>(),
        [true, true, false]
    );
    assert_eq!(gaps_without_the_first(&mut shards), 0);
}
