//! What the watch counts as waiting, with real threads and under a paused clock.

use std::{
    io::Read,
    sync::{
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    thread,
};

use futures_util::FutureExt;

use super::*;

/// Looks up to `most` times, until the times are as wanted.
fn look_until(watch: &DiskWatch, most: u32, wanted: impl Fn(Times) -> bool) -> Times {
    for _ in 0..most {
        thread::sleep(POLL_INTERVAL);
        watch.poll_running_calls(LONGEST_STEP);
        if wanted(watch.times()) {
            break;
        }
    }
    watch.times()
}

#[test]
fn a_read_that_sleeps_in_the_kernel_is_blocked() {
    let watch = DiskWatch::default();
    let (mut disk, answer) = std::io::pipe().unwrap();
    let times = thread::scope(|scope| {
        let _answer = answer;
        scope.spawn(|| watch.time(Call::Read, || disk.read(&mut [0])));
        look_until(&watch, 2_000, |times| times.read >= SUSPECT)
    });
    assert!(times.read >= SUSPECT && times.blocked_read == times.read, "{times:?}");
    assert_eq!(watch.times(), Times::default());
    assert!(watch.read_waits().now_or_never().is_some());
}

#[tokio::test]
async fn the_latency_is_sampled_from_any_shard_that_has_a_file() {
    // The directory for temporary files may be in memory, where direct reads are not supported.
    let program = std::env::current_exe().unwrap();
    let shards = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
    let watch = DiskWatch::default();
    let sample = || watch.sample_latency(Executor::Thread, shards.path().to_owned());
    assert!(sample().await.is_none());

    for shard in ["1", "2", "3"] {
        std::fs::create_dir(shards.path().join(shard)).unwrap();
    }
    assert!(sample().await.is_none());

    std::fs::write(shards.path().join("2/data.mdb"), [1; 20_000]).unwrap();
    for _ in 0..50 {
        assert!(sample().await.is_some());
    }
}

#[test]
fn reads_that_compute_or_wait_for_a_lock_are_blocked_only_behind_the_disk() {
    let watch = &DiskWatch::default();
    let (mut disk, answer) = std::io::pipe().unwrap();
    let is_over = AtomicBool::new(false);
    let (unlock, lock) = mpsc::channel::<()>();
    let (busy, behind) = thread::scope(|scope| {
        let _held = (answer, unlock);
        let compute = || {
            while !is_over.load(Relaxed) {
                std::hint::spin_loop();
            }
        };
        scope.spawn(move || watch.time(Call::Read, compute));
        scope.spawn(move || watch.time(Call::Read, || lock.recv()));
        let busy = look_until(watch, 20, |_| false);
        is_over.store(true, Relaxed);
        scope.spawn(|| watch.time(Call::Bulk, || disk.read(&mut [0])));
        (busy, look_until(watch, 2_000, |times| times.blocked_read >= SUSPECT))
    });
    assert!(busy.blocked_read < SUSPECT, "{busy:?}");
    assert!(behind.blocked_read >= SUSPECT, "{behind:?}");
    assert!(behind.read.max(behind.sync) < SUSPECT, "a long compaction is no stall: {behind:?}");
}

#[tokio::test(start_paused = true)]
async fn a_suspended_process_ages_no_sync() {
    let watch = DiskWatch::default();
    tokio::spawn(watch.clone().run());
    let sync = watch.begin(Call::Sync);
    sleep(POLL_INTERVAL).await;
    tokio::time::advance(Duration::from_secs(3_600)).await;
    sleep(POLL_INTERVAL).await;
    assert!(watch.times().small < SUSPECT);
    drop(sync);
    assert!(watch.times().sync < SUSPECT);
}

#[tokio::test(start_paused = true)]
async fn one_slow_sync_does_not_count_and_many_are_forgotten_without_writes() {
    let watch = DiskWatch::default();
    tokio::spawn(watch.clone().run());
    watch.time(Call::Sync, || ());
    watch.set_fault(Some(DiskFault::SlowSyncs(SUSPECT)));
    for _ in 0..SYNC_SAMPLES {
        assert_eq!(watch.times().sync, Duration::ZERO);
        watch.simulate_sync().await;
    }
    assert_eq!(watch.times().sync, SUSPECT);
    sleep(SYNC_SAMPLE_LIFETIME).await;
    assert_eq!(watch.times(), Times::default());
    assert!(!watch.0.state.locked().is_looking);
}
