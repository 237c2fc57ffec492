//! Expressions over the columns of a frame.
//!
//! Invariants: the value at a row depends on that row alone. Arithmetic with null gives null. A
//! comparison is never null: it is false if a side is null or if the sides cannot be compared, also
//! for `!=` and `!~`.

use std::{borrow::Cow, collections::BTreeSet};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use quorate_protocol::{
    batch::Values,
    point::{Value, ValueRef},
    schema::FieldType,
};

pub(crate) use self::{
    choice::{CaseArm, CaseExpression},
    reachable::EmptyInput,
};
use super::{DatePart, MathFunction, is_number};
use crate::{
    ast::{Operator, Pattern},
    column::{Column, RowFrame},
    error::Error,
    limits::Budget,
    zone::Tz,
};

mod binary;
mod choice;
mod reachable;

/// A regular expression searches this many bytes before the query yields to other tasks.
const SEARCHED_BYTES: usize = 4 << 10;

/// An expression whose names have been resolved to the columns of a frame.
#[derive(Clone, Debug)]
pub(crate) enum ColumnExpression {
    /// The column with this number.
    Column(usize),
    /// Null, which stands for a field that does not exist.
    Null,
    /// The same value in every row.
    Literal(Value),
    /// Arithmetic or a comparison. Regular expressions use [`Self::Matches`].
    Binary(Operator, Box<Self>, Box<Self>),
    /// Whether all operands are true.
    All(Vec<Self>),
    /// Whether any operand is true.
    Any(Vec<Self>),
    /// A mathematical function, with as many arguments as it takes.
    Math(MathFunction, Vec<Self>),
    /// `CASE` or `coalesce`.
    Choice(CaseExpression),
    /// A part of the row's time, on the clock of a zone.
    DatePart(DatePart, Option<Tz>),
    /// The value of a tag of `GROUP BY`, by its key. [`Self::bind_tags`] replaces it for each
    /// group.
    GroupTag(String),
    /// Whether a column holds one of these numbers, which ascend.
    Among {
        column: usize,
        numbers: Vec<f64>,
        /// Whether the test is for numbers that are not in the list.
        negated: bool,
    },
    /// Whether a string matches a regular expression.
    Matches {
        /// The string.
        input: Box<Self>,
        /// The regular expression, which is not anchored.
        regex: Pattern,
        /// Whether the test is for strings that do not match.
        negated: bool,
        /// Whether the input is a number, whose decimal digits are matched.
        reads_digits: bool,
    },
}

/// An operator or a function is applied to a type that it does not take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TypeError {
    /// The sides of an operator do not fit it.
    #[error("the operator {0} does not take {left} and {right}", left = .1.name(), right = .2.name())]
    Operator(Operator, FieldType, FieldType),
    /// The operands are a signed and an unsigned column, and neither type holds all results.
    #[error("the operator {0} cannot mix integer and unsigned; cast one side, as in field::float")]
    Signs(Operator),
    /// The argument of a mathematical function is not a number.
    #[error("{0}() takes numbers, but its argument has the type {kind}", kind = .1.name())]
    Argument(&'static str, FieldType),
    /// The values of a choice have no common type.
    #[error(
        "CASE and coalesce() cannot mix {one} and {other}; give all values one type, as in coalesce(state, 'unknown') or coalesce(v, 0)",
        one = .0.name(),
        other = .1.name()
    )]
    Mixture(FieldType, FieldType),
}

impl ColumnExpression {
    /// The type of the result, given the types of the columns. `None` stands for a column of only
    /// nulls.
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
            Self::Choice(choice) => choice.common_kind(columns),
            Self::DatePart(..) => Ok(Some(FieldType::Integer)),
            Self::GroupTag(_) => Ok(Some(FieldType::String)),
            Self::Among { .. } => Ok(Some(FieldType::Boolean)),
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

    /// Returns the direct subexpressions.
    fn children(&self) -> Vec<&Self> {
        match self {
            Self::Binary(_, left, right) => vec![left, right],
            Self::All(parts) | Self::Any(parts) | Self::Math(_, parts) => parts.iter().collect(),
            Self::Choice(CaseExpression { arms, .. }) => {
                arms.iter().flat_map(|arm| arm.condition.iter().chain([&arm.value])).collect()
            }
            Self::Matches { input, .. } => vec![input],
            Self::Column(_) | Self::Null | Self::Literal(_) => Vec::new(),
            Self::Among { .. } | Self::DatePart(..) | Self::GroupTag(_) => Vec::new(),
        }
    }

    fn children_mut(&mut self) -> Vec<&mut Self> {
        match self {
            Self::Binary(_, left, right) => vec![left, right],
            Self::All(parts) | Self::Any(parts) | Self::Math(_, parts) => {
                parts.iter_mut().collect()
            }
            Self::Choice(CaseExpression { arms, .. }) => arms
                .iter_mut()
                .flat_map(|arm| arm.condition.iter_mut().chain([&mut arm.value]))
                .collect(),
            Self::Matches { input, .. } => vec![input],
            Self::Column(_) | Self::Null | Self::Literal(_) => Vec::new(),
            Self::Among { .. } | Self::DatePart(..) | Self::GroupTag(_) => Vec::new(),
        }
    }

    /// Stores the result type in each `CASE` and `coalesce`, given the types of the columns.
    ///
    /// # Errors
    /// As [`Self::kind`], but only for the expressions within a `CASE` or `coalesce`.
    pub(crate) fn settle_types(&mut self, columns: &[Option<FieldType>]) -> Result<(), TypeError> {
        if let Self::Choice(choice) = self {
            choice.kind = choice.common_kind(columns)?;
        }
        self.children_mut().into_iter().try_for_each(|part| part.settle_types(columns))
    }

    pub(crate) fn reads_dates(&self) -> bool {
        matches!(self, Self::DatePart(..)) || self.children().into_iter().any(Self::reads_dates)
    }

    pub(crate) fn reads_group_tags(&self) -> bool {
        matches!(self, Self::GroupTag(_)) || self.children().into_iter().any(Self::reads_group_tags)
    }

    /// Replaces each tag of `GROUP BY` with its value in one group. A missing tag becomes null.
    pub(crate) fn bind_tags(&mut self, keys: &[String], values: &[Bytes]) {
        if let Self::GroupTag(key) = self {
            let value = keys.iter().position(|known| known == key).and_then(|at| values.get(at));
            *self = match value {
                Some(value) if !value.is_empty() => Self::Literal(Value::String(value.clone())),
                _ => Self::Null,
            };
        }
        for part in self.children_mut() {
            part.bind_tags(keys, values);
        }
    }

    /// Adds the numbers of the columns that the expression reads.
    fn add_inputs(&self, inputs: &mut BTreeSet<usize>) {
        if let Self::Column(column) | Self::Among { column, .. } = self {
            inputs.insert(*column);
        }
        for part in self.children() {
            part.add_inputs(inputs);
        }
    }

    /// The memory of a clone. Texts and regular expressions are shared.
    pub(crate) fn bytes(&self) -> usize {
        let numbers = if let Self::Among { numbers, .. } = self { &numbers[..] } else { &[] };
        let parts: usize = self.children().into_iter().map(Self::bytes).sum();
        size_of::<Self>() + size_of_val(numbers) + parts
    }

    /// Replaces the number of each column that the expression reads.
    pub(crate) fn renumber(&mut self, new_number: &mut dyn FnMut(usize) -> usize) {
        if let Self::Column(column) | Self::Among { column, .. } = self {
            *column = new_number(*column);
        }
        for part in self.children_mut() {
            part.renumber(new_number);
        }
    }

    /// The value of the expression at each row of a frame. This does not pause, so it is for frames
    /// of one row.
    pub(crate) fn evaluate(&self, frame: &RowFrame) -> Result<Column, Error> {
        let column = self.column(frame, None).now_or_never().unwrap_or(Err(Error::Interrupted));
        column.map(Cow::into_owned)
    }

    /// Like [`Self::evaluate`], but yields to other tasks between the terms, and charges
    /// intermediate columns to the budget.
    pub(crate) async fn compute(&self, frame: &RowFrame, budget: &Budget) -> Result<Column, Error> {
        self.column(frame, Some(budget)).await.map(Cow::into_owned)
    }

    async fn column<'a>(
        &'a self,
        frame: &'a RowFrame,
        budget: Option<&'a Budget>,
    ) -> Result<Cow<'a, Column>, Error> {
        Ok(Cow::Owned(match self {
            Self::Column(column) if *column < frame.columns.len() => {
                return Ok(Cow::Borrowed(&frame.columns[*column]));
            }
            Self::Column(_) | Self::Null | Self::GroupTag(_) => {
                Column::nulls(FieldType::Float, frame.len())
            }
            Self::Literal(value) => Column::constant(value, frame.len()),
            _ => self.operation(frame, budget).await?,
        }))
    }

    /// Computes an expression that has subexpressions.
    fn operation<'a>(
        &'a self,
        frame: &'a RowFrame,
        budget: Option<&'a Budget>,
    ) -> BoxFuture<'a, Result<Column, Error>> {
        Box::pin(async move {
            let column = match self {
                Self::Binary(operator, left, right) => {
                    let (left, right) = Self::compute_operands(left, right, frame, budget).await?;
                    binary::apply(*operator, &left, &right)?
                }
                Self::All(parts) => Self::compute_logical(parts, frame, true, budget).await?,
                Self::Any(parts) => Self::compute_logical(parts, frame, false, budget).await?,
                Self::Math(math, arguments) => match &arguments[..] {
                    [] => Column::nulls(FieldType::Float, frame.len()),
                    [only] => {
                        let only = only.column(frame, budget).await?;
                        math.apply(&only, &only)
                    }
                    [first, .., last] => {
                        let (first, last) =
                            Self::compute_operands(first, last, frame, budget).await?;
                        math.apply(&first, &last)
                    }
                },
                // Box this large future, because the enclosing future is created for every term.
                Self::Choice(choice) => Box::pin(choice.compute(frame, budget)).await?,
                Self::DatePart(part, zone) => {
                    let parts = frame.times.iter().map(|time| part.of(*time, *zone));
                    Values::Integer(parts.collect()).into()
                }
                Self::Among { column, numbers, negated } => {
                    let number = |row| frame.columns.get(*column)?.get(row)?.as_f64();
                    let passes = |number: f64| {
                        let is_among = numbers
                            .get(numbers.partition_point(|listed| *listed < number))
                            == Some(&number);
                        !number.is_nan() && is_among != *negated
                    };
                    Values::Boolean(
                        (0..frame.len()).map(|row| number(row).is_some_and(passes)).collect(),
                    )
                    .into()
                }
                Self::Matches { input, regex, negated, reads_digits } => {
                    let input = input.column(frame, budget).await?;
                    let mut passes = vec![false; frame.len()];
                    let mut searched = 0;
                    for (row, passes) in passes.iter_mut().enumerate() {
                        let digits;
                        let text: &[u8] = match input.get(row) {
                            Some(ValueRef::String(text)) => text,
                            Some(number) if *reads_digits => {
                                digits = number.as_f64().map(|number| number.to_string());
                                digits.as_deref().unwrap_or_default().as_bytes()
                            }
                            _ => continue,
                        };
                        *passes = regex.finds(text) != *negated;
                        searched += text.len();
                        if searched >= SEARCHED_BYTES {
                            searched = 0;
                            pause(budget).await;
                        }
                    }
                    Values::Boolean(passes).into()
                }
                Self::Column(_) | Self::Null | Self::Literal(_) | Self::GroupTag(_) => {
                    self.column(frame, budget).await?.into_owned()
                }
            };

            pause(budget).await;
            Ok(column)
        })
    }

    /// Computes two operands. The first result is charged to the budget while a second one that has
    /// subexpressions is computed.
    async fn compute_operands<'a>(
        first: &'a Self,
        second: &'a Self,
        frame: &'a RowFrame,
        budget: Option<&'a Budget>,
    ) -> Result<(Cow<'a, Column>, Cow<'a, Column>), Error> {
        let first = first.column(frame, budget).await?;
        let is_leaf = matches!(second, Self::Column(_) | Self::Null | Self::Literal(_));
        let _held = match (&first, budget) {
            (Cow::Owned(first), Some(budget)) if !is_leaf => {
                Some(budget.reserve(first.slot_bytes()).await?)
            }
            _ => None,
        };
        Ok((first, second.column(frame, budget).await?))
    }

    /// Computes `AND` or `OR`: a row keeps the value `neutral` unless an operand has the opposite
    /// value. Null counts as false.
    async fn compute_logical(
        parts: &[Self],
        frame: &RowFrame,
        neutral: bool,
        budget: Option<&Budget>,
    ) -> Result<Column, Error> {
        let mut rows = vec![neutral; frame.len()];
        for (number, part) in parts.iter().enumerate() {
            let part = part.column(frame, budget).await?;
            for (row, result) in rows.iter_mut().enumerate() {
                if matches!(part.get(row), Some(ValueRef::Boolean(true))) != neutral {
                    *result = !neutral;
                }
            }
            // Yield regularly, because an operand that is only a name or a constant does not yield
            // by itself.
            if number % 16 == 15 {
                pause(budget).await;
            }
        }
        Ok(Values::Boolean(rows).into())
    }
}

async fn pause(budget: Option<&Budget>) {
    if let Some(budget) = budget {
        budget.pause().await;
    }
}
