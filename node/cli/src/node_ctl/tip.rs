//! Names `quorate node-ctl` to a user who has given one of its subcommands to `quorate node`.
//!
//! Invariant: the tip is only added to a command line that clap has refused anyway.

use std::ffi::OsString;

use clap::{
    CommandFactory, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::CommandLine;

/// Adds the tip to clap's error for an unexpected argument, as in `quorate node ls`.
pub(crate) fn add_tip(mut error: Error, line: &[OsString]) -> Error {
    if let Some(name) = misplaced_subcommand(&error, line) {
        let tip = format!("to manage the nodes of a cluster, use 'quorate node-ctl {name}'");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The subcommand of `node-ctl` that `node` has refused as an argument, if that is the error.
fn misplaced_subcommand(error: &Error, line: &[OsString]) -> Option<String> {
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidArg) else { return None };

    let root = CommandLine::command();
    let name = root.find_subcommand("node-ctl")?.find_subcommand(word)?.get_name().to_owned();

    // The error does not name the command that has refused the word, so the line is parsed again.
    let matches = root.ignore_errors(true).try_get_matches_from(line).ok()?;
    (matches.subcommand_name() == Some("node")).then_some(name)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn refusal(line: &str) -> String {
        let line: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let error = CommandLine::try_parse_from(&line).unwrap_err();
        add_tip(error, &line).to_string()
    }

    #[test]
    fn a_subcommand_of_node_ctl_after_node_gets_a_tip() {
        for (line, suggested) in [
            ("quorate node ls", "'quorate node-ctl ls'"),
            ("quorate node list --json", "'quorate node-ctl ls'"),
            ("quorate --log info node remove n3", "'quorate node-ctl remove'"),
        ] {
            let text = refusal(line);
            assert!(text.contains(suggested), "{line}: {text}");
        }
    }

    #[test]
    fn other_mistakes_get_no_tip() {
        for line in ["quorate node start", "quorate node --ls", "quorate gateway ls"] {
            let text = refusal(line);
            assert!(!text.contains("node-ctl"), "{line}: {text}");
        }
    }
}
