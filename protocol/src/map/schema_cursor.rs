//! Looks up many measurements of a schema in turn, as a finger search.
//!
//! Exporters of Prometheus list their metrics by name, so a batch has hundreds of measurements
//! mostly in the schema's order. One comparison then replaces each binary search.
//!
//! Invariant: the results are those of [`Schema::measurement`], in any order of lookups.

use std::cell::Cell;

use super::{Measurement, Schema};

/// A schema, and the position of the measurement that was last found in it.
#[derive(Debug)]
pub struct SchemaCursor<'a> {
    /// The schema that is searched.
    pub schema: Schema<'a>,
    last_found: Cell<usize>,
}

impl<'a> SchemaCursor<'a> {
    /// A cursor at the first measurement.
    #[must_use]
    pub const fn new(schema: Schema<'a>) -> Self {
        Self { schema, last_found: Cell::new(0) }
    }

    /// The measurement with this unescaped name.
    pub fn measurement(&self, name: &[u8]) -> Option<&'a Measurement> {
        let measurements = self.schema.measurements;
        let has_name = |at: &usize| measurements.get(*at).is_some_and(|found| found.name == name);
        let search = || measurements.binary_search_by(|found| found.name.as_ref().cmp(name)).ok();

        // The same name comes again for each field of a measurement.
        let last_found = self.last_found.get();
        let at = [last_found, last_found + 1].into_iter().find(has_name).or_else(search)?;
        self.last_found.set(at);
        Some(&measurements[at])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_cursor_finds_what_the_schema_finds(
            names in prop::collection::btree_set("[a-d]{1,2}", 0..12),
            lookups in prop::collection::vec("[a-d]{1,2}", 0..30),
        ) {
            let measurement = |name: &String| Measurement { name: name.clone().into(), fields: Vec::new() };
            let measurements: Vec<_> = names.iter().map(measurement).map(Arc::new).collect();
            let schema = Schema { measurements: &measurements };

            let cursor = SchemaCursor::new(schema);
            for name in names.iter().chain(&lookups).map(String::as_bytes) {
                prop_assert_eq!(cursor.measurement(name), schema.measurement(name));
            }
        }
    }
}
