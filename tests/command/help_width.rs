//! The help is wrapped in each of the ways to get it, and keeps its stream, exit code and colours.
//! The first help fits one screen, and the commands that a new user guesses lead somewhere.

use std::process::{Command, Output, Stdio};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

/// Runs the command with only these variables, and with pipes as its output.
fn quorate(arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(BINARY);
    command.args(arguments).env_clear().envs(variables.iter().copied());
    command.stdin(Stdio::null()).output().unwrap()
}

/// The width of the widest line in the lists of commands, arguments and options.
fn width_of_lists(help: &[u8]) -> usize {
    let mut is_in_list = false;
    let mut widest = 0;
    for line in str::from_utf8(help).unwrap().lines().filter(|line| !line.is_empty()) {
        if !line.starts_with(' ') {
            is_in_list = ["Commands:", "More commands:", "Arguments:", "Options:"].contains(&line);
        } else if is_in_list {
            widest = widest.max(line.chars().count());
        }
    }
    widest
}

#[test]
fn a_requested_help_has_80_columns_in_a_pipe() {
    let requests: [&[&str]; 4] =
        [&["--help"], &["write", "-h"], &["status", "--help"], &["help", "db", "create"]];
    for arguments in requests {
        let ended = quorate(arguments, &[]);
        assert!(ended.status.success() && ended.stderr.is_empty(), "{arguments:?}: {ended:?}");

        let width = width_of_lists(&ended.stdout);
        assert!((61..=80).contains(&width), "{arguments:?}: {width} columns");
    }
}

#[test]
fn the_help_for_a_missing_subcommand_is_wrapped_and_is_still_an_error() {
    let ended = quorate(&["node-ctl"], &[]);
    assert_eq!(ended.status.code(), Some(2));
    assert!(ended.stdout.is_empty() && ended.stderr.starts_with(b"Manage the nodes"), "{ended:?}");

    let width = width_of_lists(&ended.stderr);
    assert!((61..=80).contains(&width), "{width} columns");
}

#[test]
fn the_variable_columns_sets_the_width_up_to_100() {
    for (columns, expected) in [("60", 41..=60), ("300", 81..=100)] {
        let width = width_of_lists(&quorate(&["write", "--help"], &[("COLUMNS", columns)]).stdout);
        assert!(expected.contains(&width), "COLUMNS={columns} gives {width} columns");
    }
}

#[test]
fn colours_do_not_change_where_lines_end() {
    let help = |variables: &[(&str, &str)]| {
        String::from_utf8(quorate(&["query", "--help"], variables).stdout).unwrap()
    };
    let plain = help(&[]);
    let coloured = help(&[("CLICOLOR_FORCE", "1")]);

    assert!(coloured.contains('\x1b') && !plain.contains('\x1b'));
    assert_eq!(coloured.lines().count(), plain.lines().count());
}

#[test]
fn the_first_help_fits_one_screen_and_leads_to_the_help_of_the_other_commands() {
    let help = String::from_utf8(quorate(&["--help"], &[]).stdout).unwrap();
    assert!(help.lines().count() <= 40, "{help}");
    assert!(help.contains("take-over") && help.contains("'quorate help COMMAND'"), "{help}");

    let ended = quorate(&["help", "take-over"], &[]);
    assert!(ended.status.success(), "{ended:?}");
    assert_eq!(ended.stdout, quorate(&["take-over", "--help"], &[]).stdout);
}

#[test]
fn the_subcommand_version_prints_the_same_as_the_flag() {
    let ended = quorate(&["version"], &[]);
    assert!(ended.status.success() && ended.stdout.starts_with(b"quorate "), "{ended:?}");
    assert_eq!(ended, quorate(&["--version"], &[]));
}

#[test]
fn the_version_names_the_newer_release_of_the_time_zones() {
    let system = tempfile::tempdir().unwrap();
    let release_with = |release: &str| {
        std::fs::write(system.path().join("tzdata.zi"), format!("# version {release}\n")).unwrap();
        let ended = quorate(&["--version"], &[("TZDIR", system.path().to_str().unwrap())]);
        let version = String::from_utf8(ended.stdout).unwrap();
        version.split_once(", tzdata ").unwrap().1.trim_end_matches([')', '\n']).to_owned()
    };

    assert_eq!(release_with("2999a"), "2999a");
    assert!(("2026f".."2999a").contains(&release_with("2025b").as_str()));
}

#[test]
fn node_ls_is_a_usage_error_that_names_node_ctl() {
    let ended = quorate(&["node", "ls"], &[]);
    assert_eq!(ended.status.code(), Some(2));

    let text = String::from_utf8(ended.stderr).unwrap();
    assert!(text.contains("'quorate node-ctl ls'"), "{text}");
}
