//! Turns chains such as `host = 'a' OR host = 'b' OR ...` into one test of a set, which is written
//! `host =~ /^(a|b)$/`. A chain of `!=` with `AND` becomes `!~`.
//!
//! Invariants: the condition keeps its meaning, for tags and for fields of every type. The work is
//! linear in its size, apart from sorting.

use std::{collections::HashMap, mem::take};

use super::ast::{Cast, Expr, Input, Operator, Pattern, Select, Statement};

/// A chain with fewer tests of one name than this is left unchanged.
const MIN_CHAIN_TESTS: usize = 8;
/// A list whose pattern has more bytes than this stays a separate set, because merging it with
/// others would copy it.
const MAX_MERGED_LIST_BYTES: usize = 1 << 10;

impl Statement {
    /// Gathers the chains of a statement that only reads. Other statements are left unchanged, so
    /// that they are logged as they were written.
    pub(crate) fn gather_chains(&mut self) {
        match self {
            Self::Select(select) => select.gather_chains(),
            Self::Show(show) => show.condition.iter_mut().for_each(Expr::gather_chains),
            _ => {}
        }
    }
}

impl Select {
    pub(crate) fn gather_chains(&mut self) {
        self.condition.iter_mut().for_each(Expr::gather_chains);
        for input in &mut self.from {
            if let Input::Subquery(inner) = input {
                inner.gather_chains();
            }
        }
    }
}

impl Expr {
    pub(crate) fn gather_chains(&mut self) {
        let is_or = matches!(self, Self::Or(_));
        let (Self::Or(operands) | Self::And(operands)) = self else { return };
        // Flatten `a OR (b OR c)` first, so that all tests of a name are in one list.
        if operands.iter().any(|operand| operand.is_chain(is_or)) {
            for operand in take(operands) {
                operand.flatten(is_or, operands);
            }
        }
        operands.iter_mut().for_each(Self::gather_chains);
        merge_into_sets(operands, is_or);
        operands.shrink_to_fit();
        if operands.len() == 1 {
            *self = operands.remove(0);
        }
    }

    const fn is_chain(&self, is_or: bool) -> bool {
        matches!((self, is_or), (Self::Or(_), true) | (Self::And(_), false))
    }

    /// Appends the operands of a chain to `into`, and flattens nested chains of the same operator.
    fn flatten(self, is_or: bool, into: &mut Vec<Self>) {
        match (self, is_or) {
            (Self::Or(operands), true) | (Self::And(operands), false) => {
                for operand in operands {
                    operand.flatten(is_or, into);
                }
            }
            (other, _) => into.push(other),
        }
    }
}

/// Replaces the tests of each name by one set test, if the chain has enough of them. `is_or` says
/// whether the operands are joined by `OR` or by `AND`.
fn merge_into_sets(operands: &mut Vec<Expr>, is_or: bool) {
    if operands.len() < MIN_CHAIN_TESTS {
        return;
    }

    let mut by_name = HashMap::<_, Vec<usize>>::new();
    for (at, operand) in operands.iter().enumerate() {
        if let Some((name, _)) = set_member(operand, is_or) {
            by_name.entry(name).or_default().push(at);
        }
    }
    let mut chains: Vec<_> =
        by_name.into_iter().filter(|(_, at)| at.len() >= MIN_CHAIN_TESTS).collect();
    // Sort by first position, so that the result does not depend on the order of the hash map.
    chains.sort_by_key(|(_, at)| at.first().copied());

    let mut sets = Vec::new();
    let mut is_gathered = vec![false; operands.len()];
    for ((name, cast), members) in chains {
        for at in &members {
            is_gathered[*at] = true;
        }
        let values = members.iter().filter_map(|at| set_member(&operands[*at], is_or));
        let values = values.flat_map(|(_, value)| {
            let (text, list) = match value {
                Expr::Text(text) => (Some(text.as_str()), None),
                Expr::Regex(pattern) => (None, pattern.list()),
                _ => (None, None),
            };
            text.into_iter().chain(list.into_iter().flat_map(|list| list.texts()))
        });
        let op = if is_or { Operator::Matches } else { Operator::MatchesNot };
        let name = Expr::Name { name: name.to_owned(), cast };
        sets.push(Expr::binary(op, name, Expr::Regex(Pattern::of_values(values))));
    }

    let mut is_gathered = is_gathered.into_iter();
    operands.retain(|_| is_gathered.next() == Some(false));
    operands.splice(..0, sets);
}

/// If an operand of a chain can join a set, returns the name that it tests, and its text or list.
fn set_member(operand: &Expr, is_or: bool) -> Option<((&str, Option<Cast>), &Expr)> {
    let Expr::Binary { op, left, right } = operand else { return None };
    let ((Expr::Name { name, cast }, value) | (value, Expr::Name { name, cast })) =
        (&**left, &**right)
    else {
        return None;
    };
    let joins = match (op, value) {
        (Operator::Equal | Operator::NotEqual, Expr::Text(_)) => true,
        (Operator::Matches | Operator::MatchesNot, Expr::Regex(pattern)) => {
            pattern.list().is_some() && pattern.text().len() <= MAX_MERGED_LIST_BYTES
        }
        _ => false,
    };
    let is_positive = matches!(op, Operator::Equal | Operator::Matches);
    (joins && is_positive == is_or && !name.eq_ignore_ascii_case("time"))
        .then_some(((name.as_str(), *cast), value))
}
