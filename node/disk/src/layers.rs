//! Tests that the top-level modules of this crate depend on each other in one direction only.

use quorate_test_support::layers::assert_order;

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "lmdb", "disk_watch", "losses", "ticks",
    "platform",
];

/// Names at the root that belong to other crates.
const FOREIGN: &[&str] = &["disk", "executor"];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(env!("CARGO_MANIFEST_DIR"), ORDER, FOREIGN);
}
