//! Chooses the new fields of a measurement that a write registers, and their types.
//!
//! Invariant: the result is the same as if the rows were applied one by one, in order. A row
//! registers all of its new fields or none. A row that conflicts with an earlier row is not refused
//! here. It waits until the earlier row's fields are registered, and is then checked against the
//! map. This module does no I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashMap, HashSet},
};

use quorate_protocol::{
    batch::{FieldColumn, MeasurementBuilder, RowRef},
    change::NewField,
    code::Code,
    frame::MAX_PAYLOAD,
    point::ValueRef,
    schema::{FieldType, MAX_FIELDS},
};

/// Why a row with a new field cannot be stored, regardless of the other rows in its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NewFieldFault {
    TwoTypes,
    TooManyFields,
    TooLarge,
}

impl NewFieldFault {
    pub(super) fn reason(self) -> (Code, String) {
        match self {
            Self::TwoTypes => {
                (Code::TypeConflict, "one row has values of two types for a field".to_owned())
            }
            Self::TooManyFields => {
                (Code::LimitExceeded, format!("a measurement may have {MAX_FIELDS} fields"))
            }
            Self::TooLarge => {
                (Code::TooLarge, format!("one row takes more than {MAX_PAYLOAD} bytes encoded"))
            }
        }
    }
}

/// The fields to register, in the order of their rows, and the rows to refuse, ascending.
#[derive(Debug, Default)]
pub(super) struct NewFieldChoice {
    pub(super) fields: Vec<NewField>,
    pub(super) refused: BTreeMap<NewFieldFault, Vec<usize>>,
}

/// Chooses which of the `new` columns to register, for a measurement that already has `known`
/// fields in the map. Only rows whose entry in `counts` is true are considered, and each of them
/// has a value in a new column. With `convert_integers`, an integer does not conflict with a type
/// that an earlier row has chosen, if that type holds it exactly.
pub(super) fn choose(
    measurement: &MeasurementBuilder,
    new: &[&FieldColumn],
    known: usize,
    mut counts: Vec<bool>,
    convert_integers: bool,
) -> NewFieldChoice {
    let mut choice = NewFieldChoice::default();
    let room = MAX_FIELDS.saturating_sub(known);
    let row_refs: Vec<RowRef> = measurement.rows().map(|(row, ..)| row).collect();
    for (row, bytes) in string_bytes(measurement, &row_refs).into_iter().enumerate() {
        if counts[row] && bytes > MAX_PAYLOAD {
            counts[row] = false;
            choice.refused.entry(NewFieldFault::TooLarge).or_default().push(row);
        }
    }

    let mut rows: Vec<_> =
        new.iter().map(|column| column.rows().filter(|row| counts[*row])).collect();
    // The heap holds the next row of each column that is not chosen yet, so the loop ends once all
    // are chosen.
    let mut next = BinaryHeap::<Reverse<(usize, usize)>>::new();
    for (column, rows) in rows.iter_mut().enumerate() {
        next.extend(rows.next().map(|row| Reverse((row, column))));
    }

    let mut chosen = HashMap::<&[u8], FieldType>::new();
    while let Some(Reverse((row, first))) = next.pop() {
        let mut own = vec![first];
        while let Some(Reverse((same, column))) = next.peek().copied()
            && same == row
        {
            own.push(column);
            next.pop();
        }

        if convert_integers {
            let is_converted = |column: &mut usize| {
                let kind = chosen.get(&new[*column].name()[..]);
                let value = new[*column].get(row_refs[row]);
                value.zip(kind).is_some_and(|(value, kind)| value.convert_to(*kind).is_some())
            };
            for column in own.extract_if(.., is_converted) {
                next.extend(rows[column].next().map(|row| Reverse((row, column))));
            }
        }

        let names: HashSet<&[u8]> = own.iter().map(|column| &new[*column].name()[..]).collect();
        let has_conflict = names.iter().any(|name| chosen.contains_key(name));
        if names.len() < own.len() {
            choice.refused.entry(NewFieldFault::TwoTypes).or_default().push(row);
        } else if own.len() > room {
            choice.refused.entry(NewFieldFault::TooManyFields).or_default().push(row);
        } else if !has_conflict && chosen.len() + own.len() <= room {
            for column in &own {
                chosen.insert(new[*column].name(), new[*column].kind());
            }
            choice.fields.extend(own.iter().map(|column| NewField {
                measurement: measurement.name().clone(),
                field: new[*column].name().clone(),
                kind: new[*column].kind(),
            }));
            continue;
        }

        for column in own {
            next.extend(rows[column].next().map(|row| Reverse((row, column))));
        }
    }
    choice
}

/// Returns the total length of each row's strings. A part stores strings uncompressed.
fn string_bytes(measurement: &MeasurementBuilder, rows: &[RowRef]) -> Vec<usize> {
    let mut bytes = vec![0; rows.len()];
    for column in measurement.columns().iter().filter(|column| column.kind() == FieldType::String) {
        for row in column.rows() {
            if let Some(ValueRef::String(text)) = column.get(rows[row]) {
                bytes[row] += text.len();
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        batch::Batch,
        line,
        point::{MAX_STRING_LEN, Point},
    };

    use super::*;

    fn batch(lines: &str) -> Batch {
        let mut batch = Batch::new();
        let read = line::parse_into(&mut batch, lines.as_bytes(), line::Options::default());
        assert!(read.errors.is_empty(), "{:?}", read.errors);
        batch
    }

    /// Runs `choose` with all columns new, for a measurement that can take `room` more fields.
    fn choice(batch: &Batch, room: usize) -> (String, Vec<(NewFieldFault, Vec<usize>)>) {
        let measurement = &batch.measurements()[0];
        let new: Vec<_> = measurement.columns().iter().collect();
        let NewFieldChoice { fields, refused } =
            choose(measurement, &new, MAX_FIELDS - room, vec![true; measurement.len()], false);
        let text = |field: &NewField| {
            format!("{} {}", String::from_utf8_lossy(&field.field), field.kind.name())
        };
        (fields.iter().map(text).collect::<Vec<_>>().join(", "), refused.into_iter().collect())
    }

    #[test]
    fn a_row_that_loses_against_an_earlier_one_registers_nothing() {
        let batch = batch("m a=1 1\nm a=1i,b=1i,c=1i 2\nm b=1 3\nm a=1,b=1i,d=1i 4\nm d=1 5");
        assert_eq!(choice(&batch, 9), ("a float, b float, d float".to_owned(), Vec::new()));
    }

    #[test]
    fn a_row_beyond_the_limit_leaves_the_room_to_later_ones() {
        let batch = batch("m a=1,b=1,c=1 1\nm d=1 2\nm e=1,f=1 3\nm g=1 4");
        let refused = vec![(NewFieldFault::TooManyFields, vec![0])];
        assert_eq!(choice(&batch, 2), ("d float, g float".to_owned(), refused));
    }

    #[test]
    fn a_row_that_is_too_large_or_contradicts_itself_registers_nothing() {
        let mut batch = Batch::new();
        let text = "s".repeat(MAX_STRING_LEN);
        let large = ["a", "b", "c", "d"]
            .into_iter()
            .fold(Point::builder("m"), |point, name| point.field(name, text.clone()));
        batch.push(&large.at(1).unwrap());
        let measurement = batch.measurement(b"m").unwrap();
        let series = measurement.series::<&str, &str>(&[]).unwrap();
        let float = measurement.column(b"a", FieldType::Float).unwrap();
        let integer = measurement.column(b"a", FieldType::Integer).unwrap();
        let [both, last] = [2, 3].map(|time| measurement.row(series, time).unwrap());
        measurement.set_float(both, float, 1.0).unwrap();
        measurement.set_integer(both, integer, 1).unwrap();
        measurement.set_integer(last, integer, 1).unwrap();
        let refused = vec![(NewFieldFault::TwoTypes, vec![1]), (NewFieldFault::TooLarge, vec![0])];
        assert_eq!(choice(&batch, 9), ("a integer".to_owned(), refused));
    }
}
