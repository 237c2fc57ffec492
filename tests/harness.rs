//! What behaviour tests are made of.
//!
//! Invariant: everything here takes its seed, clock and network as parameters, so a test that fails
//! can be run again and fails alike. Used by the test binary, and by benches that need a network.

pub mod bad_sector;
pub mod cluster;
pub mod damage;
pub mod dice;
pub mod disk;
pub mod fuzz;
pub mod gauges;
pub mod history;
pub mod hosts;
pub mod limit;
pub mod load;
pub mod loaded;
pub mod moves;
pub mod net;
pub mod observe;
pub mod ports;
pub mod process;
pub mod ql;
pub mod raw;
pub mod seams;
pub mod shard;

pub use quorate_test_support::{archive, bad_disk, small_disk};
