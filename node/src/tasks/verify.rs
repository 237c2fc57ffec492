//! Background scrubbing: reads and verifies all stored data of this node once per interval, at a
//! limited rate.
//!
//! Invariants: a pass takes the shards in the order of their ids, one at a time, and saves its
//! checkpoint after each page. So a node that restarts often still completes a pass. The
//! verification itself marks the damage that it finds, and repair follows from that. The first pass
//! begins one interval after the node first ran this task.

use std::{sync::Arc, time::Duration};

use quorate_protocol::id::ShardId;
use tokio::time::sleep;

use crate::{
    context::NodeContext,
    shard::{Checkpoint, Pass, ShardCheck, ShardError, ShardStore, VerifyReport},
};

/// The longest sleep between two passes before the clock is read again, because the clock may be
/// set.
const POLL_INTERVAL: Duration = Duration::from_mins(10);

/// Runs for as long as the node does.
pub(crate) async fn run(cx: Arc<NodeContext>, shards: ShardStore) {
    let interval = Duration::from_secs(cx.config.shard.verify_interval_s);
    if interval.is_zero() {
        return;
    }
    let Ok(saved) = shards.load_pass().await else { return };
    let mut pass =
        saved.unwrap_or(Pass { began_ns: cx.clocks.now(), ended_ns: 0, checkpoint: None });
    loop {
        shards.save_pass(pass).await;
        metrics::gauge!("quorate_shard_verify_pass_timestamp_seconds")
            .set(pass.ended_ns as f64 / 1e9);

        // A saved checkpoint means that a pass was interrupted, and continues at once.
        if pass.checkpoint.is_none() {
            wait_until_due(&cx, pass.began_ns, interval).await;
            pass.began_ns = cx.clocks.now();
        }

        let mut from = pass.checkpoint.unwrap_or(Checkpoint::start_of(ShardId(0)));
        while let Some(shard) = shards.shards().into_iter().find(|shard| *shard >= from.shard) {
            let checkpoint = if shard == from.shard { from } else { Checkpoint::start_of(shard) };
            match verify(&cx, &shards, pass, checkpoint).await {
                Err(ShardError::Closed) => return,
                result => count(shard, result),
            }
            from = Checkpoint::start_of(ShardId(shard.0.saturating_add(1)));
            shards.save_pass(Pass { checkpoint: Some(from), ..pass }).await;
        }
        pass = Pass { ended_ns: cx.clocks.now(), checkpoint: None, ..pass };
    }
}

/// Waits until the next pass is due. A clock that was set back by more than an interval makes a
/// pass due too.
async fn wait_until_due(cx: &NodeContext, began_ns: u64, interval: Duration) {
    loop {
        let passed = Duration::from_nanos(cx.clocks.now().abs_diff(began_ns));
        match interval.checked_sub(passed).filter(|left| !left.is_zero()) {
            Some(left) => sleep(left.min(POLL_INTERVAL)).await,
            None => return,
        }
    }
}

/// Verifies one shard from `checkpoint` on. The check is ended even if reading fails.
async fn verify(
    cx: &NodeContext,
    shards: &ShardStore,
    pass: Pass,
    checkpoint: Checkpoint,
) -> Result<VerifyReport, ShardError> {
    let mut check = shards.check_begin(checkpoint).await?;
    let report = read_slowly(cx, shards, pass, &mut check).await;
    shards.check_end(check).await?;
    report
}

/// Reads the shard page by page at the configured rate, and saves the checkpoint after each page.
async fn read_slowly(
    cx: &NodeContext,
    shards: &ShardStore,
    pass: Pass,
    check: &mut ShardCheck,
) -> Result<VerifyReport, ShardError> {
    let rate = cx.config.shard.verify_rate_bytes.max(1);
    loop {
        let (bytes, report) = shards.check_page(check).await?;
        metrics::counter!("quorate_shard_verified_bytes_total").increment(bytes);
        if let Some(report) = report {
            return Ok(report);
        }
        shards.save_pass(Pass { checkpoint: Some(check.checkpoint), ..pass }).await;
        sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
    }
}

/// Logs the result of one shard, and counts it in the metrics.
fn count(shard: ShardId, result: Result<VerifyReport, ShardError>) {
    let result = match result.map(|report| report.problems.into_iter().next()) {
        Ok(None) => "intact",
        Ok(Some(problem)) => {
            tracing::error!(
                %shard,
                %problem,
                help = "check the disk",
                "background verification found damage in a shard; the node repairs it from other \
                 replicas, if it has any"
            );
            "damaged"
        }
        Err(ShardError::Gone(_)) => return,
        Err(error) => {
            tracing::warn!(%shard, %error, "background verification could not read a shard");
            "unreadable"
        }
    };
    metrics::counter!("quorate_shard_verifications_total", "result" => result).increment(1);
}
