//! The floats of a block, in Gorilla's encoding: each value is stored as the bits in which it
//! differs from the one before.

use super::{UNKNOWN_ENCODING, WRONG_COUNT};
use crate::input::{ByteInput, MalformedBytes, TOO_SHORT};

/// The NaN that ends the stream.
const END_MARKER: u64 = 0x7FF8_0000_0000_0001;

/// Fills the empty `values` with at most `count` values.
pub(super) fn decode(
    mut input: ByteInput<'_>,
    count: usize,
    values: &mut Vec<f64>,
) -> Result<(), MalformedBytes> {
    if input.u8()? >> 4 != 1 {
        return Err(UNKNOWN_ENCODING);
    }

    let mut value = input.u64()?;
    let mut bits = GorillaBitReader { bytes: input.0, position: 0 };
    let mut width = 64;
    let mut trailing_zeros = 0;

    values.reserve(count);
    while value != END_MARKER {
        if values.len() == count {
            return Err(WRONG_COUNT);
        }
        values.push(f64::from_bits(value));

        let control = bits.peek();
        match control >> 62 {
            0b10 => bits.position += 2,
            0b11 => {
                let leading_zeros = (control >> 57) & 0x1F;
                width = match (control >> 51) & 0x3F {
                    0 => 64,
                    width => width,
                };
                trailing_zeros = (64 - width)
                    .checked_sub(leading_zeros)
                    .ok_or(MalformedBytes("a float has more than 64 bits"))?;
                bits.position += 13;
            }
            _ => {
                bits.position += 1;
                continue;
            }
        }

        value ^= (bits.peek() >> (64 - width)) << trailing_zeros;
        bits.position += width;
    }

    if bits.position.div_ceil(8) > bits.bytes.len() as u64 {
        return Err(TOO_SHORT);
    }
    Ok(())
}

/// A stream that begins with the highest bit of each byte.
struct GorillaBitReader<'a> {
    bytes: &'a [u8],
    position: u64,
}

impl GorillaBitReader<'_> {
    /// The next 64 bits. Zeros follow the end, so the decoder checks the position only once.
    #[inline]
    fn peek(&self) -> u64 {
        let rest = self.bytes.get((self.position / 8) as usize..).unwrap_or_default();

        let chunk = rest.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; 16];
            padded[..rest.len()].copy_from_slice(rest);
            padded
        });

        ((u128::from_be_bytes(chunk) << (self.position % 8)) >> 64) as u64
    }
}
