//! The aggregate functions of queries, such as sum and mean, and how each is computed from a
//! `Partial`, the mergeable summary of one window's values.
//!
//! Invariant: a result that does not fit into its type is an error, never a wrong number. All seven
//! functions apply to numbers. Only count, first and last apply to booleans and strings.

use super::{Partial, Sum};
use crate::{point::Value, schema::FieldType};

/// An aggregate function over the values in a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Function {
    /// The number of values, as an integer.
    Count,
    /// The sum of the values, in the field's type.
    Sum,
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The arithmetic mean of the values, as a float.
    Mean,
    /// The value of the earliest time.
    First,
    /// The value of the latest time.
    Last,
}

/// The sum of a window does not fit the field's type. For floats, this means that the sum
/// overflowed at some point during the addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {function:?} of {count} values exceeds the type {}, so it needs shorter windows", .kind.name())]
pub struct SumOverflow {
    /// The function that was being computed.
    pub function: Function,
    /// The type that was exceeded.
    pub kind: FieldType,
    /// The number of values.
    pub count: u64,
}

impl Function {
    /// The type of the function's result for values of type `kind`, or `None` if it is not defined
    /// for that type.
    #[must_use]
    pub const fn result(self, kind: FieldType) -> Option<FieldType> {
        let number = matches!(kind, FieldType::Float | FieldType::Integer | FieldType::Unsigned);
        match self {
            Self::Count => Some(FieldType::Integer),
            Self::First | Self::Last => Some(kind),
            Self::Mean if number => Some(FieldType::Float),
            Self::Sum | Self::Min | Self::Max if number => Some(kind),
            Self::Mean | Self::Sum | Self::Min | Self::Max => None,
        }
    }
}

impl Partial {
    /// Computes the function's result. Returns `None` if the function is not defined for the type
    /// of the values.
    ///
    /// # Errors
    /// The sum, or the sum that a mean of floats needs, does not fit into its type.
    #[doc(hidden)]
    pub fn result(&self, function: Function) -> Result<Option<Value>, SumOverflow> {
        let kind = self.kind();
        let over = |kind| SumOverflow { function, kind, count: self.count };
        let Some(result) = function.result(kind) else {
            return Ok(None);
        };
        Ok(Some(match function {
            Function::Count => Value::Integer(i64::try_from(self.count).map_err(|_| over(result))?),
            Function::Sum => match (self.sum, kind) {
                (Sum::Integer(sum), FieldType::Integer) => {
                    Value::Integer(i64::try_from(sum).map_err(|_| over(kind))?)
                }
                (Sum::Integer(sum), FieldType::Unsigned) => {
                    Value::Unsigned(u64::try_from(sum).map_err(|_| over(kind))?)
                }
                (sum, _) => Value::Float(sum.to_f64().ok_or(over(kind))?),
            },
            Function::Mean => {
                Value::Float(self.sum.to_f64().ok_or(over(result))? / self.count as f64)
            }
            Function::Min => self.min.clone(),
            Function::Max => self.max.clone(),
            Function::First => self.first.1.clone(),
            Function::Last => self.last.1.clone(),
        }))
    }
}
