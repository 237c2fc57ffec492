//! Finds the fields that have different types in the measurements of a statement.
//!
//! An answer has one type for each column, so such a field is rounded or left out in some
//! measurements. `INTO` avoids that by planning the statement again for each combination of types.
//!
//! Invariant: only types differ between those plans. A name is a field or a tag in all of them, so
//! a condition on a field never turns into one on a missing tag.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::{map::Measurement, schema::FieldType};

use super::{
    resolve::SelectPlan,
    scope::{NameRole, RowOrigin},
};

/// The types of fields, by name.
pub(crate) type FieldTypesByName = BTreeMap<String, FieldType>;

impl SelectPlan {
    /// Partitions the measurements by their fields that this plan reads in another type. The key of
    /// each set has the stored types of those fields.
    pub(crate) fn by_stored_kinds(&self) -> BTreeMap<FieldTypesByName, BTreeSet<Bytes>> {
        let stored = self.stored_measurements();
        let winners = winning_field_types(&stored);
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for measurement in stored {
            by_name.entry(&measurement.name).or_default().push(measurement);
        }
        let mut partitions = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, measurements) in by_name {
            let mut own = winning_field_types(&measurements);
            own.retain(|field, kind| winners.get(field) != Some(kind));
            partitions.entry(own).or_default().insert(name.clone());
        }

        // The answer has the statement's measurement even if only that of a call exists.
        if partitions.is_empty() && !self.measurements().is_empty() {
            partitions.insert(FieldTypesByName::new(), self.measurements().clone());
        }
        partitions
    }

    /// Finds a raw column that one of these measurements stores in another type. Returns the
    /// measurement, the column and the stored type.
    pub(crate) fn converted_column(
        &self,
        measurements: &BTreeSet<Bytes>,
    ) -> Option<(&Bytes, &String, FieldType)> {
        if self.has_calls() {
            return None;
        }
        let columns: BTreeMap<_, _> = self.names.iter().zip(&self.outputs.roles).collect();
        let stored = self.scope.origins.iter().flat_map(|origin| match origin {
            RowOrigin::Stored(_, measurements) => &measurements[..],
            RowOrigin::Subquery(_) => &[],
        });
        stored.filter(|measurement| measurements.contains(&measurement.name)).find_map(
            |measurement| {
                measurement.fields.iter().find_map(|field| {
                    let (name, role) = columns.get_key_value(&text(&field.name))?;
                    let differs = matches!(role, NameRole::Field(kind) if *kind != field.kind);
                    differs.then_some((&measurement.name, *name, field.kind))
                })
            },
        )
    }

    /// Whether the statement or one of its subqueries computes aggregates, selectors or
    /// transformations.
    pub(crate) fn has_calls(&self) -> bool {
        let computes =
            |origin: &RowOrigin| matches!(origin, RowOrigin::Subquery(inner) if inner.has_calls());
        !self.outputs.calls.is_empty() || self.scope.origins.iter().any(computes)
    }

    /// The names of the columns that have floats.
    pub(crate) fn float_columns(&self) -> BTreeSet<&String> {
        let columns = self.names.iter().zip(&self.outputs.roles);
        columns
            .filter(|(_, role)| **role == NameRole::Field(FieldType::Float))
            .map(|(name, _)| name)
            .collect()
    }

    /// The type of a column of numbers or booleans. Any string in such a column is a tag's value.
    pub(crate) fn non_text_kind(&self, column: usize) -> Option<FieldType> {
        self.outputs.roles.get(column)?.kind().filter(|kind| *kind != FieldType::String)
    }

    /// The stored measurements of the statement and of its subqueries.
    fn stored_measurements(&self) -> Vec<&Measurement> {
        let each = self.scope.origins.iter().flat_map(|origin| match origin {
            RowOrigin::Stored(_, measurements) => {
                measurements.iter().map(|measurement| &**measurement).collect()
            }
            RowOrigin::Subquery(inner) => inner.stored_measurements(),
        });
        each.collect()
    }
}

/// The type in which each field of these measurements is read if they are read together.
fn winning_field_types(measurements: &[&Measurement]) -> FieldTypesByName {
    let mut kinds = FieldTypesByName::new();
    for field in measurements.iter().flat_map(|measurement| &measurement.fields) {
        let known = kinds.entry(text(&field.name)).or_insert(field.kind);
        // `FieldType` is ordered by preference, with float first.
        *known = field.kind.min(*known);
    }
    kinds
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
