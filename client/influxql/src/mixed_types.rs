//! Decides where the import and the loader store the values of a field that has several types.
//! InfluxDB allows a field to have a different type in each shard, whereas Quorate has one type for
//! the whole policy.
//!
//! Invariant: every type of the field has a target, and a value is converted only if the conversion
//! is exact.

use quorate_protocol::{point::Value, schema::FieldType};
use serde::{Deserialize, Serialize};

/// What happens to a field that has several types in its source, or another type in Quorate. No
/// value is lost either way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MixedTypes {
    /// The field keeps the type that it has in Quorate, or else gets its newest type. Values of
    /// another type go into a field that is named after their type, such as `usage_string`.
    Split,
    /// Like [`Self::Split`], but a new field with floats and integers gets the type float. Integers
    /// are converted if the field has the type float and a float holds them exactly.
    Float,
}

/// The advice for a field with several types.
pub const REMEDY: &str = "--mixed-types split keeps the values of each other type in a field of \
                          their own, such as usage_string; --mixed-types float does the same, \
                          but turns integers into floats where a field has both";

/// The fields that receive the values of one field.
#[derive(Clone, Debug)]
pub struct Targets {
    /// One target field for each type. The first has the field's own name.
    pub all: Vec<(FieldType, String)>,
    /// Whether integers go into the first target, which then has the type float.
    converts_integers: bool,
}

impl Targets {
    /// Chooses a target field for each of the types in `kinds`, which has the newest type first.
    /// `known` is the type that the field `name` has in Quorate already. `unused` makes a name
    /// differ from those of all other fields.
    pub fn new(
        kinds: &[FieldType],
        (name, known): (&str, Option<FieldType>),
        prefers_floats: bool,
        unused: &mut dyn FnMut(String) -> String,
    ) -> Self {
        let wants_float = prefers_floats && kinds.iter().any(is_whole);
        let float = (wants_float && kinds.contains(&FieldType::Float)).then_some(FieldType::Float);
        let main = known.or(float).or(kinds.first().copied()).unwrap_or(FieldType::Float);
        let mut all = vec![(main, name.to_owned())];
        for kind in kinds.iter().filter(|kind| **kind != main) {
            all.push((*kind, unused(format!("{name}_{}", kind.name()))));
        }
        Self { all, converts_integers: wants_float && main == FieldType::Float }
    }

    /// Returns the targets that are sure to be needed. If integers are converted to floats, their
    /// own targets are left out, because those only get integers that no float can hold exactly.
    pub fn certain(&self) -> impl Iterator<Item = &(FieldType, String)> {
        self.all.iter().filter(|(kind, _)| !(self.converts_integers && is_whole(kind)))
    }

    /// Describes where the values go.
    #[must_use]
    pub fn solution(&self) -> String {
        let targets = self.all.iter().map(|(kind, name)| match kind.name() {
            word if self.converts_integers && is_whole(kind) => {
                format!("{word} values become floats, or go into {name:?} if they are too large")
            }
            word => format!("{word} values go into {name:?}"),
        });
        targets.collect::<Vec<_>>().join(", ")
    }

    /// Returns the index of a value's target, and the value to store there. Returns `None` if the
    /// field does not have the value's type.
    #[must_use]
    #[inline]
    pub fn place(&self, value: Value) -> Option<(usize, Value)> {
        let value = match value.as_ref().convert_to(FieldType::Float) {
            Some(float) if self.converts_integers => float.to_value(),
            _ => value,
        };
        Some((self.all.iter().position(|target| target.0 == value.field_type())?, value))
    }
}

/// Describes the types that a field has in `source` and in Quorate, if they are not all the same.
#[must_use]
pub fn conflict(kinds: &[FieldType], source: &str, known: Option<FieldType>) -> Option<String> {
    let main = known.or(kinds.first().copied())?;
    kinds.iter().any(|kind| *kind != main).then(|| {
        let kinds = kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(" and ");
        let here = known.map(|kind| format!(", and {} in Quorate", kind.name()));
        format!("is {kinds} in {source}{}", here.unwrap_or_default())
    })
}

const fn is_whole(kind: &FieldType) -> bool {
    matches!(kind, FieldType::Integer | FieldType::Unsigned)
}
