//! The values of one data point.
//!
//! Invariant: buckets are bounded, because each becomes a field of its measurement, and a field is much larger than the
//! 16 bytes of its bucket.

use quorate_client::Value;

use super::walk::Kind;
use crate::encoding::protobuf::{Fields, Malformed, Value as Wire};

/// The most buckets or quantiles of a data point. Senders have 15 buckets unless told otherwise.
pub(super) const MOST: usize = 1_000;
/// The field that says how a point is meant, in which the first bit means that it has no value.
const FLAGS: u32 = 8;
const HISTOGRAM_FLAGS: u32 = 10;

/// A data point, without its attributes. One after the other uses the same memory.
#[derive(Debug, Default)]
pub(super) struct DataPoint {
    /// Nanoseconds since the Unix epoch; 0 if there is none.
    pub(super) time: u64,
    /// Since when it has been summed up; 0 if nobody says.
    pub(super) start: u64,
    /// The sender says that there is no value.
    pub(super) empty: bool,
    /// The value of a gauge or a counter.
    pub(super) number: Option<Value>,
    /// What histograms and summaries say of all values: their number, sum, least and greatest.
    pub(super) totals: [Option<f64>; 4],
    /// The upper bounds of buckets, or the quantiles, as bits.
    pub(super) at: Vec<u64>,
    /// How many values each bucket and those before it have, or the value of each quantile.
    pub(super) values: Vec<f64>,
    counts: Vec<u64>,
}

impl DataPoint {
    /// Reads a data point over the one before.
    pub(super) fn read(&mut self, kind: Kind, message: &[u8]) -> Result<(), Malformed> {
        self.clear(kind);
        for field in Fields::of(message) {
            match (kind, field?) {
                (_, (2, Wire::Fixed64(start))) => self.start = start,
                (_, (3, Wire::Fixed64(time))) => self.time = time,
                (Kind::Histogram, field) => self.read_histogram(field)?,
                (Kind::Summary, field) => self.read_summary(field)?,
                (_, (4, Wire::Fixed64(bits))) => self.number = Some(f64::from_bits(bits).into()),
                (_, (6, Wire::Fixed64(bits))) => self.number = Some(bits.cast_signed().into()),
                (_, (FLAGS, Wire::Varint(flags))) => self.empty = flags & 1 == 1,
                _ => {}
            }
        }
        if kind == Kind::Histogram {
            self.add_up();
        }
        Ok(())
    }

    fn clear(&mut self, kind: Kind) {
        self.time = 0;
        self.start = 0;
        self.empty = false;
        self.number = None;
        // Zeros are not sent, except where a field can be absent.
        self.totals = match kind {
            Kind::Histogram => [Some(0.0), None, None, None],
            Kind::Summary => [Some(0.0), Some(0.0), None, None],
            _ => [None; 4],
        };
        self.at.clear();
        self.values.clear();
        self.counts.clear();
    }

    fn read_histogram(&mut self, field: (u32, Wire<'_>)) -> Result<(), Malformed> {
        match field {
            (4, Wire::Fixed64(count)) => self.totals[0] = Some(count as f64),
            (5, Wire::Fixed64(bits)) => self.totals[1] = Some(f64::from_bits(bits)),
            (6, counts) => counts.add_to(&mut self.counts, MOST)?,
            (7, bounds) => bounds.add_to(&mut self.at, MOST)?,
            (HISTOGRAM_FLAGS, Wire::Varint(flags)) => self.empty = flags & 1 == 1,
            (11, Wire::Fixed64(bits)) => self.totals[2] = Some(f64::from_bits(bits)),
            (12, Wire::Fixed64(bits)) => self.totals[3] = Some(f64::from_bits(bits)),
            _ => {}
        }
        Ok(())
    }

    fn read_summary(&mut self, field: (u32, Wire<'_>)) -> Result<(), Malformed> {
        match field {
            (4, Wire::Fixed64(count)) => self.totals[0] = Some(count as f64),
            (5, Wire::Fixed64(bits)) => self.totals[1] = Some(f64::from_bits(bits)),
            (6, Wire::Bytes(quantile)) if self.at.len() <= MOST => {
                let mut at = 0;
                let mut value = 0.0;
                for field in Fields::of(quantile) {
                    match field? {
                        (1, Wire::Fixed64(bits)) => at = bits,
                        (2, Wire::Fixed64(bits)) => value = f64::from_bits(bits),
                        _ => {}
                    }
                }
                self.at.push(at);
                self.values.push(value);
            }
            (FLAGS, Wire::Varint(flags)) => self.empty = flags & 1 == 1,
            _ => {}
        }
        Ok(())
    }

    /// Each bucket of a histogram also has the values of those before it. The last one has no upper bound.
    fn add_up(&mut self) {
        if self.counts.is_empty() {
            self.at.clear();
        }
        if self.counts.len() == self.at.len() + 1 {
            self.at.push(f64::INFINITY.to_bits());
        }
        let mut sum = 0_u64;
        self.values.extend(self.counts.iter().map(|count| {
            sum = sum.saturating_add(*count);
            sum as f64
        }));
    }
}
