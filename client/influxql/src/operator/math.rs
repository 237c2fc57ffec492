//! The mathematical functions.
//!
//! Invariant: a result is null where an argument is null, or where the function has no finite
//! value.

use quorate_protocol::{batch::Values, schema::FieldType};

use crate::column::Column;

/// One of the mathematical functions, such as `abs` or `pow`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MathFunction {
    name: &'static str,
    shape: MathSignature,
}

#[derive(Clone, Copy, Debug)]
enum MathSignature {
    /// A function that keeps the type of its argument, with one form for floats and one for
    /// integers. It leaves an unsigned integer unchanged.
    Keeping(fn(f64) -> f64, fn(i64) -> i64),
    Unary(fn(f64) -> f64),
    Binary(fn(f64, f64) -> f64),
}

const FUNCTIONS: [(&str, MathSignature); 18] = [
    ("abs", MathSignature::Keeping(f64::abs, i64::wrapping_abs)),
    ("ceil", MathSignature::Keeping(f64::ceil, std::convert::identity)),
    ("floor", MathSignature::Keeping(f64::floor, std::convert::identity)),
    ("round", MathSignature::Keeping(f64::round, std::convert::identity)),
    ("acos", MathSignature::Unary(f64::acos)),
    ("asin", MathSignature::Unary(f64::asin)),
    ("atan", MathSignature::Unary(f64::atan)),
    ("cos", MathSignature::Unary(f64::cos)),
    ("exp", MathSignature::Unary(f64::exp)),
    ("ln", MathSignature::Unary(f64::ln)),
    ("log10", MathSignature::Unary(f64::log10)),
    ("log2", MathSignature::Unary(f64::log2)),
    ("sin", MathSignature::Unary(f64::sin)),
    ("sqrt", MathSignature::Unary(f64::sqrt)),
    ("tan", MathSignature::Unary(f64::tan)),
    ("atan2", MathSignature::Binary(f64::atan2)),
    ("log", MathSignature::Binary(f64::log)),
    ("pow", MathSignature::Binary(f64::powf)),
];

impl MathFunction {
    /// The function with this name in lower case, if there is one.
    #[must_use]
    pub(crate) fn named(name: &str) -> Option<Self> {
        let (name, shape) = FUNCTIONS.into_iter().find(|(known, _)| *known == name)?;
        Some(Self { name, shape })
    }

    /// The function's name.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        self.name
    }

    /// How many arguments the function takes.
    #[must_use]
    pub(crate) const fn arguments(self) -> usize {
        if matches!(self.shape, MathSignature::Binary(_)) { 2 } else { 1 }
    }

    /// The type of the result, given that of the first argument.
    pub(super) const fn result(self, first: FieldType) -> FieldType {
        if matches!(self.shape, MathSignature::Keeping(..)) { first } else { FieldType::Float }
    }

    /// Applies the function to each row. A function of one argument is given that argument twice.
    pub(super) fn apply(self, first: &Column, second: &Column) -> Column {
        let floats = |function: &dyn Fn(f64, f64) -> f64| {
            Column::collect((0..first.len()).map(|row| {
                let result = function(first.get(row)?.as_f64()?, second.get(row)?.as_f64()?);
                result.is_finite().then_some(result)
            }))
        };
        match (self.shape, &first.values) {
            (MathSignature::Keeping(_, function), Values::Integer(slots)) => Column {
                values: Values::Integer(slots.iter().copied().map(function).collect()),
                present: first.present.clone(),
            },
            (MathSignature::Keeping(..), Values::Unsigned(_)) => first.clone(),
            (MathSignature::Keeping(function, _) | MathSignature::Unary(function), _) => {
                floats(&|x, _| function(x))
            }
            (MathSignature::Binary(function), _) => floats(&function),
        }
    }
}

impl PartialEq for MathFunction {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}
