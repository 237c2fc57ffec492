//! Selects series by their tags. It evaluates a condition as unions, intersections and complements
//! of the tag index's posting lists, which are stored in *chunks* of series ids.
//!
//! Invariants: the result has every series with an id that meets the condition. It may have others,
//! so the reader must check their keys. One call visits a bounded number of chunks, and the search
//! can continue in another transaction. Series that are added meanwhile may or may not be selected.

use std::{collections::VecDeque, ops::Bound};

use heed::{MdbError, RoTxn};
use quorate_protocol::select::Matcher;

use super::{chunk, is_exact, set::IdSet, tag_prefix, take_name, value_prefix};
use crate::{
    format::{packed::AllEntries, series::SeriesId},
    lmdb::Table,
};

/// The number of chunks that one call visits. A costly pattern can take a millisecond for each.
const CHUNKS_PER_CALL: usize = 128;
/// The conditions of a conjunction take turns, and each visits this many chunks in its turn. So the
/// cheapest condition finishes first.
const CHUNKS_PER_TURN: usize = 16;
/// The number of conditions that take turns at once. Each of them holds a set of ids.
const MAX_CONCURRENT_CONDITIONS: usize = 8;

/// A selection in progress.
pub(crate) struct TagSearch {
    root: ConditionNode,
    /// The key prefix of the list of all series of the measurement.
    all_series_prefix: Vec<u8>,
}

impl TagSearch {
    /// Returns `None` if the index cannot help with the condition. The caller must then check all
    /// keys of the escaped `measurement`.
    pub(crate) fn new(measurement: &[u8], condition: &Matcher) -> Option<Self> {
        let all = value_prefix(&tag_prefix(measurement, b""), b"");
        Some(Self {
            root: ConditionNode::new(measurement, condition, true)?,
            all_series_prefix: all,
        })
    }

    /// Visits some more chunks. Returns the selected ids when it is done.
    pub(crate) fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
    ) -> heed::Result<Option<IdSet>> {
        let mut visits = CHUNKS_PER_CALL;
        while let Some(found) = self.root.advance(txn, index, &mut visits)? {
            if !found.is_complement {
                return Ok(Some(found.ids));
            }

            // The result is "all series except these", so intersect it with the whole measurement.
            let all = ConditionNode::Lists(PostingUnion::of(
                vec![self.all_series_prefix.clone()],
                None,
                false,
            ));
            self.root =
                ConditionNode::Group(BooleanGroup { found, ..BooleanGroup::new(true, vec![all]) });
        }
        Ok(None)
    }
}

/// A set of series, or all series except for a set.
#[derive(Default)]
struct SeriesSet {
    ids: IdSet,
    is_complement: bool,
}

impl SeriesSet {
    fn not(self) -> Self {
        Self { is_complement: !self.is_complement, ..self }
    }

    fn and(mut self, other: Self) -> Self {
        match (self.is_complement, other.is_complement) {
            (false, false) => self.ids.intersect(&other.ids),
            (false, true) => self.ids.subtract(&other.ids),
            (true, false) => return other.and(self),
            (true, true) => self.ids.unite(&other.ids),
        }
        self
    }

    fn or(self, other: Self) -> Self {
        self.not().and(other.not()).not()
    }
}

/// A condition, translated for the index, with the progress of its evaluation.
enum ConditionNode {
    Lists(PostingUnion),
    Group(BooleanGroup),
}

impl ConditionNode {
    /// Selects the series for which the condition may evaluate to `verdict`. Returns `None` if the
    /// index can exclude no series. Negations are pushed down to the tests of tags, so that a
    /// result with too many series is never inverted.
    fn new(measurement: &[u8], condition: &Matcher, verdict: bool) -> Option<Self> {
        let node = |operand| Self::new(measurement, operand, verdict);
        match (condition, verdict) {
            (Matcher::Not(inner), _) => Self::new(measurement, inner, !verdict),
            (Matcher::All(operands), true) | (Matcher::Any(operands), false) => {
                // A conjunction may ignore operands that the index cannot test. Lookups of exact
                // values come first, because they are the cheapest.
                let mut nodes: Vec<_> = operands.iter().filter_map(node).collect();
                nodes.sort_by_key(|node| {
                    !matches!(node, Self::Lists(PostingUnion { test: None, .. }))
                });
                (!nodes.is_empty()).then(|| Self::Group(BooleanGroup::new(true, nodes)))
            }

            // A disjunction can use the index only if all of its operands can.
            (Matcher::All(operands) | Matcher::Any(operands), _) => Some(Self::Group(
                BooleanGroup::new(false, operands.iter().map(node).collect::<Option<_>>()?),
            )),
            (Matcher::TagIn(tag, _) | Matcher::TagMatches(tag, _), _) => {
                PostingUnion::new(measurement, tag, condition, verdict).map(Self::Lists)
            }
            (
                Matcher::TagsEqual(..)
                | Matcher::Field(..)
                | Matcher::FieldMatches(..)
                | Matcher::MeasurementIn(_),
                _,
            ) => None,
        }
    }

    /// Returns the result, or `None` once all `visits` are spent.
    fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
        visits: &mut usize,
    ) -> heed::Result<Option<SeriesSet>> {
        match self {
            Self::Lists(lists) => lists.advance(txn, index, visits),
            Self::Group(group) => group.advance(txn, index, visits),
        }
    }
}

/// A conjunction or a disjunction.
struct BooleanGroup {
    /// Whether this is a conjunction.
    is_all: bool,
    /// The unfinished conditions, with the next one first.
    unfinished_conditions: VecDeque<ConditionNode>,
    /// The result of the finished conditions.
    found: SeriesSet,
    /// How many more chunks are worth a visit. Checking the key of a selected series costs about as
    /// much as a visit, so a conjunction that has found few series leaves its other conditions to
    /// that check.
    visit_budget: usize,
}

impl BooleanGroup {
    fn new(is_all: bool, nodes: Vec<ConditionNode>) -> Self {
        // A conjunction starts with all series, and a disjunction with none.
        let found = SeriesSet { ids: IdSet::default(), is_complement: is_all };
        Self { is_all, unfinished_conditions: nodes.into(), found, visit_budget: usize::MAX }
    }

    fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
        visits: &mut usize,
    ) -> heed::Result<Option<SeriesSet>> {
        while self.visit_budget > 0
            && let Some(mut node) = self.unfinished_conditions.pop_front()
        {
            let turn = if self.is_all { CHUNKS_PER_TURN.min(*visits) } else { *visits };
            let mut unspent = turn;
            let found = node.advance(txn, index, &mut unspent)?;
            *visits -= turn - unspent;
            self.visit_budget = self.visit_budget.saturating_sub(turn - unspent);
            match found {
                Some(found) => self.add(found),
                None if self.is_all => self.unfinished_conditions.insert(
                    self.unfinished_conditions.len().min(MAX_CONCURRENT_CONDITIONS - 1),
                    node,
                ),
                None => self.unfinished_conditions.push_front(node),
            }
            if *visits == 0 {
                return Ok(None);
            }
        }
        Ok(Some(std::mem::take(&mut self.found)))
    }

    fn add(&mut self, found: SeriesSet) {
        let known = std::mem::take(&mut self.found);
        self.found = if self.is_all { known.and(found) } else { known.or(found) };
        if self.is_all && !self.found.is_complement {
            self.visit_budget = self.found.ids.len();
        }
    }
}

/// The union of some posting lists of one tag.
struct PostingUnion {
    /// The key prefixes of the chunks that are left to visit, with the next one last.
    prefixes: Vec<Vec<u8>>,
    /// Set if all values of the tag are visited: the test, and the result that it must give for a
    /// value to join the union.
    test: Option<(Matcher, bool)>,
    /// The last key that was visited under the next prefix.
    last_visited_key: Option<Vec<u8>>,
    found: SeriesSet,
}

impl PostingUnion {
    /// Selects the series for which a test of `tag` evaluates to `verdict`.
    ///
    /// No posting list has the series that lack the tag. So this collects the lists of the values
    /// for which the test gives another result than for the empty value, and inverts that union if
    /// necessary. A union that is inverted must not have extra series, so it uses no truncated
    /// names.
    fn new(measurement: &[u8], tag: &[u8], test: &Matcher, verdict: bool) -> Option<Self> {
        // `without` is the result of the test for a series that lacks the tag.
        let without = passes(test, b"");
        let is_complement = without == verdict;
        if is_complement && !(is_exact(measurement) && is_exact(tag)) {
            return None;
        }
        let tag = tag_prefix(measurement, tag);
        Some(match test {
            Matcher::TagIn(_, values) if !without => {
                let values = values.iter().filter(|value| !is_complement || is_exact(value));
                Self::of(
                    values.map(|value| value_prefix(&tag, value)).collect(),
                    None,
                    is_complement,
                )
            }
            _ => Self::of(vec![tag], Some((test.clone(), !without)), is_complement),
        })
    }

    fn of(prefixes: Vec<Vec<u8>>, test: Option<(Matcher, bool)>, is_complement: bool) -> Self {
        Self {
            prefixes,
            test,
            last_visited_key: None,
            found: SeriesSet { ids: IdSet::default(), is_complement },
        }
    }

    fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
        visits: &mut usize,
    ) -> heed::Result<Option<SeriesSet>> {
        while let Some(prefix) = self.prefixes.last() {
            if *visits == 0 {
                return Ok(None);
            }

            let from = self.last_visited_key.take();
            let from = Bound::Excluded(&from.as_ref().unwrap_or(prefix)[..]);
            for entry in AllEntries::new(txn, index, from)? {
                let (key, value) = entry?;
                let Some(rest) = key.strip_prefix(&prefix[..]) else { break };
                let (form, first) = rest.split_last_chunk().ok_or(MdbError::Corrupted)?;

                if self.collects(form) {
                    let ids = chunk::decode(SeriesId::from_be_bytes(*first), &value);
                    let ids = ids.ok_or(MdbError::Corrupted)?;
                    for id in ids {
                        self.found.ids.insert(id);
                    }
                }

                *visits -= 1;
                if *visits == 0 {
                    self.last_visited_key = Some(key.to_vec());
                    return Ok(None);
                }
            }

            *visits -= 1;
            self.prefixes.pop();
        }

        Ok(Some(std::mem::take(&mut self.found)))
    }

    /// Whether the list of this encoded tag value belongs to the union.
    fn collects(&self, form: &[u8]) -> bool {
        let Some((test, verdict)) = &self.test else { return true };
        match take_name(form) {
            Some((Some(value), _)) => passes(test, &value) == *verdict,
            // A truncated value cannot be tested, so its series stay selected.
            _ => !self.found.is_complement,
        }
    }
}

/// Whether an unescaped value passes the test of a tag.
fn passes(test: &Matcher, value: &[u8]) -> bool {
    match test {
        Matcher::TagIn(_, values) => values.binary_search_by(|known| known[..].cmp(value)).is_ok(),
        Matcher::TagMatches(_, pattern) => pattern.is_match(value),
        _ => false,
    }
}
