//! Arithmetic and comparisons between two columns. Arithmetic has a loop for each type and
//! operator.
//!
//! Invariants: the types are those of InfluxDB 1.8. A float on either side makes both sides floats,
//! and so does the division of two signed integers. Division by zero gives 0. Integers never wrap
//! around.

use std::borrow::Cow;

use quorate_protocol::{batch::Values, schema::FieldType, select::Comparison};

use super::TypeError;
use crate::{
    ast::Operator,
    column::{Column, ColumnElement},
    operator::{ArithmeticOverflow, is_number},
};

/// The type in which an arithmetic operator computes, which is also the type of its result.
pub(super) fn result(
    operator: Operator,
    left: FieldType,
    right: FieldType,
    has_literal: bool,
) -> Result<FieldType, TypeError> {
    use FieldType::{Boolean, Float, Integer, Unsigned};
    let on_bits = matches!(operator, Operator::BitAnd | Operator::BitOr | Operator::BitXor);
    match (left, right) {
        (Boolean, Boolean) if on_bits => Ok(Boolean),
        (Integer, Integer) if operator == Operator::Divide => Ok(Float),
        (Integer, Integer) | (Unsigned, Unsigned) => Ok(left),
        (Integer, Unsigned) | (Unsigned, Integer) if has_literal => Ok(Unsigned),
        (Integer, Unsigned) | (Unsigned, Integer) => Err(TypeError::Signs(operator)),
        _ if is_number(left) && is_number(right) && !on_bits => Ok(Float),
        _ => Err(TypeError::Operator(operator, left, right)),
    }
}

pub(super) fn apply(
    operator: Operator,
    left: &Column,
    right: &Column,
) -> Result<Column, ArithmeticOverflow> {
    let comparison = match operator {
        Operator::Equal => Comparison::Equal,
        Operator::NotEqual => Comparison::NotEqual,
        Operator::Less => Comparison::Less,
        Operator::AtMost => Comparison::LessOrEqual,
        Operator::Greater => Comparison::Greater,
        Operator::AtLeast => Comparison::GreaterOrEqual,
        _ => {
            return checked(operator, left, right)
                .unwrap_or_else(|| Ok(compute(operator, left, right)));
        }
    };
    Ok(compare(comparison, left, right))
}

/// Adds, subtracts or multiplies two columns of integers. Returns `None` for all other operators
/// and types.
fn checked(
    operator: Operator,
    left: &Column,
    right: &Column,
) -> Option<Result<Column, ArithmeticOverflow>> {
    use Values::{Integer, Unsigned};
    let (operation, exact): (_, fn(i128, i128) -> Option<i128>) = match operator {
        Operator::Add => ("an addition", i128::checked_add),
        Operator::Subtract => ("a subtraction", i128::checked_sub),
        Operator::Multiply => ("a multiplication", i128::checked_mul),
        _ => return None,
    };
    let sides = BinaryOperands(left, right);
    let (column, fits) = match (&left.values, &right.values) {
        (Integer(a), Integer(b)) => sides.compute_wide::<_, _, i64>(a, b, exact),
        (Integer(a), Unsigned(b)) => sides.compute_wide::<_, _, u64>(a, b, exact),
        (Unsigned(a), Integer(b)) => sides.compute_wide::<_, _, u64>(a, b, exact),
        (Unsigned(a), Unsigned(b)) => sides.compute_wide::<_, _, u64>(a, b, exact),
        _ => return None,
    };
    Some(if fits { Ok(column) } else { Err(ArithmeticOverflow { operation, kind: column.kind() }) })
}

/// Computes the arithmetic that `checked` leaves: operations on floats, division, remainder and bit
/// operations.
fn compute(operator: Operator, left: &Column, right: &Column) -> Column {
    let kind = result(operator, left.kind(), right.kind(), true).unwrap_or(FieldType::String);
    let left = converted(left, kind);
    let right = converted(right, kind);
    let sides = BinaryOperands(&left, &right);

    macro_rules! integers {
        ($a:ident, $b:ident) => {
            match operator {
                Operator::Divide => sides.map($a, $b, |a, b| a.checked_div(b).or(Some(0))),
                Operator::Modulo => sides.map($a, $b, |a, b| a.checked_rem(b).or(Some(0))),
                _ => bits!($a, $b),
            }
        };
    }

    macro_rules! bits {
        ($a:ident, $b:ident) => {
            match operator {
                Operator::BitAnd => sides.map($a, $b, |a, b| Some(a & b)),
                Operator::BitOr => sides.map($a, $b, |a, b| Some(a | b)),
                _ => sides.map($a, $b, |a, b| Some(a ^ b)),
            }
        };
    }

    let finite = |value: f64| value.is_finite().then_some(value);
    match (&left.values, &right.values) {
        (Values::Float(a), Values::Float(b)) => match operator {
            Operator::Add => sides.map(a, b, |a, b| finite(a + b)),
            Operator::Subtract => sides.map(a, b, |a, b| finite(a - b)),
            Operator::Multiply => sides.map(a, b, |a, b| finite(a * b)),
            Operator::Divide => sides.map(a, b, |a, b| finite(if b == 0.0 { 0.0 } else { a / b })),
            _ => sides.map(a, b, |a, b| finite(a % b)),
        },
        (Values::Integer(a), Values::Integer(b)) => integers!(a, b),
        (Values::Unsigned(a), Values::Unsigned(b)) => integers!(a, b),
        (Values::Boolean(a), Values::Boolean(b)) => bits!(a, b),
        _ => Column::nulls(FieldType::Float, left.len()),
    }
}

fn converted(column: &Column, kind: FieldType) -> Cow<'_, Column> {
    if column.kind() == kind { Cow::Borrowed(column) } else { Cow::Owned(column.cast(kind)) }
}

/// Compares by the same rules as a node that tests a field, so that it does not matter where a
/// condition is applied.
fn compare(comparison: Comparison, left: &Column, right: &Column) -> Column {
    let holds =
        |row| left.get(row).zip(right.get(row)).is_some_and(|(a, b)| comparison.holds(a, b));
    Values::Boolean((0..left.len()).map(holds).collect()).into()
}

/// The two operands of an operator. The methods take their slots as arguments, because only the
/// caller knows their type.
struct BinaryOperands<'a>(&'a Column, &'a Column);

impl BinaryOperands<'_> {
    fn map<T: ColumnElement + Copy>(
        &self,
        a: &[T],
        b: &[T],
        compute: impl Fn(T, T) -> Option<T>,
    ) -> Column {
        let rows = a.iter().zip(b).enumerate();
        Column::collect(rows.map(|(row, (a, b))| compute(*a, *b).filter(|_| self.has_both(row))))
    }

    /// Computes with wide integers, and also says whether all results fit the type `T`.
    fn compute_wide<
        A: Copy + Into<i128>,
        B: Copy + Into<i128>,
        T: ColumnElement + TryFrom<i128>,
    >(
        &self,
        a: &[A],
        b: &[B],
        compute: fn(i128, i128) -> Option<i128>,
    ) -> (Column, bool) {
        let mut fits = true;
        let column = Column::collect(a.iter().zip(b).enumerate().map(|(row, (a, b))| {
            if !self.has_both(row) {
                return None;
            }
            let result = compute((*a).into(), (*b).into()).and_then(|wide| T::try_from(wide).ok());
            fits &= result.is_some();
            result
        }));
        (column, fits)
    }

    fn has_both(&self, row: usize) -> bool {
        self.0.present.get(row) && self.1.present.get(row)
    }
}
