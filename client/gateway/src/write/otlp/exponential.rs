//! Converts the buckets of an exponential histogram into those of an ordinary one.
//!
//! PromQL computes a rate for each bound, and adds up the series of different senders by bound. So
//! all histograms get the same bounds, whatever their scale and their range of values: zero, the
//! powers of two from 2^-20 to 2^40 in four steps each, and infinity. That is OTLP's scale 2. A
//! histogram that has negative values also gets the negatives of those powers.
//!
//! Invariant: a stored cumulative count never falls because its sender has lowered its scale.
//! Some bounds lie inside a bucket of the sender, so their counts are unknown: below scale 2, and
//! within the threshold of the zero bucket. A cumulative point has no value for them, because any
//! guess could look like the reset of a counter. A delta has no history, and counts such a bucket
//! at its upper bound.

use std::f64::consts::SQRT_2;

use super::point::DataPoint;
use crate::encoding::protobuf::{self, MalformedBody, ProtobufFields, ProtobufValue as Wire};

/// The stored scale. The bound with the *index* `i` is 2^(i / 4).
const SCALE: i64 = 2;
/// The bounds from 1 up to 2. They are constants, because they name fields, and `powf` may differ
/// between machines.
const STEPS: [f64; 4] = [1.0, 1.189_207_115_002_721, SQRT_2, 1.681_792_830_507_429];
const MIN_INDEX: i64 = -20 << SCALE;
const MAX_INDEX: i64 = 40 << SCALE;

/// The fields of the highest and the lowest bound that is no round number. No explicit sender
/// chooses them, and a stored point has at least one unless its buckets hide both ends of the
/// range, so they tell the two kinds apart.
pub(crate) const MARKER_FIELDS: [&str; 2] = ["924575386326.6149", "0.0000011341162824656687"];
/// A zero threshold up to this, such as Prometheus's default of 2^-128, stands for exactly zero.
const NEGLIGIBLE_THRESHOLD: f64 = 1e-30;

/// All bounds in ascending order are the *slots*: the negative ones, zero, the positive ones, and
/// infinity.
const ZERO_SLOT: usize = (MAX_INDEX - MIN_INDEX + 1) as usize;
const INFINITY_SLOT: usize = 2 * ZERO_SLOT + 1;
const SLOTS: usize = INFINITY_SLOT + 1;

/// The field numbers of the two ranges of buckets, and of the magnitude at which they begin.
const POSITIVE_FIELD: u32 = 8;
const NEGATIVE_FIELD: u32 = 9;
const ZERO_THRESHOLD_FIELD: u32 = 14;

/// Sets the bounds and cumulative counts of a point whose other fields have been read.
pub(super) fn read_buckets(
    point: &mut DataPoint,
    message: &[u8],
    is_delta: bool,
) -> Result<(), MalformedBody> {
    let mut slots = Slots { scale: 0, counts: [0.0; SLOTS], is_unknown: [false; SLOTS] };
    let mut positive: &[u8] = &[];
    let mut negative: &[u8] = &[];
    let mut zero_count = 0;
    let mut zero_threshold = 0.0;
    for field in ProtobufFields::of(message) {
        match field? {
            (6, Wire::Varint(scale)) => slots.scale = decode_signed(scale),
            (7, Wire::Fixed64(count)) => zero_count = count,
            (ZERO_THRESHOLD_FIELD, Wire::Fixed64(bits)) => zero_threshold = f64::from_bits(bits),
            (POSITIVE_FIELD, Wire::Bytes(buckets)) => positive = buckets,
            (NEGATIVE_FIELD, Wire::Bytes(buckets)) => negative = buckets,
            _ => {}
        }
    }
    slots.add_zero_bucket(zero_count, zero_threshold);
    slots.add_range(positive, false)?;
    slots.add_range(negative, true)?;

    let has_negatives = slots.counts[..ZERO_SLOT].iter().any(|count| *count > 0.0);
    let first = if has_negatives { 0 } else { ZERO_SLOT };
    let mut total = 0.0;
    for slot in first..INFINITY_SLOT {
        total += slots.counts[slot];
        if is_delta || !slots.is_unknown[slot] {
            point.bounds.push(bound(slot).to_bits());
            point.values.push(total);
        }
    }

    total += slots.counts[INFINITY_SLOT];
    point.bounds.push(f64::INFINITY.to_bits());
    point.values.push(total.max(point.totals[0].unwrap_or_default()));
    Ok(())
}

/// The sender's buckets, sorted into the stored ones.
struct Slots {
    /// The sender's scale.
    scale: i64,
    /// The count of each stored bucket, which is not cumulative.
    counts: [f64; SLOTS],
    /// Whether a bound lies inside a bucket of the sender that has values.
    is_unknown: [bool; SLOTS],
}

impl Slots {
    /// Adds the values whose magnitude is at most `threshold`.
    fn add_zero_bucket(&mut self, count: u64, threshold: f64) {
        let mut last = ZERO_SLOT;
        if count > 0 && threshold > NEGLIGIBLE_THRESHOLD {
            let reaching = |value| (0..INFINITY_SLOT).find(|slot| bound(*slot) >= value);
            let first = reaching(-threshold).unwrap_or(ZERO_SLOT);
            last = reaching(threshold).unwrap_or(INFINITY_SLOT);
            self.is_unknown[first..last].fill(true);
        }
        self.counts[last] += count as f64;
    }

    /// Adds the buckets of one sign.
    fn add_range(&mut self, buckets: &[u8], is_negative: bool) -> Result<(), MalformedBody> {
        // In JSON, the offset may follow the counts.
        let mut index = 0;
        for field in ProtobufFields::of(buckets) {
            if let (1, Wire::Varint(offset)) = field? {
                index = decode_signed(offset);
            }
        }

        let mut add_next = |count: u64| {
            if count > 0 {
                self.add_bucket(index, count, is_negative);
            }
            index += 1;
        };
        for field in ProtobufFields::of(buckets) {
            match field? {
                (2, Wire::Varint(count)) => add_next(count),
                (2, Wire::Bytes(packed)) => {
                    for count in protobuf::varints(packed) {
                        add_next(count?);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add_bucket(&mut self, index: i64, count: u64, is_negative: bool) {
        // The magnitudes of the bucket lie between the stored bounds `lower` and `upper`. Larger
        // shifts than these would give the same slots.
        let (lower, upper) = if self.scale >= SCALE {
            let lower = index >> (self.scale - SCALE).min(63);
            (lower, lower + 1)
        } else {
            let shift = (SCALE - self.scale).min(16);
            (index << shift, (index + 1) << shift)
        };

        let (first, last) = if is_negative {
            (negative_slot(upper - 1), negative_slot(lower))
        } else {
            (positive_slot(lower + 1), positive_slot(upper))
        };
        self.is_unknown[first..last].fill(true);
        self.counts[last] += count as f64;
    }
}

/// The first slot whose bound is at least the bound with this index.
fn positive_slot(index: i64) -> usize {
    ZERO_SLOT + 1 + (index.clamp(MIN_INDEX, MAX_INDEX + 1) - MIN_INDEX) as usize
}

/// The first slot whose bound is at least the negative of the bound with this index.
fn negative_slot(index: i64) -> usize {
    (MAX_INDEX - index.clamp(MIN_INDEX - 1, MAX_INDEX)) as usize
}

/// The bound of a slot below that of infinity.
fn bound(slot: usize) -> f64 {
    if slot == ZERO_SLOT {
        return 0.0;
    }
    let index = MIN_INDEX + slot.abs_diff(ZERO_SLOT) as i64 - 1;
    let power_of_two = f64::from_bits((1023 + (index >> SCALE)).cast_unsigned() << 52);
    let magnitude = power_of_two * STEPS[index.rem_euclid(1 << SCALE) as usize];
    if slot < ZERO_SLOT { -magnitude } else { magnitude }
}

/// Decodes protobuf's `sint32`, which has ZigZag encoding.
fn decode_signed(encoded: u64) -> i64 {
    let encoded = i64::from(encoded as u32);
    (encoded >> 1) ^ -(encoded & 1)
}
