//! Decides whether an expression can have a value in a window without points. The parts whose
//! inputs are known there are computed, and any other part is assumed to have any value.
//!
//! Invariant: the answer is "no" only if the expression is null in every such window.

use std::collections::BTreeSet;

use quorate_protocol::{point::Value, schema::FieldType};

use super::ColumnExpression;
use crate::column::{Column, RowFrame};

/// All combinations of zero and null are tried for at most this many counts in one expression.
const MAX_COMBINED_COUNTS: usize = 6;

/// The value of an input column in a window without points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EmptyInput {
    Null,
    /// A count. It is null if its call has no value in the whole series.
    ZeroOrNull,
    /// A value that comes from other windows.
    Unknown,
}

impl ColumnExpression {
    /// Whether the expression may be other than null, given what each column holds.
    pub(crate) fn may_have_value(&self, inputs: &[EmptyInput]) -> bool {
        if let Some(outcomes) = self.outcomes(inputs) {
            return outcomes.present.any();
        }

        match self {
            Self::Binary(operator, ..) if operator.compares() => true,
            Self::Binary(..) | Self::Math(..) => {
                self.children().into_iter().all(|operand| operand.may_have_value(inputs))
            }
            Self::Choice(choice) => choice.arms.iter().any(|arm| {
                arm.condition.as_ref().is_none_or(|condition| condition.may_hold(inputs))
                    && arm.value.may_have_value(inputs)
            }),
            _ => true,
        }
    }

    /// Whether a condition may be true.
    fn may_hold(&self, inputs: &[EmptyInput]) -> bool {
        if let Some(outcomes) = self.outcomes(inputs) {
            return (0..outcomes.len())
                .any(|row| outcomes.value(row) == Some(Value::Boolean(true)));
        }

        match self {
            Self::All(parts) => parts.iter().all(|part| part.may_hold(inputs)),
            Self::Any(parts) => parts.iter().any(|part| part.may_hold(inputs)),
            // A comparison with null is false.
            _ => self.children().into_iter().all(|side| side.may_have_value(inputs)),
        }
    }

    /// Computes the expression for each combination of its inputs, if they are all known.
    fn outcomes(&self, inputs: &[EmptyInput]) -> Option<Column> {
        let mut read = BTreeSet::new();
        self.add_inputs(&mut read);
        let is_count = |column: &usize| inputs.get(*column) == Some(&EmptyInput::ZeroOrNull);
        let counts: Vec<usize> = read.iter().copied().filter(is_count).collect();
        if counts.len() > MAX_COMBINED_COUNTS
            || read.iter().any(|column| inputs.get(*column) == Some(&EmptyInput::Unknown))
            || self.reads_dates()
            || self.reads_group_tags()
        {
            return None;
        }

        // Each bit of a row's number says whether one count is zero or null.
        let rows = 1_usize << counts.len();
        let column_of = |bit: usize| {
            let mut column = Column::new(FieldType::Integer);
            for row in 0..rows {
                column.push(((row >> bit) & 1 == 0).then_some(Value::Integer(0)));
            }
            column
        };
        let columns = (0..counts.len()).map(column_of).collect();

        // A column that the frame lacks reads as null.
        let mut expression = self.clone();
        expression.renumber(&mut |input| counts.binary_search(&input).unwrap_or(counts.len()));
        expression.evaluate(&RowFrame { times: vec![0; rows], columns }).ok()
    }
}
