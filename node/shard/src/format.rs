//! The files of a shard, and the entries of its LMDB tables.
//!
//! Invariant: `docs/spec/shards.md`, section 17, specifies these formats, and every released
//! version of them stays readable.
//!
//! - Files: [`directory`], [`summary`], [`quarantine`], and the [`markers`] outside the directory.
//! - [`tables`]: [`state`] lists the live runs, [`run`] and [`block`] hold the rows, [`series`] and
//!   [`index`] name and find the series, and [`checksum`] covers the entries that have no checksum
//!   of their own. A dense pass stores the tables of series in [`packed`] pages. Those pages, and
//!   the strings in blocks, are [`compressed`].

pub(super) mod block;
pub(super) mod checksum;
mod compressed;
pub(super) mod directory;
pub(super) mod index;
pub(super) mod markers;
pub(super) mod packed;
pub(super) mod quarantine;
pub(super) mod run;
pub(super) mod series;
pub(super) mod state;
pub(super) mod summary;
pub(super) mod tables;
