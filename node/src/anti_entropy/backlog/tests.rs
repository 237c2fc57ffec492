//! Which arrivals are compared, when cursors move, and which reads wait.

use super::*;

const SHARD: ShardId = ShardId(7);
const ALWAYS: HalfOpenTimes = (i64::MIN, i64::MAX);

fn arrival(position: u64, time: i64, age_ms: u32) -> Arrival {
    let highest = Version(position);
    Arrival { first: position, last: position, from: time, to: time + 1, highest, sum: 1, age_ms }
}

/// A backlog whose first answer had nothing to compare.
fn running() -> ComparisonBacklog {
    let mut backlog = ComparisonBacklog::default();
    assert_eq!(backlog.take(1, 10, vec![(SHARD, Vec::new())], 1_000), [(SHARD, 10)]);
    backlog
}

#[tokio::test(start_paused = true)]
async fn a_batch_on_its_way_holds_the_cursor_and_is_compared_only_when_it_is_old() {
    let mut backlog = running();
    assert_eq!(backlog.take(1, 20, vec![(SHARD, vec![arrival(15, 5, 100)])], 2_000), [(SHARD, 14)]);
    assert_eq!(backlog.next(false, |_, _, _| true), None);

    assert_eq!(backlog.take(1, 30, vec![(SHARD, vec![arrival(15, 5, 9_000)])], 3_000), []);
    assert_eq!(backlog.proved_ms(SHARD), 2_000);
    assert!(!backlog.holds_up(SHARD, ALWAYS) && !backlog.is_pending(SHARD));
    assert_eq!(backlog.next(true, |_, _, _| true), None, "hints go first");
    tokio::time::advance(HINTS_FIRST).await;
    let job = backlog.next(true, |_, _, _| true).unwrap();
    assert_eq!((&job.ranges[..], job.up_to), (&[(5, 6)][..], Version(15)));
    assert_eq!(backlog.done(&job), Some(30));
    assert_eq!(backlog.proved_ms(SHARD), 3_000);
}

#[tokio::test(start_paused = true)]
async fn after_a_start_reads_of_uncompared_times_wait_unless_the_other_copy_is_unreadable() {
    let mut backlog = ComparisonBacklog::default();
    assert!(backlog.holds_up(SHARD, ALWAYS), "the co-owner has not answered yet");
    backlog.take(1, 20, vec![(SHARD, vec![arrival(15, 5, 0)])], 1_000);
    assert!(backlog.holds_up(SHARD, (5, 6)) && backlog.is_pending(SHARD));
    assert!(!backlog.holds_up(SHARD, (6, 9)) && !backlog.holds_up(ShardId(8), ALWAYS));
    assert_eq!(backlog.proved_ms(SHARD), 0);

    backlog.failed(SHARD, "this node's disk is full".to_owned(), false);
    assert!(backlog.holds_up(SHARD, ALWAYS) && backlog.next(false, |_, _, _| true).is_none());
    backlog.failed(SHARD, "its copy is damaged".to_owned(), true);
    assert!(backlog.holds_up(SHARD, ALWAYS), "the failure may pass");
    backlog.failed(SHARD, "its copy is damaged".to_owned(), true);
    assert!(!backlog.holds_up(SHARD, ALWAYS));

    tokio::time::advance(EXCUSED_AT).await;
    let job = backlog.next(false, |_, _, _| true).unwrap();
    assert_eq!((job.cause, job.up_to), (ComparisonCause::OwnStart, Version(u64::MAX)));
    assert_eq!(backlog.done(&job), Some(20));
    assert!(!backlog.is_pending(SHARD));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_co_owner_holds_up_no_read_and_voids_a_running_comparison() {
    let mut backlog = running();
    backlog.take(1, 20, vec![(SHARD, vec![arrival(15, 5, 9_000)])], 2_000);
    let job = backlog.next(false, |_, _, _| true).unwrap();
    // Its log has gone back behind this node's cursor.
    assert_eq!(backlog.take(2, 8, vec![(SHARD, vec![arrival(3, 5, 0)])], 3_000), [(SHARD, 0)]);
    assert_eq!(backlog.done(&job), None);
    assert!(backlog.is_pending(SHARD) && !backlog.holds_up(SHARD, ALWAYS));
}

#[tokio::test(start_paused = true)]
async fn arrivals_do_not_wait_for_a_whole_comparison_and_become_overdue() {
    let mut backlog = running();
    backlog.add_whole(SHARD);
    assert_eq!(backlog.next(false, |_, _, is_whole| !is_whole), None);
    backlog.take(1, 20, vec![(SHARD, vec![arrival(15, 5, 9_000)])], 2_000);
    assert!(!backlog.is_pending(SHARD));
    tokio::time::advance(OVERDUE_AFTER).await;
    assert!(backlog.is_pending(SHARD));
    let recent = backlog.next(false, |_, _, is_whole| !is_whole).unwrap();
    assert_eq!(backlog.done(&recent), Some(20));
    assert!(!backlog.is_pending(SHARD));
    assert!(backlog.next(false, |_, _, _| true).unwrap().is_whole, "it is still due");
}

#[test]
fn only_wide_gaps_separate_ranges() {
    let minute = JOIN_GAP_NS.cast_signed();
    let at = |times: &[i64]| times.iter().map(|time| arrival(1, *time, 0)).collect::<Vec<_>>();
    assert_eq!(ranges(&at(&[9, 1, 5])), [(1, 10)]);
    let far = ranges(&at(&[0, 2 * minute, 100 * minute]));
    assert_eq!(far, [(0, 2 * minute + 1), (100 * minute, 100 * minute + 1)]);
}
