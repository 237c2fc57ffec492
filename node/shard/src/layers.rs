//! Tests that the top-level modules of this crate depend on each other in one direction only.
//!
//! Invariant: a module imports only modules that are listed after it in [`ORDER`]. The crate's root
//! holds the state that all of them share, and starts folds for any of them.

use quorate_test_support::layers::{Source, assert_order, sources};
use regex::Regex;

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

/// The modules from top to bottom, one layer on each line.
#[rustfmt::skip]
const ORDER: &[&str] = &[
    "fuzzing", "recovery", "idle", "image", "delete_copy", "retention", "strays",
    "damage", "compact", "verify",
    "read", "write",
    "build", "healing",
    "store",
    "memtable", "check", "deletions", "request",
    "format",
    "counters", "config", "fault", "error",
];

/// The shared state at the root, and the names there that belong to other crates.
#[rustfmt::skip]
const AT_ROOT: &[&str] = &[
    "ShardStore", "StoreState", "SlotEntry", "SlotsByShard",
    "disk", "disk_watch", "executor", "lmdb", "losses",
];

#[test]
fn modules_import_only_the_modules_below_them() {
    assert_order(PACKAGE, ORDER, AT_ROOT);
}

/// A method needs no import, so a module could otherwise call into a higher layer unseen.
#[test]
fn modules_call_only_the_methods_of_the_shared_state_that_stand_below_them() {
    let blocks = Regex::new(r"(?ms)^impl StoreState \{$.*?^\}").unwrap();
    let methods = Regex::new(r"pub\(\w+\) (?:const |async )*fn (\w+)").unwrap();
    let sources = sources(PACKAGE);
    let place = |source: &Source| ORDER.iter().position(|module| *module == source.module);

    let mut upwards = Vec::new();
    for owner in &sources {
        let blocks = blocks.find_iter(&owner.code);
        for method in blocks.flat_map(|block| methods.captures_iter(block.as_str())) {
            let name = &method[1];
            let call = Regex::new(&format!(r"\b(self|store|inner)\s*\.{name}\(")).unwrap();
            for caller in &sources {
                if place(caller) > place(owner) && call.is_match(&caller.code) {
                    upwards.push(format!("{} calls {name}", caller.path.display()));
                }
            }
        }
    }

    // A long compaction runs other merges between its transactions, which `build` commits.
    assert_eq!(upwards, ["build/work.rs calls merge_small_runs_first"]);
}
