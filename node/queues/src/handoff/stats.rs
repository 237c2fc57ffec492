//! The statistics of a hint queue, for `quorate hints ls`, `status` and the metrics.
//!
//! Invariant: a status leaves out the age of hints if reading it takes long.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use metrics::{counter, gauge};
use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
};
use serde::Serialize;
use tokio::time::timeout;

use super::outcome::Terminal;
use super::{Handoff, accounts::HintAccounts};

/// How long `stats_soon` waits for the ages of the oldest hints, which may need a disk read.
const AGES_TIMEOUT: Duration = Duration::from_millis(500);

/// The figures of one queue, or of all together. Always
/// `accepted = delivered + pending + quarantined + expired + discarded`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QueueStats {
    /// Hints ever accepted.
    pub accepted: u64,
    /// Hints the target has.
    pub delivered: u64,
    /// Hints that wait.
    pub pending: u64,
    /// Hints that were ever put into quarantine, including those that have been retried or dropped
    /// since.
    pub quarantined: u64,
    /// Hints given up at the age limit, each with a repair mark.
    pub expired: u64,
    /// Hints that were not needed any more.
    pub discarded: u64,
    /// The bytes of pending hints. A segment that was not read since the start counts with its free
    /// space.
    pub bytes: u64,
    /// Bytes of segment files.
    pub disk_bytes: u64,
    /// When the oldest pending hint was appended, nanoseconds since the Unix epoch.
    pub oldest_appended_at: Option<u64>,
    /// Everything that was not delivered, by way of ending and shard.
    pub reasons: Vec<Reason>,
}

/// How many hints of a shard ended in one way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Reason {
    /// How the hints have ended.
    pub terminal: Terminal,
    /// The shard; 0 where it is not known.
    pub shard: ShardId,
    /// The number of hints.
    pub count: u64,
}

impl QueueStats {
    pub(super) fn of(accounts: &HintAccounts) -> Self {
        let pending = accounts.pending();
        let mut stats = Self { accepted: accounts.accepted(), pending, ..Self::default() };
        for (terminal, shard, count) in accounts.tallies() {
            match terminal {
                Terminal::Delivered => stats.delivered += count,
                Terminal::Quarantined(_) => stats.quarantined += count,
                Terminal::Expired => stats.expired += count,
                Terminal::Discarded(_) => stats.discarded += count,
            }
            if terminal != Terminal::Delivered {
                stats.reasons.push(Reason { terminal, shard: ShardId(shard), count });
            }
        }
        stats
    }

    /// Adds another queue's figures; reasons stay with their queues.
    pub fn add(&mut self, other: &Self) {
        self.accepted += other.accepted;
        self.delivered += other.delivered;
        self.pending += other.pending;
        self.quarantined += other.quarantined;
        self.expired += other.expired;
        self.discarded += other.discarded;
        self.bytes += other.bytes;
        self.disk_bytes += other.disk_bytes;
        let both = self.oldest_appended_at.into_iter().chain(other.oldest_appended_at);
        self.oldest_appended_at = both.min();
    }

    /// Sets the metrics of the queue for `target`.
    pub(super) fn publish(&self, target: NodeId) {
        let target = target.to_string();
        let set = |name: &'static str, value: u64| {
            counter!(name, "target" => target.clone()).absolute(value);
        };
        set("quorate_hints_accepted_total", self.accepted);
        set("quorate_hints_delivered_total", self.delivered);
        set("quorate_hints_quarantined_total", self.quarantined);
        set("quorate_hints_expired_total", self.expired);
        set("quorate_hints_discarded_total", self.discarded);
        gauge!("quorate_hints_pending", "target" => target.clone()).set(self.pending as f64);
        gauge!("quorate_hints_size_bytes", "target" => target.clone()).set(self.disk_bytes as f64);
    }
}

impl Handoff {
    /// The pending hints of all queues.
    pub fn all_pending(&self) -> u64 {
        self.shared.all().iter().map(|queue| queue.state().accounts.pending()).sum()
    }

    /// Like [`Self::stats`], but without the ages if the disk does not deliver them soon. The other
    /// figures need no read. Only one thread reads ages at a time, so a hung disk blocks at most
    /// one.
    #[boxed]
    pub async fn stats_soon(&self) -> BTreeMap<NodeId, QueueStats> {
        let with_ages = async {
            let turn = Arc::clone(&self.reading_ages).lock_owned().await;
            let queues = self.shared.all();
            let disk = Arc::clone(&self.disk);
            let read = move || {
                let _turn = turn;
                queues.iter().map(|queue| (queue.target, queue.stats(&*disk))).collect()
            };
            self.executor.run(read).await
        };
        if self.all_pending() > 0
            && let Ok(Ok(stats)) = timeout(AGES_TIMEOUT, with_ages).await
        {
            return stats;
        }
        self.shared.all().iter().map(|queue| (queue.target, queue.figures())).collect()
    }
}
