//! The metrics of a node's shards.
//!
//! Invariant: the table is sorted by name.

use super::{
    ExportedMetricKind::{Counter, Gauge},
    MetricDescription,
};

pub(super) const METRICS: &[MetricDescription] = &[
    ("quorate_shard_bad_blocks_total", Counter, "Damaged blocks found in shards."),
    (
        "quorate_shard_copies_missing",
        Gauge,
        "Shards of this node that have fewer replicas than their replication factor.",
    ),
    ("quorate_shard_decoded_blocks_total", Counter, "Blocks of single series that reads decoded."),
    (
        "quorate_shard_dense_passes_total",
        Counter,
        "Dense passes: final compactions of shards whose time range has ended.",
    ),
    ("quorate_shard_digested_values_total", Counter, "Values that were read to compare replicas."),
    (
        "quorate_shard_failed_folds_total",
        Counter,
        "Folds (flushes from memory to a shard's file) that failed; the node tries them again.",
    ),
    (
        "quorate_shard_fold_rests_total",
        Counter,
        "Times that the folds (flushes) of a shard paused for a repair or a compaction, by cause. \
         Writes may slow down meanwhile.",
    ),
    (
        "quorate_shard_folds_total",
        Counter,
        "Folds: flushes of recent batches from memory into sorted runs.",
    ),
    (
        "quorate_shard_fresh_bytes",
        Gauge,
        "Bytes of batches in memory that wait to be folded (flushed) into shard files.",
    ),
    (
        "quorate_shard_healing_jobs_total",
        Counter,
        "Jobs that rebuild a lost replica, by priority. They run at normal priority until they \
         have used their share of time.",
    ),
    (
        "quorate_shard_images_installed_total",
        Counter,
        "Files of whole shards that were received and installed.",
    ),
    (
        "quorate_shard_index_selections_total",
        Counter,
        "Tag-index lookups; a paginated read counts once.",
    ),
    (
        "quorate_shard_ingests_total",
        Counter,
        "Runs written from rows that another replica sent for repair.",
    ),
    ("quorate_shard_merges_total", Counter, "Merges (compactions) of sorted runs."),
    (
        "quorate_shard_name_cache_bytes",
        Gauge,
        "Memory of the node's cache of measurements, tag keys and tag values.",
    ),
    (
        "quorate_shard_name_cache_hits_total",
        Counter,
        "Cache hits when listing measurements, tag keys or tag values, counted per shard and page.",
    ),
    (
        "quorate_shard_opened_total",
        Counter,
        "Times that a shard was opened. Steady growth suggests a larger max_open_shards.",
    ),
    (
        "quorate_shard_poisoned_total",
        Counter,
        "Shards that stopped taking writes after a failed sync.",
    ),
    (
        "quorate_shard_pruned_runs_total",
        Counter,
        "Sorted runs that were compacted to remove \
        overwritten rows.",
    ),
    ("quorate_shard_purges_total", Counter, "Shards that were compacted to purge deleted values."),
    (
        "quorate_shard_quarantined_batches_total",
        Counter,
        "Batches in quarantine, because they could not be flushed to a shard file.",
    ),
    (
        "quorate_shard_run_bytes",
        Gauge,
        "Bytes of the rows in all shards of this node, without indexes and free pages.",
    ),
    (
        "quorate_shard_series",
        Gauge,
        "Series in the largest shard group of a database on this node, which max_series_per_database limits.",
    ),
    (
        "quorate_shard_slowed_writes_total",
        Counter,
        "Live writes that waited because folds (flushes to shard files) were behind.",
    ),
    (
        "quorate_shard_verifications_total",
        Counter,
        "Shards that background verification has read, by result: intact, damaged or unreadable.",
    ),
    (
        "quorate_shard_verified_bytes_total",
        Counter,
        "Bytes that background verification has read, roughly.",
    ),
    (
        "quorate_shard_verify_pass_timestamp_seconds",
        Gauge,
        "When background verification last finished all shards, in seconds since 1970; 0 before that.",
    ),
    (
        "quorate_shard_window_cache_bytes",
        Gauge,
        "Memory used by the node's cache of per-window aggregates.",
    ),
    (
        "quorate_shard_window_cache_hits_total",
        Counter,
        "Blocks that reads did not decode, because their per-window aggregates were cached.",
    ),
];
