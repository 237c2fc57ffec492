//! Divides a node's memory budget among its components.
//!
//! Invariants: for a budget of at least 48 MiB, the derived limits add up to at most that budget. A
//! buffer that several components share counts once: a request's buffer is also the record in the
//! hint queue, and an unfolded batch is also the record in the journal's queue.

use quorate_memory::Part;
use quorate_protocol::frame::MAX_FRAME;

use super::NodeConfig;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// The minimum memory for requests and for answers: one frame.
const FRAME_BYTES: u64 = MAX_FRAME as u64 + 4;
/// The memory for the headers of all requests that a connection may have open. The connection's
/// credit counts only payloads.
const HEADER_BYTES: u64 = 256 * KIB;
/// The memory of a fold for each of `shard.fold_cells`, with its encoded blocks.
const CELL_BYTES: u64 = 17;

/// A component's budget in KiB, for a node of each of the [`NODE_SIZES`]. Budgets do not grow in
/// proportion, because even the smallest node needs memory for a whole frame and a whole block.
type BudgetByNodeSize = [u64; 3];

const NODE_SIZES: BudgetByNodeSize = [49_152, 122_880, 692_224];
const READ_BUDGET: BudgetByNodeSize = [8_800, 22_100, 124_600];
const FRESH_DATA_BUDGET: BudgetByNodeSize = [6_144, 20_480, 131_072];
const FOLD_BUDGET: BudgetByNodeSize = [4_608, 14_336, 138_240];
const COMPACTION_BUDGET: BudgetByNodeSize = [8_192, 32_768, 57_344];
const SERIES_IDS: BudgetByNodeSize = [1_536, 3_072, 57_344];
const CHECKED_SERIES: BudgetByNodeSize = [400, 1_024, 8_192];
const OPEN_SHARDS: BudgetByNodeSize = [2_560, 4_200, 16_384];
const REQUEST_BUDGET: BudgetByNodeSize = [4_400, 5_120, 24_576];
const ANSWER_BUDGET: BudgetByNodeSize = [4_200, 4_200, 12_288];
const WINDOW_BUDGET: BudgetByNodeSize = [2_048, 4_096, 20_480];
const HINT_BUDGET: BudgetByNodeSize = [1_600, 2_240, 8_192];
/// The last size holds 30 seconds of 10,000 points a second, which a gateway needs to take over
/// after another one has died.
const FEED_BUDGET: BudgetByNodeSize = [1_024, 3_072, 61_440];
const REPAIR_BUDGET: BudgetByNodeSize = [3_200, 6_144, 32_000];

/// A component's budget in a node with `bytes` of memory. It is interpolated linearly between the
/// nearest sizes, and scaled in proportion outside them.
fn budget(plan: BudgetByNodeSize, bytes: u64) -> u64 {
    let point = |at: usize| (u128::from(NODE_SIZES[at] * KIB), u128::from(plan[at] * KIB));
    let ((from, least), (to, most)) = match NODE_SIZES.iter().position(|size| bytes < size * KIB) {
        Some(0) => ((0, 0), point(0)),
        Some(at) => (point(at - 1), point(at)),
        None => ((0, 0), point(NODE_SIZES.len() - 1)),
    };
    // The cast is safe, because no budget exceeds the node's memory.
    (least + (most - least) * (u128::from(bytes) - from) / (to - from)) as u64
}

impl NodeConfig {
    /// The default settings, with budgets that together take at most `bytes` of memory. A node
    /// needs at least 48 MiB. Budgets that gain nothing beyond some size stop growing there.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        // A component's budget in bytes, capped at `most`.
        let of = |plan, most: u64| budget(plan, bytes).min(most);
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let mut config = Self::default();

        let shard = &mut config.shard;
        shard.fresh_bytes = of(FRESH_DATA_BUDGET, 1024 * MIB);
        shard.fold_bytes = shard.fold_bytes.min(shard.fresh_bytes / 8);
        shard.fold_limit_bytes = 2 * shard.fold_bytes;
        shard.fold_cells = of(FOLD_BUDGET, 512 * MIB) / CELL_BYTES;
        shard.compaction_bytes = of(COMPACTION_BUDGET, 1024 * MIB);
        shard.block_bytes = shard.block_bytes.min(size(shard.compaction_bytes / 64));
        shard.txn_bytes = shard.block_bytes / 2;
        shard.series_cache_bytes = size(of(SERIES_IDS, u64::MAX));
        shard.checked_series_bytes = size(of(CHECKED_SERIES, 256 * MIB));
        shard.open_bytes = of(OPEN_SHARDS, 256 * MIB);
        shard.repair_bytes = of(REPAIR_BUDGET, 256 * MIB);

        // The records in this queue have already reserved memory within `fresh_bytes`, so a queue
        // of that size refuses none of them.
        config.journal.queue_bytes = config.journal.queue_bytes.min(size(shard.fresh_bytes));

        // The largest values here fit into u32.
        let requests = of(REQUEST_BUDGET, 512 * MIB);
        let answers = of(ANSWER_BUDGET, 256 * MIB);
        let peer_requests = (requests / 4 * 3).max(FRAME_BYTES + HEADER_BYTES);
        let limits = &mut config.limits;
        limits.query_bytes = of(READ_BUDGET, u64::MAX);
        limits.request_bytes = requests as u32;
        limits.peer_request_bytes = peer_requests as u32;
        limits.answer_bytes = answers as u32;
        limits.peer_answer_bytes = (answers / 4 * 3).max(FRAME_BYTES) as u32;
        limits.window_bytes = (of(WINDOW_BUDGET, 1024 * MIB) / 2) as u32;
        limits.requests = (bytes / (32 * KIB)).clamp(1_024, limits.requests.into()) as u32;
        limits.peer_requests = (limits.requests / 4).max(1_024);
        // A client with one connection then waits for its credit, and never for memory on the node.
        config.transport.credit =
            config.transport.credit.min((peer_requests - HEADER_BYTES) as u32);

        let hints = of(HINT_BUDGET, 64 * MIB);
        config.hint_receive_bytes = (hints / 2) as u32;
        config.handoff.group_bytes = size(hints / 4);
        config.handoff.queue_bytes = size(hints);
        config.hint_delivery.message_bytes =
            config.hint_delivery.message_bytes.min(size(hints / 16));
        config.hint_delivery.aside_records = size(hints / KIB);
        config.feed.total_bytes = of(FEED_BUDGET, 1024 * MIB);
        config
    }

    /// The most memory that each component of a node with these settings takes.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_parts(&self) -> Vec<Part> {
        let limits = &self.limits;
        let shard = &self.shard;
        let delivery = &self.hint_delivery;
        let part = |name, bytes: &[u64]| Part {
            name,
            bytes: bytes.iter().fold(0, |sum, bytes| sum.saturating_add(*bytes)),
        };

        let threads = shard.thread_bytes().saturating_mul(shard.fold_threads as u64);
        let compactions = shard.compaction_threads.saturating_sub(1).max(1) as u64;
        let compaction =
            shard.merge_bytes().max(threads).saturating_mul(4).saturating_mul(compactions);
        let caches = [
            shard.series_cache_bytes as u64,
            shard.checked_series_bytes as u64,
            shard.writer_bytes(),
            shard.version_bytes(),
        ];

        let requests = FRAME_BYTES.max(limits.request_bytes.max(limits.peer_request_bytes).into());
        let network = [
            requests.max(self.handoff.queue_bytes as u64),
            FRAME_BYTES.max(limits.answer_bytes.max(limits.peer_answer_bytes).into()),
            2 * u64::from(limits.window_bytes),
            self.feed.total_bytes,
        ];

        let replication = [
            shard.repair_bytes,
            self.hint_receive_bytes.into(),
            self.handoff.group_bytes as u64,
            (delivery.window as u64).saturating_mul(delivery.message_bytes as u64),
        ];

        vec![
            part("fresh writes", &[shard.fresh_bytes]),
            part("compaction", &[shard.fold_cells.saturating_mul(CELL_BYTES), compaction]),
            part("shard caches", &caches),
            part("reads", &[limits.query_bytes]),
            part("network", &network),
            part("hints and repairs", &replication),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn total(config: &NodeConfig) -> u64 {
        config.memory_parts().iter().map(|part| part.bytes).sum()
    }

    #[test]
    fn the_parts_fill_their_memory_and_never_exceed_it() {
        for bytes in (48..3_000).map(|mib| mib * MIB).chain([1 << 36, 1 << 44]) {
            let config = NodeConfig::for_memory(bytes);
            let least = if bytes < 2_000 * MIB { bytes / 100 * 95 } else { 0 };
            assert!((least..=bytes).contains(&total(&config)), "{} MiB", bytes / MIB);
            assert!(config.transport.granted_credit() < config.limits.peer_request_bytes);
            assert!(config.journal.queue_bytes as u64 <= config.shard.fresh_bytes);
            assert!(config.handoff.queue_bytes <= config.limits.request_bytes as usize);
        }
        assert!(total(&NodeConfig::for_memory(0)) > 0);
    }

    #[test]
    fn data_is_stored_as_compactly_from_120_mib_on() {
        let block_bytes = |mib| NodeConfig::for_memory(mib * MIB).shard.block_bytes;
        let usual = NodeConfig::default().shard.block_bytes;
        assert_eq!([block_bytes(120), block_bytes(676), block_bytes(10_000)], [usual; 3]);
    }

    #[test]
    fn a_setting_raises_its_part() {
        let derived = NodeConfig::for_memory(120 * MIB);
        let changes: [fn(&mut NodeConfig); 6] = [
            |config| config.shard.fresh_bytes *= 2,
            |config| config.shard.block_bytes *= 2,
            |config| config.shard.fold_threads = 8,
            |config| config.shard.compaction_threads = 3,
            |config| config.limits.peer_request_bytes = 64 << 20,
            |config| config.handoff.queue_bytes = 64 << 20,
        ];
        for change in changes {
            let mut config = derived.clone();
            change(&mut config);
            assert!(total(&config) > total(&derived) + 10 * MIB);
        }
    }
}
