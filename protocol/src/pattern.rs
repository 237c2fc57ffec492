//! Compiles the regular expressions of conditions on tags, with limits on their size.
//!
//! Invariant: clients and nodes both compile patterns here, so a pattern that compiles for a client
//! compiles on every node of this version. Matching takes time in proportion to the value. A
//! pattern that is long, or large once its repetitions are expanded, is refused.

use regex::bytes::{Regex, RegexBuilder};

use crate::message::MAX_PATTERN_BYTES;

/// The maximum size of a compiled pattern, in bytes. The worst-case time to match one byte of a tag
/// value grows with it, and is about 10 µs at this size.
const MAX_COMPILED_BYTES: usize = 256 << 10;
/// The maximum size in bytes of the cache that a pattern fills while it matches. The library's
/// default of 2 MiB would let the patterns of one condition take 512 MiB.
const MAX_CACHE_BYTES: usize = 256 << 10;
/// How deep groups may nest.
const MAX_NESTING: u32 = 64;

/// A pattern that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PatternError {
    /// The pattern is longer than [`MAX_PATTERN_BYTES`].
    #[error("a pattern of {bytes} bytes is too long: at most {MAX_PATTERN_BYTES}")]
    TooLong {
        /// Its length.
        bytes: usize,
    },
    /// The compiled pattern would be too large, as that of `(a{100}){100}` is.
    #[error("{pattern:?} is too large once its repetitions are expanded")]
    TooLarge {
        /// The pattern.
        pattern: String,
    },
    /// The pattern is not a valid regular expression.
    #[error("{pattern:?} is no regular expression: {reason}")]
    Syntax {
        /// The pattern.
        pattern: String,
        /// A one-line description of the syntax error.
        reason: String,
    },
}

/// Compiles a pattern, which matches anywhere in a value.
///
/// # Errors
/// As [`PatternError`] says.
pub fn compile(pattern: &str) -> Result<Regex, PatternError> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(PatternError::TooLong { bytes: pattern.len() });
    }
    let mut builder = RegexBuilder::new(pattern);
    builder.size_limit(MAX_COMPILED_BYTES).dfa_size_limit(MAX_CACHE_BYTES).nest_limit(MAX_NESTING);
    builder.build().map_err(|error| {
        let pattern = pattern.to_owned();
        match error {
            regex::Error::CompiledTooBig(_) => PatternError::TooLarge { pattern },
            other => {
                // The library's message shows the pattern with a marker below it. Only its last
                // line gives the reason.
                let text = other.to_string();
                let reason = text.lines().last().unwrap_or_default();
                let reason = reason.trim_start_matches("error: ").to_owned();
                PatternError::Syntax { pattern, reason }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn useful_patterns_compile_and_absurd_ones_do_not() {
        let hosts: Vec<String> = (0..300).map(|n| format!("host-{n:04}")).collect();
        for good in ["^web[0-9]+$", r"^\w+-\d{1,4}\.example\.com$", "(?i)eu|us", &hosts.join("|")] {
            assert!(compile(good).is_ok(), "{good}");
        }
        let long = "a".repeat(MAX_PATTERN_BYTES + 1);
        assert_eq!(compile(&long).unwrap_err(), PatternError::TooLong { bytes: long.len() });
        for large in ["(a{100}){100}", r"\w{200}", "((((a{9}){9}){9}){9}){9}"] {
            assert!(matches!(compile(large), Err(PatternError::TooLarge { .. })), "{large}");
        }
        let deep = format!("{}a{}", "(".repeat(200), ")".repeat(200));
        assert!(matches!(compile(&deep), Err(PatternError::Syntax { .. })));
        let Err(PatternError::Syntax { reason, .. }) = compile("(") else { panic!() };
        assert_eq!(reason, "unclosed group");
    }
}
