//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that stand after it in [`ORDER`].

use quorate_test_support::layers::assert_order;

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "fuzzing", "import",
    "recompute", "switch", "queries", "users",  "gateway_check", "listeners",
    "transfer", "account",
    "copy", "compare", "groups",
    "precedence", "bundle", "rows", "filling",
    "portions", "create", "dry_run",
    "plan",
    "catalog",
    "extent", "columns", "reader",
    "tasks",
    "source", "files", "influx", "state", "checkpoints",
    "options", "logins", "passwords", "report", "error", "names", "quoting", "ids", "span",
];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(env!("CARGO_MANIFEST_DIR"), ORDER, &[]);
}
