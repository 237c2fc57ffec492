//! Compiles a regular expression within a known amount of memory.
//!
//! The `regex` crate does not report the size of a compiled expression, and keeps a cache for each
//! thread that has used it. This file therefore uses the engines underneath that crate directly: a
//! lazy DFA, with an NFA simulation as the fallback when the DFA gives up.
//!
//! Invariant: an automaton has one cache, and never uses more than [`RegexAutomaton::bytes`].

use std::{collections::HashSet, error::Error, sync::Mutex};

use quorate_memory::MutexExt;
use regex_automata::{
    Input,
    hybrid::dfa::{self, DFA},
    nfa::thompson::{
        self, NFA, State, WhichCaptures,
        pikevm::{self, PikeVM},
    },
    util::{look::Look, syntax},
};

use super::{PatternFault, list::SPECIAL};
use crate::syntax::meter::ParseCostMeter;

/// The memory that the regex library's syntax trees need for a plain character, for any other
/// character, and for a class that may hold much of Unicode.
const PER_CHARACTER: usize = 128;
const PER_OPERATOR: usize = 512;
const PER_WIDE_CLASS: usize = 64 << 10;
/// The work that is charged for a wide class. Case folding of such a class takes milliseconds.
const WIDE_CLASS_WORK: usize = 8 << 20;
/// Once the expressions of a query take this much memory, further ones get no DFA. Its cache is
/// most of the memory of a small expression.
const WITH_DFA_BYTES: usize = 4 << 20;
/// The maximum size of an NFA.
const MOST_NFA_BYTES: usize = 32 << 20;

pub(super) struct RegexAutomaton {
    dfa: Option<DFA>,
    simulation: PikeVM,
    caches: Mutex<(Option<dfa::Cache>, Option<pikevm::Cache>)>,
    /// The capacity of the DFA's cache.
    capacity: usize,
}

/// A place in a text of at least one digit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum DigitPlace {
    Start,
    AfterDigit,
    End,
}

impl RegexAutomaton {
    /// Compiles an expression in the syntax of the `regex` crate. The caller releases the memory
    /// that this charges to the meter.
    pub(super) fn new(
        text: &str,
        wide_classes: usize,
        meter: &mut ParseCostMeter<'_>,
    ) -> Result<Self, PatternFault> {
        meter.work(wide_classes.saturating_mul(WIDE_CLASS_WORK)).ok_or(PatternFault::TooLarge)?;

        // The size of the NFA is not known in advance. Charge a guess and build within it, and
        // triple the guess until the NFA fits.
        let trees = tree_bytes(text) + wide_classes * PER_WIDE_CLASS;
        let before = meter.bytes();
        let mut limit = (48 * text.len()).clamp(16 << 10, MOST_NFA_BYTES);
        let nfa = loop {
            // The builder's list of states doubles as it grows, and is then copied.
            meter.take(trees + 3 * limit).ok_or(PatternFault::TooLarge)?;
            let config = thompson::Config::new().utf8(false).which_captures(WhichCaptures::None);
            let mut compiler = NFA::compiler();
            compiler.syntax(syntax::Config::new().utf8(false));
            let built = compiler.configure(config.nfa_size_limit(Some(limit))).build(text);
            meter.return_to(before);
            match built {
                Ok(nfa) => break nfa,
                Err(error) if error.size_limit().is_none() => return Err(invalid(&error)),
                Err(_) if limit == MOST_NFA_BYTES => return Err(PatternFault::TooLarge),
                Err(_) => limit = MOST_NFA_BYTES.min(3 * limit),
            }
        };

        // The DFA's cache grows with the NFA. The DFA may give up after three clears of that cache.
        let size = nfa.memory_usage();
        let capacity = (16 << 10) + (16 * size).min((512 << 10) + size);
        let config = DFA::config().cache_capacity(capacity).minimum_cache_clear_count(Some(3));
        let dfa = (meter.patterns < WITH_DFA_BYTES)
            .then(|| DFA::builder().configure(config).build_from_nfa(nfa.clone()).ok())
            .flatten();
        let capacity = if dfa.is_some() { capacity } else { 0 };
        let simulation = PikeVM::new_from_nfa(nfa).map_err(|error| invalid(&error))?;
        Ok(Self { dfa, simulation, caches: Mutex::default(), capacity })
    }

    pub(super) fn states(&self) -> usize {
        self.simulation.get_nfa().states().len()
    }

    /// Whether some text of digits leads to a match, by a depth-first search of the NFA. Assertions
    /// other than those of the text's ends count as true.
    pub(super) fn may_match_digits(&self) -> bool {
        let nfa = self.simulation.get_nfa();
        let mut unvisited = vec![(nfa.start_unanchored(), DigitPlace::Start)];
        let mut visited = HashSet::new();

        while let Some((id, place)) = unvisited.pop() {
            if !visited.insert((id, place)) {
                continue;
            }

            let state = nfa.state(id);
            match state {
                State::Match { .. } => return true,
                State::Look { look: Look::Start, .. } if place != DigitPlace::Start => {}
                State::Look { look: Look::End, .. } if place == DigitPlace::Start => {}
                State::Look { look: Look::End, next } => unvisited.push((*next, DigitPlace::End)),
                State::Look { next, .. } | State::Capture { next, .. } => {
                    unvisited.push((*next, place))
                }
                State::Union { alternates } => {
                    unvisited.extend(alternates.iter().map(|next| (*next, place)))
                }
                State::BinaryUnion { alt1, alt2 } => {
                    unvisited.extend([(*alt1, place), (*alt2, place)])
                }
                _ if place == DigitPlace::End => {}
                _ => {
                    let targets = (b'0'..=b'9').filter_map(|digit| match state {
                        State::ByteRange { trans } => {
                            trans.matches_byte(digit).then_some(trans.next)
                        }
                        State::Sparse(transitions) => transitions.matches_byte(digit),
                        State::Dense(transitions) => transitions.matches_byte(digit),
                        _ => None,
                    });
                    unvisited.extend(targets.map(|next| (next, DigitPlace::AfterDigit)));
                }
            }
        }
        false
    }

    /// Returns the maximum memory of the automaton, with full caches. The tables of a cache double
    /// as they grow.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + 2 * (self.simulation.get_nfa().memory_usage() + self.capacity)
    }

    /// Returns whether the expression matches anywhere in a text, and roughly how many states the
    /// search has visited.
    pub(super) fn search(&self, text: &[u8]) -> (bool, usize) {
        let mut caches = self.caches.locked();
        let input = Input::new(text).earliest(true);
        let mut work = text.len();
        if let Some(dfa) = &self.dfa {
            let cache = caches.0.get_or_insert_with(|| dfa.create_cache());
            let clears = cache.clear_count();
            let found = dfa.try_search_fwd(cache, &input);
            work += (cache.clear_count() - clears) * self.capacity;
            match found {
                Ok(found) => return (found.is_some(), work),
                // The DFA gave up. Discard its cache, which counts how often it was cleared across
                // all texts, because the next text may be easy.
                Err(_) => caches.0 = None,
            }
        }
        let cache = caches.1.get_or_insert_with(|| self.simulation.create_cache());
        (self.simulation.is_match(cache, input), work + text.len().saturating_mul(self.states()))
    }
}

/// Estimates the memory of the syntax trees that the regex library builds for a text.
fn tree_bytes(text: &str) -> usize {
    // Where case is ignored, each letter becomes a class.
    let mut flags = text.split("(?").skip(1).filter_map(|rest| rest.split([':', ')']).next());
    if flags.any(|flags| flags.contains('i')) {
        return text.len() * PER_OPERATOR;
    }
    let mut bytes = text.bytes();
    let mut sum = 0;
    while let Some(byte) = bytes.next() {
        let is_escaped = byte == b'\\' && bytes.next().is_some();
        sum += if !is_escaped && SPECIAL.contains(&byte) { PER_OPERATOR } else { PER_CHARACTER };
    }
    sum
}

fn invalid(error: &thompson::BuildError) -> PatternFault {
    // The lines before the last one show the translation, which the user did not write.
    let message = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let why = message.lines().next_back().unwrap_or_default();
    PatternFault::Invalid(why.trim_start_matches("error: ").to_owned())
}
