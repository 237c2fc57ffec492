//! Removes damaged data, so that repair can fetch it again from the other owners.
//!
//! Invariant: the node keeps damaged data for the operator until the shard is dropped.
//!
//! [`remove_blocks`] removes damaged blocks, and keeps copies in
//! [quarantine](crate::format::quarantine). [`reset`] replaces all files of a shard.

pub(super) mod remove_blocks;
pub(super) mod reset;
