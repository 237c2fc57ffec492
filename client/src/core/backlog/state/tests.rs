use super::*;

const SHARD: ShardId = ShardId(7);
const THREE: NodeId = NodeId(3);
const SLOW_AFTER: Duration = Duration::from_secs(2);

/// A backlog with a budget of 100 bytes, which ten test parts fill. Parts that wait for one node
/// may hold 50 bytes.
fn state() -> BacklogState {
    BacklogState::new(100, 50, SLOW_AFTER)
}

/// A part of ten bytes that waits for node three only.
fn part(state: &mut BacklogState, at: Instant, reached: bool) -> (u64, CancellationToken) {
    let (id, token) = state.enter(SHARD, 10, at);
    state.wait(id, THREE);
    if reached {
        state.reach(id);
    }
    (id, token)
}

fn chosen(parts: &[(u64, CancellationToken)]) -> Vec<u64> {
    parts.iter().filter(|(_, token)| token.is_cancelled()).map(|(id, _)| *id).collect()
}

fn let_go(state: &mut BacklogState, now: Instant) {
    state.let_go(now).iter().for_each(CancellationToken::cancel);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_go_as_many_as_needed_and_none_in_time() {
    let mut state = state();
    let begun = Instant::now();
    let parts: Vec<_> = (0..5).map(|_| part(&mut state, begun, true)).collect();
    let unreached = part(&mut state, begun, false);
    state.enter(SHARD, 40, begun);
    state.wanted = 15;
    let_go(&mut state, begun + SLOW_AFTER);
    assert!(chosen(&parts).is_empty(), "in time");
    let late = begun + SLOW_AFTER + Duration::from_millis(1);
    let_go(&mut state, late);
    assert_eq!(chosen(&parts), [1, 2]);
    let_go(&mut state, late);
    assert_eq!(chosen(&parts), [1, 2], "room that is on its way is counted");
    state.wanted = 100;
    let_go(&mut state, late);
    assert_eq!(chosen(&parts), [1, 2, 3, 4, 5]);
    assert!(!unreached.1.is_cancelled(), "its level is not reached");
    for (id, _) in &parts {
        state.leave(*id, late);
    }
    assert_eq!((state.held_bytes, state.leaving_bytes, state.nodes.len()), (50, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn of_a_slow_owner_the_oldest_stays_until_it_was_slow_itself() {
    let mut state = state();
    let begun = Instant::now();
    let first = part(&mut state, begun, true);
    let late = begun + SLOW_AFTER * 2;
    let mut parts: Vec<_> = (0..3).map(|_| part(&mut state, late, true)).collect();
    state.enter(SHARD, 60, late);
    state.wanted = 10;
    let_go(&mut state, late);
    assert!(first.1.is_cancelled());
    assert!(chosen(&parts).is_empty());
    state.end(first.0, THREE, late);
    state.leave(first.0, late);
    parts.push(part(&mut state, late, true));
    let_go(&mut state, late);
    assert_eq!(chosen(&parts), [3], "the oldest tells when it is well again");

    // The owner has answered in time, so its copies are awaited again.
    state.answered(2, THREE, late + SLOW_AFTER);
    state.leave(2, late + SLOW_AFTER);
    state.enter(SHARD, 10, late);
    state.wanted = 100;
    let_go(&mut state, late + SLOW_AFTER);
    assert_eq!(chosen(&parts), [3]);
    for (id, _) in &parts {
        state.end(*id, THREE, late + SLOW_AFTER);
        state.leave(*id, late + SLOW_AFTER);
    }
    assert!(state.owners.is_empty() && state.ready.is_empty() && state.nodes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_keeps_its_share_and_no_more_though_nobody_waits() {
    let mut state = state();
    let begun = Instant::now();
    // Node 2 is slow too, but its parts stay within the budget for one node.
    let (other, of_other) = state.enter(SHARD, 10, begun);
    state.wait(other, NodeId(2));
    state.reach(other);
    let parts: Vec<_> = (0..7).map(|_| part(&mut state, begun, true)).collect();
    let_go(&mut state, begun + SLOW_AFTER);
    assert!(chosen(&parts).is_empty());
    let_go(&mut state, begun + SLOW_AFTER * 2);
    assert_eq!(chosen(&parts), [2, 3]);
    assert_eq!(state.nodes[&THREE], 50);
    assert!(!of_other.is_cancelled());
}
