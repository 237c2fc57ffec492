//! Frame-of-reference bit packing: integers are stored in chunks of 64, each as a base and as few
//! bits per number as the chunk allows.
//!
//! A *plain* chunk stores each number minus the smallest number. A *delta* chunk stores each
//! difference between neighbours minus the smallest difference. The encoder takes the shorter form.
//!
//! Invariant: all arithmetic wraps at 64 bits, so every input has an encoding and decoding cannot
//! overflow. The count of numbers is not stored, so the caller must know it.

mod short;

use super::{Reader, put_varint, zigzag};
use crate::batch::DecodeError;

/// Numbers per chunk.
const CHUNK_LEN: usize = 64;
/// The largest width in bits at which eight numbers fit into one 64-bit word.
const MAX_NARROW_WIDTH: u8 = 8;
/// The bit in a chunk's first byte that says that the chunk stores differences between neighbours.
/// The other bits hold the width of the packed numbers.
const DELTA_FLAG: u8 = 0x80;

/// Appends the numbers.
pub fn encode(out: &mut Vec<u8>, numbers: &[i64]) {
    let mut last = 0;
    for chunk in numbers.chunks(CHUNK_LEN) {
        if !chunk.try_into().is_ok_and(|whole| short::encode(out, whole, last)) {
            encode_chunk(out, chunk, last);
        }
        last = chunk[chunk.len() - 1];
    }
}

fn encode_chunk(out: &mut Vec<u8>, chunk: &[i64], last: i64) {
    let plain = frame(chunk);
    if plain.width > 0 {
        let mut deltas = [0; CHUNK_LEN];
        for (delta, two) in deltas.iter_mut().zip(chunk.windows(2)) {
            *delta = two[1].wrapping_sub(two[0]);
        }
        let deltas = &deltas[..chunk.len() - 1];
        let delta = frame(deltas);
        if delta.is_shorter(plain, chunk.len()) {
            delta.put_delta(out, chunk[0], last);
            return pack(out, deltas, delta);
        }
    }
    plain.put_plain(out, last);
    pack(out, chunk, plain);
}

/// A frame of reference: the smallest of some numbers, and the bits needed for the largest offset
/// from it.
#[derive(Clone, Copy)]
struct FrameOfReference {
    base: i64,
    width: u8,
}

impl FrameOfReference {
    /// Whether a delta chunk with this frame is shorter than a plain chunk with the frame `plain`.
    /// A delta chunk needs a second base of about two bytes.
    fn is_shorter(self, plain: Self, count: usize) -> bool {
        usize::from(self.width) * (count - 1) + 16 < usize::from(plain.width) * count
    }

    /// Writes the header of a plain chunk. `last` is the last number of the previous chunk.
    fn put_plain(self, out: &mut Vec<u8>, last: i64) {
        out.push(self.width);
        put_varint(out, zigzag(self.base.wrapping_sub(last)));
    }

    /// Writes the header of a delta chunk. `last` is the last number of the previous chunk.
    fn put_delta(self, out: &mut Vec<u8>, first: i64, last: i64) {
        out.push(DELTA_FLAG | self.width);
        put_varint(out, zigzag(first.wrapping_sub(last)));
        put_varint(out, zigzag(self.base));
    }
}

fn frame(numbers: &[i64]) -> FrameOfReference {
    // Keep four independent minima and maxima, because a single pair would make each step wait for
    // the previous one.
    let mut least = [i64::MAX; 4];
    let mut most = [i64::MIN; 4];
    let (fours, rest) = numbers.as_chunks::<4>();
    for four in fours {
        for lane in 0..4 {
            least[lane] = least[lane].min(four[lane]);
            most[lane] = most[lane].max(four[lane]);
        }
    }
    for &number in rest {
        least[0] = least[0].min(number);
        most[0] = most[0].max(number);
    }
    if numbers.is_empty() {
        return FrameOfReference { base: 0, width: 0 };
    }
    let least = least[0].min(least[1]).min(least[2]).min(least[3]);
    let most = most[0].max(most[1]).max(most[2]).max(most[3]);
    let width = 64 - most.wrapping_sub(least).cast_unsigned().leading_zeros();
    FrameOfReference { base: least, width: width as u8 }
}

/// Appends `number - base` in `width` bits each, least significant bit first, padded to a byte.
fn pack(out: &mut Vec<u8>, numbers: &[i64], FrameOfReference { base, width }: FrameOfReference) {
    if width == 0 {
        return;
    }

    let mut buffer = [0_u8; CHUNK_LEN * 8 + 8];
    if width <= MAX_NARROW_WIDTH {
        // Eight numbers of `width` bits fill exactly `width` bytes.
        for (at, eight) in numbers.chunks(8).enumerate() {
            let mut word = 0;
            for (index, number) in eight.iter().enumerate() {
                let number = number.wrapping_sub(base).cast_unsigned();
                word |= number << (index * usize::from(width));
            }
            let at = at * usize::from(width);
            buffer[at..at + 8].copy_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&buffer[..packed_len(numbers.len(), width)]);
        return;
    }

    let mut pending = 0_u64;
    let mut bits = 0_u32;
    let mut at = 0;
    let width_bits = u32::from(width);
    for &number in numbers {
        let number = number.wrapping_sub(base).cast_unsigned();
        pending |= number << bits;
        bits += width_bits;
        if bits >= 64 {
            buffer[at..at + 8].copy_from_slice(&pending.to_le_bytes());
            at += 8;
            bits -= 64;
            // Keep the bits of `number` that did not fit into the word. If `bits` is 0 there are
            // none, and the shift may be a full 64 bits.
            pending = number.checked_shr(width_bits - bits).unwrap_or(0);
        }
    }
    buffer[at..at + 8].copy_from_slice(&pending.to_le_bytes());
    out.extend_from_slice(&buffer[..packed_len(numbers.len(), width)]);
}

const fn packed_len(count: usize, width: u8) -> usize {
    (count * width as usize).div_ceil(8)
}

/// The fewest bytes that `count` numbers can take.
#[must_use]
pub(crate) const fn least_len(count: usize) -> usize {
    count.div_ceil(CHUNK_LEN) * 2
}

/// Reads `count` numbers.
///
/// # Errors
/// The bytes end too early or break a rule of the encoding.
pub fn decode(reader: &mut Reader<'_>, count: usize) -> Result<Vec<i64>, DecodeError> {
    let mut out = Vec::new();
    decode_into(reader, count, &mut out)?;
    Ok(out)
}

/// Returns at least the first `wanted` of `count` encoded numbers. It decodes whole chunks, so it
/// may return more than `wanted`.
pub(crate) fn decode_start(
    reader: &mut Reader<'_>,
    count: usize,
    wanted: usize,
) -> Result<Vec<i64>, DecodeError> {
    decode(reader, count.min(wanted.next_multiple_of(CHUNK_LEN)))
}

/// Reads `count` numbers into `out`, replacing its content.
pub(crate) fn decode_into(
    reader: &mut Reader<'_>,
    count: usize,
    out: &mut Vec<i64>,
) -> Result<(), DecodeError> {
    if least_len(count) > reader.remaining() {
        return Err(DecodeError::Truncated);
    }

    out.clear();
    out.reserve_exact(count);
    let mut last = 0_i64;
    let mut left = count;
    while left > 0 {
        let len = left.min(CHUNK_LEN);
        let head = reader.u8()?;
        let width = head & !DELTA_FLAG;
        if width > 64 {
            return Err(TOO_WIDE);
        }

        let first = last.wrapping_add(reader.zigzag()?);
        let step = if head & DELTA_FLAG == 0 { None } else { Some(reader.zigzag()?) };
        let bytes = bits(reader, len - usize::from(step.is_some()), width)?;
        if let Some(unpack) = short::unpacker(width).filter(|_| len == CHUNK_LEN) {
            unpack(out, bytes, first, step);
        } else if let Some(step) = step {
            out.push(first);
            let from = out.len();
            unpack(out, bytes, len - 1, FrameOfReference { base: step, width });
            let mut number = first;
            for delta in &mut out[from..] {
                number = number.wrapping_add(*delta);
                *delta = number;
            }
        } else {
            unpack(out, bytes, len, FrameOfReference { base: first, width });
        }

        last = out.last().copied().unwrap_or(last);
        left -= len;
    }
    Ok(())
}

/// Skips `count` numbers. It accepts and rejects the same input as [`decode`].
///
/// # Errors
/// As [`decode`].
pub fn check(reader: &mut Reader<'_>, count: usize) -> Result<(), DecodeError> {
    if least_len(count) > reader.remaining() {
        return Err(DecodeError::Truncated);
    }
    let mut left = count;
    while left > 0 {
        let len = left.min(CHUNK_LEN);
        let head = reader.u8()?;
        let width = head & !DELTA_FLAG;
        if width > 64 {
            return Err(TOO_WIDE);
        }
        reader.varint()?;
        if head & DELTA_FLAG == 0 {
            bits(reader, len, width)?;
        } else {
            reader.varint()?;
            bits(reader, len - 1, width)?;
        }
        left -= len;
    }
    Ok(())
}

const TOO_WIDE: DecodeError = DecodeError::Invalid("a chunk is wider than 64 bits");

/// Takes the bytes of `count` packed numbers of `width` bits, and checks that the padding is zero.
fn bits<'a>(reader: &mut Reader<'a>, count: usize, width: u8) -> Result<&'a [u8], DecodeError> {
    let bytes = reader.take(packed_len(count, width))?;
    let tail = count * usize::from(width) % 8;
    if tail != 0 && bytes.last().is_some_and(|byte| byte >> tail != 0) {
        return Err(DecodeError::Invalid("padding bits are set"));
    }
    Ok(bytes)
}

fn unpack(
    out: &mut Vec<i64>,
    bytes: &[u8],
    count: usize,
    FrameOfReference { base, width }: FrameOfReference,
) {
    if width == 0 {
        return out.resize(out.len() + count, base);
    }

    // The buffer is padded, so that even the last number can be read with a full word.
    let mut buffer = [0_u8; CHUNK_LEN * 8 + 16];
    buffer[..bytes.len()].copy_from_slice(bytes);
    let width = usize::from(width);
    let word = |at: usize| {
        let mut word = [0; 8];
        word.copy_from_slice(&buffer[at..at + 8]);
        u64::from_le_bytes(word)
    };

    if width <= usize::from(MAX_NARROW_WIDTH) {
        let mask = (1_u64 << width) - 1;
        let mut numbers = [0_i64; CHUNK_LEN];
        for (at, eight) in numbers.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            let word = word(at * width);
            for (index, number) in eight.iter_mut().enumerate() {
                *number = base.wrapping_add((word >> (index * width) & mask).cast_signed());
            }
        }
        out.extend_from_slice(&numbers[..count]);
    } else if width <= 56 {
        let mask = (1_u64 << width) - 1;
        out.extend((0..count).map(|index| {
            let bit = index * width;
            base.wrapping_add((word(bit / 8) >> (bit % 8) & mask).cast_signed())
        }));
    } else {
        let mask = u64::MAX >> (64 - width);
        out.extend((0..count).map(|index| {
            let bit = index * width;
            let two = u128::from(word(bit / 8)) | u128::from(word(bit / 8 + 8)) << 64;
            base.wrapping_add(((two >> (bit % 8)) as u64 & mask).cast_signed())
        }));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_test_support::spec::vectors;

    use super::*;

    #[test]
    fn numbers_are_packed_as_specified() {
        for vector in vectors("packed") {
            let numbers = vector.one("numbers").split(' ');
            let numbers: Vec<i64> = numbers.map(|number| number.parse().unwrap()).collect();
            let mut out = Vec::new();
            encode(&mut out, &numbers);
            assert_eq!(out, vector.bytes, "{}", vector.name);
            assert_eq!(decode(&mut Reader::new(&out), numbers.len()).unwrap(), numbers);
        }
    }

    fn round_trip(numbers: &[i64]) -> usize {
        let mut out = Vec::new();
        encode(&mut out, numbers);
        let mut reader = Reader::new(&out);
        assert_eq!(decode(&mut reader, numbers.len()).unwrap(), numbers);
        reader.finish().unwrap();
        for cut in 0..out.len() {
            assert!(decode(&mut Reader::new(&out[..cut]), numbers.len()).is_err(), "cut at {cut}");
        }
        out.len()
    }

    #[test]
    fn regular_numbers_take_next_to_nothing() {
        assert_eq!(round_trip(&[]), 0);
        assert_eq!(round_trip(&[7; 64]), 2);
        assert_eq!(round_trip(&[0]), 2);
        let clock: Vec<i64> =
            (0..640).map(|i| 1_700_000_000_000_000_000 + i * 1_000_000_000).collect();
        assert!(round_trip(&clock) < 10 * 12 + 8);
        round_trip(&[i64::MIN, i64::MAX, 0, -1, i64::MAX, i64::MIN]);
    }

    proptest! {
        #[test]
        fn any_numbers_round_trip(
            (numbers, shift) in (prop::collection::vec(any::<i64>(), 0..200), 0_u32..64)
        ) {
            round_trip(&numbers);
            let small: Vec<i64> = numbers.iter().map(|number| number >> shift).collect();
            round_trip(&small);
        }

        #[test]
        fn short_chunks_have_the_bytes_of_the_general_way(
            noise in prop::collection::vec(any::<i64>(), CHUNK_LEN),
            start in prop_oneof![Just(0), Just(i64::MIN), Just(i64::MAX), any::<i64>()],
            slope in prop_oneof![Just(0), -300..300_i64],
            last: i64,
        ) {
            for width in 0..18 {
                let near = |(at, noise): (i64, &i64)| at * slope + noise % (1 << width);
                let numbers: Vec<i64> = (0..).zip(&noise).map(|indexed_noise| start.wrapping_add(near(indexed_noise))).collect();
                let mut general = Vec::new();
                let mut out = Vec::new();
                encode_chunk(&mut general, &numbers, last);
                let is_short = short::encode(&mut out, numbers[..].try_into().unwrap(), last);
                prop_assert!(is_short || (start, slope) != (0, 0) || width > 13);
                prop_assert_eq!(out, if is_short { general } else { Vec::new() });
                round_trip(&numbers);
            }
        }

        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..300), count in 0_usize..10_000) {
            let mut read = Reader::new(&bytes);
            let mut passed = Reader::new(&bytes);
            let numbers = decode(&mut read, count);
            prop_assert_eq!(check(&mut passed, count), numbers.map(drop));
            prop_assert_eq!(passed.remaining(), read.remaining());
        }
    }
}
