//! Parses numbers as people and spreadsheets write them.
//!
//! Invariant: a text is a number only if it can be read in one way. `20,5` is a number if the comma
//! is known to be the decimal mark. `1,234` is ambiguous unless an option or an annotation names
//! the decimal mark.

/// The result of reading a cell as a number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ParsedNumber {
    Is(f64),
    /// The cell is empty, or has a placeholder such as `N/A`.
    Missing,
    /// The value depends on which character is the decimal mark.
    Ambiguous,
    /// The cell is not a number.
    Not,
}

/// A float represents every whole number below this value, which is 2^53, exactly.
pub(super) const MAX_EXACT_FLOAT: f64 = 9_007_199_254_740_992.0;
/// The placeholders that programs write for a missing value, apart from dashes.
const MISSING_VALUE_MARKERS: [&str; 7] = ["", "nan", "na", "n/a", "#n/a", "null", "none"];
/// The hyphen, the en dash, the em dash and the minus sign.
const DASHES: [char; 4] = ['-', '\u{2013}', '\u{2014}', '\u{2212}'];

pub(super) const SIGNS: [char; 3] = ['-', '+', '\u{2212}'];
/// Characters that can only separate thousands.
const THOUSANDS_SEPARATORS: [char; 6] = [' ', '\u{a0}', '\u{2009}', '\u{202f}', '\'', '\u{2019}'];

/// The decimal mark of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DecimalMark {
    /// Whether the decimal mark is a comma.
    pub(super) comma: bool,
    /// Whether the user named the mark. Then the other character can only separate thousands.
    pub(super) is_given: bool,
}

impl DecimalMark {
    /// Returns the decimal mark and the thousands separator.
    pub(super) const fn chars(self) -> (char, char) {
        if self.comma { (',', '.') } else { ('.', ',') }
    }
}

/// Reads a cell.
pub(super) fn number(text: &str, marks: DecimalMark) -> ParsedNumber {
    if let Some(value) = parse_plain(text).filter(|_| !marks.comma || !text.contains('.')) {
        return ParsedNumber::Is(value);
    }
    if is_missing(text) {
        return ParsedNumber::Missing;
    }

    // The text is a number once its separators are removed. It remains to check their positions.
    let Some(value) = parse_plain(&normalised(text, marks)) else { return ParsedNumber::Not };
    let (mark, group) = marks.chars();
    let digits = text.trim_matches(['\u{a0}', '\u{202f}']).trim_start_matches(SIGNS);
    let (whole, decimals) = digits.split_once(mark).unwrap_or((digits, ""));
    let separates = |c: char| c == group || THOUSANDS_SEPARATORS.contains(&c);
    if decimals.contains([group, ' ', '\'']) {
        return ParsedNumber::Not;
    }

    // `is_single` means one comma or point that could also be the decimal mark, as in `1,234`.
    let is_grouped = !whole.contains(separates) || is_grouped(whole.split(separates), marks);
    let is_single = whole.matches(group).count() == 1 && !digits.contains(mark);
    match (is_grouped, is_single) {
        (true, false) => ParsedNumber::Is(value),
        (true, true) if marks.is_given => ParsedNumber::Is(value),
        (_, true) => ParsedNumber::Ambiguous,
        (false, false) => ParsedNumber::Not,
    }
}

/// Whether a cell stands for a missing number.
pub(super) fn is_missing(text: &str) -> bool {
    is_dashes(text) || MISSING_VALUE_MARKERS.iter().any(|marker| text.eq_ignore_ascii_case(marker))
}

/// Whether a cell has dashes and nothing else, apart from separators between them as in `--.-`.
pub(super) fn is_dashes(text: &str) -> bool {
    text.starts_with(DASHES)
        && text.ends_with(DASHES)
        && text.chars().all(|c| DASHES.contains(&c) || ".,: ".contains(c))
}

/// Normalises a number: removes separators of thousands, and uses a decimal point and an ASCII
/// minus.
pub(super) fn normalised(text: &str, marks: DecimalMark) -> String {
    let (mark, group) = marks.chars();
    let kept = text.chars().filter(|c| *c != group && !THOUSANDS_SEPARATORS.contains(c));
    kept.map(|c| match c {
        '\u{2212}' => '-',
        c if c == mark => '.',
        c => c,
    })
    .collect()
}

/// Whether the digit groups of a whole number are thousands, or lakhs and crores as in `12,34,567`.
fn is_grouped<'t>(
    mut groups: impl DoubleEndedIterator<Item = &'t str>,
    marks: DecimalMark,
) -> bool {
    let first = groups.next().unwrap_or_default();
    let last = groups.next_back().unwrap_or_default();
    let middle: Vec<usize> = groups.map(str::len).collect();
    let all = |length| middle.iter().all(|other| *other == length);
    (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && last.len() == 3
        && (all(3) || (!marks.comma && all(2)))
}

/// Parses a finite decimal number that has no separators apart from a decimal point.
fn parse_plain(text: &str) -> Option<f64> {
    let allowed = |byte: u8| matches!(byte, b'0'..=b'9' | b'.' | b'-' | b'+' | b'e' | b'E');
    let value: f64 = text.bytes().all(allowed).then(|| text.parse().ok())??;
    value.is_finite().then_some(value)
}

/// Whether a cell shows that the decimal mark is a comma: `20,5`, but not `1,234`.
pub(super) fn shows_comma(text: &str) -> bool {
    let Some((whole, decimals)) = text.trim_start_matches(SIGNS).split_once(',') else {
        return false;
    };
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let whole = whole.replace(|c| c == '.' || THOUSANDS_SEPARATORS.contains(&c), "");
    digits(&whole) && digits(decimals) && (decimals.len() != 3 || whole == "0" || whole.len() > 3)
}

/// Whether a text is a number with a currency, a percent sign, the parentheses of accountants or a
/// unit, such as `($1,250)` or `21.5 °C`.
pub(super) fn is_decorated(text: &str, marks: DecimalMark) -> bool {
    let is_decoration = |c: char| "$¢£¥%‰°()".contains(c) || ('\u{20a0}'..='\u{20c0}').contains(&c);
    let without_unit = strip_unit(text);
    let bare = without_unit
        .unwrap_or(text)
        .trim_matches(|c: char| is_decoration(c) || c.is_whitespace() || SIGNS.contains(&c));

    (without_unit.is_some() || text.contains(is_decoration))
        && matches!(number(bare, marks), ParsedNumber::Is(_) | ParsedNumber::Ambiguous)
}

/// Returns the text before a unit, which is a last word such as `kWh`, `m³/h` or `%H`. A unit
/// follows a space unless it begins with a symbol, because `3a` is more likely a name.
fn strip_unit(text: &str) -> Option<&str> {
    const MAX_UNIT_CHARS: usize = 8;
    let start = text.find(|c: char| c.is_alphabetic() || "°%".contains(c))?;
    let (before, unit) = text.split_at(start);
    let is_apart = before.ends_with(char::is_whitespace) || unit.starts_with(['°', '%']);
    let is_word = unit.chars().count() <= MAX_UNIT_CHARS && !unit.contains(char::is_whitespace);
    (is_apart && is_word).then_some(before)
}

/// Whether a number is a code such as `00042`, whose zeros a float would not keep.
pub(super) fn has_leading_zero(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a number is whole, and too long for a float to keep its digits.
pub(super) fn is_too_long(text: &str, value: f64, marks: DecimalMark) -> bool {
    value.abs() >= MAX_EXACT_FLOAT
        && whole(&normalised(text, marks)).is_some_and(|digits| {
            digits.trim_start_matches(['-', '+', '0']) != value.abs().to_string()
        })
}

/// The sign and the digits of a normalised number; none if it has an exponent or a fraction.
pub(super) fn whole(normalised: &str) -> Option<&str> {
    let (whole, decimals) = normalised.split_once('.').unwrap_or((normalised, ""));
    (!whole.contains(['e', 'E']) && decimals.bytes().all(|byte| byte == b'0')).then_some(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_float_that_was_printed_reads_back_equal(bits: u64, usual in 0.0..100.0) {
            for value in [f64::from_bits(bits), usual].into_iter().filter(|value| value.is_finite()) {
                for text in [format!("{value}"), format!("{value:e}")] {
                    let commas = DecimalMark { comma: true, is_given: false };
                    assert_eq!(number(&text, DecimalMark::default()), ParsedNumber::Is(value));
                    assert_eq!(number(&text.replace('.', ","), commas), ParsedNumber::Is(value));
                }
            }
        }
    }

    #[test]
    fn numbers_are_read_in_one_way_only() {
        use ParsedNumber::{Ambiguous, Is, Missing, Not};
        for (text, point, comma) in [
            ("20.5", Is(20.5), Ambiguous),
            ("-7", Is(-7.0), Is(-7.0)),
            ("1.5e3", Is(1500.0), Ambiguous),
            ("20,5", Ambiguous, Is(20.5)),
            ("1,234", Ambiguous, Is(1.234)),
            ("1,234.5", Is(1234.5), Not),
            ("1,234,567", Is(1_234_567.0), Not),
            ("1.234,5", Not, Is(1234.5)),
            ("1\u{a0}234,5", Ambiguous, Is(1234.5)),
            ("\u{2212}3", Is(-3.0), Is(-3.0)),
            ("12,34,5", Not, Not),
            ("1,234,", Not, Not),
            ("NaN", Missing, Missing),
            ("N/A", Missing, Missing),
            ("---", Missing, Missing),
            ("\u{2014}", Missing, Missing),
            ("--.-", Missing, Missing),
            ("--,-", Missing, Missing),
            ("--:--", Missing, Missing),
            ("- -", Missing, Missing),
            ("...", Not, Not),
            ("--5", Not, Not),
            ("inf", Not, Not),
            ("12 C", Not, Not),
            ("about 5", Not, Not),
            ("1e999", Not, Not),
        ] {
            let read = |comma| number(text, DecimalMark { comma, is_given: false });
            assert_eq!((read(false), read(true)), (point, comma), "{text}");
        }
    }

    #[test]
    fn a_given_decimal_mark_makes_the_other_one_a_separator_of_thousands() {
        use ParsedNumber::{Ambiguous, Is, Not};
        for (text, point, comma) in [
            ("1,250", Is(1250.0), Is(1.25)),
            ("-1.250", Is(-1.25), Is(-1250.0)),
            ("0,125", Ambiguous, Is(0.125)),
            ("20,5", Ambiguous, Is(20.5)),
            ("1234,567", Ambiguous, Is(1234.567)),
            ("12,34,567", Is(1_234_567.0), Not),
            ("1'250", Is(1250.0), Is(1250.0)),
            ("1 250 000", Is(1_250_000.0), Is(1_250_000.0)),
            ("030 123 456", Not, Not),
            ("5'11", Not, Not),
        ] {
            let read = |comma| number(text, DecimalMark { comma, is_given: true });
            assert_eq!((read(false), read(true)), (point, comma), "{text}");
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
            ("+9007199254740993", true),
            ("-9,007,199,254,740,993.0", true),
            ("9007199254740992", false),
            ("1.2345678901234567e30", false),
            ("0", false),
            ("42", false),
            ("4.20", false),
        ] {
            let marks = DecimalMark::default();
            let ParsedNumber::Is(value) = number(text, marks) else { panic!("{text}") };
            assert_eq!(has_leading_zero(text) || is_too_long(text, value, marks), loses, "{text}");
        }
    }
}
