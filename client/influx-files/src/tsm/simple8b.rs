//! Simple8b: words of 64 bits, whose top four bits say how many numbers of which width the other 60
//! hold.

use crate::input::{ByteInput, MalformedBytes};

/// The count and the width in bits, for each selector. A width of 0 stands for the number one.
const LAYOUTS: [(usize, usize); 16] = [
    (240, 0),
    (120, 0),
    (60, 1),
    (30, 2),
    (20, 3),
    (15, 4),
    (12, 5),
    (10, 6),
    (8, 7),
    (7, 8),
    (6, 10),
    (5, 12),
    (4, 15),
    (3, 20),
    (2, 30),
    (1, 60),
];

/// Appends `convert` of each number to `output`, which may reach the length `limit`.
#[inline]
pub(super) fn decode<T>(
    mut input: ByteInput<'_>,
    limit: usize,
    output: &mut Vec<T>,
    mut convert: impl FnMut(u64) -> T,
) -> Result<(), MalformedBytes> {
    while !input.is_empty() {
        let word = input.u64()?;
        let (count, width) = LAYOUTS[(word >> 60) as usize];
        if output.len() + count > limit {
            return Err(MalformedBytes("it has too many values"));
        }

        if width == 0 {
            output.extend((0..count).map(|_| convert(1)));
        } else {
            let mask = (1 << width) - 1;
            output.extend((0..count).map(|index| convert((word >> (index * width)) & mask)));
        }
    }

    Ok(())
}
