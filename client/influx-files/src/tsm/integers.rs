//! The integers of a block: the first one, and the differences after it, all in zigzag form.
//! Unsigned values have the same bits.

use super::{UNKNOWN_ENCODING, WRONG_COUNT, simple8b};
use crate::input::{ByteInput, MalformedBytes, unzigzag};

/// Fills the empty `values` with at most `count` values. `count` is not 0.
pub(super) fn decode<T>(
    mut input: ByteInput<'_>,
    count: usize,
    values: &mut Vec<T>,
    convert: impl Fn(i64) -> T,
) -> Result<(), MalformedBytes> {
    let encoding = input.u8()? >> 4;

    let mut value = 0_i64;
    let mut advance = |difference: u64| {
        value = value.wrapping_add(unzigzag(difference));
        convert(value)
    };

    values.reserve(count);
    values.push(advance(input.u64()?));

    match encoding {
        0 => {
            if input.0.len() != (count - 1) * 8 {
                return Err(WRONG_COUNT);
            }
            while !input.is_empty() {
                values.push(advance(input.u64()?));
            }
        }
        1 => simple8b::decode(input, count, values, advance)?,
        // All differences are equal. Unlike the count of times, this one leaves out the first
        // value.
        2 => {
            let difference = input.varint()?;
            if input.varint()? != count as u64 - 1 {
                return Err(WRONG_COUNT);
            }
            values.extend((1..count).map(|_| advance(difference)));
        }
        _ => return Err(UNKNOWN_ENCODING),
    }

    Ok(())
}
