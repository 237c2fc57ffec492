//! Encodes a list of integers whose length the reader already knows: raw, with frame-of-reference
//! bit packing, or compressed with `pco`.
//!
//! The caller's `EncodingDensity` says how much CPU time to spend. The encodings with `pco` are
//! called *dense*, and the others *cheap*.
//!
//! Invariant: all 64-bit integers survive a round trip. Decoding allocates only a few words per
//! integer, and the caller limits their number.

use pco::ModeSpec;
use quorate_protocol::batch::codec::{Reader, packed, put_varint, zigzag};

use super::{EncodingDensity, InvalidBlock, dense, excerpt::ListExcerpt};

/// Eight bytes each.
const RAW: u8 = 0;
/// Bit-packed chunks, each with a base and a width.
const PACKED: u8 = 1;
/// A base, a factor and 16-bit numbers as a pco chunk.
const DENSE_16: u8 = 2;
/// The same with 32-bit numbers.
const DENSE_32: u8 = 3;
/// The same with 64-bit numbers.
const DENSE_64: u8 = 4;

/// Integers that pack into this many bytes are not worth compressing further.
const MIN_COMPRESSED_BYTES: usize = 24;
/// The packed size of a long list is estimated from this many integers in its middle.
const SAMPLE_LEN: usize = 512;

/// Balanced encoding only bit-packs a list with fewer numbers than this, because setting up the
/// compression takes long.
pub(super) const MIN_COMPRESSED_COUNT: usize = 64;
/// Balanced encoding compresses values that take more than this many bits each when bit-packed.
const VALUE_BITS: usize = 12;
/// The same threshold for times and versions, in bits for each value of a row. In a row with many
/// values they add little to the size on disk, but a read of one field would have to decompress
/// them.
const ROW_BITS: usize = 2;

/// Appends integers.
pub(super) fn encode(out: &mut Vec<u8>, numbers: &[i64], density: EncodingDensity) {
    encode_within(out, numbers, density, VALUE_BITS);
}

/// Like [`encode`], for the times or versions of rows that have `width` values on average.
pub(super) fn encode_for_all_columns(
    out: &mut Vec<u8>,
    numbers: &[i64],
    density: EncodingDensity,
    width: usize,
) {
    encode_within(out, numbers, density, (ROW_BITS * width).min(VALUE_BITS));
}

/// Appends integers in the shortest encoding that `density` tries. Balanced encoding tries
/// compression only if bit packing takes more than `bits` bits for each integer.
fn encode_within(out: &mut Vec<u8>, numbers: &[i64], density: EncodingDensity, bits: usize) {
    let start = out.len();
    let is_long = density == EncodingDensity::Dense && numbers.len() > 2 * SAMPLE_LEN;
    if is_long {
        // Compression nearly always wins, so a long list is packed only if a sample leaves doubt.
        packed::encode(out, &numbers[numbers.len() / 2..][..SAMPLE_LEN]);
        let estimate = (out.len() - start) * numbers.len() / SAMPLE_LEN;
        out.truncate(start);
        encode_dense(out, numbers);

        // Keep the compressed form if there is one, and it beats the estimate by a sixteenth.
        if (1..estimate - estimate / 16).contains(&(out.len() - start)) {
            return;
        }
    }

    let second = out.len();
    encode_cheap(out, numbers);
    let is_large = match density {
        EncodingDensity::Cheap => false,
        EncodingDensity::Balanced => {
            numbers.len() >= MIN_COMPRESSED_COUNT && 8 * (out.len() - start) > bits * numbers.len()
        }
        EncodingDensity::Dense => true,
    };

    if is_long {
        keep_shorter(out, start, second);
    } else if is_large && out.len() - start > MIN_COMPRESSED_BYTES {
        let second = out.len();
        encode_dense(out, numbers);
        keep_shorter(out, start, second);
    }
}

/// Integers that ascend by equal steps. They are stored in an ordinary dense encoding, which needs
/// no decompression once it is recognised.
#[derive(Clone, Copy)]
pub(super) struct ArithmeticSequence {
    first: i64,
    step: i64,
    count: usize,
}

impl ArithmeticSequence {
    /// Returns `None` unless the integers ascend without overflow, and 16 bits can count them.
    fn new(first: i64, step: i64, count: usize) -> Option<Self> {
        let steps = u16::try_from(count.checked_sub(1)?).ok()?;
        first.checked_add(step.checked_mul(steps.into())?)?;
        (step > 0 && count >= MIN_COMPRESSED_COUNT).then_some(Self { first, step, count })
    }

    /// Appends the integers if they are steady, and returns whether they are.
    pub(super) fn encode(out: &mut Vec<u8>, numbers: &[i64]) -> bool {
        let [first, second, ..] = *numbers else { return false };
        let steady = Self::new(first, second.wrapping_sub(first), numbers.len());
        let steady = steady.filter(|steady| steady.numbers().eq(numbers.iter().copied()));
        let Some((steady, chunk)) = steady.zip(dense::counting()) else { return false };
        out.push(DENSE_16);
        put_varint(out, zigzag(first));
        put_varint(out, steady.step.cast_unsigned());
        out.extend_from_slice(chunk);
        true
    }

    /// Recognises what [`Self::encode`] has written for `count` integers.
    pub(super) fn parse(bytes: &[u8], count: usize) -> Option<Self> {
        let mut reader = Reader::new(bytes.strip_prefix(&[DENSE_16])?);
        let first = reader.zigzag().ok()?;
        let step = reader.varint().ok()?.cast_signed();
        Self::new(first, step, count).filter(|_| Some(reader.rest()) == dense::counting())
    }

    pub(super) fn numbers(self) -> impl Iterator<Item = i64> {
        (0..self.count).map(move |at| self.first + at as i64 * self.step)
    }
}

/// Keeps the shorter of the two encodings that begin at the offsets `first` and `second`. An empty
/// encoding does not count.
pub(super) fn keep_shorter(out: &mut Vec<u8>, first: usize, second: usize) {
    if first == second || (1..second - first).contains(&(out.len() - second)) {
        out.drain(first..second);
    } else {
        out.truncate(second);
    }
}

fn encode_cheap(out: &mut Vec<u8>, numbers: &[i64]) {
    let start = out.len();
    out.push(PACKED);
    packed::encode(out, numbers);
    if out.len() - start > 1 + 8 * numbers.len() {
        out.truncate(start);
        out.push(RAW);
        for number in numbers {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }
}

/// Appends compressed integers, or nothing if they do not compress.
fn encode_dense(out: &mut Vec<u8>, numbers: &[i64]) {
    let fold = |(least, most): (i64, i64), number: &i64| (least.min(*number), most.max(*number));
    let (base, most) = numbers.iter().fold((i64::MAX, i64::MIN), fold);

    // Subtracting the minimum and dividing by the greatest common divisor lets the numbers fit into
    // a narrower type.
    let mut factor = 0;
    for number in numbers.iter().filter(|number| **number != base) {
        factor = common_divisor(factor, number.abs_diff(base));
        if factor == 1 {
            break;
        }
    }
    let factor = factor.max(1);
    let start = out.len();
    let is_done = match most.abs_diff(base) / factor {
        0..=0xffff => compress(out, DENSE_16, numbers, base, factor, |number| number as u16),
        0x1_0000..=0xffff_ffff => {
            compress(out, DENSE_32, numbers, base, factor, |number| number as u32)
        }
        _ => compress(out, DENSE_64, numbers, base, factor, |number| number),
    };
    if !is_done {
        out.truncate(start);
    }
}

/// Appends an encoding of `(number - base) / factor`, which `narrow` brings to the encoding's
/// width.
fn compress<T: pco::data_types::Number + Into<u64>>(
    out: &mut Vec<u8>,
    encoding: u8,
    numbers: &[i64],
    base: i64,
    factor: u64,
    narrow: impl Fn(u64) -> T,
) -> bool {
    out.push(encoding);
    put_varint(out, zigzag(base));
    put_varint(out, factor);
    let above = numbers.iter().map(|number| number.wrapping_sub(base).cast_unsigned());
    let numbers: Vec<T> = match factor {
        // A division by one is as slow as any other, so it is avoided.
        1 => above.map(narrow).collect(),
        _ => above.map(|number| narrow(number / factor)).collect(),
    };
    let orders = dense::likely_orders(&numbers, Into::into);
    dense::encode(out, &numbers, &ModeSpec::Classic, orders, 8 * numbers.len())
}

/// The greatest common divisor. That of 0 and `b` is `b`.
const fn common_divisor(mut a: u64, mut b: u64) -> u64 {
    // Usually the divisor of the earlier numbers divides this one too.
    if a != 0 && b.is_multiple_of(a) {
        return a;
    }
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// Reads `count` integers.
pub(super) fn decode(reader: &mut Reader<'_>, count: usize) -> Result<Vec<i64>, InvalidBlock> {
    decode_excerpt(reader, &ListExcerpt::whole(count))
}

/// Reads some of the integers. The reader advances to the end of the list only if all of them were
/// needed.
pub(super) fn decode_excerpt(
    reader: &mut Reader<'_>,
    excerpt: &ListExcerpt,
) -> Result<Vec<i64>, InvalidBlock> {
    fn above<T: pco::data_types::Number + Default + Into<u64>>(
        reader: &mut Reader<'_>,
        excerpt: &ListExcerpt,
    ) -> Result<Vec<i64>, InvalidBlock> {
        let base = reader.zigzag()?;
        let factor = reader.varint()?;
        let numbers = dense::decode::<T>(reader, excerpt)?.into_iter();
        let number =
            |number: T| base.wrapping_add(number.into().wrapping_mul(factor).cast_signed());
        Ok(numbers.map(number).collect())
    }
    match reader.u8()? {
        RAW => Ok(excerpt.take(words(reader, excerpt.needed())?.map(i64::from_le_bytes).collect())),
        PACKED => Ok(excerpt.take(packed::decode(reader, excerpt.needed())?)),
        DENSE_16 => above::<u16>(reader, excerpt),
        DENSE_32 => above::<u32>(reader, excerpt),
        DENSE_64 => above::<u64>(reader, excerpt),
        _ => Err(InvalidBlock::Invalid("unknown integer encoding")),
    }
}

/// Reads `count` words of eight bytes.
pub(super) fn words<'a>(
    reader: &mut Reader<'a>,
    count: usize,
) -> Result<impl Iterator<Item = [u8; 8]> + 'a, InvalidBlock> {
    let (words, _) = reader.take(count.checked_mul(8).ok_or(InvalidBlock::Truncated)?)?.as_chunks();
    Ok(words.iter().copied())
}
