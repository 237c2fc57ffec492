//! A fast path for bit packing, which compresses integers in chunks of 64. It handles full chunks
//! in which the numbers lie close together, as most measured values do.
//!
//! It works on 16-bit numbers, because every CPU can compare eight of them at once, and it shifts
//! by constants, which is faster than by variables. Invariant: the results are exactly those of the
//! general code in [`super`].

use super::{CHUNK_LEN, FrameOfReference, packed_len};

/// This fast path applies only if every number of a chunk is within `2^MAX_DISTANCE_BITS` of the
/// first. The differences between neighbours then fit into 16 bits too.
const MAX_DISTANCE_BITS: u32 = 14;

/// Appends a chunk. Returns false, and appends nothing, if its numbers are too far apart.
pub(super) fn encode(out: &mut Vec<u8>, chunk: &[i64; CHUNK_LEN], last: i64) -> bool {
    let origin = chunk[0]
        .clamp(i64::MIN + (1 << MAX_DISTANCE_BITS), i64::MAX - (1 << MAX_DISTANCE_BITS))
        - (1 << MAX_DISTANCE_BITS);
    let mut numbers = [0_i16; CHUNK_LEN];
    let mut all = 0;
    for (short, number) in numbers.iter_mut().zip(chunk) {
        let distance = number.wrapping_sub(origin);
        all |= distance;
        *short = distance as i16;
    }
    if all >> (MAX_DISTANCE_BITS + 1) != 0 {
        return false;
    }

    let (least, width) = frame(&numbers);
    let plain = FrameOfReference { base: origin + i64::from(least), width };
    if width > 0 {
        // The 64 numbers have only 63 differences. Fill the spare slot with a copy of the first
        // difference, so that it does not widen the range of the differences.
        let mut deltas = [numbers[1] - numbers[0]; CHUNK_LEN];
        for at in 0..CHUNK_LEN - 1 {
            deltas[at] = numbers[at + 1] - numbers[at];
        }
        let (step, width) = frame(&deltas);
        let delta = FrameOfReference { base: step.into(), width };
        if delta.is_shorter(plain, CHUNK_LEN) {
            delta.put_delta(out, chunk[0], last);
            // The unused last slot must be packed as zero bits, because it becomes the padding.
            deltas[CHUNK_LEN - 1] = step;
            pack(out, &deltas, CHUNK_LEN - 1, step, width);
            return true;
        }
    }

    plain.put_plain(out, last);
    pack(out, &numbers, CHUNK_LEN, least, width);
    true
}

/// Returns the smallest of these numbers, and the bits needed for the largest offset from it. This
/// is the 16-bit version of [`super::frame`].
#[inline(never)]
fn frame(numbers: &[i16; CHUNK_LEN]) -> (i16, u8) {
    let mut least = i16::MAX;
    let mut most = i16::MIN;
    for &number in numbers {
        least = least.min(number);
        most = most.max(number);
    }
    (least, (16 - most.abs_diff(least).leading_zeros()) as u8)
}

/// Appends `number - base` in `width` bits for each of the first `count` numbers. This is the
/// 16-bit version of [`super::pack`].
fn pack(out: &mut Vec<u8>, numbers: &[i16; CHUNK_LEN], count: usize, base: i16, width: u8) {
    if width == 0 {
        return;
    }
    let bits = usize::from(width.min(16));
    let mut lanes = [0_u8; 2 * CHUNK_LEN];
    for (lane, number) in lanes.as_chunks_mut().0.iter_mut().zip(numbers) {
        *lane = number.wrapping_sub(base).to_le_bytes();
    }
    // Each word holds four 16-bit numbers. Remove the unused bits between them in two steps.
    let mut fours = [0_u64; CHUNK_LEN / 4];
    for (four, word) in fours.iter_mut().zip(lanes.as_chunks().0) {
        let word = u64::from_le_bytes(*word);
        let twos = (word & 0x0000_ffff_0000_ffff) | (word & 0xffff_0000_ffff_0000) >> (16 - bits);
        *four = (twos & 0xffff_ffff) | (twos >> 32) << (2 * bits);
    }
    let mut buffer = [0_u8; 2 * CHUNK_LEN];
    for (at, [low, high]) in fours.as_chunks().0.iter().enumerate() {
        let eight = u128::from(*low) | u128::from(*high) << (4 * bits);
        buffer[at * bits..][..16].copy_from_slice(&eight.to_le_bytes());
    }
    out.extend_from_slice(&buffer[..packed_len(count, width)]);
}

/// A function that unpacks one chunk from `bytes` and appends it to `out`. `step` is the base of
/// the differences in a delta chunk.
pub(super) type UnpackChunkFn = fn(out: &mut Vec<i64>, bytes: &[u8], first: i64, step: Option<i64>);

/// The specialised unpacking function for this width, if the width is from 1 to 16 bits.
pub(super) const fn unpacker(width: u8) -> Option<UnpackChunkFn> {
    macro_rules! of {
        ($($width:literal)*) => {
            match width {
                $($width => Some(unpack::<$width>),)*
                _ => None,
            }
        };
    }
    of!(1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16)
}

fn unpack<const WIDTH: usize>(out: &mut Vec<i64>, bytes: &[u8], first: i64, step: Option<i64>) {
    let mut buffer = [0_u8; 2 * CHUNK_LEN];
    buffer[..bytes.len()].copy_from_slice(bytes);
    let from = out.len();
    let mut next = first;
    out.extend_from_slice(&[0; CHUNK_LEN]);
    for (at, eight) in out[from..].as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let mut word = [0; 16];
        word.copy_from_slice(&buffer[at * WIDTH..][..16]);
        let word = u128::from_le_bytes(word);
        let packed = |index: usize| (word >> (index * WIDTH)) as i64 & ((1 << WIDTH) - 1);
        if let Some(step) = step {
            for (index, number) in eight.iter_mut().enumerate() {
                *number = next;
                next = next.wrapping_add(step.wrapping_add(packed(index)));
            }
        } else {
            for (index, number) in eight.iter_mut().enumerate() {
                *number = first.wrapping_add(packed(index));
            }
        }
    }
}
