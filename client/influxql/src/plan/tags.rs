//! Tests series keys in the engine, for tag conditions that are too large for a request to the
//! nodes.
//!
//! Invariant: a test accepts the same series as the nodes would accept with that condition.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    point::key::{tags_of, unescaped_tag},
    select::Matcher,
};

use super::{condition::pushed, scope::NameRole};
use crate::{
    SeriesFilter,
    ast::{Expr, Operator, Pattern},
    series_filter,
};

/// A tag key, and the values of which the tag must have one.
type RequiredTagValues = (Bytes, Arc<[Bytes]>);

/// A condition in which every name is a tag.
pub(super) struct SeriesKeyTest {
    test: TagPredicate,
    /// A list of values that the test requires of one tag, by which the index can find candidates.
    required_values: Option<RequiredTagValues>,
}

enum TagPredicate {
    All(Vec<Self>),
    Any(IndexedAlternatives),
    Matches {
        key: Bytes,
        pattern: Pattern,
        /// True for `=~`, and false for `!~`.
        wanted: bool,
    },
    /// A comparison, as nodes evaluate it.
    Plain(Matcher),
}

/// Alternatives such as `host = 'a' AND disk = 'x'`, indexed by one tag. A series is tested only
/// against the alternatives for its own host.
struct IndexedAlternatives {
    tests: Vec<TagPredicate>,
    key: Bytes,
    /// The values that the alternatives require for the key, in ascending order, each with the
    /// index of its alternative.
    demanded: Vec<(Bytes, usize)>,
    /// The alternatives that demand no value of the key.
    unindexed: Vec<usize>,
}

impl SeriesKeyTest {
    /// Returns `None` if the condition computes with tags.
    pub(super) fn new(expr: &Expr) -> Option<Self> {
        let test = TagPredicate::new(expr)?;
        Some(Self { required_values: test.among(), test })
    }

    /// Returns a filter for the series that pass all of these tests, or `None` if there are no
    /// tests. `headroom` is the number of bytes left in a request.
    pub(super) fn filter(tests: Vec<Arc<Self>>, headroom: usize) -> Option<SeriesFilter> {
        let required_values =
            shortest(tests.iter().filter_map(|test| test.required_values.clone()));
        // If the only test is a plain list, the nodes can apply it in several requests, as long as
        // those have enough space. The engine then need not test any key.
        let is_list =
            matches!(tests.first()?.test, TagPredicate::Matches { .. } | TagPredicate::Plain(_))
                && tests.len() == 1
                && headroom >= series_filter::REQUEST_BYTES;
        let filter = SeriesFilter::new(move |key| tests.iter().all(|part| part.test.holds(key)));
        let filter =
            required_values.into_iter().fold(filter, |all, (key, values)| all.among(key, values));
        Some(if is_list { filter.without_other_tests() } else { filter })
    }
}

fn shortest(lists: impl Iterator<Item = RequiredTagValues>) -> Option<RequiredTagValues> {
    lists.min_by_key(|(_, values)| values.len())
}

impl TagPredicate {
    fn new(expr: &Expr) -> Option<Self> {
        let each = |parts: &[Expr]| parts.iter().map(Self::new).collect::<Option<Vec<_>>>();
        if let Expr::Binary { op, left, right } = expr
            && let (Expr::Name { name, .. }, Expr::Regex(pattern)) = (&**left, &**right)
        {
            let key = name.clone().into();
            let wanted = *op == Operator::Matches;
            return Some(Self::Matches { key, pattern: pattern.clone(), wanted });
        }
        Some(match expr {
            Expr::And(parts) => Self::All(each(parts)?),
            Expr::Or(parts) => Self::Any(IndexedAlternatives::new(each(parts)?)),
            _ => Self::Plain(Matcher::new(&pushed(expr, &|_, _| Some(NameRole::Tag))?).ok()?),
        })
    }

    fn holds(&self, series: &[u8]) -> bool {
        match self {
            Self::All(tests) => tests.iter().all(|test| test.holds(series)),
            Self::Any(IndexedAlternatives { tests, key, demanded, unindexed }) => {
                let value = tag(series, key);
                let from = &demanded
                    [demanded.partition_point(|(demanded_value, _)| demanded_value[..] < *value)..];
                let own = from
                    .iter()
                    .take_while(|(demanded_value, _)| demanded_value[..] == *value)
                    .map(|(_, at)| at);
                own.chain(unindexed).any(|at| tests[*at].holds(series))
            }
            Self::Matches { key, pattern, wanted } => pattern.finds(&tag(series, key)) == *wanted,
            Self::Plain(matcher) => matcher.decide(series) == Some(true),
        }
    }

    /// Calls `each` with every list of values that this test requires, except those within
    /// alternatives.
    fn for_each_required_list(
        &self,
        each: &mut impl FnMut(&Bytes, &mut dyn Iterator<Item = Bytes>),
    ) {
        match self {
            Self::All(tests) => tests.iter().for_each(|test| test.for_each_required_list(each)),
            Self::Matches { key, pattern, wanted: true } => {
                pattern.values().into_iter().for_each(|mut values| each(key, &mut values));
            }
            Self::Plain(Matcher::TagIn(key, values)) => each(key, &mut values.iter().cloned()),
            _ => {}
        }
    }

    /// Returns a tag and a list of values, of which every accepted series has one, if there is such
    /// a list.
    fn among(&self) -> Option<RequiredTagValues> {
        match self {
            Self::All(tests) => shortest(tests.iter().filter_map(Self::among)),
            Self::Any(IndexedAlternatives { key, demanded, unindexed, .. }) => {
                let values = distinct(demanded).cloned();
                unindexed.is_empty().then(|| (key.clone(), values.collect()))
            }
            _ => {
                let mut required_values = None;
                self.for_each_required_list(&mut |key, values| {
                    required_values = Some((key.clone(), values.collect()))
                });
                required_values
            }
        }
    }
}

impl IndexedAlternatives {
    /// Indexes the alternatives by the tag key with the most distinct values.
    fn new(tests: Vec<TagPredicate>) -> Self {
        let mut by_key = BTreeMap::<Bytes, Vec<_>>::new();
        for (at, test) in tests.iter().enumerate() {
            test.for_each_required_list(&mut |key, values| {
                by_key.entry(key.clone()).or_default().extend(values.map(|value| (value, at)));
            });
        }
        for demanded in by_key.values_mut() {
            demanded.sort_unstable();
        }
        let best = by_key.into_iter().max_by_key(|(_, demanded)| distinct(demanded).count());
        let (key, demanded) = best.unwrap_or_default();
        let mut is_other = vec![true; tests.len()];
        for (_, at) in &demanded {
            is_other[*at] = false;
        }
        let unindexed = (0..tests.len()).filter(|at| is_other[*at]).collect();
        Self { tests, key, demanded, unindexed }
    }
}

fn distinct(demanded: &[(Bytes, usize)]) -> impl Iterator<Item = &Bytes> {
    demanded.chunk_by(|one, other| one.0 == other.0).map(|same| &same[0].0)
}

/// The unescaped value of a tag. It is empty if the series lacks the tag.
fn tag<'s>(series: &'s [u8], key: &[u8]) -> Cow<'s, [u8]> {
    let found = tags_of(series).find(|(name, _)| *unescaped_tag(name) == *key);
    unescaped_tag(found.map_or(&[], |(_, value)| value))
}
