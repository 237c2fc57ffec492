//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that are listed after it in [`ORDER`]. Tests may import
//! any module. Comments do not count.

use std::path::PathBuf;

use quorate_test_support::layers::{assert_order, imports, sources};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "testing", "tools", "start",
    "service", "server", "session", "endpoint",
    "tasks", "planner", "leaving", "anti_entropy", "repair", "hint_delivery", "members",
    "sink", "replica", "feed", "arrivals",
    "proposals",
    "context", "config", "clock", "routing", "limits", "peer", "notice", "data", "platform",
];

/// Names at the root that belong to other crates.
#[rustfmt::skip]
const FOREIGN: &[&str] = &[
    "meta", "shard", "journal", "handoff", "marks", "losses", "poison", "disk_watch",
    "disk", "executor", "segment",
];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(PACKAGE, ORDER, FOREIGN);
}

/// Fails unless this code occurs, and only in these modules.
fn assert_only_in(modules: &[&str], code: &str) {
    let mut sources = sources(PACKAGE);
    sources.retain(|source| source.code.contains(code));
    assert!(!sources.is_empty(), "`{code}` has another name now");
    sources.retain(|source| !modules.contains(&&source.module[..]));
    let paths: Vec<&PathBuf> = sources.iter().map(|source| &source.path).collect();
    assert!(paths.is_empty(), "`{code}` belongs in {modules:?}, not in {paths:?}");
}

/// A method needs no import, so a module could otherwise call into a higher layer unseen.
#[test]
fn the_core_and_the_context_have_their_methods_in_their_own_layers() {
    assert_only_in(&["service", "start"], "impl NodeServices {");
    assert_only_in(&["context"], "impl NodeContext {");
}

#[test]
fn the_context_proposes_nothing() {
    assert_only_in(&["service", "proposals"], ".meta.propose");
}

#[test]
fn all_lasting_tasks_come_from_the_layer_of_background_work() {
    let spawn = sources(PACKAGE)
        .into_iter()
        .find(|source| source.path.ends_with("start/spawn.rs"))
        .unwrap();
    let code = spawn.code.replace("service::NodeServices,", "");
    let at = |module| ORDER.iter().position(|layer| *layer == module).unwrap();
    let mut others = imports(&code, 2);
    others.retain(|module| !ORDER[at("tasks")..=at("members")].contains(module));
    assert!(others.is_empty(), "move the tasks of {others:?} to `tasks`");
}
