//! Formats numbers and lists for use in sentences.
//!
//! Invariant: the text does not depend on the locale, because scripts parse it.

use std::borrow::Borrow;

/// A number with its digits in groups of three.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// A number followed by the singular or plural of a noun.
pub fn count(number: usize, one: &str, many: &str) -> String {
    format!("{} {}", grouped(number as u64), if number == 1 { one } else { many })
}

/// As [`count`], for a noun whose plural ends in "s".
pub fn counted(number: u64, noun: &str) -> String {
    quorate_protocol::text::counted(grouped(number), noun)
}

/// The first `limit` items with commas between them, and the number of the others.
pub fn first_few<S: Borrow<str>>(items: &[S], limit: usize) -> String {
    let listed = items[..items.len().min(limit)].join(", ");
    match items.len().saturating_sub(limit) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_and_nouns_agree() {
        assert_eq!(
            [0, 1, 1_001].map(|count| counted(count, "hint")),
            ["0 hints", "1 hint", "1,001 hints"]
        );
        assert_eq!(grouped(0), "0");
        assert_eq!(grouped(999), "999");
        assert_eq!(grouped(1_234_567), "1,234,567");
        assert_eq!(count(1, "point", "points"), "1 point");
        assert_eq!(count(1000, "point", "points"), "1,000 points");
    }
}
