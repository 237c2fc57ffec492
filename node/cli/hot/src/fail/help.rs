//! The text of a failure, with the advice of the client library worded as flags and commands.
//!
//! Invariant: the facts and the remedies stay apart until they are printed. The remedies then
//! follow the facts, in the order in which they were added.

use std::fmt;

use quorate_client::{Advice, error::Explanation, transport::translation::VARIABLE};
use quorate_protocol::shell;

/// Facts and their remedies. `{}` prints each remedy on a `help:` line.
#[derive(Clone, Debug, Default)]
pub struct Diagnostic {
    pub(super) facts: String,
    help: Vec<String>,
}

impl Diagnostic {
    /// The message of an error, and its advice.
    pub fn advised(facts: impl fmt::Display, advice: &[Advice]) -> Self {
        let mut diagnostic = Self::from(facts.to_string());
        for advice in advice {
            diagnostic.add(word(advice));
        }
        diagnostic
    }

    /// Adds a remedy, unless it is there already.
    pub(super) fn add(&mut self, remedy: String) {
        if !self.help.contains(&remedy) {
            self.help.push(remedy);
        }
    }

    /// The facts and the remedies on the same line, for JSON or a log.
    pub fn in_one_line(&self) -> String {
        let mut clauses = vec![self.facts.as_str()];
        clauses.extend(self.help.iter().map(String::as_str));
        clauses.join("; ")
    }
}

impl From<String> for Diagnostic {
    fn from(facts: String) -> Self {
        Self { facts, help: Vec::new() }
    }
}

impl From<Explanation> for Diagnostic {
    fn from(why: Explanation) -> Self {
        Self::advised(why.facts, &why.advice)
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.facts)?;
        self.help.iter().try_for_each(|remedy| write!(f, "\n  help: {remedy}"))
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_gets_the_words_of_the_command() {
        let text = Diagnostic::advised("\"a b\"", &[Advice::CreateDatabase("a b".to_owned())]);
        let remedy = "create it with 'quorate db create \"a b\"'";
        assert_eq!(text.to_string(), format!("\"a b\"\n  help: {remedy}"));
        assert_eq!(text.in_one_line(), format!("\"a b\"; {remedy}"));
    }

    #[test]
    fn facts_stay_whatever_they_say() {
        for facts in ["", "a; help: check the state of the nodes", "a\n  help: b"] {
            let text = Diagnostic::advised(facts, &[]);
            assert_eq!([text.to_string(), text.in_one_line()], [facts; 2]);
        }
    }
}
