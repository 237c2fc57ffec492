//! The write path: from an accepted batch in memory to a run in the shard's file.
//!
//! Invariant: an accepted batch is always in memory or in a live run.
//!
//! - Admission: [`fresh`] holds the batches within a budget, [`throttle`] slows writers down, [`stall`] refuses them
//!   when folds cannot proceed, and [`cardinality`] detects new series.
//! - New runs: [`fold`] writes fresh batches, and [`ingest`] writes rows of another owner. Both sort rows by series
//!   ([`gather`], [`stack`]), give ids to new series ([`assign_ids`], [`series_cache`]), and [`publish`] the run.

pub(super) mod assign_ids;
pub(super) mod cardinality;
pub(super) mod fold;
pub(super) mod fresh;
pub(super) mod gather;
pub(super) mod ingest;
pub(super) mod publish;
pub(super) mod series_cache;
pub(super) mod stack;
pub(super) mod stall;
pub(super) mod throttle;
