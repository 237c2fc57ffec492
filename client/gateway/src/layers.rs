//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that stand after it in [`ORDER`].

use quorate_test_support::layers::assert_order;

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "fuzzing", "server",
    "jobs", "listeners",
    "monitoring", "read", "write",
    "request", "shared",
    "store",
    "access",
    "http", "encoding",
    "config", "sockets", "error", "address",
];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(env!("CARGO_MANIFEST_DIR"), ORDER, &[]);
}
