//! Decides which field of Quorate receives each value of a field of InfluxDB.
//!
//! Invariant: every type that InfluxDB lists for a field has a target, and a value is converted only if that is exact.

use quorate_protocol::{point::Value, schema::FieldType};

use super::names::Names;
use crate::{
    influx::{Token, quote},
    options::MixedTypes,
    reader::Column,
};

/// A field of InfluxDB.
#[derive(Clone, Debug)]
pub(crate) struct Field {
    pub(crate) source: String,
    /// Its types in InfluxDB.
    pub(crate) kinds: Vec<FieldType>,
    /// The fields of Quorate that receive its values, one for each type. The first one has its name.
    pub(crate) targets: Vec<(FieldType, String)>,
    /// Whether integers go into the first target, which then has the type float.
    converts: bool,
}

impl Field {
    /// `kinds` has the newest type first. `known` is the type that the field `name` has in Quorate already.
    pub(super) fn new(
        source: &str,
        kinds: &[FieldType],
        (name, known): (String, Option<FieldType>),
        way: Option<MixedTypes>,
        names: &mut Names,
    ) -> Self {
        let wants_float = way == Some(MixedTypes::Float) && kinds.iter().any(is_whole);
        let float = (wants_float && kinds.contains(&FieldType::Float)).then_some(FieldType::Float);
        let main = known.or(float).or(kinds.first().copied()).unwrap_or(FieldType::Float);
        let mut targets = vec![(main, name.clone())];
        for kind in kinds.iter().filter(|kind| **kind != main) {
            targets.push((*kind, names.unused(format!("{name}_{}", kind.name()))));
        }
        let converts = wants_float && main == FieldType::Float;
        Self { source: source.to_owned(), kinds: kinds.to_vec(), targets, converts }
    }

    /// The column that reads it. `::field` tells a field from a tag of the same name, and casts nothing.
    pub(crate) fn column(&self) -> Column {
        Column::new(format!("{}::field", quote(&self.source)), &self.kinds)
    }

    /// The targets without those that receive only the integers that no float can hold.
    pub(super) fn certain_targets(&self) -> impl Iterator<Item = &(FieldType, String)> {
        self.targets.iter().filter(|(kind, _)| !(self.converts && is_whole(kind)))
    }

    /// Describes the types of the field, if they are not all the same.
    pub(super) fn conflict(&self, known: Option<FieldType>) -> Option<String> {
        let kinds: Vec<_> = self.kinds.iter().map(|kind| kind.name()).collect();
        let here = known.map(|kind| format!(", and {} in Quorate", kind.name()));
        (self.targets.len() > 1)
            .then(|| format!("is {} in InfluxDB{}", kinds.join(" and "), here.unwrap_or_default()))
    }

    /// Describes where the values go.
    pub(super) fn solution(&self) -> String {
        let targets = self.targets.iter().map(|(kind, name)| match kind.name() {
            word if self.converts && is_whole(kind) => {
                format!("{word} values become floats, or go into {name:?} if they are too large")
            }
            word => format!("{word} values go into {name:?}"),
        });
        targets.collect::<Vec<_>>().join(", ")
    }

    /// The position of the target for a cell, and the value for it. None if the field does not have the cell's type.
    pub(crate) fn place(&self, cell: &Token) -> Option<(usize, Value)> {
        let value = match (cell, cell.kind(&self.kinds)?) {
            (Token::Float(number), _) => Value::Float(*number),
            (Token::Integer(number), _) if self.converts && *number as f64 as i128 == *number => {
                Value::Float(*number as f64)
            }
            (Token::Integer(number), FieldType::Unsigned) => {
                Value::Unsigned(u64::try_from(*number).ok()?)
            }
            (Token::Integer(number), _) => Value::Integer(i64::try_from(*number).ok()?),
            (Token::Boolean(truth), _) => Value::Boolean(*truth),
            (Token::Text(text), _) => Value::String(text.clone()),
            _ => return None,
        };
        let kind = value.field_type();
        Some((self.targets.iter().position(|target| target.0 == kind)?, value))
    }
}

const fn is_whole(kind: &FieldType) -> bool {
    matches!(kind, FieldType::Integer | FieldType::Unsigned)
}
