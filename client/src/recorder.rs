//! A recorder for the `metrics` crate.
