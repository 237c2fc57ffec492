//! Parses the time and the values of one OTLP data point from protobuf. `schema` lists the names of
//! the field numbers that are matched here.
//!
//! Invariant: buckets are bounded, because each becomes a field of its measurement, and a field is
//! much larger than the 16 bytes of its bucket.

use quorate_client::write::Value;

use super::{
    exponential,
    walk::{OtlpMetric, OtlpMetricKind},
};
use crate::encoding::protobuf::{MalformedBody, ProtobufFields, ProtobufValue as Wire};

/// The most buckets or quantiles of a data point. Senders have 15 buckets by default.
pub(super) const MAX_BUCKETS: usize = 1_000;
/// The number of the field `flags`, whose lowest bit means that the point has no value.
const FLAGS_FIELD: u32 = 8;
const HISTOGRAM_FLAGS: u32 = 10;

/// A data point, without its attributes. Successive points reuse the same memory.
#[derive(Clone, Debug, Default)]
pub(super) struct DataPoint {
    /// Nanoseconds since the Unix epoch; 0 if there is none.
    pub(super) time: u64,
    /// The start of the aggregation interval, or 0 if the sender gives none.
    pub(super) start: u64,
    /// Whether the sender has flagged the point as having no value.
    pub(super) empty: bool,
    /// The value of a gauge or a counter.
    pub(super) number: Option<Value>,
    /// The count, sum, minimum and maximum of a histogram or a summary.
    pub(super) totals: [Option<f64>; 4],
    /// The upper bounds of buckets, or the quantiles, as bits.
    pub(super) bounds: Vec<u64>,
    /// The cumulative count of each bucket, or the value of each quantile.
    pub(super) values: Vec<f64>,
    /// The count of each bucket as it was sent. It is empty once the point has been read.
    pub(super) counts: Vec<u64>,
}

impl DataPoint {
    /// Reads a data point, replacing the previous one.
    pub(super) fn read(
        &mut self,
        metric: &OtlpMetric<'_>,
        message: &[u8],
    ) -> Result<(), MalformedBody> {
        let kind = metric.kind;
        self.clear(kind);
        for field in ProtobufFields::of(message) {
            match (kind, field?) {
                (_, (2, Wire::Fixed64(start))) => self.start = start,
                (_, (3, Wire::Fixed64(time))) => self.time = time,
                (OtlpMetricKind::Histogram, field) => self.read_histogram(field)?,
                (OtlpMetricKind::Exponential, field) => self.read_exponential(field),
                (OtlpMetricKind::Summary, field) => self.read_summary(field)?,
                (_, (4, Wire::Fixed64(bits))) => self.number = Some(f64::from_bits(bits).into()),
                (_, (6, Wire::Fixed64(bits))) => self.number = Some(bits.cast_signed().into()),
                (_, (FLAGS_FIELD, Wire::Varint(flags))) => self.empty = flags & 1 == 1,
                _ => {}
            }
        }
        if kind == OtlpMetricKind::Histogram {
            self.add_up();
        }
        if kind == OtlpMetricKind::Exponential {
            exponential::read_buckets(self, message, metric.is_delta)?;
        }
        Ok(())
    }

    /// Whether the data point has a number, or a count of values.
    pub(super) const fn has_value(&self) -> bool {
        self.number.is_some() || self.totals[0].is_some()
    }

    /// Whether each bucket or quantile has its value, and they are not too many.
    pub(super) const fn has_valid_buckets(&self) -> bool {
        self.values.len() <= MAX_BUCKETS && self.bounds.len() == self.values.len()
    }

    /// The memory of a copy of this data point, in bytes.
    pub(super) const fn memory(&self) -> usize {
        size_of::<Self>() + 8 * (self.bounds.len() + self.values.len())
    }

    fn clear(&mut self, kind: OtlpMetricKind) {
        self.time = 0;
        self.start = 0;
        self.empty = false;
        self.number = None;
        // Protobuf omits zeros, except in optional fields.
        self.totals = match kind {
            OtlpMetricKind::Histogram | OtlpMetricKind::Exponential => {
                [Some(0.0), None, None, None]
            }
            OtlpMetricKind::Summary => [Some(0.0), Some(0.0), None, None],
            _ => [None; 4],
        };
        self.bounds.clear();
        self.values.clear();
        self.counts.clear();
    }

    fn read_histogram(&mut self, field: (u32, Wire<'_>)) -> Result<(), MalformedBody> {
        match field {
            (4, Wire::Fixed64(count)) => self.totals[0] = Some(count as f64),
            (5, Wire::Fixed64(bits)) => self.totals[1] = Some(f64::from_bits(bits)),
            (6, counts) => counts.add_to(&mut self.counts, MAX_BUCKETS)?,
            (7, bounds) => bounds.add_to(&mut self.bounds, MAX_BUCKETS)?,
            (HISTOGRAM_FLAGS, Wire::Varint(flags)) => self.empty = flags & 1 == 1,
            (11, Wire::Fixed64(bits)) => self.totals[2] = Some(f64::from_bits(bits)),
            (12, Wire::Fixed64(bits)) => self.totals[3] = Some(f64::from_bits(bits)),
            _ => {}
        }
        Ok(())
    }

    fn read_exponential(&mut self, field: (u32, Wire<'_>)) {
        match field {
            (4, Wire::Fixed64(count)) => self.totals[0] = Some(count as f64),
            (5, Wire::Fixed64(bits)) => self.totals[1] = Some(f64::from_bits(bits)),
            (HISTOGRAM_FLAGS, Wire::Varint(flags)) => self.empty = flags & 1 == 1,
            (12, Wire::Fixed64(bits)) => self.totals[2] = Some(f64::from_bits(bits)),
            (13, Wire::Fixed64(bits)) => self.totals[3] = Some(f64::from_bits(bits)),
            _ => {}
        }
    }

    fn read_summary(&mut self, field: (u32, Wire<'_>)) -> Result<(), MalformedBody> {
        match field {
            (4, Wire::Fixed64(count)) => self.totals[0] = Some(count as f64),
            (5, Wire::Fixed64(bits)) => self.totals[1] = Some(f64::from_bits(bits)),
            (6, Wire::Bytes(quantile)) if self.bounds.len() <= MAX_BUCKETS => {
                let mut bounds = 0;
                let mut value = 0.0;
                for field in ProtobufFields::of(quantile) {
                    match field? {
                        (1, Wire::Fixed64(bits)) => bounds = bits,
                        (2, Wire::Fixed64(bits)) => value = f64::from_bits(bits),
                        _ => {}
                    }
                }
                self.bounds.push(bounds);
                self.values.push(value);
            }
            (FLAGS_FIELD, Wire::Varint(flags)) => self.empty = flags & 1 == 1,
            _ => {}
        }
        Ok(())
    }

    /// Makes the bucket counts of a histogram cumulative. The last bucket has no upper bound.
    fn add_up(&mut self) {
        if self.counts.is_empty() {
            self.bounds.clear();
        }
        if self.counts.len() == self.bounds.len() + 1 {
            self.bounds.push(f64::INFINITY.to_bits());
        }
        let mut sum = 0_u64;
        self.values.extend(self.counts.drain(..).map(|count| {
            sum = sum.saturating_add(count);
            sum as f64
        }));
    }
}
