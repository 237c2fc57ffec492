//! Compaction: rewrites runs so that reads stay fast and files stay small.
//!
//! Invariant: compaction never changes the answer to a read.
//!
//! The [`scheduler`] decides when a shard is folded, merged ([`merge`]) or rewritten by a [`dense`]
//! pass. Merges and dense passes read each run through a [`cursor`], and [`interleave`] the rows by
//! time. Several threads share a merge by [`ranges`] of series. [`replaced`] finds overwritten
//! rows, and [`prune`] removes them from large runs.
//!
//! A [`purge`] removes deleted values. Like a dense pass, it writes a new file, which begins as a
//! [`draft`]. The [`reserve`] lets a purge empty a shard on a full disk. [`convert`] checks a dense
//! pass that rewrites runs of format 1.
//!
//! The [`watchdog`] reports jobs that hang, and [`refusals`] reports jobs that produce an
//! unreadable block. [`oversized`] rewrites blocks that only looked damaged.

mod convert;
pub(super) mod cursor;
pub(super) mod dense;
pub(super) mod draft;
mod fold_timing;
pub(super) mod interleave;
pub(super) mod merge;
pub(super) mod oversized;
pub(super) mod prune;
pub(super) mod purge;
mod ranges;
mod refusals;
mod replaced;
pub(super) mod reserve;
pub(super) mod scheduler;
mod watchdog;
