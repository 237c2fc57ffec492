//! Computes the digests by which copies of a shard's data are compared. A digest is the sum of the
//! hashes of all values in a range. Scans, the dense pass and backups compute digests.
//!
//! Invariant: the hash of a value is the XXH3-128 of its *cell*. That is a byte string with the
//! series, time, version, field, type and value, as `docs/spec/shards.md`, section 17, defines it.
//! The cell of a number always has 45 bytes, and half of the work of hashing it is the same for all
//! fields of a row. This file inlines XXH3 and does that half once for all columns, so that digests
//! add little to the cost of a dense pass. Tests compare the result with the XXH3 library's.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    batch::{Column, Values},
    id::Version,
};

/// The number of bytes that are hashed for one numeric value. They hold its series, time, version,
/// field, type and value.
const NUMBER_BYTES: u64 = 45;
/// The first 64 bytes of XXH3's default secret, as little-endian words.
const XXH3_SECRET: [[u64; 2]; 4] = [
    [0xbe4b_a423_396c_feb8, 0x1cad_21f7_2c81_017c],
    [0xdb97_9083_e96d_d4de, 0x1f67_b3b7_a4a4_4072],
    [0x78e5_c0cc_4ee6_79cb, 0x2172_ffcc_7dd0_5a82],
    [0x8e24_43f7_7446_08b8, 0x4c26_3a81_e690_35e0],
];
const PRIME_1: u64 = 0x9e37_79b1_85eb_ca87;
const PRIME_2: u64 = 0xc2b2_ae3d_27d4_eb4f;
const PRIME_4: u64 = 0x85eb_ca77_c2b2_ae63;
const PRIME_AVALANCHE: u64 = 0x1656_6791_9e37_79f9;
/// The number of rows whose partial hash state is kept at once. That many fit into the CPU's L1
/// cache.
const ROWS_AT_ONCE: usize = 512;

/// A number of values and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// The number of values.
    pub values: u64,
    /// The sum of their hashes, modulo 2^128.
    pub digest: u128,
}

impl Sum {
    const fn of(digest: u128) -> Self {
        Self { values: 1, digest }
    }

    /// Combines the counts and digests of two sets of values.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            values: self.values.wrapping_add(other.values),
            digest: self.digest.wrapping_add(other.digest),
        }
    }
}

/// Rows of one series.
#[derive(Clone, Copy)]
pub struct Cells<'a> {
    /// The XXH3-128 of the series key.
    pub series: u128,
    /// The time of each row.
    pub times: &'a [i64],
    /// The version of each row.
    pub versions: &'a [Version],
    /// The fields.
    pub columns: &'a [Column],
    /// Rows with a higher version are left out.
    pub up_to: Version,
}

/// Sums the hashes of values, and reuses its memory from call to call.
#[derive(Default)]
pub struct Hasher {
    rows: Vec<RowHashState>,
    cell: Vec<u8>,
}

impl Hasher {
    /// The sum of all values in a range of rows.
    pub fn sum(&mut self, cells: Cells<'_>, range: Range<usize>) -> Sum {
        let mut sum = Sum::default();
        for start in range.clone().step_by(ROWS_AT_ONCE) {
            let rows = start..range.end.min(start + ROWS_AT_ONCE);
            let wanted = rows.filter(|at| cells.versions[*at] <= cells.up_to);
            self.rows.clear();
            self.rows.extend(wanted.map(|at| RowHashState::new(cells, at)));
            for column in cells.columns {
                sum = sum.plus(self.column(cells, column));
            }
        }
        sum
    }

    fn column(&mut self, cells: Cells<'_>, column: &Column) -> Sum {
        match &column.values {
            Values::Float(all) => self.numbers(cells, column, |at| all[at].to_bits()),
            Values::Integer(all) => self.numbers(cells, column, |at| all[at].cast_unsigned()),
            Values::Unsigned(all) => self.numbers(cells, column, |at| all[at]),
            Values::Boolean(all) => {
                self.bytes(cells, column, |at| if all[at] { &[1] } else { &[0] })
            }
            Values::String(all) => self.bytes(cells, column, |at| &all[at]),
        }
    }

    fn numbers(&self, cells: Cells<'_>, column: &Column, value: impl Fn(usize) -> u64) -> Sum {
        let field = u64::from(column.field.0) << 24 | u64::from(column.kind() as u8) << 56;
        let series = added(words(cells.series));
        let add = |sum: Sum, row: &RowHashState| {
            sum.plus(Sum::of(row.hash(series, field, value(row.at))))
        };
        if column.present.is_all() {
            return self.rows.iter().fold(Sum::default(), add);
        }
        self.rows.iter().filter(|row| column.present.get(row.at)).fold(Sum::default(), add)
    }

    fn bytes<'v>(
        &mut self,
        cells: Cells<'_>,
        column: &Column,
        value: impl Fn(usize) -> &'v [u8],
    ) -> Sum {
        let cell = &mut self.cell;
        let mut sum = Sum::default();
        for row in self.rows.iter().filter(|row| column.present.get(row.at)) {
            cell.clear();
            cell.extend(cells.series.to_le_bytes());
            cell.extend(cells.times[row.at].to_le_bytes());
            cell.extend(cells.versions[row.at].0.to_le_bytes());
            cell.extend(column.field.0.to_le_bytes());
            cell.push(column.kind() as u8);
            cell.extend_from_slice(value(row.at));
            sum = sum.plus(Sum::of(xxh3_128(cell)));
        }
        sum
    }
}

/// The partial XXH3 state of a row: the work that depends on neither the field nor the value.
struct RowHashState {
    at: usize,
    low: u64,
    high: u64,
    /// Bytes 29 to 31 of the hash input, which are the last three bytes of the version.
    version_tail: u64,
}

impl RowHashState {
    /// Computes the part of the hash that all fields of row `at` share. For an input of 45 bytes,
    /// XXH3 first mixes bytes 16 to 31 and 13 to 28, and then bytes 0 to 15.
    #[inline]
    fn new(cells: Cells<'_>, at: usize) -> Self {
        let time = cells.times[at].cast_unsigned();
        let version = cells.versions[at].0;
        let series = words(cells.series);
        let aligned = [time, version];
        let shifted = [series[1] >> 40 | time << 24, time >> 40 | version << 24];
        let seeded = NUMBER_BYTES.wrapping_mul(PRIME_1);
        let low = seeded.wrapping_add(mix(aligned, XXH3_SECRET[2])) ^ added(shifted);
        let high = mix(shifted, XXH3_SECRET[3]) ^ added(aligned);
        Self {
            at,
            low: low.wrapping_add(mix(series, XXH3_SECRET[0])),
            high,
            version_tail: version >> 40,
        }
    }

    /// Mixes in the last 16 bytes of the input, which include the field and the value, and finishes
    /// the hash.
    #[inline]
    fn hash(&self, series: u64, field: u64, value: u64) -> u128 {
        let last = [self.version_tail | field, value];
        let low = self.low ^ added(last);
        let high = self.high.wrapping_add(mix(last, XXH3_SECRET[1])) ^ series;
        let upper = added([low.wrapping_mul(PRIME_1), high.wrapping_mul(PRIME_4)]);
        let upper = avalanche(upper.wrapping_add(NUMBER_BYTES.wrapping_mul(PRIME_2)));
        u128::from(upper.wrapping_neg()) << 64 | u128::from(avalanche(added([low, high])))
    }
}

const fn words(number: u128) -> [u64; 2] {
    [number as u64, (number >> 64) as u64]
}

const fn added(pair: [u64; 2]) -> u64 {
    let [first, second] = pair;
    first.wrapping_add(second)
}

const fn mix(input: [u64; 2], secret: [u64; 2]) -> u64 {
    let [low, high] = words((input[0] ^ secret[0]) as u128 * (input[1] ^ secret[1]) as u128);
    low ^ high
}

const fn avalanche(hash: u64) -> u64 {
    let hash = (hash ^ hash >> 37).wrapping_mul(PRIME_AVALANCHE);
    hash ^ hash >> 32
}
