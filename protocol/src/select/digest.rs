//! Hashes the values that a node has read to answer a query. The client compares these digests to
//! see whether the owners of a shard agree.
//!
//! Invariant: a digest is a sum over values, so it does not depend on how the rows were cut into
//! pieces. It leaves out versions, because owners that have the same values give the same answer
//! whichever writes brought them.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cells::CellRowRun;
use crate::rows::{Column, RowsRef, Values};

/// The digest of some rows with distinct times. The reader chooses the seed, so a hash collision
/// does not repeat in later reads.
pub(super) fn digest(seed: u64, rows: RowsRef<'_>, range: &Range<usize>) -> u64 {
    let of = |column: &Column| {
        let field = mix(seed ^ (u64::from(column.field.0) << 8 | column.kind() as u64));
        let times = rows.times;
        let at = |row: usize| mix(field ^ times[row].cast_unsigned());
        match &column.values {
            Values::Float(slots) => sum(column, range, |row| at(row) ^ slots[row].to_bits()),
            Values::Integer(slots) => {
                sum(column, range, |row| at(row) ^ slots[row].cast_unsigned())
            }
            Values::Unsigned(slots) => sum(column, range, |row| at(row) ^ slots[row]),
            Values::Boolean(slots) => sum(column, range, |row| at(row) ^ u64::from(slots[row])),
            Values::String(slots) => sum(column, range, |row| absorb(at(row), &slots[row])),
        }
    };
    rows.columns.iter().map(of).fold(0, u64::wrapping_add)
}

/// Adds the hashes of values to the digests of a result table, which has one digest for each group
/// of series and time window. Each item of `runs` pairs an index into `digests` with the range of
/// rows to add there.
///
/// A quorum read hashes every value of a query here, so this uses a cheaper hash than [`digest`].
/// The hash in `digest` cannot be replaced, because it must stay compatible with older nodes.
pub(super) fn add_to_cells(seed: u64, rows: RowsRef<'_>, runs: &[CellRowRun], digests: &mut [u64]) {
    for column in rows.columns {
        let a = mix(seed ^ (u64::from(column.field.0) << 8 | column.kind() as u64));
        let [b, c, d] = [1, 2, 3].map(|more| mix(a.wrapping_add(more)));
        let hash = |(time, value): (&i64, u64)| {
            let (low, high) = product(time.cast_unsigned() ^ a, value ^ b);
            let (low, high) = product(low ^ c, high ^ d);
            low ^ high
        };

        macro_rules! add {
            ($slots:expr, $word:expr) => {
                for (cell, run) in runs {
                    let values =
                        rows.times[run.clone()].iter().zip($slots[run.clone()].iter().map($word));
                    let sum = if column.present.is_all() {
                        values.map(hash).fold(0, u64::wrapping_add)
                    } else {
                        let present =
                            values.zip(run.clone()).filter(|(_, row)| column.present.get(*row));
                        present
                            .map(|(time_and_value, _)| hash(time_and_value))
                            .fold(0, u64::wrapping_add)
                    };
                    digests[*cell] = digests[*cell].wrapping_add(sum);
                }
            };
        }

        match &column.values {
            Values::Float(slots) => add!(slots, |value| value.to_bits()),
            Values::Integer(slots) => add!(slots, |value| value.cast_unsigned()),
            Values::Unsigned(slots) => add!(slots, |value| *value),
            Values::Boolean(slots) => add!(slots, |value| u64::from(*value)),
            Values::String(slots) => add!(slots, |value| xxh3_64_with_seed(value, a)),
        }
    }
}

/// The low and the high half of a product. Two such rounds with secret operands are the mixing step
/// of wyhash.
const fn product(one: u64, other: u64) -> (u64, u64) {
    let product = one as u128 * other as u128;
    (product as u64, (product >> 64) as u64)
}

fn sum(column: &Column, range: &Range<usize>, word: impl Fn(usize) -> u64) -> u64 {
    // Test only the rows in the range, because the caller may pass very many short ranges of one
    // column.
    let is_all = column.present.is_all();
    let rows = range.clone().filter(|row| is_all || column.present.get(*row));
    rows.map(|row| mix(word(row))).fold(0, u64::wrapping_add)
}

fn absorb(state: u64, text: &[u8]) -> u64 {
    text.chunks(8).fold(state ^ text.len() as u64, |state, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(state) ^ u64::from_le_bytes(word)
    })
}

/// The output function of SplitMix64, a permutation in which every input bit changes about half of
/// the output bits.
const fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
