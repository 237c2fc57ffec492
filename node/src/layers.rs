//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that stand after it in [`ORDER`]. Tests may import any module. Comments do not
//! count.

#[path = "../../tests/layers.rs"]
mod check;

use std::path::PathBuf;

use self::check::{assert_order, sources};

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "testing", "tools", "start",
    "service", "server", "session", "endpoint",
    "tasks", "planner", "leaving", "anti_entropy", "repair", "hint_delivery", "members",
    "sink", "replica", "feed", "arrivals",
    "proposals",
    "context", "config", "clock", "routing", "limits", "peer", "notice", "data",
];

/// Names at the root that belong to other crates, or exist only in tests.
#[rustfmt::skip]
const FOREIGN: &[&str] = &[
    "meta", "shard", "journal", "handoff", "marks", "losses", "poison", "disk_watch",
    "disk", "executor", "segment", "spec",
];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(ORDER, FOREIGN);
}

#[test]
fn only_the_service_and_the_start_have_methods_of_the_core() {
    let mut sources = sources();
    sources.retain(|source| source.code.contains("impl Core {"));
    assert!(!sources.is_empty(), "the core has another name now");
    sources.retain(|source| source.module != "service" && source.module != "start");
    let paths: Vec<&PathBuf> = sources.iter().map(|source| &source.path).collect();
    assert!(paths.is_empty(), "{paths:?}");
}
