//! Stores the advice that depends on the circumstances of a failure in the text field of its error.
//!
//! The error types have only public fields, so a new field would break programs. The fields
//! `detail` and `reason` therefore hold `FACTS; help: ADVICE; help: ADVICE`, and a program that
//! stores or prints such a field keeps the remedy. The message of an error shows only the facts.
//!
//! Invariants: the advice comes last, so text is appended with [`edit_facts`] or [`join`]. No
//! decision depends on this form: a name that contains the separator only divides a message at the
//! wrong place.

use std::fmt;

use quorate_protocol::code::Code;

use super::{
    advice::{self, Advice, distinct},
    blocked::Blocked,
};

const SEPARATOR: &str = "; help: ";

impl Advice {
    /// Puts facts and advice on one line, as `{:#}` of an error does. `facts` may have advice too.
    #[doc(hidden)]
    #[must_use]
    pub fn attach(facts: &str, advice: impl IntoIterator<Item = Self>) -> String {
        let (facts, earlier) = Self::detach(facts);
        let mut line = facts.to_owned();
        for advice in distinct(earlier.into_iter().chain(advice)) {
            line.push_str(SEPARATOR);
            line.push_str(&advice.to_string());
        }
        line
    }

    /// The inverse of [`Self::attach`].
    #[doc(hidden)]
    #[must_use]
    pub fn detach(line: &str) -> (&str, Vec<Self>) {
        let mut pieces = line.split(SEPARATOR);
        let facts = pieces.next().unwrap_or_default();
        (facts, pieces.map(Self::decode).collect())
    }
}

/// A detail with one remedy in words of its own.
pub(crate) fn with_remedy(facts: &str, remedy: &str) -> String {
    Advice::attach(facts, [Advice::other(remedy)])
}

/// A detail without its advice.
pub(super) fn facts(detail: &str) -> &str {
    detail.split(SEPARATOR).next().unwrap_or_default()
}

/// Replaces the facts of a detail, and keeps its advice.
pub(crate) fn edit_facts(detail: &str, edit: impl FnOnce(&str) -> String) -> String {
    let (facts, advice) = Advice::detach(detail);
    Advice::attach(&edit(facts), advice)
}

/// The facts of both details, and then the advice of both.
pub(crate) fn join(first: &str, second: &str) -> String {
    let (more, advice) = Advice::detach(second);
    Advice::attach(&edit_facts(first, |facts| format!("{facts}; {more}")), advice)
}

/// The advice that a detail holds.
pub(super) fn attached(detail: &str) -> Vec<Advice> {
    Advice::detach(detail).1
}

/// All advice for a refused call. The most likely remedy comes first.
pub(super) fn refusal_advice(code: Code, detail: &str) -> Vec<Advice> {
    with_attached(advice::for_code(code), code, detail)
}

/// All advice for rows that have failed.
pub(super) fn write_advice(code: Code, detail: &str) -> Vec<Advice> {
    let mut general = advice::for_code(code);
    if code == Code::Unavailable {
        general.push(Advice::LowerConsistency);
    }
    with_attached(general, code, detail)
}

/// All advice for a read that had fewer than `required` replicas.
pub(super) fn read_advice(required: usize, code: Code, reason: &str) -> Vec<Advice> {
    distinct(advice::for_read(required, code).into_iter().chain(attached(reason)))
}

fn with_attached(general: Vec<Advice>, code: Code, detail: &str) -> Vec<Advice> {
    let attached = attached(detail);

    // The general advice for these codes would point to the nodes when the client's own budget or
    // disk is at fault, or would repeat the attached advice less precisely.
    let is_replaced = !attached.is_empty()
        && matches!(code, Code::Busy | Code::Io | Code::DiskFull | Code::DatabaseNotFound);
    if is_replaced || Blocked::of(code, detail).is_some() {
        return attached;
    }
    distinct(general.into_iter().chain(attached))
}

/// Ends the message of an error. Only `{:#}` gets the advice.
pub(super) fn finish(
    f: &mut fmt::Formatter<'_>,
    advice: impl FnOnce() -> Vec<Advice>,
) -> fmt::Result {
    if !f.alternate() {
        return Ok(());
    }
    advice().iter().try_for_each(|advice| write!(f, "{SEPARATOR}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_comes_back_as_the_same_values() {
        let mut advice = distinct(Code::ALL.iter().flat_map(|code| write_advice(*code, "")));
        advice.extend([
            Advice::ReadOneReplica,
            Advice::CheckUdp,
            Advice::UseGateway,
            Advice::TranslateAddress("[::1]:7100".to_owned()),
            Advice::CreateDatabase("a; b (c".to_owned()),
            Advice::other("wait; or 'do this'"),
        ]);

        let line = Advice::attach("one; two", advice.clone());
        assert_eq!(Advice::detach(&line), ("one; two", advice));
        assert_eq!(Advice::detach("no advice"), ("no advice", Vec::new()));
    }

    #[test]
    fn further_facts_stand_before_the_advice() {
        let first = Advice::attach("a", [Advice::CheckUdp]);
        let second = Advice::attach("b", [Advice::CheckUdp, Advice::UseGateway]);
        let both = edit_facts(&join(&first, &second), |facts| format!("({facts})"));
        assert_eq!(Advice::detach(&both), ("(a; b)", vec![Advice::CheckUdp, Advice::UseGateway]));
    }
}
