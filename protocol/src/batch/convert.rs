//! Converts the integers of a batch to the types that the cluster map lists for their fields. For
//! example, `1i` becomes `1.0` in a field of floats.
//!
//! Invariant: the batch itself keeps the types that the application wrote. If a write is retried
//! with a newer map, the original values are converted again. So a converted value is never used to
//! register the type of a field.

use super::{Batch, FieldColumn, MeasurementBuilder};
use crate::map::{Measurement, Schema};

/// Converted columns that replace a batch's own columns when a part is encoded. The default
/// converts nothing.
#[derive(Debug, Default)]
pub struct Conversions {
    /// The conversions of each measurement, in the order of the batch.
    measurements: Vec<ConvertedColumns>,
}

/// The conversions of one measurement.
#[derive(Debug, Default)]
struct ConvertedColumns {
    /// One column for each field in which a value was converted. The column has the converted
    /// values, and also the values that already had the field's type.
    columns: Vec<FieldColumn>,
    /// The number of converted values in each row. It is empty if there are no columns.
    counts: Vec<u32>,
}

impl Conversions {
    /// Converts each integer to the type of its field in `schema`, if that type is different and
    /// can represent the integer exactly.
    #[must_use]
    pub fn new(batch: &Batch, schema: Schema<'_>) -> Self {
        let convert = |measurement: &MeasurementBuilder| {
            schema.measurement(measurement.name()).map_or_else(ConvertedColumns::default, |known| {
                ConvertedColumns::new(measurement, known)
            })
        };
        Self { measurements: batch.measurements().iter().map(convert).collect() }
    }

    /// The total number of converted values in some rows. `selection` lists the row indices for
    /// each measurement.
    #[must_use]
    pub fn count(&self, selection: &[Vec<u32>]) -> u64 {
        let mut total = 0;
        for (converted, rows) in self.measurements.iter().zip(selection) {
            let counts = rows.iter().filter_map(|row| converted.counts.get(*row as usize));
            total += counts.copied().map(u64::from).sum::<u64>();
        }
        total
    }

    pub(super) fn columns(&self, measurement: usize) -> &[FieldColumn] {
        self.measurements.get(measurement).map_or(&[], |converted| &converted.columns)
    }
}

impl ConvertedColumns {
    fn new(measurement: &MeasurementBuilder, known: &Measurement) -> Self {
        let mut converted = Self::default();
        for columns in measurement.columns_by_field() {
            let columns = columns.filter(|column| !column.is_empty());
            let Some(first) = columns.clone().next() else { continue };
            let Some(field) = known.field(first.name()) else { continue };
            if columns.clone().any(|column| column.kind() != field.kind) {
                converted.counts.resize(measurement.len(), 0);
                converted.merge(columns, first.empty_with_type(field.kind));
            }
        }
        converted
    }

    /// Fills `target` with the values of one field's columns, in the order of their rows.
    fn merge<'a>(
        &mut self,
        columns: impl Iterator<Item = &'a FieldColumn>,
        mut target: FieldColumn,
    ) {
        let kind = target.kind();
        let mut values = Vec::new();
        for column in columns {
            let is_converted = column.kind() != kind;
            values.reserve(column.len());
            for (row, value) in column.values() {
                if let Some(value) = value.convert_to(kind) {
                    self.counts[row] += u32::from(is_converted);
                    values.push((row, value));
                }
            }
        }
        // Each column added its values in row order, so the stable sort takes linear time.
        values.sort_by_key(|(row, _)| *row);
        for (row, value) in values {
            // The cast is lossless, because a batch numbers its rows with `u32`.
            let set = target.store.set(row as u32, value.to_value());
            debug_assert!(set.is_ok());
        }
        self.columns.push(target);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::{point::ValueRef, schema::FieldType};

    /// The exact decimal digits of a number.
    fn digits(value: ValueRef<'_>) -> String {
        match value {
            ValueRef::Float(number) => format!("{number:.0}"),
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Unsigned(number) => number.to_string(),
            other => panic!("{other:?} is no number"),
        }
    }

    proptest! {
        #[test]
        fn an_integer_is_converted_exactly_if_its_digits_stay(
            power in 0..=64_u32,
            offset in -2..=2_i64,
            is_negative: bool,
        ) {
            let bits = 1_u64.checked_shl(power).unwrap_or(0).wrapping_add_signed(offset);
            let bits = if is_negative { bits.wrapping_neg() } else { bits };
            let integers = [ValueRef::Integer(bits.cast_signed()), ValueRef::Unsigned(bits)];
            for value in integers {
                let float = ValueRef::Float(value.as_f64().unwrap());
                for cast in integers.into_iter().chain([float]) {
                    let expected = (digits(cast) == digits(value)).then_some(cast.to_value());
                    let converted = value.convert_to(cast.field_type());
                    prop_assert_eq!(converted.map(ValueRef::to_value), expected);
                }
                prop_assert!(value.convert_to(FieldType::Boolean).is_none());
                prop_assert!(value.convert_to(FieldType::String).is_none());
                prop_assert!(float.convert_to(value.field_type()).is_none());
            }
        }
    }
}
