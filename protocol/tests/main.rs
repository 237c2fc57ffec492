//! Tests of the protocol through its public items, against the specification and against the
//! answers of InfluxDB.
//!
//! Invariant: every file of this directory is a module of this one program, so that the tests are
//! linked only once.

// Clippy allows `unwrap` only in functions that are marked as tests, not in their helpers.
#![allow(clippy::unwrap_used)]

mod aggregate_vectors;
mod batch;
mod check;
mod consistency_cases;
mod data_vectors;
mod describe;
mod document;
mod external;
mod frames;
mod handles;
mod line_cases;
mod line_rules;
mod map_vectors;
mod parts;
mod placement_vectors;
mod session;
mod vectors;

/// Cargo does not look for tests here, so a file that is not listed above would never run.
#[test]
fn every_file_is_a_module() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests")).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        if let Some(name) = file.strip_suffix(".rs").filter(|name| *name != "main") {
            let line = format!("mod {name};");
            assert!(include_str!("main.rs").contains(&line), "add `{line}` to tests/main.rs");
        }
    }
}
