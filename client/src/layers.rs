//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that are listed after it in [`ORDER`].

use quorate_test_support::layers::{assert_order, imports, sources};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "blocking", "recorder",
    "client",
    "writer", "spool", "read", "subscribe",
    "write", "to_point",
    "admin",
    "core", "lookup",
    "error", "receipt", "history", "certainty", "shard_versions",
    "config", "metric_help", "spans", "concurrent", "http",
];

/// Names at the root that belong to other crates.
const FOREIGN: &[&str] = &["Batch", "Level", "Point"];

/// The handle of applications, which public calls of some lower modules take as an argument.
const HANDLE: &str = "Client";

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(PACKAGE, ORDER, &[FOREIGN, &[HANDLE]].concat());
}

#[test]
fn the_path_of_a_write_does_not_know_the_handle() {
    let mut users = sources(PACKAGE);
    users.retain(|source| imports(&source.code, source.path.iter().count()).contains(HANDLE));
    users.retain(|source| !["blocking", "read", "subscribe"].contains(&&source.module[..]));
    let paths: Vec<_> = users.iter().map(|source| &source.path).collect();
    assert!(paths.is_empty(), "hand these files the client's core instead: {paths:?}");
}
