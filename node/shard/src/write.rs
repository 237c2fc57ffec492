//! The write path: from an accepted batch in memory to a run in the shard's file.
//!
//! Invariant: an accepted batch is always in memory or in a live run.
//!
//! - Admission: the [`crate::memtable`] holds the batches. [`stall`] refuses writes when folds
//!   cannot proceed, and [`cardinality`] detects new series.
//! - New runs: [`fold`] writes fresh batches, and [`ingest`] writes rows of another owner. Both
//!   look up series ([`identify`]), give ids to new ones ([`assign_ids`]), sort rows by series
//!   ([`sort_by_series`], [`join`]), and [`publish`] the run. They first recover a shard that is
//!   still [`unread`].
//! - Memory: folds share one budget ([`memory`]), and cut batches that exceed it ([`fragments`]).

pub(super) mod assign_ids;
pub(super) mod cardinality;
pub(super) mod fold;
mod fragments;
pub(super) mod identify;
pub(super) mod ingest;
pub(super) mod join;
pub(super) mod memory;
pub(super) mod publish;
mod samples;
pub(super) mod sort_by_series;
pub(super) mod stall;
pub(super) mod unread;
