//! How queries share memory and places.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use tokio::time::{Instant, sleep};

use super::*;

const MIB: usize = 1 << 20;
const STEP: Duration = Duration::from_millis(100);

fn small() -> Limits {
    Limits { memory_bytes: 30 << 20, total_memory_bytes: 40 << 20, ..Limits::default() }
}

fn limit_of<T>(outcome: Result<T, Error>) -> Option<Limit> {
    if let Err(Error::Limit { limit, .. }) = outcome { Some(limit) } else { None }
}

/// Grows to `bytes` in so many steps of a tenth of a second.
async fn grow(budget: Budget, bytes: usize, steps: usize) -> Result<(), Error> {
    let mut held = budget.hold();
    for step in 1..=steps {
        held.reserve(bytes * step / steps).await?;
        sleep(STEP).await;
    }
    Ok(())
}

async fn ask(governor: &Governor, bytes: usize, steps: usize) -> Option<Limit> {
    let query = move |budget| stream::once(grow(budget, bytes, steps));
    limit_of(governor.run_repeatable(query).try_collect::<Vec<()>>().await)
}

/// How long a query of one step takes.
async fn cheap(governor: &Governor) -> Duration {
    let began = Instant::now();
    assert_eq!(ask(governor, MIB / 4, 1).await, None);
    began.elapsed()
}

/// A query that holds `bytes` and has endless items.
fn endless(governor: &Governor, bytes: usize) -> crate::source::Items<usize> {
    governor.run_repeatable(move |budget| {
        let items = |held: Held| stream::repeat_with(move || Ok(held.bytes()));
        stream::once(async move { budget.reserve(bytes).await }).map_ok(items).try_flatten()
    })
}

fn assert_all_is_free(governor: &Governor) {
    let budget = governor.budget();
    let total = governor.limits().total_memory_bytes;
    let classes = [pool::PoolClass::Starting, pool::PoolClass::Small, pool::PoolClass::Large];
    assert_eq!(classes.map(|class| budget.pools().of(class).free()).iter().sum::<u64>(), total);
}

#[tokio::test(start_paused = true)]
async fn two_hundred_panels_are_all_answered() {
    for limits in [Limits::default(), small()] {
        let governor = Governor::new(limits);
        assert_eq!(join_all((0..200).map(|_| ask(&governor, 4 * MIB, 3))).await, [None; 200]);
        assert_all_is_free(&governor);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wave_that_exceeds_the_total_waits_and_cheap_queries_pass_it() {
    let governor = Governor::new(small());
    let wave = join_all((0..32).map(|_| ask(&governor, 25 * MIB, 20)));
    let panels = async {
        for _ in 0..10 {
            sleep(Duration::from_secs(3)).await;
            assert_eq!(cheap(&governor).await, STEP);
        }
    };
    assert_eq!(tokio::join!(wave, panels).0, [None; 32]);
    assert_all_is_free(&governor);
}

#[tokio::test(start_paused = true)]
async fn long_queries_share_the_places_and_a_cheap_one_needs_none() {
    let governor = Governor::new(Limits { max_running: 2, ..small() });
    let began = Instant::now();
    let long = join_all((0..8).map(|_| ask(&governor, MIB, 100)));
    let others = async {
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cheap(&governor).await, STEP);
        assert_eq!(ask(&governor, MIB, 15).await, None);
        assert!(began.elapsed() < Duration::from_secs(10));
    };
    assert_eq!(tokio::join!(long, others).0, [None; 8]);
    assert!(began.elapsed() > Duration::from_secs(20), "only two ran at a time");
}

#[tokio::test(start_paused = true)]
async fn queries_beyond_the_queue_or_the_time_are_refused() {
    let governor = Governor::new(Limits { max_running: 1, max_waiting: 1, ..small() });
    let outcomes = join_all((0..3).map(|_| ask(&governor, 30 * MIB, 1_000))).await;
    assert_eq!(outcomes[2], Some(Limit::Waiting));
    assert!(outcomes[..2].iter().all(Option::is_some), "{outcomes:?}");
    assert_eq!(ask(&governor, 31 * MIB, 1).await, Some(Limit::Memory));
    assert_eq!(ask(&governor, 0, 10_000).await, Some(Limit::Time));
    assert_all_is_free(&governor);
}

#[tokio::test(start_paused = true)]
async fn unread_queries_hold_no_place_and_cannot_take_the_memory_of_cheap_ones() {
    let governor = Governor::new(Limits { max_running: 1, ..small() });
    let started = Arc::new(AtomicUsize::new(0));
    let mut readers = Vec::new();
    for _ in 0..60 {
        let mut items = endless(&governor, 2 * MIB);
        let started = Arc::clone(&started);
        readers.push(tokio::spawn(async move {
            started.fetch_add(usize::from(items.next().await.unwrap().is_ok()), Relaxed);
            items
        }));
    }
    sleep(Duration::from_secs(5)).await;
    assert!((8..=15).contains(&started.load(Relaxed)), "{started:?}");
    assert_eq!(cheap(&governor).await, STEP);
    assert_eq!(ask(&governor, MIB / 4, 30).await, None);
    governor.budget().hold().set(MIB / 2).unwrap();
    sleep(Duration::from_secs(120)).await;
    let first = readers.remove(0).await.unwrap();
    assert_eq!(limit_of(first.try_collect::<Vec<_>>().await), Some(Limit::Time));
    assert_all_is_free(&governor);
}

#[tokio::test(start_paused = true)]
async fn of_queries_that_cannot_start_again_and_wait_for_each_other_one_fails() {
    let governor = Governor::new(small());
    let once = || governor.run(|budget| stream::once(grow(budget, 20 * MIB, 10)));
    let outcomes = join_all([once(), once()].map(TryStreamExt::try_collect::<Vec<()>>)).await;
    let failed: Vec<_> = outcomes.into_iter().filter_map(limit_of).collect();
    assert_eq!(failed, [Limit::TotalMemory]);
    assert_all_is_free(&governor);
}

#[tokio::test(start_paused = true)]
async fn memory_stays_counted_after_its_query_and_outside_of_queries() {
    let governor = Governor::new(small());
    let query = |budget: Budget| stream::once(async move { budget.reserve(20 * MIB).await });
    let left: Vec<Held> = governor.run(query).try_collect().await.unwrap();
    assert_eq!(limit_of(governor.budget().hold().set(20 * MIB)), Some(Limit::TotalMemory));
    assert_eq!(ask(&governor, 20 * MIB, 1).await, Some(Limit::Memory));
    drop(left);
    let statements = governor.budget().reserve(20 * MIB).await.unwrap();
    assert_eq!(ask(&governor, 9 * MIB, 3).await, None);
    drop(statements);
    assert_all_is_free(&governor);
}
