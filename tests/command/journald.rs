//! The log of a node whose standard error goes to journald.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    process::{Command, Stdio},
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

/// The log of a node that has no certificates. `JOURNAL_STREAM` names its standard error, or else another file.
fn log_of_a_failed_start(is_journal: bool) -> String {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let log = File::create(&path).unwrap();
    let file = log.metadata().unwrap();
    let stream = format!("{}:{}", file.dev(), file.ino() + u64::from(!is_journal));
    let mut node = Command::new(BINARY);
    node.args(["node", "--data", "data", "--listen", "127.0.0.1:0", "--certs", "missing"]);
    // No machine has so much memory, so the node warns.
    node.args(["--memory", "1000TiB", "--log", "info"]).current_dir(directory.path());
    node.env("JOURNAL_STREAM", stream).env_remove("CLICOLOR_FORCE");
    assert_eq!(node.stdin(Stdio::null()).stderr(log).status().unwrap().code(), Some(1));
    fs::read_to_string(path).unwrap()
}

#[test]
fn lines_have_a_priority_instead_of_a_time_only_for_journald() {
    let log = log_of_a_failed_start(true);
    for start in ["<6>INFO quorate::memory: ", "<4>WARN quorate::memory: ", "<3>quorate: "] {
        assert!(log.lines().any(|line| line.starts_with(start)), "{start} is missing: {log}");
    }
    assert!(log.lines().all(|line| line.starts_with('<')), "{log}");

    let log = log_of_a_failed_start(false);
    assert!(log.starts_with(|first: char| first.is_ascii_digit()), "{log}");
    assert!(log.contains("\nquorate: ") && !log.contains("\n<"), "{log}");
}
