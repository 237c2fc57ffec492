//! Divides the memory of a node among its parts.
//!
//! Invariant: the parts of a derived configuration add up to at most the bytes that it was derived from.

use quorate_memory::Part;

use super::NodeConfig;

const MIB: u64 = 1 << 20;

impl NodeConfig {
    /// The default settings, with budgets that together take at most `bytes` of memory.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        let share = |thousandths: u64| bytes / 1000 * thousandths;
        let small = |thousandths: u64| u32::try_from(share(thousandths)).unwrap_or(u32::MAX);
        let mut config = Self::default();
        let (limits, shard) = (&mut config.limits, &mut config.shard);
        limits.query_bytes = share(180);
        (limits.request_bytes, limits.answer_bytes) = (small(50), small(25));
        limits.peer_request_bytes = limits.request_bytes;
        limits.peer_answer_bytes = limits.answer_bytes;
        limits.window_bytes = small(20);
        shard.fresh_bytes = share(280);
        shard.fold_bytes = (shard.fresh_bytes / 8).min(16 * MIB);
        shard.fold_limit_bytes = 2 * shard.fold_bytes;
        shard.fold_cells = share(210) / 17;
        shard.series_cache_bytes = share(95) as usize;
        shard.checked_series_bytes = share(12) as usize;
        config.hint_receive_bytes = small(10);
        config.feed.total_bytes = share(20);
        config
    }

    /// The most memory that each part of a node with these settings takes.
    #[must_use]
    pub fn memory_parts(&self) -> Vec<Part> {
        let (limits, shard) = (&self.limits, &self.shard);
        let network = [limits.request_bytes, limits.answer_bytes, self.hint_receive_bytes];
        let network =
            network.map(u64::from).iter().sum::<u64>() + 2 * u64::from(limits.window_bytes);
        let series = shard.series_cache_bytes as u64 + shard.checked_series_bytes as u64;
        vec![
            Part { name: "fresh writes", bytes: shard.fresh_bytes },
            Part { name: "compaction", bytes: 17 * shard.fold_cells },
            Part { name: "series caches", bytes: series },
            Part { name: "reads", bytes: limits.query_bytes },
            Part { name: "network", bytes: network + self.feed.total_bytes },
        ]
    }
}
