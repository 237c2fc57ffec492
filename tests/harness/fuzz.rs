//! Fuzz targets for the code that reads untrusted bytes.
//!
//! Invariant: whatever the bytes are, reading them does not panic, takes no more memory than a
//! bound, and ends. Shared by the tests, which change inputs blindly for a bounded count, and by
//! the targets of cargo-fuzz, which are guided by coverage; both begin with the same inputs.

pub mod mutate;
mod seal;
pub mod seeds;
pub mod targets;

pub use quorate_test_support::allocator;

/// A parser of untrusted bytes.
#[derive(Clone, Copy)]
pub struct Target {
    /// Names its archive in the corpus, and its fuzz target.
    pub name: &'static str,
    /// Bytes of memory that reading an input may take, in addition to 64 for each byte of the
    /// input.
    pub bound: usize,
    /// Inputs to begin with.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Reads an input.
    pub read: fn(&[u8]),
}

/// Reads an input as the target does.
///
/// # Panics
/// If that panics, or takes more memory than it may.
pub fn check(target: &Target, input: &[u8]) {
    let peak = allocator::peak_of(|| (target.read)(input));
    let bound = target.bound + 64 * input.len();
    assert!(peak <= bound, "{}: took {peak} bytes, {bound} are allowed", target.name);
}
