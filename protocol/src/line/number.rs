//! Parses the numbers of line protocol, in a single pass over their digits wherever the result is
//! exact.
//!
//! Invariant: if [`scan`] returns a number, the standard library would parse the same number from
//! these bytes. If it returns `None`, the text may still be a number, and the caller must decide.

use crate::schema::FieldType;

/// The powers of ten that a double holds exactly.
const POWERS_OF_TEN: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
    1e17, 1e18, 1e19, 1e20, 1e21, 1e22,
];

/// Eight ASCII `0` characters in one word.
const ASCII_ZEROS: u64 = 0x3030_3030_3030_3030;

/// A parsed number as its type and raw bits, which is small enough to stay in registers.
#[derive(Clone, Copy, Debug)]
pub(super) struct RawNumber {
    pub(super) kind: FieldType,
    pub(super) bits: u64,
    /// The length of the number's text, in bytes.
    pub(super) len: usize,
}

impl RawNumber {
    const fn float(value: f64, len: usize) -> Self {
        Self { kind: FieldType::Float, bits: value.to_bits(), len }
    }
}

/// Reads the number at the beginning of `text`, with its suffix if it has one. The caller checks
/// what follows.
#[inline]
pub(super) fn scan(text: &[u8]) -> Option<RawNumber> {
    text.first_chunk().and_then(|eight| short_float(*eight)).or_else(|| any_number(text))
}

/// Reads a float without sign and exponent that ends within eight bytes. It does not branch on the
/// number of digits, because that varies unpredictably between values.
#[inline]
fn short_float(eight: [u8; 8]) -> Option<RawNumber> {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let values = u64::from_le_bytes(eight) ^ ASCII_ZEROS;
    // Set the top bit of each byte that is not a digit.
    let others = (((values & (0x7f * ONES)) + 0x76 * ONES) | values) & (0x80 * ONES);
    let whole = others.trailing_zeros() as usize / 8;
    let point = *eight.get(whole)? == b'.';
    let len = (others & others.wrapping_sub(u64::from(point))).trailing_zeros() as usize / 8;
    let count = len - usize::from(point);
    // The number must be followed by a comma or a space. These two bytes differ only in the bits
    // 0x0c, so mask those out. The test then also accepts `$` and `(`, which is harmless because no
    // number continues with them.
    if count == 0 || *eight.get(len)? & !0x0c != b' ' {
        return None;
    }
    let before = (1 << (8 * whole)) - 1;
    let digits = (values & before) | (values >> 8 & !before);
    let mantissa = join_digits(digits << (64 - 8 * count)) as i32;
    Some(RawNumber::float(f64::from(mantissa) / POWERS_OF_TEN[count - whole], len))
}

#[inline]
fn any_number(text: &[u8]) -> Option<RawNumber> {
    let negative = text.first() == Some(&b'-');
    let start = usize::from(negative);
    let (whole, mut at) = digits(text, start, 0);
    let mut count = at - start;
    let mut mantissa = whole;
    let mut decimals = 0;

    let point = text.get(at) == Some(&b'.');
    if point {
        let (all, end) = digits(text, at + 1, whole);
        decimals = end - at - 1;
        count += decimals;
        mantissa = all;
        at = end;
    }

    // Nineteen digits always fit a u64.
    if count == 0 || count > 19 {
        return long_float(text);
    }
    match text.get(at) {
        Some(b'i') if !point => {
            let value = if negative {
                0_i64.checked_sub_unsigned(mantissa)?
            } else {
                i64::try_from(mantissa).ok()?
            };
            let bits = value.cast_unsigned();
            Some(RawNumber { kind: FieldType::Integer, bits, len: at + 1 })
        }
        Some(b'u') if !point && !negative => {
            Some(RawNumber { kind: FieldType::Unsigned, bits: mantissa, len: at + 1 })
        }
        Some(b'e' | b'E') => long_float(text),
        _ if mantissa <= 1 << 53 && decimals < POWERS_OF_TEN.len() => {
            // Both operands are exact, so the quotient is the nearest double. Whole numbers skip
            // the division, which is slow.
            let whole = mantissa as f64;
            let value = if decimals == 0 { whole } else { whole / POWERS_OF_TEN[decimals] };
            Some(RawNumber::float(if negative { -value } else { value }, at))
        }
        _ => long_float(text),
    }
}

/// A number of one to nineteen digits at `at` that fits an `i64`, and where it ends.
#[inline]
pub(super) fn whole(text: &[u8], at: usize) -> Option<(i64, usize)> {
    let (number, end) = digits(text, at, 0);
    let few = end > at && end - at <= 19;
    if few { Some((i64::try_from(number).ok()?, end)) } else { None }
}

/// Appends the digits at `at` to `number`, and returns the result and the end. It wraps beyond
/// nineteen digits, so the caller must count the digits.
#[inline]
fn digits(text: &[u8], mut at: usize, mut number: u64) -> (u64, usize) {
    while let Some(eight) = text.get(at..).and_then(|text| text.first_chunk::<8>())
        && let Some(value) = eight_digits(u64::from_le_bytes(*eight))
    {
        number = number.wrapping_mul(100_000_000).wrapping_add(value);
        at += 8;
    }
    while let Some(digit) = text.get(at).map(|byte| byte.wrapping_sub(b'0'))
        && digit < 10
    {
        number = number.wrapping_mul(10).wrapping_add(u64::from(digit));
        at += 1;
    }
    (number, at)
}

/// Parses eight ASCII digits at once, which makes timestamps cheap to read. The first digit is in
/// the lowest byte. Returns `None` if any byte is not a digit.
#[inline]
const fn eight_digits(bytes: u64) -> Option<u64> {
    const SIXES: u64 = 0x0606_0606_0606_0606;
    const HIGH_NIBBLES: u64 = 0xf0f0_f0f0_f0f0_f0f0;
    // A byte is a digit exactly if its high nibble is 3, both before and after adding 6.
    if bytes & HIGH_NIBBLES != ASCII_ZEROS
        || bytes.wrapping_add(SIXES) & HIGH_NIBBLES != ASCII_ZEROS
    {
        return None;
    }
    Some(join_digits(bytes - ASCII_ZEROS))
}

/// The number with these eight digits, each a byte from 0 to 9, with the first digit in the lowest
/// byte.
#[inline]
const fn join_digits(ones: u64) -> u64 {
    // Each step joins neighbours: digits into pairs, pairs into fours, and fours into the result.
    let tens = ones.wrapping_mul(10).wrapping_add(ones >> 8) & 0x00ff_00ff_00ff_00ff;
    let hundreds = tens.wrapping_mul(100).wrapping_add(tens >> 16) & 0x0000_ffff_0000_ffff;
    hundreds.wrapping_mul(10_000).wrapping_add(hundreds >> 32) & 0xffff_ffff
}

/// Parses a float with an exponent or many digits, through the standard library.
#[cold]
fn long_float(text: &[u8]) -> Option<RawNumber> {
    let numeric = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
    let len = text.iter().position(|byte| !numeric(byte)).unwrap_or(text.len());
    float(&text[..len]).map(|value| RawNumber::float(value, len))
}

/// Parses a finite float. The text must begin with a digit or a decimal point, optionally after a
/// minus sign.
pub(super) fn float(text: &[u8]) -> Option<f64> {
    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    value.is_finite().then_some(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::point::Value;

    fn number(text: &str) -> Option<Value> {
        let number = scan(text.as_bytes())?;
        let value = match number.kind {
            FieldType::Float => Value::Float(f64::from_bits(number.bits)),
            FieldType::Integer => Value::Integer(number.bits.cast_signed()),
            FieldType::Unsigned => Value::Unsigned(number.bits),
            other => panic!("{other:?}"),
        };
        (number.len == text.len()).then_some(value)
    }

    #[test]
    fn numbers_are_exact() {
        assert_eq!(number("1."), Some(Value::Float(1.0)));
        assert_eq!(number("-.5"), Some(Value::Float(-0.5)));
        assert_eq!(number("-0"), Some(Value::Float(-0.0)));
        assert_eq!(number("9007199254740993"), Some(Value::Float(9_007_199_254_740_992.0)));
        assert_eq!(number("-9223372036854775808i"), Some(Value::Integer(i64::MIN)));
        assert_eq!(number("9223372036854775807i"), Some(Value::Integer(i64::MAX)));
        assert_eq!(number("7u"), Some(Value::Unsigned(7)));
        for bad in ["", "-", ".", "-.", "9223372036854775808i", "1.0i", "-1u", "1e400", "1e", "--1"]
        {
            assert_eq!(number(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn floats_are_what_the_standard_library_says(
            text in "-?[0-9]{0,24}(\\.[0-9]{0,24})?([eE][+-]?[0-9]{1,3})?"
        ) {
            let expected = float(text.as_bytes()).map(Value::Float);
            prop_assert_eq!(number(&text), expected);
        }

        #[test]
        fn short_floats_are_read_as_all_others(
            text in "[0-9]{0,7}\\.?[0-9]{0,7}[, ,  $(.eiu:/é-][0-9.,]{7}"
        ) {
            let read = |number: Option<RawNumber>| number.map(|number| (number.kind, number.bits, number.len));
            prop_assert_eq!(read(scan(text.as_bytes())), read(any_number(text.as_bytes())));
        }

        #[test]
        fn digits_end_where_they_end(
            (number, after) in (0_u64..=9_999_999_999_999_999_999, any::<u8>()),
            zeros in 0_usize..10,
        ) {
            let text = format!("{}{number}", "0".repeat(zeros));
            let mut bytes = text.clone().into_bytes();
            bytes.push(if after.is_ascii_digit() { b'x' } else { after });
            bytes.extend_from_slice(b"1234567890");
            prop_assert_eq!(digits(&bytes, 0, 0), (number, text.len()));
            let fits = text.parse::<i64>().ok().filter(|_| text.len() <= 19);
            prop_assert_eq!(whole(&bytes, 0), fits.map(|number| (number, text.len())));
        }

        #[test]
        fn integers_are_what_the_standard_library_says(text in "-?[0-9]{1,19}") {
            let expected = text.parse().ok().map(Value::Integer);
            prop_assert_eq!(number(&format!("{text}i")), expected);
        }
    }
}
