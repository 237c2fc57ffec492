//! Splits the `WHERE` clause of a `SHOW` statement into the tests that the nodes evaluate and those
//! that the engine evaluates itself.
//!
//! Invariant: conditions have the same meaning as in InfluxDB 1.8. The index knows no fields, so
//! every name is a tag, except `time`, `_name` (the measurement), and in lists of tags `_tagKey`
//! and `value`. InfluxDB ignores a test for equality with a number or a boolean, and dashboards
//! rely on that, so such a test is true here too. In lists of tags, any test of a name that is
//! marked as a field is also true.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::select::Condition;

use super::ShowRow;
use crate::{
    SeriesFilter,
    ast::{Cast, Expr, Keys, Matcher, Operator, Pattern, Show, Subject},
    error::Error,
    limits::Budget,
    plan::{self, is_time},
    source::Source,
    syntax::{SyntaxTreeSize, shorten},
};

const MEASUREMENT_NAME: &str = "_name";
const TAG_KEY_NAME: &str = "_tagKey";
const TAG_VALUE_NAME: &str = "value";

/// Selects the times, measurements, series and tags that a `SHOW` statement covers.
pub(super) struct ShowFilter {
    pub(super) times: Range<i64>,
    /// The condition on series that the nodes evaluate.
    pub(super) series: Option<Condition>,
    /// The tests of series that do not fit into a request, and that the engine therefore evaluates.
    too_long: Option<SeriesFilter>,
    /// The condition of `SHOW MEASUREMENTS`, which tests a measurement as a whole and not each of
    /// its series.
    pub(super) whole: Option<ShowPredicate>,
    /// Tests of `_name`, all of which must hold.
    measurements: Vec<ShowPredicate>,
    /// Tests of `_tagKey` and `value`, all of which must hold.
    tags: Vec<ShowPredicate>,
    /// The `WITH KEY` clause of `SHOW TAG VALUES`.
    keys: Option<Keys>,
}

impl ShowFilter {
    pub(super) fn new(show: &Show, now: i64) -> Result<Self, Error> {
        // `of_tags` has the special names by which this statement can test the tags that it lists.
        let (of_tags, keys): (&[&str], _) = match &show.subject {
            Subject::TagKeys => (&[TAG_KEY_NAME], None),
            Subject::TagValues(keys) => (&[TAG_KEY_NAME, TAG_VALUE_NAME], Some(as_set(keys))),
            _ => (&[], None),
        };

        // A statement with `CARDINALITY` counts, and any other lists. `lists_names` thus means a
        // plain `SHOW MEASUREMENTS`, and `lists_tags` a plain `SHOW TAG KEYS` or `SHOW TAG VALUES`.
        // A `timeless` statement refuses a condition on time. Those are `SHOW MEASUREMENTS` and all
        // counts except that of tag values.
        let lists_names = show.subject == Subject::Measurements && show.cardinality.is_none();
        let timeless = lists_names || (show.cardinality.is_some() && keys.is_none());
        let lists_tags = !of_tags.is_empty() && show.cardinality.is_none();
        let condition =
            show.condition.as_ref().map(|condition| on_index(condition, lists_tags)).transpose()?;
        if timeless
            && condition.as_ref().is_some_and(|condition| condition.find(&is_time).is_some())
        {
            let words = show.words();
            return Err(Error::statement(format!("{words} doesn't support time in WHERE clause")));
        }

        // Sort the conjuncts by their subject: the measurement, the listed tags, or the series.
        let mut measurements = Vec::new();
        let mut tags = Vec::new();
        let mut rest = Vec::new();
        for conjunct in condition.into_iter().flat_map(conjuncts) {
            if names_only(&conjunct, &[MEASUREMENT_NAME]) {
                measurements.push(ShowPredicate::new(&conjunct)?);
            } else if names_only(&conjunct, of_tags) {
                tags.push(ShowPredicate::new(&conjunct)?);
            } else {
                rest.push(conjunct);
            }
        }

        let rest = if rest.len() > 1 { Some(Expr::And(rest)) } else { rest.pop() };
        // `SHOW MEASUREMENTS` applies the rest to whole measurements, and other statements apply it
        // to series. A special name that is still in it cannot be tested on a series.
        let (whole, rest) = if lists_names { (rest, None) } else { (None, rest) };
        let special = |expr: &Expr| is_among(expr, &[MEASUREMENT_NAME]) || is_among(expr, of_tags);
        if let Some(name) = rest.as_ref().and_then(|rest| rest.find(&special)) {
            return Err(Error::statement(format!(
                "a condition on {name} can be joined to others only with AND; if it is a tag, write {name}::tag"
            )));
        }

        let (times, series, too_long) = plan::divided_series_filter(rest.as_ref(), now)?;
        let whole = whole.as_ref().map(ShowPredicate::new).transpose()?;
        Ok(Self { times, series, too_long, whole, measurements, tags, keys })
    }

    /// Returns an upper bound on the memory that [`Self::new`] needs.
    pub(super) fn most_bytes(show: &Show) -> usize {
        let bytes = |condition| {
            SyntaxTreeSize::of_expr(condition).tree + plan::series_filter_bytes(condition)
        };
        show.condition.as_ref().map_or(0, bytes)
    }

    /// Wraps the engine's source so that it leaves out the series that fail the tests in
    /// `too_long`. Without such tests, the source is returned unchanged.
    pub(super) fn source(&self, source: Arc<dyn Source>, budget: &Budget) -> Arc<dyn Source> {
        self.too_long.iter().fold(source, |source, filter| filter.over(source, budget.clone()))
    }

    /// Whether the statement looks at this measurement.
    pub(super) fn selects(&self, measurement: &[u8]) -> bool {
        self.measurements.iter().all(|test| test.holds_for_measurement(measurement, None))
    }

    /// Whether the statement lists or counts this tag.
    pub(super) fn shows(&self, key: &[u8], value: &[u8]) -> bool {
        let found = |name: &str, matcher: &Matcher| {
            Some(matches(matcher, if name == TAG_KEY_NAME { key } else { value }))
        };
        self.keys.as_ref().is_none_or(|keys| keys.matches(&String::from_utf8_lossy(key)))
            && self.tags.iter().all(|test| test.holds(&found))
    }
}

/// Returns the same keys, with a list of several names merged into one set.
fn as_set(keys: &Keys) -> Keys {
    match keys {
        Keys::Among(all)
            if all.len() > 1 && all.iter().all(|matcher| matches!(matcher, Matcher::Name(_))) =>
        {
            let names = all.iter().filter_map(|key| match key {
                Matcher::Name(name) => Some(name.as_str()),
                Matcher::Regex(_) => None,
            });
            Keys::Among(vec![Matcher::Regex(Pattern::of_values(names))])
        }
        _ => keys.clone(),
    }
}

pub(super) fn matches(matcher: &Matcher, text: &[u8]) -> bool {
    matcher.matches(&String::from_utf8_lossy(text))
}

/// Rewrites a condition for the index: comparisons that only a field could answer become true.
fn on_index(expr: &Expr, lists_tags: bool) -> Result<Expr, Error> {
    use Expr::{Boolean, Float, Integer, Unsigned};
    let each = |list: &[Expr]| {
        list.iter().map(|conjunct| on_index(conjunct, lists_tags)).collect::<Result<Vec<_>, _>>()
    };
    let is_field =
        |expr: &Expr| matches!(expr, Expr::Name { cast: Some(cast), .. } if *cast != Cast::Tag);
    match expr {
        Expr::And(list) => each(list).map(Expr::And),
        Expr::Or(list) => each(list).map(Expr::Or),
        Expr::Binary { op, right, .. } if op.compares() && expr.find(&is_time).is_none() => {
            match (expects_match(*op), &**right) {
                (None, _) => Err(invalid(expr)),
                (_, Boolean(_) | Float(_) | Integer(_) | Unsigned(_)) => Ok(Boolean(true)),
                _ if lists_tags && expr.find(&is_field).is_some() => Ok(Boolean(true)),
                _ => Ok(expr.clone()),
            }
        }
        _ => Ok(expr.clone()),
    }
}

fn invalid(expr: &Expr) -> Error {
    Error::Statement(shorten(format_args!(
        "invalid tag comparison operator in {expr}; SHOW compares a tag with = or != to a 'text', \
         or with =~ or !~ to a /regex/"
    )))
}

/// Returns whether an operator asks for a match or for a mismatch, or `None` if it cannot compare
/// tags.
const fn expects_match(op: Operator) -> Option<bool> {
    match op {
        Operator::Equal | Operator::Matches => Some(true),
        Operator::NotEqual | Operator::MatchesNot => Some(false),
        _ => None,
    }
}

fn conjuncts(expr: Expr) -> Vec<Expr> {
    match expr {
        Expr::And(list) => list.into_iter().flat_map(conjuncts).collect(),
        other => vec![other],
    }
}

/// Whether an expression is one of these names. A name with a cast, such as `value::tag`, is not.
fn is_among(expr: &Expr, names: &[&str]) -> bool {
    matches!(expr, Expr::Name { name, cast: None } if names.contains(&name.as_str()))
}

/// Whether an expression has some of these names, and no others.
fn names_only(expr: &Expr, names: &[&str]) -> bool {
    let other = |node: &Expr| matches!(node, Expr::Name { .. }) && !is_among(node, names);
    expr.find(&|node| is_among(node, names)).is_some() && expr.find(&other).is_none()
}

/// A condition that the engine evaluates.
pub(super) enum ShowPredicate {
    All(Vec<Self>),
    Any(Vec<Self>),
    Compare { name: String, matcher: Matcher, wanted: bool },
}

impl ShowPredicate {
    fn new(expr: &Expr) -> Result<Self, Error> {
        let each = |list: &[Expr]| list.iter().map(Self::new).collect::<Result<Vec<_>, _>>();
        match expr {
            Expr::And(list) => each(list).map(Self::All),
            Expr::Or(list) => each(list).map(Self::Any),
            Expr::Boolean(true) => Ok(Self::All(Vec::new())),
            Expr::Boolean(false) => Ok(Self::Any(Vec::new())),
            Expr::Binary { op, left, right } => {
                let matcher = match &**right {
                    Expr::Text(text) => Matcher::Name(text.clone()),
                    Expr::Regex(pattern) => Matcher::Regex(pattern.clone()),
                    _ => return Err(invalid(expr)),
                };
                match (&**left, expects_match(*op)) {
                    (Expr::Name { name, .. }, Some(wanted)) => {
                        Ok(Self::Compare { name: name.clone(), matcher, wanted })
                    }
                    _ => Err(invalid(expr)),
                }
            }
            _ => Err(invalid(expr)),
        }
    }

    /// Evaluates the test. `found` says whether a name has a value that matches. If the name has no
    /// value at all, both `=` and `!=` are false.
    fn holds(&self, found: &impl Fn(&str, &Matcher) -> Option<bool>) -> bool {
        match self {
            Self::All(tests) => tests.iter().all(|test| test.holds(found)),
            Self::Any(tests) => tests.iter().any(|test| test.holds(found)),
            Self::Compare { name, matcher, wanted } => found(name, matcher) == Some(*wanted),
        }
    }

    /// Tests a whole measurement, given all its tags. So `host != 'a'` means that it has hosts, and
    /// that none of them is `a`.
    pub(super) fn holds_for_measurement(
        &self,
        name: &[u8],
        tags: Option<&BTreeSet<ShowRow>>,
    ) -> bool {
        self.holds(&|key, matcher| {
            if key == MEASUREMENT_NAME {
                return Some(matches(matcher, name));
            }
            // `tags` has sorted pairs of key and value, so the values of one key are adjacent.
            let tags = tags?;
            let key = Bytes::copy_from_slice(key.as_bytes());
            let from_key = tags.range([key.clone(), Bytes::new()]..);
            let mut values = from_key.take_while(|[other, _]| *other == key).peekable();
            values.peek()?;
            Some(match matcher {
                Matcher::Name(value) => tags.contains(&[key.clone(), value.clone().into()]),
                Matcher::Regex(_) => values.any(|[_, value]| matches(matcher, value)),
            })
        })
    }

    /// Returns an equivalent condition on series: the test holds for a measurement if one of its
    /// series meets the condition. Only `=` and `=~` have one, and not if the empty text matches,
    /// because in a series that stands for a missing tag.
    pub(super) fn on_series(&self) -> Option<Condition> {
        let Self::Compare { name, matcher, wanted: true } = self else { return None };
        if name == MEASUREMENT_NAME || matcher.matches("") {
            return None;
        }

        let tag = Expr::Name { name: name.clone(), cast: Some(Cast::Tag) };
        let comparison = match matcher {
            Matcher::Name(value) => Expr::binary(Operator::Equal, tag, Expr::Text(value.clone())),
            Matcher::Regex(pattern) => {
                Expr::binary(Operator::Matches, tag, Expr::Regex(pattern.clone()))
            }
        };
        let (_, condition, too_long) = plan::divided_series_filter(Some(&comparison), 0).ok()?;
        condition.filter(|_| too_long.is_none())
    }

    /// The tests that must all hold for this one to hold.
    pub(super) fn conjuncts(&self) -> &[Self] {
        if let Self::All(tests) = self { tests } else { std::slice::from_ref(self) }
    }

    /// The keys of the tags that are compared.
    pub(super) fn tag_keys(&self) -> Vec<Bytes> {
        match self {
            Self::All(tests) | Self::Any(tests) => {
                let keys: BTreeSet<_> = tests.iter().flat_map(Self::tag_keys).collect();
                keys.into_iter().collect()
            }
            Self::Compare { name, .. } => vec![name.clone().into()],
        }
    }
}
