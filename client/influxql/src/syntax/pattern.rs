//! Regular expressions, which queries write in the syntax of Go.
//!
//! Invariant: all expressions of a query share one budget, because a few bytes of text can compile to megabytes.

mod go;

use std::sync::Arc;

use regex::{Regex, RegexBuilder};

/// The bytes that the compiled expressions of one query may take.
const BUDGET: usize = 32 << 20;
/// The least that an expression is charged, so a query has at most 2,048.
const LEAST: usize = 16 << 10;
/// The charge for each byte of text. It is made before compiling, whose first steps have no limit of their own.
const PER_BYTE: usize = 64;
/// The charge for each class that may hold much of Unicode. Ignoring case in such a class takes milliseconds.
const PER_WIDE_CLASS: usize = 1 << 20;

/// A compiled regular expression. It is not anchored, and cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<(String, Regex)>);

/// What is left of the budget of a query.
pub(super) struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(BUDGET)
    }
}

impl Budget {
    pub(super) const fn spent(&self) -> usize {
        BUDGET - self.0
    }
}

impl Pattern {
    /// Compiles an expression in the syntax of Go, which InfluxQL and Prometheus share.
    ///
    /// # Errors
    /// A sentence that says why the expression is invalid or too large.
    pub fn new(text: &str) -> Result<Self, String> {
        Self::within(text, &mut Budget::default())
    }

    /// Translates an expression from the syntax of Go into that of the `regex` crate, without compiling it.
    ///
    /// # Errors
    /// A sentence that says why the expression is invalid. Some faults are found only by compiling.
    pub fn translate(text: &str) -> Result<String, String> {
        go::translate(text).map(|translation| translation.text)
    }

    /// The `regex` crate does not tell the size of an expression, so it is charged the first limit that it fits in.
    pub(super) fn within(text: &str, budget: &mut Budget) -> Result<Self, String> {
        let invalid = |why: &str| format!("error parsing regexp: {why}");
        let go::Translation { text: translated, wide_classes } =
            go::translate(text).map_err(|why| invalid(&why))?;
        let wide = wide_classes.saturating_mul(PER_WIDE_CLASS);
        let mut limit = text.len().saturating_mul(PER_BYTE).saturating_add(wide).max(LEAST);
        while limit <= budget.0 {
            match RegexBuilder::new(&translated).size_limit(limit).dfa_size_limit(4 * limit).build()
            {
                Ok(regex) => {
                    budget.0 -= limit;
                    return Ok(Self(Arc::new((text.to_owned(), regex))));
                }
                Err(regex::Error::CompiledTooBig(_)) => limit *= 4,
                // The lines before the last one show the translation, which the user did not write.
                Err(error) => {
                    let message = error.to_string();
                    let why = message.lines().next_back().unwrap_or_default();
                    return Err(invalid(why.trim_start_matches("error: ")));
                }
            }
        }
        Err(format!(
            "the regular expressions need more than {} MiB; use fewer or shorter ones",
            BUDGET >> 20
        ))
    }

    /// The expression as the query wrote it, without its slashes.
    pub fn text(&self) -> &str {
        &self.0.0
    }

    /// The compiled expression. Its `as_str()` is in the syntax of the `regex` crate, which nodes read.
    pub fn regex(&self) -> &Regex {
        &self.0.1
    }

    /// Whether the expression matches any part of a text.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex().is_match(text)
    }

    /// Like [`Self::is_match`], for a stored name or value, which may not be valid UTF-8.
    pub fn finds(&self, text: &[u8]) -> bool {
        self.is_match(&String::from_utf8_lossy(text))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn expressions_mean_what_they_mean_in_go() {
        // The expression, a text that it matches, and one that it does not.
        let cases = [
            (r"^(a|b)$", "b", "ab"),
            (r"(?i)CP", "cpu", "mem"),
            (r"^a{$", "a{", "a"),
            (r"^{a,b}$", "{a,b}", "a"),
            (r"^a{,2}$", "a{,2}", "aa"),
            (r"^a{2,3}$", "aaa", "a"),
            (r"^\Qa.b*\E+$", "a.b**", "axb"),
            (r"^\Q(a", "(a", "a"),
            (r"^\_\-\ \<\>\/$", "_- <>/", ""),
            (r"^\d$", "7", "٧"),
            (r"^\D$", "٧", "7"),
            (r"^\w$", "_", "ä"),
            (r"^\s$", "\t", "\u{a0}"),
            (r"a\b", "aä", "ab"),
            (r"a\B", "ab", "aä"),
            (r"^[\d-z]+$", "1-z", "y"),
            (r"^[^\W_]$", "a", "_"),
            (r"^[]a[]+$", "][a", "b"),
            (r"^[a&&b~~c]+$", "&~", "d"),
            (r"^[+--]$", ",", "a"),
            (r"^[a-]$", "-", "b"),
            (r"^[[:upper:]x]+$", "Ax", "a"),
            (r"^\101\x42\x{e4}\0$", "ABä\0", "AB"),
            (r"^\pL\p{Greek}\p{^Greek}$", "äβa", "äββ"),
            (r"^(?P<n>a)(?P<n>b)$", "ab", "a"),
            (r"^(?s:.)$", "\n", ""),
        ];
        for (text, matched, other) in cases {
            let pattern = Pattern::new(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert!(pattern.is_match(matched) && !pattern.is_match(other), "{text}");
        }
        assert!(Pattern::new("").unwrap().is_match("anything"));
    }

    #[test]
    fn what_go_refuses_is_refused_with_its_cause() {
        let cases = [
            ("(", "missing closing ): `(`"),
            ("a)", "unexpected ): `a)`"),
            ("x[a", "missing closing ]: `[a`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("(?x)a b", "invalid or unsupported Perl syntax: `(?x`"),
            (r"\1", r"invalid escape sequence: `\1`"),
            (r"\y", r"invalid escape sequence: `\y`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a\\", "trailing backslash at end of expression: ``"),
            ("+", "repetition operator missing expression"),
        ];
        for (text, why) in cases {
            assert_eq!(Pattern::new(text).unwrap_err(), format!("error parsing regexp: {why}"));
        }
    }

    #[test]
    fn expressions_share_a_budget() {
        let mut budget = Budget(3 * LEAST);
        let fitting = (0..5).filter(|_| Pattern::within("^a$", &mut budget).is_ok());
        assert_eq!(fitting.count(), 3);
        let measured = crate::parse_measured("SELECT /a/ FROM /b/", &crate::Bound::default());
        assert_eq!(measured.unwrap().1, 2 * LEAST);
        for text in ["((a{100}){100}){100}".to_owned(), r"\pL".repeat(1_000)] {
            let error = Pattern::within(&text, &mut Budget(1 << 20)).unwrap_err();
            assert!(error.contains("use fewer or shorter ones"), "{error}");
        }
    }

    #[test]
    fn a_dashboard_may_select_thousands_of_hosts() {
        let hosts: Vec<String> = (0..2_000).map(|n| format!(r"web-{n}\.example\.org")).collect();
        let pattern = Pattern::new(&format!("^({})$", hosts.join("|"))).unwrap();
        assert!(pattern.is_match("web-1999.example.org") && !pattern.is_match("web-1999"));
    }

    proptest! {
        #[test]
        fn a_text_with_escaped_punctuation_matches_itself(text in "[ -~ä]{0,12}") {
            let escape = |it: char| if it.is_ascii_punctuation() { format!("\\{it}") } else { it.into() };
            let escaped: String = text.chars().map(escape).collect();
            let (whole, class) = (format!("^{escaped}$"), format!("^[a{escaped}]*$"));
            prop_assert!(Pattern::new(&whole).unwrap().is_match(&text));
            prop_assert!(Pattern::new(&class).unwrap().is_match(&text));
        }
    }
}
