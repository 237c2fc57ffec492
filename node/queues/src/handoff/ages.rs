//! The figures of the hint queues for callers that must not wait for the disk.
//!
//! Invariant: only the age of a queue's oldest hint needs a read. At most one thread reads ages, so a hung disk keeps no more.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_protocol::{boxed, id::NodeId};
use tokio::time::timeout;

use super::{Handoff, QueueStats};

/// How long a caller waits for the ages.
const PATIENCE: Duration = Duration::from_millis(500);

impl Handoff {
    /// The pending hints of all queues.
    pub fn all_pending(&self) -> u64 {
        self.shared.all().iter().map(|queue| queue.state().accounts.pending()).sum()
    }

    /// Like [`Self::stats`], but without the ages if the disk does not deliver them soon.
    #[boxed]
    pub async fn stats_soon(&self) -> BTreeMap<NodeId, QueueStats> {
        let with_ages = async {
            let turn = Arc::clone(&self.reading_ages).lock_owned().await;
            let (queues, disk) = (self.shared.all(), Arc::clone(&self.disk));
            let read = move || {
                let _turn = turn;
                queues.iter().map(|queue| (queue.target, queue.stats(&*disk))).collect()
            };
            self.executor.run(read).await
        };
        if self.all_pending() > 0
            && let Ok(Ok(stats)) = timeout(PATIENCE, with_ages).await
        {
            return stats;
        }
        self.shared.all().iter().map(|queue| (queue.target, queue.figures())).collect()
    }
}
