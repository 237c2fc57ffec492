//! A program that follows the user docs of the last release keeps working: their Rust compiles, and
//! their commands, flags and settings exist.
//!
//! Invariant: only `.ci/freeze-release` writes the files in `tests/released/api/`. When one of them
//! does not compile or a test fails, the product has to change.

#[path = "../released/api/examples/mod.rs"]
#[rustfmt::skip]
#[expect(dead_code, reason = "nothing calls them")]
mod examples;

#[path = "../released/api/manual.rs"]
#[rustfmt::skip]
#[allow(unused, clippy::all, reason = "doctests are compiled without these lints too")]
mod manual;

use std::collections::BTreeSet;

use quorate_tests::harness::{limit::real, process::isolated};

use crate::gateway::process::BINARY;

/// The flags and arguments that `--help` of a subcommand lists. Descriptions are indented further,
/// and do not count.
async fn listed(subcommand: &[&str]) -> BTreeSet<String> {
    let ended = isolated(BINARY).args(subcommand).arg("--help").output().await.unwrap();
    assert!(ended.status.success(), "the subcommand {subcommand:?} is gone");
    let help = String::from_utf8(ended.stdout).unwrap();
    let entries =
        help.lines().filter(|line| line.starts_with("  ") && !line.starts_with("       "));
    let words = entries.flat_map(|line| line.split_whitespace().take_while(is_parameter));
    // An optional value stands right behind its flag, as in `--trace[=<D>]`.
    let names = words.map(|word| word.split_once("[=").map_or(word, |(flag, _)| flag));
    names.map(|name| name.trim_end_matches(',').to_owned()).collect()
}

fn is_parameter(word: &&str) -> bool {
    word.starts_with(['-', '<', '['])
}

/// `cli.txt` has a line for each subcommand, followed by a line for each of its flags and
/// arguments.
#[test]
#[ignore = "slow"]
fn every_released_subcommand_and_flag_is_still_there() {
    real(async {
        let mut present = BTreeSet::new();
        let mut gone = Vec::new();
        for line in include_str!("../released/api/cli.txt").lines() {
            let words: Vec<&str> = line.split(' ').skip_while(|word| *word == "quorate").collect();
            match words.last().copied().filter(is_parameter) {
                None => present = listed(&words).await,
                Some(parameter) if present.contains(parameter) => {}
                // An argument may have become optional.
                Some(parameter)
                    if present.contains(&parameter.replace('<', "[").replace('>', "]")) => {}
                Some(_) => gone.push(line),
            }
        }
        assert!(gone.is_empty(), "gone from the command line: {gone:#?}");
    });
}

/// The page of all settings is generated from the types that read them, and a test of the command
/// keeps it up to date. Two released settings had no effect, and were removed on purpose.
#[test]
fn every_released_setting_is_still_there() {
    let page = include_str!("../../docs/reference/settings.md");
    let is_gone = |name: &&str| !page.contains(&format!("\n| `{name}` |"));
    assert!(is_gone(&"shard.no_such_setting"));

    let released = include_str!("../released/api/settings.txt").lines();
    let gone: Vec<_> = released.filter(is_gone).collect();
    let removed = [
        "shard.aggregate_partials",
        "meta.lag_threshold",
        "gateway_settings.shared_points",
        "gateway_settings.shared_writers",
    ];
    assert_eq!(gone, removed, "gone from the settings");
}
