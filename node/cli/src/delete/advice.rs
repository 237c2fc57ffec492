//! The command lines that `quorate rewrite` and `quorate delete --where` advise.
//!
//! Invariant: each line can be pasted into a shell, and reaches the cluster that this command line
//! names.

use std::env;

use quorate_protocol::name::shell_word;
use quorate_rewrite::Rerun;

use crate::{
    query::tags::{option, tag_options},
    time::format_time,
};

/// Some commands below their heading, if there are any.
pub(super) fn section(heading: &str, commands: &[String]) -> Option<String> {
    (!commands.is_empty()).then(|| format!("{heading}\n  {}", commands.join("\n  ")))
}

fn arguments() -> impl Iterator<Item = String> {
    env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned())
}

/// This command line for other times of one policy.
pub(super) fn rerun_command(rerun: &Rerun) -> String {
    let mut line = "quorate".to_owned();
    let mut words = arguments();
    let mut skips_scaled = rerun.skips_scaled;
    let mut positionals = String::new();

    while let Some(word) = words.next() {
        match word.split('=').next().unwrap_or_default() {
            "--rp" | "--from" | "--to" if !word.contains('=') => _ = words.next(),
            "--rp" | "--from" | "--to" | "--again" | "--dry-run" | "--keep-changed" | "--yes" => {}
            "--skip-scaled" => skips_scaled = true,
            "--" => {
                positionals =
                    words.by_ref().map(|word| format!(" -- {}", shell_word(&word))).collect()
            }
            _ => line += &format!(" {}", shell_word(&word)),
        }
    }

    line += &option("--rp", &rerun.policy);
    line += &tag_options(&rerun.tags);
    if rerun.times.start > i64::MIN {
        line += &option("--from", &format_time(rerun.times.start));
    }
    if rerun.times.end < i64::MAX {
        line += &option("--to", &format_time(rerun.times.end));
    }
    if skips_scaled {
        line += " --skip-scaled";
    }
    line + &positionals
}

/// The flags by which this command line names its cluster, each after a space.
pub(crate) fn connection() -> String {
    let mut words = arguments();
    let mut flags = String::new();
    while let Some(word) = words.next() {
        let (flag, value) = match word.split_once('=') {
            Some((flag, value)) => (flag, Some(value.to_owned())),
            None => (&*word, None),
        };
        if ["--connect", "--certs", "--invite", "--translate"].contains(&flag) {
            flags += &option(flag, &value.or_else(|| words.next()).unwrap_or_default());
        }
    }
    flags
}
