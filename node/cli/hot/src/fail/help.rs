//! Words the advice of the client library as flags and commands, and lays it out on `help:` lines.
//!
//! Invariant: the lines of help end a text, in the order in which they were added.

use quorate_client::{Advice, transport::translation::VARIABLE};
use quorate_protocol::shell;

/// The beginning of each line of help.
const HELP_PREFIX: &str = "\n  help: ";

/// Words advice for the user of a command.
pub(super) fn word(advice: &Advice) -> String {
    let text = match advice {
        Advice::CheckNodes => "'quorate status' shows the state of the nodes",
        Advice::ReadOneReplica => "--consistency one reads a single replica, which may lack points",
        Advice::LowerConsistency => "a lower --consistency needs fewer replicas to be up",
        Advice::TranslateAddress(addr) => {
            return format!("behind a NAT, use {VARIABLE}={addr}=HOST:PORT or --translate");
        }
        Advice::CheckDatabaseName => {
            "'quorate db ls' lists databases, 'quorate db create NAME' makes one"
        }
        Advice::CreateDatabase(name) => {
            return format!("create it with 'quorate db create {}'", shell::operand(name));
        }
        Advice::CheckPolicyName => "'quorate rp ls DB' lists the database's policies",
        Advice::CheckNodeName => "'quorate node-ctl ls' lists the nodes",
        Advice::CheckFieldTypes => "'quorate schema DB' shows the types of the fields",
        Advice::ReduceSeries => {
            return format!("{advice}. 'quorate usage' shows which tags make the series");
        }
        other => return other.to_string(),
    };
    text.to_owned()
}

/// Appends a line of help, unless the text has it already.
pub(super) fn add_line(text: &mut String, remedy: &str) {
    if !text.split(HELP_PREFIX).skip(1).any(|line| line == remedy) {
        text.push_str(HELP_PREFIX);
        text.push_str(remedy);
    }
}

/// Splits a text into its facts and its lines of help.
pub(super) fn split(text: &str) -> (&str, &str) {
    text.split_at(text.find(HELP_PREFIX).unwrap_or(text.len()))
}

/// Lays out the one-line form of an error, which is its `{:#}` or the detail of failed rows.
pub fn with_help_lines(line: &str) -> String {
    let (facts, advice) = Advice::detach(line);
    let mut text = facts.to_owned();
    for advice in &advice {
        add_line(&mut text, &word(advice));
    }
    text
}

/// The text of an error without its advice, for a warning that may be repeated.
pub fn without_help(text: &str) -> String {
    split(Advice::detach(text).0).0.to_owned()
}

/// The text of an error with its advice on the same line, for JSON or a log.
pub fn in_one_line(text: &str) -> String {
    with_help_lines(text).replace(HELP_PREFIX, "; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_detail_gets_the_words_of_the_command() {
        let detail = Advice::attach("\"a b\"", [Advice::CreateDatabase("a b".to_owned())]);
        let expected = "\"a b\"\n  help: create it with 'quorate db create \"a b\"'";
        assert_eq!(with_help_lines(&detail), expected);
        assert_eq!(without_help(&detail), "\"a b\"");
    }

    #[test]
    fn other_texts_stay() {
        for text in ["", "a; b (c; d)", "a; see 'quorate status'", "a\n  help: b"] {
            assert_eq!(with_help_lines(text), text);
        }
    }
}
