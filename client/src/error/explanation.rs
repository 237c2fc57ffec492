//! The explanation of a failure on its way into an error: the facts, the remedies that only its
//! circumstances suggest, and whether the client is blocked.
//!
//! Invariant: the three stay separate values. They become one text only to be shown or stored, and
//! that text is never parsed. The only text that is split is a node's, in
//! [`Explanation::from_node`], because the protocol has a single string for a failure.

use std::fmt;

use quorate_certs::advised::{Advised, HELP_SEPARATOR};
use quorate_protocol::point::PointError;

use super::{
    advice::{Advice, distinct},
    blocked::Blocked,
};

/// Everything that is known of a failure, except its code. `{}` prints the facts, and `{:#}` adds
/// the advice.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    /// What has happened, on one line.
    pub facts: String,
    /// The remedies, without those that follow from the code alone.
    pub advice: Vec<Advice>,
    /// Why the client can make no call at all, if that is the cause.
    pub blocked: Option<Blocked>,
}

impl Explanation {
    /// Facts without advice.
    pub fn new(facts: impl Into<String>) -> Self {
        Self { facts: facts.into(), advice: Vec::new(), blocked: None }
    }

    /// Facts with one remedy in words of its own.
    pub(crate) fn with_remedy(facts: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(facts).advise([Advice::other(remedy)])
    }

    /// The facts and the remedy of an error of certificates or addresses.
    pub fn of(error: &impl Advised) -> Self {
        Self::new(error.facts()).advise(error.remedy().map(Advice::Other))
    }

    /// Splits a text that a node has sent, in which remedies may follow the facts.
    pub fn from_node(text: &str) -> Self {
        let mut pieces = text.split(HELP_SEPARATOR);
        let facts = pieces.next().unwrap_or_default();
        Self::new(facts).advise(pieces.map(Advice::other))
    }

    /// Appends the remedies that are new.
    #[must_use]
    pub fn advise(self, more: impl IntoIterator<Item = Advice>) -> Self {
        Self { advice: distinct(self.advice.into_iter().chain(more)), ..self }
    }

    /// Replaces the facts.
    #[must_use]
    pub fn map_facts(self, edit: impl FnOnce(&str) -> String) -> Self {
        Self { facts: edit(&self.facts), ..self }
    }

    /// Appends the facts and the advice of a second cause. The first cause alone decides whether
    /// the client is blocked.
    pub(crate) fn join(self, second: Self) -> Self {
        self.map_facts(|facts| format!("{facts}; {second}")).advise(second.advice)
    }
}

impl From<String> for Explanation {
    fn from(facts: String) -> Self {
        Self::new(facts)
    }
}

impl From<&PointError> for Explanation {
    fn from(error: &PointError) -> Self {
        Self::new(error.to_string()).advise(error.remedy().map(Advice::other))
    }
}

impl From<&str> for Explanation {
    fn from(facts: &str) -> Self {
        Self::new(facts)
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.facts)?;
        write_advice(f, || self.advice.clone())
    }
}

/// Ends the message of an error. Only `{:#}` gets the advice.
pub(super) fn write_advice(
    f: &mut fmt::Formatter<'_>,
    advice: impl FnOnce() -> Vec<Advice>,
) -> fmt::Result {
    if !f.alternate() {
        return Ok(());
    }
    advice().iter().try_for_each(|advice| write!(f, "{HELP_SEPARATOR}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_facts_stand_before_the_advice() {
        let first = Explanation::new("a").advise([Advice::CheckUdp]);
        let second = Explanation::new("b").advise([Advice::CheckUdp, Advice::UseGateway]);
        let both = first.join(second).map_facts(|facts| format!("({facts})"));

        assert_eq!(both.to_string(), "(a; b)");
        let line = format!("(a; b); help: {}; help: {}", Advice::CheckUdp, Advice::UseGateway);
        assert_eq!(format!("{both:#}"), line);
    }

    #[test]
    fn the_text_of_a_node_is_split_into_facts_and_remedies() {
        let split = Explanation::from_node("a; b; help: wait; or 'do this'");
        assert_eq!(split, Explanation::with_remedy("a; b", "wait; or 'do this'"));
        assert_eq!(Explanation::from_node("no advice"), Explanation::new("no advice"));
    }
}
