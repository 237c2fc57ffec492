//! The times of a block: the first one, and the steps after it. All sums wrap around, as they did
//! when they were written.

use super::{MAX_VALUES, UNKNOWN_ENCODING, simple8b};
use crate::input::{ByteInput, MalformedBytes};

const IMPOSSIBLE_COUNT: MalformedBytes = MalformedBytes("its timestamp count is invalid");

/// Fills the empty `times` with at least one time.
pub(super) fn decode(bytes: &[u8], times: &mut Vec<i64>) -> Result<(), MalformedBytes> {
    let mut input = ByteInput(bytes);
    let header = input.u8()?;
    let unit = 10_u64.pow(u32::from(header & 0x0F));

    let mut time = input.i64()?;
    times.push(time);
    let mut advance = |step: u64| {
        time = time.wrapping_add_unsigned(step);
        time
    };

    match header >> 4 {
        // The steps are plain words, and have no unit.
        0 => {
            if input.0.len() / 8 >= MAX_VALUES {
                return Err(IMPOSSIBLE_COUNT);
            }
            while !input.is_empty() {
                times.push(advance(input.u64()?));
            }
        }
        1 => simple8b::decode(input, MAX_VALUES, times, |step| advance(step.wrapping_mul(unit)))?,
        // All steps are equal. The count includes the first time.
        2 => {
            let step = input.varint()?.wrapping_mul(unit);
            let count = input.varint()?;
            if count == 0 || count > MAX_VALUES as u64 {
                return Err(IMPOSSIBLE_COUNT);
            }
            times.extend((1..count as usize).map(|_| advance(step)));
        }
        _ => return Err(UNKNOWN_ENCODING),
    }

    Ok(())
}
