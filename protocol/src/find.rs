//! Finds the first occurrence of either of two bytes in a text. It tests eight bytes at a time in a
//! `u64` (SWAR), because this search is a large part of parsing line protocol.
//!
//! Invariant: the result is the same as that of a search byte by byte.

const LOW_BITS: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = 0x8080_8080_8080_8080;

/// The position of the first byte of `text` that equals `a` or `b`.
#[inline]
pub(crate) fn find(text: &[u8], a: u8, b: u8) -> Option<usize> {
    let zero = |word: u64| word.wrapping_sub(LOW_BITS) & !word & HIGH_BITS;
    let (words, tail) = text.as_chunks::<8>();
    for (at, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        // The zero-byte test can report false matches after a real one, but its lowest set bit is
        // always correct.
        let hit = zero(word ^ (LOW_BITS * u64::from(a))) | zero(word ^ (LOW_BITS * u64::from(b)));
        if hit != 0 {
            return Some(at * 8 + hit.trailing_zeros() as usize / 8);
        }
    }
    let at = tail.iter().position(|byte| *byte == a || *byte == b)?;
    Some(words.len() * 8 + at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_the_first_of_both(
            text in prop::collection::vec(prop_oneof![0_u8..4, any::<u8>()], 0..40),
            a in prop_oneof![0_u8..4, any::<u8>()],
            b in prop_oneof![0_u8..4, any::<u8>()],
        ) {
            let expected = text.iter().position(|byte| *byte == a || *byte == b);
            prop_assert_eq!(find(&text, a, b), expected);
        }
    }
}
