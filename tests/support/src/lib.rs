//! Code that the tests of several crates share. The harness for whole clusters is in
//! `quorate-tests`, which re-exports the parts that it needs.
//!
//! Invariant: this crate depends on no other crate of Quorate, so the unit tests of each can use
//! it.

pub mod allocator;
pub mod archive;
pub mod bad_disk;
pub mod layers;
#[cfg(unix)]
pub mod small_disk;
pub mod spec;
