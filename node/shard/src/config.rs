//! Settings of the shard store: the table `[shard]` of the node's configuration.
//!
//! Invariant: the settings bound the memory of the store, and the methods here say how each budget
//! is divided. The node's `NodeConfig::memory_parts` adds them up.

use std::time::Duration;

use documented::{Documented, DocumentedFields};
use quorate_protocol::message::IMAGE_PIECE;
use serde::{Deserialize, Serialize};

/// The maximum size of one ingest, as `SeriesRows::ingest_bytes` counts it. With less, runs would
/// be small and merged more often. With more, an ingest would take more memory than a fold with the
/// default settings, and would delay the shard's folds for longer.
pub const MAX_INGEST_BYTES: usize = 32 << 20;

/// The shard store. Writes first stay in memory: they are fresh. A fold writes the fresh data of a
/// shard to its file, as a sorted run. A merge makes one run out of several. A dense pass rewrites
/// a shard that is over, as small as possible.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields,
)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Most shards open at once. The default of 0 allows up to 8,448, as `open_bytes` and the limit
    /// on open files permit. A shard takes one file descriptor, or three while it is written.
    pub max_open_shards: usize,
    /// Memory that open shards keep, in bytes. Default: derived from `memory`. A shard that is
    /// written takes 384 KiB, and up to 2 MiB more if it has many series. With less, the node
    /// closes and opens shards more often.
    pub open_bytes: u64,
    /// LMDB map size of a new shard, in bytes; default 64 MiB. It takes only address space.
    pub map_bytes: u64,
    /// Largest LMDB map size of a shard, in bytes; default 0, which lets only the disk limit a
    /// shard. A shard that reaches the limit soon refuses writes.
    pub max_map_bytes: u64,
    /// Read transactions open at once in one shard; default 512. Each takes 64 bytes.
    pub readers: u32,
    /// Memory for the fresh data of all shards, in bytes. Default: derived from `memory`. When it
    /// is full, a write waits for up to `fresh_wait_ms`, and is then answered with "busy".
    pub fresh_bytes: u64,
    /// Above this percentage of `fresh_bytes`, the node takes live writes only as fast as folds
    /// free memory; default 75. Less also slows peaks that would have fitted. With 100, writes wait
    /// for a whole fold when that memory is full.
    pub slow_fresh_percent: u64,
    /// How long a live write waits for free memory before the node answers "busy", in milliseconds;
    /// default 1,000.
    pub fresh_wait_ms: u64,
    /// Percentage of `fresh_bytes` up to which the node takes hints from other nodes; default 75.
    /// The rest is for live writes alone.
    pub hint_fresh_percent: u64,
    /// Fresh bytes at which the node folds a shard. Default: derived from `memory`. More makes
    /// larger runs and less merging, but a longer replay after a crash.
    pub fold_bytes: u64,
    /// Most fresh bytes that one fold takes. Default: derived from `memory`.
    pub fold_limit_bytes: u64,
    /// Cells (rows times fields) that all folds together decode at once, at up to 17 bytes each.
    /// Default: derived from `memory`. More makes larger runs and less merging.
    pub fold_cells: u64,
    /// Threads that one fold, merge or dense pass spreads its work over; default 0, which is one
    /// for every two CPU cores, and at most 8. More lets one shard take more writes.
    pub fold_threads: usize,
    /// Age at which fresh data is due to be folded, in milliseconds. A shard with less than 256 KiB
    /// waits up to 60 times as long. With the default of 0, a shard waits for `fold_bytes` or ten
    /// minutes, and for 10 seconds while it is being read. Frequent folds take more CPU time.
    pub fold_age_ms: u64,
    /// Rows in a block of one series; default 8,192. More compresses better, but a read decodes
    /// whole columns of blocks.
    pub block_rows: usize,
    /// Approximate bytes of a block before encoding. Default: derived from `memory`. A dense pass
    /// writes blocks of four times this size. Below 512 KiB, stored data becomes a little larger.
    pub block_bytes: usize,
    /// Bytes that one transaction writes. Default: derived from `memory`. More adds new series
    /// faster, but acknowledgements wait longer for its sync.
    pub txn_bytes: usize,
    /// The node merges runs of similar size once there are this many; default 4.
    pub merge_runs: usize,
    /// Runs of a shard that may wait to be merged; default 64. At this number the node merges
    /// before it folds again, and writes may be answered with "busy". More outlasts longer peaks.
    pub max_runs: usize,
    /// The node does not merge runs larger than this, in bytes; default 512 MiB. It still removes
    /// overwritten rows from them.
    pub merge_limit_bytes: u64,
    /// Threads that fold and merge shards; default 2. With 2 or more, one is kept free for folds.
    /// Each thread beyond 2 takes `compaction_bytes` once more.
    pub compaction_threads: usize,
    /// Memory for merges, purges and dense passes, in bytes; at least 64 `block_bytes`. Default:
    /// derived from `memory`. More lets them use more threads, and makes the dense pass of many
    /// series faster.
    pub compaction_bytes: u64,
    /// Memory for repairs, moves, verifications, backups and restores, in bytes. Default: derived
    /// from `memory`. More copies rows in larger runs, which need less merging, and lets more
    /// transfers work at once.
    pub repair_bytes: u64,
    /// Priority of folds, merges and purges, from 0 to 19 (lowest), as for `nice(1)`; default 0.
    /// Writes wait for this work, so with a larger number, a busy CPU can make the node refuse
    /// them.
    pub fold_nice: u8,
    /// As `fold_nice`, for dense passes, which no write waits for; default 19. On a busy CPU, a
    /// smaller number ends them sooner and slows writes and queries more.
    pub merge_nice: u8,
    /// As `fold_nice`, for the reads of repairs; default 10. On a busy CPU, a smaller number ends
    /// repairs sooner and slows live writes more.
    pub repair_nice: u8,
    /// The share of one CPU core that the repair of a lost copy is guaranteed, in percent; default
    /// 50, and at most 90. More rebuilds a lost disk sooner under a flood of writes, and slows
    /// those writes more.
    pub heal_percent: u32,
    /// How long a background merge pauses after each transaction, in percent of the time that the
    /// transaction took; default 100. Less delays acknowledgements, and more lets merges fall
    /// behind.
    pub merge_pause_percent: u32,
    /// The node deletes a large file in pieces of this many bytes; default 2 MiB. Every sync waits
    /// while the file system frees a piece, so less delays acknowledgements less.
    pub delete_piece_bytes: u64,
    /// How long the node pauses after each such piece, in milliseconds; default 5. With more,
    /// dropped shards take longer to give their space back.
    pub delete_pause_ms: u64,
    /// How long after its end a shard counts as over, in milliseconds; default 600,000. Rows may
    /// still arrive later, but each dense pass that they cause rewrites the shard.
    pub dense_after_ms: u64,
    /// How long a shard that is over must have had no folds before its dense pass, in milliseconds;
    /// default 60,000.
    pub dense_idle_ms: u64,
    /// New data that makes another dense pass worthwhile, in percent of what the last one wrote;
    /// default 10.
    pub dense_ratio_percent: u64,
    /// Rows in a block of one series after a dense pass; default 16,384. More compresses better.
    /// While a dense pass runs, it takes the shard's size on disk once more.
    pub dense_block_rows: usize,
    /// Stored bytes that a scan reads in one read transaction, and bytes in a page of its results;
    /// default 1 MiB. The node makes pages smaller if `limits.query_bytes` is small.
    pub scan_bytes: usize,
    /// Series that a database may have in one shard group, counted in the shards that this node
    /// holds. Default 10,000,000. At this number the node refuses live writes that add a series,
    /// with `SeriesLimit`. A group can exceed the limit a little: fresh series do not count, and
    /// hints are never refused. Each series takes disk for its key and its place in the index, and
    /// time in every fold.
    pub max_series_per_database: u64,
    /// Memory for the series ids of all open shards, in bytes. Default: derived from `memory`. A
    /// series takes 22 to 43 bytes. Folds of series that do not fit take several times as long.
    pub series_cache_bytes: usize,
    /// Memory for the series that the node has recently checked, in bytes. Default: derived from
    /// `memory`. With less, writes of many series take more CPU time.
    pub checked_series_bytes: usize,
    /// Most memory of a scan for decoded blocks that several series share, in bytes; default 32
    /// MiB. With less, a scan may decode blocks repeatedly.
    pub scan_cache_bytes: usize,
    /// Most memory of a scan for decoded fresh rows, in bytes; default 32 MiB. A scan that needs
    /// more takes several rounds.
    pub scan_fresh_bytes: usize,
    /// Series whose keys a scan reads one by one; default 16,384. If the index selects more, the
    /// scan walks over all keys of the measurement.
    pub scan_series: usize,
    /// Most buckets in a digest; default 100,000, about 100 bytes each.
    pub digest_buckets: usize,
    /// How often the node verifies all stored data in the background, in seconds; default 604,800,
    /// a week. With less, damage is found and repaired sooner. 0 turns background verification off.
    pub verify_interval_s: u64,
    /// Bytes per second that background verification reads; default 4 MiB, which covers 2.4 TB in a
    /// week.
    pub verify_rate_bytes: u64,
    /// How long "busy" tells the sender to wait, in milliseconds; default 50.
    pub busy_retry_ms: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_open_shards: 0,
            open_bytes: 256 << 20,
            map_bytes: 64 << 20,
            max_map_bytes: 0,
            readers: 512,
            fresh_bytes: 192 << 20,
            slow_fresh_percent: 75,
            fresh_wait_ms: 1_000,
            hint_fresh_percent: 75,
            fold_bytes: 16 << 20,
            fold_limit_bytes: 32 << 20,
            fold_cells: 8 << 20,
            fold_threads: 0,
            fold_age_ms: 0,
            block_rows: 8192,
            block_bytes: 512 << 10,
            txn_bytes: 256 << 10,
            merge_runs: 4,
            max_runs: 64,
            merge_limit_bytes: 512 << 20,
            compaction_threads: 2,
            compaction_bytes: 256 << 20,
            repair_bytes: 128 << 20,
            fold_nice: 0,
            merge_nice: 19,
            repair_nice: 10,
            heal_percent: 50,
            merge_pause_percent: 100,
            delete_piece_bytes: 2 << 20,
            delete_pause_ms: 5,
            dense_after_ms: 600_000,
            dense_idle_ms: 60_000,
            dense_ratio_percent: 10,
            dense_block_rows: 16_384,
            scan_bytes: 1 << 20,
            max_series_per_database: 10_000_000,
            series_cache_bytes: 64 << 20,
            checked_series_bytes: 8 << 20,
            scan_cache_bytes: 32 << 20,
            scan_fresh_bytes: 32 << 20,
            scan_series: 16_384,
            digest_buckets: 100_000,
            verify_interval_s: 7 * 24 * 3600,
            verify_rate_bytes: 4 << 20,
            busy_retry_ms: 50,
        }
    }
}

impl Config {
    /// The interval at which the compaction scheduler looks for work, and its unit of age.
    pub(crate) const fn tick(&self) -> Duration {
        Duration::from_millis(if self.fold_age_ms == 0 { 10_000 } else { self.fold_age_ms })
    }

    /// The memory of one thread of a fold or a compaction: a block of each run that it reads, and
    /// the blocks that it builds and encodes.
    #[doc(hidden)]
    pub fn thread_bytes(&self) -> u64 {
        (self.block_bytes.max(1) as u64).saturating_mul(12)
    }

    /// The memory of one merge. A long merge and the small one that interrupts it share half of
    /// `compaction_bytes`.
    #[doc(hidden)]
    pub fn merge_bytes(&self) -> u64 {
        (self.compaction_bytes / 4).max((self.block_bytes as u64).saturating_mul(16))
    }

    /// The memory of a dense pass or a purge.
    pub(crate) fn dense_bytes(&self) -> u64 {
        self.merge_bytes().saturating_mul(2)
    }

    /// The memory for the shards that are open for writing.
    #[doc(hidden)]
    pub const fn writer_bytes(&self) -> u64 {
        self.open_bytes / 4 * 3
    }

    /// The memory for version tables. A read would decode a table for each block if two of them did
    /// not fit.
    #[doc(hidden)]
    pub fn version_bytes(&self) -> u64 {
        (self.open_bytes / 4).max((1 << 20) + (1 << 10))
    }

    /// The size of the run that each of two repairs collects. With their pages, they take three
    /// quarters of `repair_bytes`.
    #[doc(hidden)]
    pub fn repair_run_bytes(&self) -> usize {
        (self.repair_bytes / 6).min(MAX_INGEST_BYTES as u64 / 2) as usize
    }

    /// The size of the pages that a repair pulls. It holds two, and each may be twice as large.
    #[doc(hidden)]
    pub fn repair_page_bytes(&self) -> u32 {
        (self.repair_bytes / 32).clamp(64 << 10, 4 << 20) as u32
    }

    /// The number of verifications that run at once. It is at least two, so that a long
    /// verification does not hold up all others.
    pub(crate) fn verifications(&self) -> usize {
        (self.repair_bytes >> 24).clamp(2, 16) as usize
    }

    /// The number of pieces of images that are read at once.
    #[doc(hidden)]
    pub fn image_pieces(&self) -> usize {
        (self.repair_bytes / 8 / u64::from(IMAGE_PIECE)).clamp(1, 64) as usize
    }
}
