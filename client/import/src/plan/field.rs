//! Decides which field of Quorate receives each value of a field of InfluxDB.
//!
//! Invariant: every type that InfluxDB lists for a field has a target, and a value is converted
//! only if that is exact.

use bytes::Bytes;
use quorate_influxql::mixed_types::{MixedTypes, Targets};
use quorate_protocol::{point::Value, schema::FieldType};

use crate::{
    influx::MsgpackToken,
    names::{TakenNames, with_bytes_of},
    quoting::quote,
    reader::SelectColumn,
};

/// A field of InfluxDB.
#[derive(Clone, Debug)]
pub(crate) struct PlannedField {
    /// Its name in InfluxDB.
    pub(crate) key: Bytes,
    /// The same name as text. The two differ only for a name that is not UTF-8, which only an
    /// import of files can read.
    pub(crate) source: String,
    /// Its types in InfluxDB.
    pub(crate) kinds: Vec<FieldType>,
    /// The fields of Quorate that receive its values.
    pub(crate) targets: Targets,
    /// The exact name of each target.
    pub(crate) names: Vec<Bytes>,
}

impl PlannedField {
    /// `kinds` has the newest type first. `known` is the type that the field `name` has in Quorate
    /// already.
    pub(super) fn new(
        key: &Bytes,
        kinds: &[FieldType],
        name: String,
        known: Option<FieldType>,
        way: Option<MixedTypes>,
        names: &mut TakenNames,
    ) -> Self {
        let prefers_floats = way == Some(MixedTypes::Float);
        let targets = Targets::new(kinds, (&name, known), prefers_floats, &mut |wanted| {
            names.claim_unique_name(wanted)
        });
        let names = targets.all.iter().map(|(_, name)| with_bytes_of(key, name)).collect();
        let source = String::from_utf8_lossy(key).into_owned();
        Self { key: key.clone(), source, kinds: kinds.to_vec(), targets, names }
    }

    /// The names and types of the targets that certainly get values.
    pub(super) fn certain_targets(&self) -> impl Iterator<Item = (Bytes, FieldType)> {
        self.targets.certain().map(|(kind, name)| (with_bytes_of(&self.key, name), *kind))
    }

    /// Returns the `SELECT` expression that reads this field. `::field` distinguishes a field from
    /// a tag of the same name, and casts nothing.
    pub(crate) fn column(&self) -> SelectColumn {
        SelectColumn::new(format!("{}::field", quote(&self.source)), &self.kinds)
    }

    /// The position of the target for a cell, and the value for it. None if the field does not have
    /// the cell's type.
    pub(crate) fn place(&self, cell: &MsgpackToken) -> Option<(usize, Value)> {
        let value = match (cell, cell.kind(&self.kinds)?) {
            (MsgpackToken::Float(number), _) => Value::Float(*number),
            (MsgpackToken::Integer(number), FieldType::Unsigned) => {
                Value::Unsigned(u64::try_from(*number).ok()?)
            }
            (MsgpackToken::Integer(number), _) => Value::Integer(i64::try_from(*number).ok()?),
            (MsgpackToken::Boolean(truth), _) => Value::Boolean(*truth),
            (MsgpackToken::Text(text), _) => Value::String(text.clone()),
            _ => return None,
        };
        self.targets.place(value)
    }
}
