//! Turns the stored values of one field into samples and OTLP's deltas. An *annotation* is a
//! further field of a point, which says that its values are deltas, or that its series has ended.
//!
//! Invariants: a value without an annotation is returned as it was stored. An OTLP staleness marker
//! is emitted only after a value of the same field, so it never invents a bucket that its series
//! does not have.

use std::ops::Range;

use bytes::Bytes;
use quorate_client::read::{Column, FieldType, Rows, ValueRef};
use quorate_protocol::map::{Field, Measurement};

use super::{message::PromSample, totals::DeltaSample};
use crate::write::{
    otlp::annotations::{self, Annotation, DELTA, STALE, START},
    prometheus::NS_PER_MS,
};

/// The NaN with which Prometheus ends a series.
const STALE_BITS: u64 = 0x7ff0_0000_0000_0002;

/// How the values of a field must be interpreted.
#[derive(Clone, Copy, Debug)]
pub(super) struct FieldSemantics {
    /// Whether the integers of the field are the bits of floats.
    pub(super) is_bits: bool,
    /// Whether the field can be added up, and its measurement has the annotation for deltas.
    may_be_delta: bool,
    /// Whether the deltas may have a field with their start time.
    has_start: bool,
    /// Whether the measurement has the annotation for the end of a series.
    may_end: bool,
}

/// The value of one field in a row.
#[derive(Clone, Copy, Debug)]
pub(super) enum SampleOrDelta {
    /// A sample of the answer.
    Absolute(PromSample),
    /// An increase, which becomes a sample when its series is complete.
    Delta(DeltaSample),
}

impl FieldSemantics {
    pub(super) fn of(measurement: &Measurement, field: &Field, is_bits: bool) -> Self {
        let has = |annotation: Annotation| {
            measurement
                .field(annotation.field.as_bytes())
                .is_some_and(|field| field.kind == FieldType::String)
        };
        let may_be_delta =
            has(DELTA) && str::from_utf8(&field.name).is_ok_and(annotations::is_additive);
        let has_start = may_be_delta && measurement.field(START.as_bytes()).is_some();
        Self { is_bits, may_be_delta, has_start, may_end: has(STALE) }
    }

    /// The other fields that must be read together with the values.
    pub(super) fn companions(self) -> impl Iterator<Item = Bytes> {
        let all = [
            (self.may_be_delta, DELTA.field),
            (self.has_start, START),
            (self.may_end, STALE.field),
        ];
        all.into_iter()
            .filter(|(is_needed, _)| *is_needed)
            .map(|(_, field)| Bytes::from_static(field.as_bytes()))
    }

    /// Calls `each` for the samples of a field in these rows. `is_live` says whether the field has
    /// had a value since the read began or its series last ended. Returns the same for the rows
    /// that follow.
    pub(super) fn read(
        self,
        rows: &Rows,
        field: &[u8],
        mut is_live: bool,
        mut each: impl FnMut(SampleOrDelta),
    ) -> bool {
        let values = rows.column_named(field);
        let deltas = rows.column_named(DELTA.field).filter(|_| self.may_be_delta);
        let ends = rows.column_named(STALE.field).filter(|_| self.may_end);
        let starts = rows.column_named(START).filter(|_| self.has_start);

        if values.is_none() && ends.is_none() {
            return is_live;
        }

        // A point that was written twice can have a row for each version, with its value in one and
        // its annotation in another.
        let mut end = 0;
        for times in rows.times.chunk_by(|one, next| one == next) {
            let point = end..end + times.len();
            end = point.end;
            let time = times[0].div_euclid(NS_PER_MS);

            let bits = values
                .and_then(|column| point.clone().rev().find_map(|row| self.bits(column, row)));
            if let Some(bits) = bits {
                is_live = true;
                if is_annotated(deltas, point.clone(), DELTA) {
                    let interval = start_ms(starts, point).map_or(0, |start| (time - start).max(0));
                    each(SampleOrDelta::Delta(DeltaSample {
                        increase: f64::from_bits(bits),
                        time,
                        interval,
                    }));
                } else {
                    each(SampleOrDelta::Absolute(PromSample { bits, time }));
                }
            } else if is_live && is_annotated(ends, point, STALE) {
                is_live = false;
                each(SampleOrDelta::Absolute(PromSample { bits: STALE_BITS, time }));
            }
        }
        is_live
    }

    /// The value of a row as the bits of a float, unless it is absent or a string.
    fn bits(self, column: &Column, row: usize) -> Option<u64> {
        Some(match column.get(row)? {
            ValueRef::Integer(bits) if self.is_bits => bits.cast_unsigned(),
            ValueRef::Boolean(value) => f64::from(u8::from(value)).to_bits(),
            number => number.as_f64()?.to_bits(),
        })
    }
}

pub(super) fn is_annotated(
    column: Option<&Column>,
    mut rows: Range<usize>,
    annotation: Annotation,
) -> bool {
    let Some(column) = column else { return false };
    rows.any(|row| matches!(column.get(row), Some(ValueRef::String(text)) if text == annotation.text.as_bytes()))
}

fn start_ms(column: Option<&Column>, rows: Range<usize>) -> Option<i64> {
    rows.rev().find_map(|row| match column?.get(row)? {
        ValueRef::Integer(start) => Some(start.div_euclid(NS_PER_MS)),
        _ => None,
    })
}
