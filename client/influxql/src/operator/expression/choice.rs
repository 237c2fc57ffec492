//! `CASE` and `coalesce`, which choose one of several values for each row.
//!
//! Invariant: a condition or a value is computed only for the rows that reach it, so an overflow in
//! any other row is no error.

use std::{borrow::Cow, collections::BTreeSet, mem::take};

use quorate_protocol::{point::ValueRef, schema::FieldType};

use super::{ColumnExpression, TypeError, pause};
use crate::{
    column::{Column, RowFrame},
    error::Error,
    limits::{Budget, Held},
    operator::is_number,
};

/// The memory for each row in the three lists of row numbers that `compute` keeps.
const ROW_BYTES: usize = 3 * size_of::<usize>();

/// A list of alternatives, of which the first that applies gives the value of a row.
#[derive(Clone, Debug)]
pub(crate) struct CaseExpression {
    pub(crate) arms: Vec<CaseArm>,
    /// The type of the result, once [`ColumnExpression::settle_types`] has found it. A column of
    /// nulls does not show its type, so without this the result would be an integer in some frames
    /// and a float in others.
    pub(super) kind: Option<FieldType>,
}

/// One alternative.
#[derive(Clone, Debug)]
pub(crate) struct CaseArm {
    /// Without a condition, the arm applies wherever its value is not null.
    pub(crate) condition: Option<ColumnExpression>,
    pub(crate) value: ColumnExpression,
}

impl CaseExpression {
    pub(crate) const fn new(arms: Vec<CaseArm>) -> Self {
        Self { arms, kind: None }
    }

    /// Returns the type that all values have. Different numeric types give float.
    pub(super) fn common_kind(
        &self,
        columns: &[Option<FieldType>],
    ) -> Result<Option<FieldType>, TypeError> {
        let mut common = None;
        for CaseArm { condition, value } in &self.arms {
            if let Some(condition) = condition {
                condition.kind(columns)?;
            }

            common = match (common, value.kind(columns)?) {
                (Some(one), Some(other)) if one != other => {
                    if !is_number(one) || !is_number(other) {
                        return Err(TypeError::Mixture(one, other));
                    }
                    Some(FieldType::Float)
                }
                (one, other) => one.or(other),
            };
        }
        Ok(common)
    }

    pub(super) async fn compute(
        &self,
        frame: &RowFrame,
        budget: Option<&Budget>,
    ) -> Result<Column, Error> {
        let mut held = budget.map(Budget::hold);
        // `open` has the rows that no arm has taken yet.
        let mut open: Vec<usize> = (0..frame.len()).collect();
        // `values` concatenates the values of all arms, and `places` has the index of each row's
        // value in it.
        let mut values = Column::new(self.kind.unwrap_or(FieldType::Float));
        let mut places = vec![usize::MAX; frame.len()];

        for CaseArm { condition, value } in &self.arms {
            if open.is_empty() {
                break;
            }
            reserve(&mut held, frame.len() * ROW_BYTES + values.slot_bytes()).await?;
            pause(budget).await;

            let mut rows = take(&mut open);
            if let Some(condition) = condition {
                let mask = at_rows(condition, frame, &rows, budget).await?;
                for (position, row) in take(&mut rows).into_iter().enumerate() {
                    let holds = matches!(mask.get(position), Some(ValueRef::Boolean(true)));
                    if holds { rows.push(row) } else { open.push(row) }
                }
            }

            let column = self.cast_to_result(at_rows(value, frame, &rows, budget).await?)?;
            let mut place = values.len();
            for (position, row) in rows.into_iter().enumerate() {
                if column.present.get(position) {
                    places[row] = place;
                    place += 1;
                } else if condition.is_none() {
                    open.push(row);
                }
            }
            column.present.runs().for_each(|run| values.extend(&column, run));
        }
        Ok(values.take(&places))
    }

    /// The values of an arm in the type of the result.
    fn cast_to_result<'a>(&self, column: Cow<'a, Column>) -> Result<Cow<'a, Column>, Error> {
        match (self.kind, column.kind()) {
            // This type error shows only now, because the planner does not know whether a name that
            // is not a field is a tag.
            (Some(kind), FieldType::String)
                if kind != FieldType::String && column.present.any() =>
            {
                let error = TypeError::Mixture(kind, FieldType::String);
                Err(Error::statement(format!("type error: {error}")))
            }
            // Keep floats, which `fill(0.5)` gives to an integer call that has no value in a
            // series.
            (Some(FieldType::Integer | FieldType::Unsigned), FieldType::Float) => Ok(column),
            (Some(kind), own) if kind != own => Ok(Cow::Owned(column.cast(kind))),
            _ => Ok(column),
        }
    }
}

/// The values of an expression at some ascending rows of a frame.
async fn at_rows<'a>(
    expression: &'a ColumnExpression,
    frame: &'a RowFrame,
    rows: &[usize],
    budget: Option<&'a Budget>,
) -> Result<Cow<'a, Column>, Error> {
    if rows.len() == frame.len() {
        return expression.column(frame, budget).await;
    }

    // Only the columns that the expression reads are copied.
    let mut inputs = BTreeSet::new();
    expression.add_inputs(&mut inputs);
    let width = inputs.last().map_or(0, |last| last + 1);
    let copy = |(number, column): (usize, &Column)| {
        if inputs.contains(&number) { column.take(rows) } else { Column::new(column.kind()) }
    };
    let columns = frame.columns.iter().take(width).enumerate().map(copy).collect();
    let subset = RowFrame { times: rows.iter().map(|row| frame.times[*row]).collect(), columns };

    let mut held = budget.map(Budget::hold);
    reserve(&mut held, subset.slot_bytes()).await?;
    Ok(Cow::Owned(expression.column(&subset, budget).await?.into_owned()))
}

async fn reserve(held: &mut Option<Held>, bytes: usize) -> Result<(), Error> {
    match held {
        Some(held) => held.reserve(bytes).await,
        None => Ok(()),
    }
}
