//! Encodes one bit per row, as a bitmap or with run-length encoding. Blocks use this for the
//! presence of values, and for booleans.
//!
//! Invariant: the decoded bits have exactly the requested length, and take one bit of memory per
//! row however short the encoding is.

use quorate_protocol::batch::{
    Presence,
    codec::{Reader, put_varint},
};

use super::InvalidBlock;

/// Every bit is set.
const ALL_SET: u8 = 0;
/// The bits follow.
const BITMAP: u8 = 1;
/// The lengths of runs of equal bits follow.
const RUNS: u8 = 2;

/// Appends the bits in the shortest form.
pub(super) fn encode(out: &mut Vec<u8>, bits: &Presence) {
    let Some(words) = bits.words() else {
        out.push(ALL_SET);
        return;
    };

    let bitmap = bits.len().div_ceil(8);
    let start = out.len();

    // Each run takes at least one byte, so runs can win only if there are few. The lengths
    // alternate between clear and set bits, and begin with clear ones.
    if count_bit_flips(words) < bitmap {
        out.push(RUNS);
        let mut lengths = Vec::new();
        let mut end = 0;
        for run in bits.runs() {
            lengths.extend([run.start - end, run.len()]);
            end = run.end;
        }
        if end < bits.len() {
            lengths.push(bits.len() - end);
        }
        put_varint(out, lengths.len() as u64);
        for length in &lengths {
            put_varint(out, *length as u64);
        }
        if out.len() - start <= 1 + bitmap {
            return;
        }
        out.truncate(start);
    }

    out.push(BITMAP);
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.truncate(start + 1 + bitmap);
}

/// Counts the bits that differ from the previous bit.
fn count_bit_flips(words: &[u64]) -> usize {
    let mut carry = 0;
    let mut flips = 0;
    for word in words {
        flips += (word ^ (word << 1 | carry)).count_ones() as usize;
        carry = word >> 63;
    }
    flips
}

/// Reads `len` bits.
pub(super) fn decode(reader: &mut Reader<'_>, len: usize) -> Result<Presence, InvalidBlock> {
    match reader.u8()? {
        ALL_SET => Ok(Presence::all(len)),
        BITMAP => {
            let words = reader.take(len.div_ceil(8))?.chunks(8).map(|chunk| {
                let mut word = [0; 8];
                word[..chunk.len()].copy_from_slice(chunk);
                u64::from_le_bytes(word)
            });
            Presence::from_words(len, words.collect())
                .ok_or(InvalidBlock::Invalid("padding bits are set"))
        }
        RUNS => {
            let mut bits = Presence::all(0);
            for at in 0..reader.count(1)? {
                let length = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
                if length > len - bits.len() || (length == 0 && at > 0) {
                    return Err(InvalidBlock::Invalid(
                        "a run-length encoded bitmap has an invalid run length",
                    ));
                }
                bits.extend_with(at % 2 == 1, length);
            }
            if bits.len() == len {
                Ok(bits)
            } else {
                Err(InvalidBlock::Invalid("a run-length encoded bitmap is truncated"))
            }
        }
        _ => Err(InvalidBlock::Invalid("unknown bitmap encoding")),
    }
}

/// Packs booleans into bits.
pub(super) fn pack(values: &[bool]) -> Presence {
    let word = |chunk: &[bool]| {
        chunk.iter().enumerate().fold(0, |word, (at, bit)| word | u64::from(*bit) << at)
    };
    Presence::from_words(values.len(), values.chunks(64).map(word).collect()).unwrap_or_default()
}

/// Unpacks bits into booleans.
pub(super) fn unpack(bits: &Presence) -> Vec<bool> {
    let Some(words) = bits.words() else { return vec![true; bits.len()] };
    let mut out = Vec::with_capacity(words.len() * 64);
    for word in words {
        out.extend((0..64).map(|at| word >> at & 1 == 1));
    }
    out.truncate(bits.len());
    out
}
