//! Clocks that are set, die and disagree, measured by a steady clock that the test moves.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;
const NOW: u64 = 20_000 * DAY;
const TOLERANCE: Duration = Duration::from_secs(2);

/// This node's clocks.
#[derive(Default)]
struct Hands {
    wall: AtomicU64,
    steady: AtomicU64,
}

impl Clock for Hands {
    fn wall_ns(&self) -> u64 {
        self.wall.load(Ordering::Relaxed)
    }

    fn steady_ns(&self) -> u64 {
        self.steady.load(Ordering::Relaxed)
    }
}

impl Hands {
    fn pass(&self, ns: u64) {
        self.wall.fetch_add(ns, Ordering::Relaxed);
        self.steady.fetch_add(ns, Ordering::Relaxed);
    }

    fn set(&self, wall: u64) {
        self.wall.store(wall, Ordering::Relaxed);
    }
}

fn clocks() -> (Arc<Hands>, ClusterClock) {
    let hands = Arc::new(Hands::default());
    hands.pass(NOW);
    (Arc::clone(&hands), ClusterClock::new(hands))
}

/// Another member's clock is so much ahead of what is right.
fn tell(clocks: &ClusterClock, node: u64, wall_ns: u64) {
    let at_ns = clocks.own.steady_ns();
    let reading = ClockReading {
        wall_ns,
        trusted_ns: 0,
        long_jump: None,
        grace_ns: 0,
        at_ns,
        error_ns: 0,
        connection: 1,
    };
    clocks.record(NodeId(node), reading);
}

const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

#[test]
fn a_clock_that_is_set_while_the_node_runs_moves_nothing_among_three() {
    let (hands, clocks) = clocks();
    tell(&clocks, 2, NOW);
    tell(&clocks, 3, NOW + SECOND);
    clocks.judge_by(&OTHERS);
    for wrong in [NOW + 30 * DAY, NOW - 30 * DAY] {
        hands.set(wrong);
        for _ in 0..2 {
            assert!(clocks.now().abs_diff(NOW) <= SECOND, "{}", clocks.now());
            assert!(clocks.earliest().unwrap() <= NOW + SECOND);
            assert!(clocks.latest() >= NOW);
            clocks.judge_by(&OTHERS);
        }
        let problems = clocks.problems("n1", TOLERANCE);
        let [one] = &problems[..] else { panic!("{problems:?}") };
        assert!(one.contains("n1 is 30 days") && one.contains("chronyc"), "{one}");
    }
    // The others went on meanwhile, whatever this node's clock said.
    hands.set(NOW);
    hands.pass(DAY);
    assert!(clocks.now().abs_diff(NOW + DAY) <= SECOND);
    assert_eq!(clocks.problems("n1", TOLERANCE), Vec::<String>::new());
}

#[test]
fn without_a_median_nothing_is_over_and_people_are_told_after_a_while() {
    let (hands, clocks) = clocks();
    assert_eq!(clocks.earliest(), None, "nobody knows yet who is there");
    clocks.judge_by(&OTHERS);
    assert_eq!((clocks.earliest(), clocks.latest(), clocks.now()), (None, NOW, NOW));
    assert!(clocks.problems("n1", TOLERANCE).is_empty(), "it has only just begun");
    hands.pass(STARTUP_GRACE_NS);
    clocks.judge_by(&OTHERS);
    let problems = clocks.problems("n1", TOLERANCE);
    assert!(problems[0].contains("2 of 3 members"), "{problems:?}");
    // One that answers is enough, also when it is down again.
    tell(&clocks, 2, NOW + STARTUP_GRACE_NS);
    clocks.judge_by(&OTHERS);
    hands.pass(DAY);
    clocks.judge_by(&OTHERS);
    assert_eq!(clocks.earliest(), Some(NOW + STARTUP_GRACE_NS + DAY));
    assert!(clocks.problems("n1", TOLERANCE).is_empty());
}

#[test]
fn two_that_disagree_delete_by_the_earlier_and_refuse_by_the_later() {
    let (_, clocks) = clocks();
    tell(&clocks, 2, NOW - 120 * SECOND);
    clocks.judge_by(&OTHERS[..1]);
    assert_eq!((clocks.earliest(), clocks.latest()), (Some(NOW - 120 * SECOND), NOW));
    let problems = clocks.problems("n1", TOLERANCE);
    assert!(problems[0].contains("n1") && problems[0].contains("2 min apart"), "{problems:?}");
}

#[test]
fn the_only_clock_that_is_set_ahead_deletes_nothing_until_it_is_confirmed() {
    let (hands, clocks) = clocks();
    clocks.judge_by(&[]);
    clocks.advance_trust(0);
    hands.set(NOW + 30 * DAY);
    assert_eq!(clocks.trusted(), Some(NOW), "the node has not even noticed the jump");
    clocks.advance_trust(0);
    hands.pass(SECOND);
    let text = clocks.doubt().unwrap().describe(2);
    assert!(text.contains("ahead by 30 days") && text.contains("24 h"), "{text}");
    clocks.confirm(NOW + DAY);
    assert_eq!(clocks.trusted(), Some(NOW + SECOND));
    clocks.confirm(NOW + 31 * DAY);
    assert_eq!(clocks.trusted(), Some(NOW + 30 * DAY + SECOND));
    assert!(clocks.doubt().is_none());
    hands.set(NOW);
    assert_eq!(clocks.trusted(), Some(NOW));
}

#[test]
fn nothing_expires_by_a_clock_that_has_lost_its_setting_and_people_are_told_after_a_while() {
    let hands = Arc::new(Hands::default());
    let right = trust::RELEASE_NS + DAY;
    hands.set(right);
    let clocks = ClusterClock::new(hands.clone());
    clocks.judge_by(&[]);
    clocks.advance_trust(0);
    hands.set(DAY);
    clocks.advance_trust(0);
    assert_eq!((clocks.trusted(), clocks.problems("n1", TOLERANCE)), (None, Vec::new()));
    hands.pass(STARTUP_GRACE_NS);
    assert!(clocks.problems("n1", TOLERANCE)[0].contains("no data expires"));
    hands.set(right + STARTUP_GRACE_NS);
    assert_eq!(clocks.trusted(), Some(right + STARTUP_GRACE_NS));
    assert!(clocks.problems("n1", TOLERANCE).is_empty());
}
