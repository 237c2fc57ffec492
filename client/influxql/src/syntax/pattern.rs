//! Regular expressions, which queries write in the syntax of Go.
//!
//! `list` turns an expression that only lists literal texts into a set. `go_syntax` translates any
//! other expression, and `automaton` compiles it.
//!
//! Invariant: all expressions of a query share one memory budget, because a few bytes of text can
//! compile to megabytes.

mod automaton;
mod go_syntax;
mod list;
mod prefix;

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use quorate_protocol::{message::MAX_PATTERN_BYTES, pattern};
use regex::{Regex, RegexBuilder};

use self::{automaton::RegexAutomaton, list::LiteralList};
use super::meter::{MOST_WORK, ParseCostMeter, ParseStopCause};
use crate::{error::Error, limits::Held};

/// The bytes that the compiled expressions of one query may take.
const MAX_COMPILED_BYTES: usize = 64 << 20;
/// Nodes accept every list pattern of at most this length.
const SAFE_LIST_BYTES: usize = 2 << 10;
/// Nodes accept every expression that is shorter than this and has fewer than `SAFE_STATES` NFA
/// states, so it needs no trial compilation.
const SAFE_BYTES: usize = 160;
const SAFE_STATES: usize = 500;
/// An upper bound on the memory needed to compile an expression in the way that nodes do.
const NODE_BYTES: usize = 2 << 20;

/// A compiled regular expression. It is not anchored, and cheap to clone.
#[derive(Clone)]
pub struct Pattern(Arc<CompiledPattern>);

struct CompiledPattern {
    text: String,
    test: PatternMatcher,
    /// The expression translated for the nodes, if they accept it.
    for_nodes: Option<String>,
    regex: OnceLock<Regex>,
}

enum PatternMatcher {
    List(LiteralList),
    Automaton(Box<RegexAutomaton>),
}

/// Why an expression cannot be used.
enum PatternFault {
    Invalid(String),
    TooLarge,
}

impl Pattern {
    /// Compiles an expression in the syntax of Go, which InfluxQL and Prometheus share.
    ///
    /// # Errors
    /// A sentence that says why the expression is invalid or too large.
    pub fn new(text: &str) -> Result<Self, String> {
        Self::within(text, &mut ParseCostMeter::default())
    }

    /// Like [`Self::new`], and charges the memory to `held` before it is allocated. A long text can
    /// take a second.
    ///
    /// # Errors
    /// [`Error::Statement`] if the expression is invalid or too large, and [`Error::Limit`] if
    /// memory is short.
    pub fn counted(text: &str, held: &mut Held) -> Result<Self, Error> {
        let before = held.bytes();
        let mut meter = ParseCostMeter::new(held, before, MOST_WORK);
        let pattern = match (Self::within(text, &mut meter), meter.into_stop()) {
            (_, Some(ParseStopCause::Memory(error))) => Err(error),
            (pattern, _) => pattern.map_err(Error::Statement),
        };
        held.set(before + pattern.as_ref().map_or(0, Self::bytes))?;
        pattern
    }

    /// Translates an expression from the syntax of Go into that of the `regex` crate, without
    /// compiling it.
    ///
    /// # Errors
    /// A sentence that says why the expression is invalid. Some faults are found only by compiling.
    pub fn translate(text: &str) -> Result<String, String> {
        go_syntax::translate(text).map(|translation| translation.text)
    }

    /// Compiles an expression within the limits of `meter`. After a success, only the memory of the
    /// compiled pattern stays charged.
    pub(super) fn within(text: &str, meter: &mut ParseCostMeter<'_>) -> Result<Self, String> {
        let before = meter.bytes();
        let charged = Self::compile(text, meter).and_then(|pattern| {
            meter.return_to(before);
            meter.patterns += pattern.bytes();
            let fits =
                meter.patterns <= MAX_COMPILED_BYTES && meter.take(pattern.bytes()).is_some();
            fits.then_some(pattern).ok_or(PatternFault::TooLarge)
        });
        charged.map_err(|fault| match fault {
            PatternFault::Invalid(why) => format!("error parsing regexp: {why}"),
            PatternFault::TooLarge => {
                "the regular expressions are too large once they are compiled; use fewer or \
                shorter ones, or lists of plain texts such as /^(a|b\\.c)$/"
                    .to_owned()
            }
        })
    }

    fn compile(text: &str, meter: &mut ParseCostMeter<'_>) -> Result<Self, PatternFault> {
        let before = meter.bytes();
        meter.take(text.len() + LiteralList::most_bytes(text)).ok_or(PatternFault::TooLarge)?;
        // Use a list only if it is exact or the pattern is too long for the nodes. Otherwise
        // compile the pattern, so that the nodes can test it with their index.
        let is_worth = |list: &LiteralList| list.is_exact() || text.len() > MAX_PATTERN_BYTES;
        if let Some(list) = LiteralList::read(text).filter(is_worth) {
            return Ok(Self::of_list(text.to_owned(), list));
        }
        meter.return_to(before);
        // A class such as `\W` becomes seven times as long, in a buffer that doubles as it grows.
        meter.take(16 * text.len()).ok_or(PatternFault::TooLarge)?;
        let go_syntax::TranslatedRegex { text: translated, wide_classes } =
            go_syntax::translate(text).map_err(PatternFault::Invalid)?;
        let automaton = RegexAutomaton::new(&translated, wide_classes, meter)?;
        let is_safe = translated.len() < SAFE_BYTES && automaton.states() < SAFE_STATES;
        let is_accepted = is_safe
            || (translated.len() <= MAX_PATTERN_BYTES && {
                meter.take(automaton.bytes() + NODE_BYTES).ok_or(PatternFault::TooLarge)?;
                pattern::compile(&translated).is_ok()
            });
        let test = PatternMatcher::Automaton(Box::new(automaton));
        Ok(Self::of(text.to_owned(), test, is_accepted.then_some(translated)))
    }

    /// The expression that matches exactly these texts.
    pub(crate) fn of_values<'t>(values: impl Iterator<Item = &'t str>) -> Self {
        let list = LiteralList::of(values);
        let mut text = "^(".to_owned();
        for (at, value) in list.texts().enumerate() {
            text.push_str(if at == 0 { "" } else { "|" });
            text.push_str(&regex::escape(value).replace('\n', r"\n"));
        }
        text.push_str(")$");
        text.shrink_to_fit();
        Self::of_list(text, list)
    }

    fn of_list(text: String, list: LiteralList) -> Self {
        let for_nodes = (text.len() <= SAFE_LIST_BYTES).then(|| Self::translate(&text).ok());
        Self::of(text, PatternMatcher::List(list), for_nodes.flatten())
    }

    fn of(text: String, test: PatternMatcher, for_nodes: Option<String>) -> Self {
        Self(Arc::new(CompiledPattern { text, test, for_nodes, regex: OnceLock::new() }))
    }

    /// The expression as the query wrote it, without its slashes.
    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// The expression as one of the `regex` crate, whose syntax nodes read. The first call compiles
    /// it again, and no budget counts that memory.
    #[expect(clippy::expect_used, reason = "the same parser has accepted the expression")]
    pub fn regex(&self) -> &Regex {
        self.0.regex.get_or_init(|| {
            let translated = Self::translate(self.text()).unwrap_or_default();
            RegexBuilder::new(&translated)
                .size_limit(usize::MAX)
                .build()
                .expect("a valid expression")
        })
    }

    /// The expression in the syntax that nodes read, unless it is too large for them.
    pub fn for_nodes(&self) -> Option<&str> {
        self.0.for_nodes.as_deref()
    }

    /// All texts that the expression matches, in ascending order, if it lists them as `^(a|b)$`
    /// does.
    pub fn values(&self) -> Option<impl Iterator<Item = Bytes>> {
        self.list().map(LiteralList::values)
    }

    pub(crate) fn list(&self) -> Option<&LiteralList> {
        match &self.0.test {
            PatternMatcher::List(list) if list.is_exact() => Some(list),
            _ => None,
        }
    }

    /// Whether the expression matches any part of a text.
    pub fn is_match(&self, text: &str) -> bool {
        self.finds(text.as_bytes())
    }

    /// Like [`Self::is_match`], for a stored name or value, which may not be valid UTF-8.
    pub fn finds(&self, text: &[u8]) -> bool {
        self.search(text).0
    }

    /// Like [`Self::finds`], and also returns roughly how many steps that took.
    pub(crate) fn search(&self, text: &[u8]) -> (bool, usize) {
        match &self.0.test {
            PatternMatcher::List(list) => (list.finds(text), text.len()),
            PatternMatcher::Automaton(automaton) => automaton.search(text),
        }
    }

    /// Whether the expression may match some text that has only digits.
    pub(crate) fn may_match_digits(&self) -> bool {
        match &self.0.test {
            PatternMatcher::List(list) => {
                list.texts().any(|text| text.bytes().all(|byte| byte.is_ascii_digit()))
            }
            PatternMatcher::Automaton(automaton) => automaton.may_match_digits(),
        }
    }

    /// The most steps that a search takes for each byte of a text.
    pub(crate) fn steps_per_byte(&self) -> usize {
        match &self.0.test {
            PatternMatcher::List(list) if list.is_exact() => 1,
            PatternMatcher::List(list) => list.text_bytes(),
            PatternMatcher::Automaton(automaton) => automaton.states(),
        }
    }

    /// The most memory that the expression takes.
    pub(super) fn bytes(&self) -> usize {
        let test = match &self.0.test {
            PatternMatcher::List(list) => list.memory_bytes(),
            PatternMatcher::Automaton(automaton) => automaton.bytes(),
        };
        2 * size_of::<CompiledPattern>()
            + self.text().len()
            + 2 * self.for_nodes().map_or(0, str::len)
            + test
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pattern").field(&self.text()).finish()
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
    use crate::syntax::parser::StatementParser;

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
        let compiled_bytes = |text: &str| {
            let mut meter = ParseCostMeter::default();
            StatementParser::new(text, &crate::Bound::default(), &mut meter).query().unwrap();
            meter.patterns
        };
        let one = Pattern::new("a").unwrap().bytes();
        assert_eq!(compiled_bytes("SELECT /a/ FROM /b/"), 2 * one);
        let many = format!("SELECT {} FROM m", ["/a/"; 2_000].join(", "));
        assert!(compiled_bytes(&many) < 16 << 20);
        for text in ["((a{100}){100}){100}".to_owned(), r"\pL".repeat(1_000)] {
            let mut held = crate::Governor::new(crate::Limits::default()).budget().hold();
            let error = Pattern::within(&text, &mut ParseCostMeter::new(&mut held, 0, 1 << 20))
                .unwrap_err();
            assert!(error.contains("use fewer or shorter ones"), "{error}");
        }
    }

    #[test]
    fn a_dashboard_may_select_thousands_of_hosts() {
        let hosts: Vec<String> = (0..10_000).map(|n| format!(r"web-{n}\.example\.org")).collect();
        for (form, matched) in [("^(*)$", ""), ("*", ".net"), ("^(?s:(*).*)$", "\n")] {
            let pattern = Pattern::new(&form.replacen('*', &hosts.join("|"), 1)).unwrap();
            assert!(pattern.is_match(&format!("web-9999.example.org{matched}")), "{form}");
            assert!(!pattern.is_match("web-9999") && pattern.for_nodes().is_none(), "{form}");
            assert!(pattern.bytes() < 3 * pattern.text().len(), "{form}");
        }
        let pattern = Pattern::new(&format!(r"^({}):\d+$", hosts[..1_000].join("|"))).unwrap();
        assert!(
            pattern.is_match("web-999.example.org:80") && !pattern.is_match("web-9.example.org")
        );
    }

    #[test]
    fn an_expression_that_overflows_its_cache_still_matches() {
        let pattern = Pattern::new("a[ab]{14}c").unwrap();
        let noise = (0..2_000).map(|n: u32| format!("{n:b}").replace('0', "a").replace('1', "b"));
        let noise: String = noise.collect();
        assert!(
            !pattern.is_match(&noise) && pattern.is_match(&format!("{noise}{}c", "a".repeat(15)))
        );
        assert!(pattern.regex().is_match("aaaaaaaaaaaaaaac"));
    }

    proptest! {
        #[test]
        fn a_text_with_escaped_punctuation_matches_itself(text in "[ -~ä]{0,12}") {
            let escape = |character: char| if character.is_ascii_punctuation() { format!("\\{character}") } else { character.into() };
            let escaped: String = text.chars().map(escape).collect();
            let whole = format!("^{escaped}$");
            let class = format!("^[a{escaped}]*$");
            prop_assert!(Pattern::new(&whole).unwrap().is_match(&text));
            prop_assert!(Pattern::new(&class).unwrap().is_match(&text));
        }
    }
}
