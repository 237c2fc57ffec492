//! The digest of the values behind an answer, by which a client sees whether owners agree.
//!
//! Invariant: a digest is a sum over values, so it does not depend on how the rows were cut into pieces. It leaves out
//! versions, because owners that have the same values give the same answer whichever writes brought them.

use std::ops::Range;

use crate::rows::{Column, RowsRef, Values};

/// The digest of some rows that have each time once. The seed is the reader's, so no stored data collides for good.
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

fn sum(column: &Column, range: &Range<usize>, word: impl Fn(usize) -> u64) -> u64 {
    // The range may be one of very many short ones, so the rest of the column is not looked at.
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

/// The output function of SplitMix64, a permutation in which every input bit changes about half of the output bits.
const fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
