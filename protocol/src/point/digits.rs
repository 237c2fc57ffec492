//! Writes numbers as decimal text, several times as fast as `Display`. Numbers make up most of a
//! large answer or export.
//!
//! Invariant: each function appends exactly the text that `Display` gives.

use std::io::Write;

/// Appends a signed number.
#[inline]
pub fn write_integer(out: &mut Vec<u8>, value: i64) {
    if value < 0 {
        out.push(b'-');
    }
    write_unsigned(out, value.unsigned_abs());
}

/// Appends a number. Formatters that copy from their own buffer take three times as long.
#[inline]
pub fn write_unsigned(out: &mut Vec<u8>, value: u64) {
    // Write eight digits at a time. Only the first group drops its leading zeros.
    let high = value / 100_000_000;
    let digits = eight_digits(value % 100_000_000);
    let zeros = match high {
        0 => (digits.trailing_zeros() / 8).min(7),
        _ => {
            write_unsigned(out, high);
            0
        }
    };
    put_digits(out, digits >> (8 * zeros), 8 - zeros);
}

/// The digits of a number below 10^8, one in each byte, beginning with the lowest byte.
#[inline]
const fn eight_digits(value: u64) -> u64 {
    // Each step divides all lanes of the word at once, by multiplying with a reciprocal.
    let fours = (value / 10_000) | ((value % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x7f_0000_007f;
    let twos = hundreds | ((fours - 100 * hundreds) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | ((twos - 10 * tens) << 8)
}

/// Appends the first `count` digits of a word. It appends all eight and truncates, because a copy
/// of fixed size needs no function call.
#[inline]
fn put_digits(out: &mut Vec<u8>, digits: u64, count: u32) {
    let end = out.len() + count as usize;
    out.extend_from_slice(&(digits | u64::from_le_bytes([b'0'; 8])).to_le_bytes());
    out.truncate(end);
}

/// Appends a float and returns true if it has at most four decimals, as most measured values have.
/// Otherwise, and for zero, appends nothing.
#[inline]
pub fn write_short_decimal(out: &mut Vec<u8>, value: f64) -> bool {
    // No two decimal numbers of up to 15 digits are the same float, so this form is the shortest.
    let scaled = (value.abs() * 1e4 + 0.5) as i64;
    if !(1..10_i64.pow(15)).contains(&scaled) || scaled as f64 / 1e4 != value.abs() {
        return false;
    }

    if value < 0.0 {
        out.push(b'-');
    }
    write_unsigned(out, scaled.unsigned_abs() / 10_000);
    let decimals = eight_digits(scaled.unsigned_abs() % 10_000) >> 32;
    if decimals != 0 {
        out.push(b'.');
        put_digits(out, decimals, 8 - decimals.leading_zeros() / 8);
    }
    true
}

/// Appends a float with as few digits as identify it, and without an exponent. A whole number has
/// no decimal point.
pub fn write_float(out: &mut Vec<u8>, value: f64) {
    if write_short_decimal(out, value) {
        return;
    }

    // In this range `zmij` uses no exponent.
    if (1e-4..1e15).contains(&value.abs()) && !may_tie(value) {
        out.extend_from_slice(zmij::Buffer::new().format_finite(value).as_bytes());
    } else {
        // Writing to a `Vec` cannot fail.
        let _ = write!(out, "{value}");
    }
}

/// Whether a normal float is whole, or may lie exactly between two shortest texts. `zmij` and
/// `Display` choose differently between those. Such a float has at most 18 significant digits.
fn may_tie(value: f64) -> bool {
    let bits = value.abs().to_bits();
    let mantissa = bits & ((1 << 52) - 1) | 1 << 52;
    let zeros = mantissa.trailing_zeros();

    // The float is `odd / 2^places`, so its digits are those of `odd * 5^places`.
    let odd = mantissa >> zeros;
    let places = 1_075_u32.saturating_sub((bits >> 52) as u32 + zeros);
    let digits = 5_u64.checked_pow(places).and_then(|power| power.checked_mul(odd));
    digits.is_some_and(|digits| digits < 10_u64.pow(18))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_have_the_text_of_display(whole: i64, shift in 0..64_u32, places in 0..30_i32) {
            let whole = whole >> shift;
            let mut text = Vec::new();
            write_integer(&mut text, whole);
            prop_assert_eq!(text, whole.to_string().into_bytes());

            let decimal = whole as f64 / 10_f64.powi(places);
            let binary = whole as f64 / 2_f64.powi(places);
            let any = f64::from_bits(whole.cast_unsigned());
            for value in [decimal, binary, f64::from(decimal as f32), any, 1e14 + 0.125] {
                let mut text = Vec::new();
                write_float(&mut text, value);
                prop_assert_eq!(String::from_utf8(text).unwrap(), value.to_string());
            }
        }
    }
}
