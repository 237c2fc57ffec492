//! Numbers as people and spreadsheets write them.
//!
//! Invariant: a text is a number only if it can be read in one way. `20,5` is one where the comma is known to be the
//! decimal mark, `1,234` is in doubt where it is not.

/// What a cell says.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Number {
    Is(f64),
    /// That there is no value.
    Missing,
    /// A number, but perhaps another one.
    Doubtful,
    Not,
}

/// How programs write that there is no value.
const MISSING: [&str; 8] = ["", "nan", "na", "n/a", "#n/a", "null", "none", "-"];

/// Reads a cell, where the decimal mark is a comma or a point.
pub(super) fn number(text: &str, comma: bool) -> Number {
    if let Some(value) = plain(text).filter(|_| !comma || !text.contains('.')) {
        return Number::Is(value);
    }
    if MISSING.iter().any(|missing| text.eq_ignore_ascii_case(missing)) {
        return Number::Missing;
    }
    // A typographic minus, and spaces between thousands.
    let text: String = text
        .chars()
        .filter(|character| !matches!(character, '\u{a0}' | '\u{202f}'))
        .map(|character| if character == '\u{2212}' { '-' } else { character })
        .collect();
    let (mark, group) = if comma { (',', '.') } else { ('.', ',') };
    let groups: Vec<&str> = text.split(mark).next().unwrap_or_default().split(group).collect();
    let value = plain(&text.replace(group, "").replace(mark, "."));
    let Some(value) = value else { return Number::Not };
    let is_grouped = groups.iter().skip(1).all(|group| group.len() == 3)
        && text.matches(group).count() + 1 == groups.len();
    match groups.len() {
        1 if !text.contains(group) => Number::Is(value),
        2 if !text.contains(mark) => Number::Doubtful,
        _ if is_grouped => Number::Is(value),
        _ => Number::Not,
    }
}

/// A finite decimal number with a point, and nothing else.
fn plain(text: &str) -> Option<f64> {
    let allowed = |byte: u8| matches!(byte, b'0'..=b'9' | b'.' | b'-' | b'+' | b'e' | b'E');
    let value: f64 = text.bytes().all(allowed).then(|| text.parse().ok())??;
    value.is_finite().then_some(value)
}

/// Whether a cell shows that the decimal mark is a comma: `20,5`, but not `1,234`.
pub(super) fn shows_comma(text: &str) -> bool {
    let Some((whole, decimals)) = text.trim_start_matches(['-', '+', '\u{2212}']).split_once(',')
    else {
        return false;
    };
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let whole = whole.replace(['.', '\u{a0}', '\u{202f}'], "");
    digits(&whole) && digits(decimals) && (decimals.len() != 3 || whole == "0" || whole.len() > 3)
}

/// Whether a float would not keep what the digits say: a number with leading zeros, or a very long one.
pub(super) fn loses_digits(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_whole = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    let exact = |text: &str| text.parse::<f64>().is_ok_and(|value| format!("{value}") == text);
    is_whole && !exact(digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_float_that_was_printed_reads_back_equal(bits: u64, usual in 0.0..100.0) {
            for value in [f64::from_bits(bits), usual].into_iter().filter(|it| it.is_finite()) {
                for text in [format!("{value}"), format!("{value:e}")] {
                    assert_eq!(number(&text, false), Number::Is(value));
                    assert_eq!(number(&text.replace('.', ","), true), Number::Is(value));
                }
            }
        }
    }

    #[test]
    fn numbers_are_read_in_one_way_only() {
        use Number::{Doubtful, Is, Missing, Not};
        for (text, point, comma) in [
            ("20.5", Is(20.5), Doubtful),
            ("-7", Is(-7.0), Is(-7.0)),
            ("1.5e3", Is(1500.0), Doubtful),
            ("20,5", Doubtful, Is(20.5)),
            ("1,234", Doubtful, Is(1.234)),
            ("1,234.5", Is(1234.5), Not),
            ("1,234,567", Is(1_234_567.0), Not),
            ("1.234,5", Not, Is(1234.5)),
            ("1\u{a0}234,5", Doubtful, Is(1234.5)),
            ("\u{2212}3", Is(-3.0), Is(-3.0)),
            ("12,34,5", Not, Not),
            ("1,234,", Not, Not),
            ("NaN", Missing, Missing),
            ("N/A", Missing, Missing),
            ("inf", Not, Not),
            ("12 C", Not, Not),
            ("about 5", Not, Not),
            ("1e999", Not, Not),
        ] {
            assert_eq!((number(text, false), number(text, true)), (point, comma), "{text}");
        }
    }

    #[test]
    fn a_decimal_comma_has_to_show_itself() {
        for (text, shows) in [
            ("20,5", true),
            ("0,125", true),
            ("1.234,5", true),
            ("1,234", false),
            ("a,5", false),
            ("5", false),
        ] {
            assert_eq!(shows_comma(text), shows, "{text}");
        }
        for (text, loses) in [
            ("00042", true),
            ("12345678901234567", true),
            ("0", false),
            ("42", false),
            ("4.20", false),
        ] {
            assert_eq!(loses_digits(text), loses, "{text}");
        }
    }
}
