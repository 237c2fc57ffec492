//! Expressions over the columns of a frame.
//!
//! Invariants: the value at a row depends on that row alone. Arithmetic with null gives null. A comparison is
//! never null: it is false if a side is null or if the sides cannot be compared, also for `!=` and `!~`.

use std::borrow::Cow;

use quorate_protocol::{
    batch::Values,
    point::{Value, ValueRef},
    schema::FieldType,
};

use super::{Math, Overflow, is_number};
use crate::{
    ast::{Operator, Pattern},
    column::{Column, Frame},
};

mod binary;

/// An expression whose names have been resolved to the columns of a frame.
#[derive(Clone, Debug)]
pub(crate) enum Expression {
    /// The column with this number.
    Column(usize),
    /// Null, which stands for a field that does not exist.
    Null,
    /// The same value in every row.
    Literal(Value),
    /// Arithmetic or a comparison. Regular expressions use [`Self::Matches`].
    Binary(Operator, Box<Self>, Box<Self>),
    /// Whether all parts are true.
    All(Vec<Self>),
    /// Whether some part is true.
    Any(Vec<Self>),
    /// A mathematical function, with as many arguments as it takes.
    Math(Math, Vec<Self>),
    /// Whether a string matches a regular expression.
    Matches {
        /// The string.
        input: Box<Self>,
        /// The regular expression, which is not anchored.
        regex: Pattern,
        /// Whether this asks for the strings that do not match.
        negated: bool,
    },
}

/// An operator or a function is applied to a type that it does not take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TypeError {
    /// The sides of an operator do not fit it.
    #[error("the operator {0} does not take {left} and {right}", left = .1.name(), right = .2.name())]
    Operator(Operator, FieldType, FieldType),
    /// A signed and an unsigned column meet, and neither type holds all results.
    #[error("the operator {0} cannot mix integer and unsigned; cast one side, as in field::float")]
    Signs(Operator),
    /// The argument of a mathematical function is not a number.
    #[error("{0}() takes numbers, but its argument has the type {kind}", kind = .1.name())]
    Argument(&'static str, FieldType),
}

impl Expression {
    /// The type of the result, given the types of the columns. `None` stands for a column of only nulls.
    ///
    /// # Errors
    /// An operator or a function does not take the types that it would get.
    pub(crate) fn kind(
        &self,
        columns: &[Option<FieldType>],
    ) -> Result<Option<FieldType>, TypeError> {
        let kinds = |parts: &[Self]| -> Result<Vec<_>, _> {
            parts.iter().map(|part| part.kind(columns)).collect()
        };
        match self {
            Self::Column(column) => Ok(columns.get(*column).copied().flatten()),
            Self::Null => Ok(None),
            Self::Literal(value) => Ok(Some(value.field_type())),
            Self::Binary(operator, left, right) => {
                let has_literal =
                    [left, right].iter().any(|side| matches!(***side, Self::Literal(_)));
                match (left.kind(columns)?, right.kind(columns)?) {
                    _ if operator.compares() => Ok(Some(FieldType::Boolean)),
                    (Some(left), Some(right)) => {
                        binary::result(*operator, left, right, has_literal).map(Some)
                    }
                    _ => Ok(None),
                }
            }
            Self::All(parts) | Self::Any(parts) => kinds(parts).map(|_| Some(FieldType::Boolean)),
            Self::Matches { input, .. } => input.kind(columns).map(|_| Some(FieldType::Boolean)),
            Self::Math(math, arguments) => {
                let kinds = kinds(arguments)?;
                match kinds.iter().flatten().find(|kind| !is_number(**kind)) {
                    Some(kind) => Err(TypeError::Argument(math.name(), *kind)),
                    None => Ok(kinds.first().copied().flatten().map(|kind| math.result(kind))),
                }
            }
        }
    }

    /// The value of the expression at each row of a frame.
    pub(crate) fn evaluate(&self, frame: &Frame) -> Result<Column, Overflow> {
        self.column(frame).map(Cow::into_owned)
    }

    fn column<'a>(&self, frame: &'a Frame) -> Result<Cow<'a, Column>, Overflow> {
        let nulls = || Column::nulls(FieldType::Float, frame.len());
        Ok(Cow::Owned(match self {
            Self::Column(column) => {
                let column = frame.columns.get(*column);
                return Ok(column.map_or_else(|| Cow::Owned(nulls()), Cow::Borrowed));
            }
            Self::Null => nulls(),
            Self::Literal(value) => Column::constant(value, frame.len()),
            Self::Binary(operator, left, right) => {
                binary::apply(*operator, &*left.column(frame)?, &*right.column(frame)?)?
            }
            Self::All(parts) => Self::connect(parts, frame, true)?,
            Self::Any(parts) => Self::connect(parts, frame, false)?,
            Self::Math(math, arguments) => {
                let arguments = arguments.iter().map(|part| part.column(frame));
                let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
                let ends = arguments.first().zip(arguments.last());
                ends.map_or_else(nulls, |(first, second)| math.apply(first, second))
            }
            Self::Matches { input, regex, negated } => {
                let input = input.column(frame)?;
                let passes = |row| match input.get(row) {
                    Some(ValueRef::String(text)) => regex.finds(text) != *negated,
                    _ => false,
                };
                Values::Boolean((0..frame.len()).map(passes).collect()).into()
            }
        }))
    }

    /// `AND` or `OR`: a row keeps the value `neutral` unless a part has the other one. Null counts as false.
    fn connect(parts: &[Self], frame: &Frame, neutral: bool) -> Result<Column, Overflow> {
        let mut rows = vec![neutral; frame.len()];
        for part in parts {
            let part = part.column(frame)?;
            for (row, result) in rows.iter_mut().enumerate() {
                if matches!(part.get(row), Some(ValueRef::Boolean(true))) != neutral {
                    *result = !neutral;
                }
            }
        }
        Ok(Values::Boolean(rows).into())
    }
}
