//! A fast path for regular expressions that only list alternative strings, such as `^(a|b\.c)$`,
//! `^a$|^b$`, `^(a|b):9100$` and `(a|b).*`. They are matched by binary search in a sorted list of
//! the strings.
//!
//! Dashboards expand their template variables to such expressions, with thousands of values. A
//! sorted list takes little more memory than the expression's text, whereas a compiled automaton
//! takes a hundred times as much.
//!
//! Invariant: a list matches the same strings as its expression does in Go, the language of
//! InfluxDB.

use std::ops::Range;

use bytes::Bytes;

/// The maximum nesting depth of parentheses in an expression that is treated as a list.
const MAX_DEPTH: usize = 8;
/// The characters that need an escape to stand for themselves.
pub(super) const SPECIAL: &[u8] = br"\^$.|?*+()[]{}";

/// A regular expression that only lists alternative strings, such as `^(a|b)$`. It is stored as a
/// sorted list of those strings, which are called its values.
pub(crate) struct LiteralList {
    /// The bytes of all values. Each range in `values` is valid UTF-8.
    bytes: Bytes,
    /// The range of each value in `bytes`. The values are sorted, and have no duplicates.
    values: Vec<Range<u32>>,
    gap_before: AllowedGap,
    gap_after: AllowedGap,
}

/// The characters that a matching string may have before or after the listed value. For example,
/// `^a$` allows nothing after the `a`, and `^a` allows anything.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum AllowedGap {
    #[default]
    Nothing,
    /// Anything but a line break.
    Line,
    Anything,
}

impl LiteralList {
    /// An upper bound on the memory that [`Self::read`] needs for `pattern`, in bytes.
    pub(super) fn most_bytes(pattern: &str) -> usize {
        2 * max_expansion_bytes(pattern) + values(pattern) * size_of::<Range<u32>>()
    }

    /// Parses a regular expression. Returns `None` if it is more than a list of alternative
    /// strings.
    pub(super) fn read(pattern: &str) -> Option<Self> {
        let max_expansion_bytes = u32::try_from(max_expansion_bytes(pattern)).ok()? as usize;
        let bytes = Vec::with_capacity(pattern.len());
        let values = Vec::with_capacity(values(pattern));
        let mut reader =
            LiteralListParser { rest: pattern.as_bytes(), bytes, values, max_expansion_bytes };
        let (start, end) = reader.alternatives(AllowedGap::Line, 0)?;
        let gap =
            |edge: AlternativeEdge| if edge.is_anchored { edge.gap } else { AllowedGap::Anything };
        reader.rest.is_empty().then(|| Self::new(reader.bytes, reader.values, gap(start), gap(end)))
    }

    /// The list that matches exactly these texts.
    pub(super) fn of<'t>(texts: impl Iterator<Item = &'t str>) -> Self {
        let mut bytes = Vec::new();
        let mut values = Vec::new();
        for text in texts {
            values.push(bytes.len() as u32..(bytes.len() + text.len()) as u32);
            bytes.extend_from_slice(text.as_bytes());
        }
        Self::new(bytes, values, AllowedGap::Nothing, AllowedGap::Nothing)
    }

    fn new(
        bytes: Vec<u8>,
        mut values: Vec<Range<u32>>,
        gap_before: AllowedGap,
        gap_after: AllowedGap,
    ) -> Self {
        values.sort_unstable_by_key(|value| &bytes[usize_range(value)]);
        values.dedup_by_key(|value| &bytes[usize_range(value)]);
        values.shrink_to_fit();
        Self { bytes: bytes.into_boxed_slice().into(), values, gap_before, gap_after }
    }

    /// Whether a text matches only if it equals a value.
    pub(super) fn is_exact(&self) -> bool {
        (self.gap_before, self.gap_after) == (AllowedGap::Nothing, AllowedGap::Nothing)
    }

    pub(crate) const fn len(&self) -> usize {
        self.values.len()
    }

    /// An upper bound on the total length of all values, in bytes.
    pub(crate) const fn text_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.values[..])
    }

    /// The values, in ascending order.
    pub(crate) fn values(&self) -> impl Iterator<Item = Bytes> {
        self.values.iter().map(|value| self.bytes.slice(usize_range(value)))
    }

    pub(crate) fn texts(&self) -> impl Iterator<Item = &str> {
        self.values.iter().filter_map(|value| str::from_utf8(&self.bytes[usize_range(value)]).ok())
    }

    pub(super) fn finds(&self, text: &[u8]) -> bool {
        if self.is_exact() {
            return self
                .values
                .binary_search_by_key(&text, |span| &self.bytes[usize_range(span)])
                .is_ok();
        }
        let is_break = |byte: &u8| *byte == b'\n';
        let latest_start = match self.gap_before {
            AllowedGap::Nothing => 0,
            AllowedGap::Line => text.iter().position(is_break).unwrap_or(text.len()),
            AllowedGap::Anything => text.len(),
        };
        let earliest_end = match self.gap_after {
            AllowedGap::Nothing => text.len(),
            AllowedGap::Line => text.iter().rposition(is_break).map_or(0, |at| at + 1),
            AllowedGap::Anything => 0,
        };
        (0..=latest_start)
            .any(|at| self.has_prefix_of(&text[at..], earliest_end.saturating_sub(at)))
    }

    /// Whether `text` begins with one of the list's values that is at least `least` bytes long.
    fn has_prefix_of(&self, mut text: &[u8], least: usize) -> bool {
        // Find the greatest value that sorts at or before `text`. If it is a prefix of `text`, it
        // is the longest such value. Otherwise any value that is a prefix lies within the bytes
        // that the two have in common, so shorten `text` to those and repeat.
        loop {
            let above = self.values.partition_point(|span| &self.bytes[usize_range(span)] <= text);
            let Some(value) = self.values[..above].last() else { return false };
            let shared =
                self.bytes[usize_range(value)].iter().zip(text).take_while(|(a, b)| a == b).count();
            if shared < least || shared == value.len() {
                return shared >= least;
            }
            text = &text[..shared];
        }
    }
}

const fn usize_range(range: &Range<u32>) -> Range<usize> {
    range.start as usize..range.end as usize
}

/// The maximum number of bytes for all values of `pattern`. They can be longer than the pattern,
/// because `x(a|b)` expands to `xa` and `xb`.
const fn max_expansion_bytes(pattern: &str) -> usize {
    3 * pattern.len() + 1_024
}

/// An upper bound on the number of alternatives in `pattern`.
fn values(pattern: &str) -> usize {
    pattern.bytes().filter(|byte| *byte == b'|').count() + 1
}

/// Describes the start or the end of one alternative in a regular expression: whether it has an
/// anchor (`^` or `$`), and whether it has `.*`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct AlternativeEdge {
    is_anchored: bool,
    gap: AllowedGap,
}

impl AlternativeEdge {
    /// Combines this edge, which is outside a pair of parentheses, with the edge `inner` inside
    /// them. `text` is the literal text between the two, such as the `x` in `^x(a|b)`. Returns
    /// `None` if one edge cannot express the combination.
    fn around(self, text: &Range<u32>, inner: Self) -> Option<Self> {
        let touches = text.is_empty() && self.gap == AllowedGap::Nothing;
        let is_anchored = self.is_anchored || inner.is_anchored;
        (touches || inner == Self::default())
            .then_some(Self { is_anchored, gap: self.gap.max(inner.gap) })
    }
}

/// A recursive descent parser that collects the values of a list from its expression.
struct LiteralListParser<'a> {
    rest: &'a [u8],
    bytes: Vec<u8>,
    values: Vec<Range<u32>>,
    /// The maximum length of `bytes`.
    max_expansion_bytes: usize,
}

impl LiteralListParser<'_> {
    /// Parses alternatives that are separated by `|`. They must all have the same anchors and `.*`
    /// at their start and end, which are returned. `dots` says what `.*` matches at this point of
    /// the expression.
    fn alternatives(
        &mut self,
        dots: AllowedGap,
        depth: usize,
    ) -> Option<(AlternativeEdge, AlternativeEdge)> {
        let edges = self.alternative(dots, depth)?;
        while self.accept("|") {
            self.alternative(dots, depth).filter(|other| *other == edges)?;
        }
        Some(edges)
    }

    /// Parses one alternative, such as `^x(a|b)y$`, and returns its start and its end.
    fn alternative(
        &mut self,
        dots: AllowedGap,
        depth: usize,
    ) -> Option<(AlternativeEdge, AlternativeEdge)> {
        let start = AlternativeEdge { is_anchored: self.accept("^"), gap: self.gap(dots) };
        let first = self.values.len();
        let prefix = self.text()?;

        let inner = if depth < MAX_DEPTH && self.accept("(") {
            let dots = if self.accept("?s:") {
                AllowedGap::Anything
            } else {
                _ = self.accept("?:");
                dots
            };
            self.alternatives(dots, depth + 1).filter(|_| self.accept(")"))?
        } else {
            self.values.push(prefix.clone());
            return Some((start, self.end(dots)));
        };

        let suffix = self.text()?;
        let end = self.end(dots);
        // Expand `x(a|b)y` to `xay` and `xby`.
        if !prefix.is_empty() || !suffix.is_empty() {
            for value in &mut self.values[first..] {
                let from = self.bytes.len();
                let to = from + prefix.len() + value.len() + suffix.len();
                if to + self.rest.len() > self.max_expansion_bytes {
                    return None;
                }
                [&prefix, &*value, &suffix]
                    .map(usize_range)
                    .into_iter()
                    .for_each(|part| self.bytes.extend_from_within(part));
                *value = from as u32..to as u32;
            }
        }

        Some((start.around(&prefix, inner.0)?, end.around(&suffix, inner.1)?))
    }

    fn end(&mut self, dots: AllowedGap) -> AlternativeEdge {
        AlternativeEdge { gap: self.gap(dots), is_anchored: self.accept("$") }
    }

    fn gap(&mut self, dots: AllowedGap) -> AllowedGap {
        if self.accept(".*") { dots } else { AllowedGap::Nothing }
    }

    /// Parses a run of literal characters, appends them to `bytes` without their escapes, and
    /// returns their range.
    fn text(&mut self) -> Option<Range<u32>> {
        let from = self.bytes.len();
        loop {
            let (byte, rest) = match self.rest {
                [b'\\', b'n', rest @ ..] => (b'\n', rest),
                [b'\\', byte, rest @ ..] if byte.is_ascii_punctuation() || *byte == b' ' => {
                    (*byte, rest)
                }
                [b'\\', ..] => return None,
                [byte, rest @ ..] if !SPECIAL.contains(byte) => (*byte, rest),
                _ => return Some(from as u32..self.bytes.len() as u32),
            };
            self.bytes.push(byte);
            self.rest = rest;
        }
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix.as_bytes());
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{
        prelude::*,
        sample::select,
        test_runner::{Config, RngSeed},
    };

    use super::*;
    use crate::Pattern;

    #[test]
    fn the_variables_of_dashboards_are_lists() {
        for pattern in
            [r"^(a|b\.c)$", r"^(?:b\.c|a|a)$", r"^a$|^b\.c$", r"(^a$|^(b\.c)$)", r"^(?s:(a|b\.c))$"]
        {
            let list = LiteralList::read(pattern).unwrap();
            assert!(list.is_exact() && list.texts().eq(["a", "b.c"]), "{pattern}");
        }
        assert!(LiteralList::read("^x(a|b):1$").unwrap().texts().eq(["xa:1", "xb:1"]));
        for pattern in ["a|b", "(a|b).*", "^(?s:a.*|b.*)$", "^.*(a|b)$"] {
            assert!(!LiteralList::read(pattern).unwrap().is_exact(), "{pattern}");
        }
        let repeated = format!("^{}({})$", "x".repeat(1_000), ["a"; 1_000].join("|"));
        for pattern in
            ["^a|b$", "^(a|b)+$", "^(a.b)$", "^(?i:a)$", r"^\d$", "^(a$", "^a)$", &repeated]
        {
            assert!(LiteralList::read(pattern).is_none(), "{pattern}");
        }
    }

    fn pattern() -> impl Strategy<Value = String> {
        let word = || select(vec!["", "", "a", "b", "ab", "aab", r"\n", r"\."]);
        let ends =
            || (select(vec!["", "", "^", ".*", "^.*"]), select(vec!["", "", "$", ".*", ".*$"]));
        let inner =
            (ends(), prop::collection::vec(word(), 1..5)).prop_map(|((start, end), words)| {
                words.iter().map(|word| format!("{start}{word}{end}")).collect::<Vec<_>>().join("|")
            });
        (ends(), word(), select(vec!["", "?:", "?s:"]), inner, word()).prop_map(
            |((start, end), prefix, flags, inner, suffix)| {
                format!("{start}{prefix}({flags}{inner}){suffix}{end}")
            },
        )
    }

    proptest! {
        #![proptest_config(Config { cases: 600, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn a_list_matches_what_its_expression_matches(
            pattern in pattern(),
            texts in prop::collection::vec("[ab.\n]{0,5}", 30),
        ) {
            if let Some(list) = LiteralList::read(&pattern) {
                let regex = regex::Regex::new(&Pattern::translate(&pattern).unwrap()).unwrap();
                for text in texts {
                    prop_assert_eq!(list.finds(text.as_bytes()), regex.is_match(&text), "{} {:?}", pattern, text);
                }
            }
        }
    }
}
