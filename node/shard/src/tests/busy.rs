//! The limit of fresh data that waits to be folded. Every write beyond it gets "busy" at once.

use quorate_protocol::id::ShardId;

use crate::{AdmitError, Config, ShardStore, executor::Executor};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn of_64_writers_before_full_memory_those_beyond_the_bound_are_told_to_come_back() {
    const BATCH: u64 = 64 << 10;
    const FIT: usize = 16;
    let directory = tempfile::tempdir().unwrap();
    let config = Config { fresh_bytes: FIT as u64 * BATCH, busy_retry_ms: 9, ..Config::default() };
    let shards = ShardStore::open(config, directory.path(), Executor::Thread).unwrap();
    let tasks: Vec<_> = (0..64)
        .map(|writer| {
            let shards = shards.clone();
            tokio::spawn(async move { shards.admit(ShardId(writer), BATCH) })
        })
        .collect();
    let mut rooms = Vec::new();
    for task in tasks {
        match task.await.unwrap() {
            Ok(room) => rooms.push(room),
            Err(error) => assert!(matches!(error, AdmitError::Busy { retry_after_ms: 9 })),
        }
    }
    assert_eq!(rooms.len(), FIT);
    rooms.pop();
    shards.admit(ShardId(1), BATCH).unwrap();
    shards.close().await;
}
