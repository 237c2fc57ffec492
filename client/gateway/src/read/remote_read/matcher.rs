//! The label matchers of a selector, and the conditions that push them down to the nodes.
//!
//! Invariants: a regular expression matches the whole value, and an absent label has the empty
//! value. Tags differ slightly from labels, so a condition may accept more series than its matcher,
//! but never fewer. The matcher makes the final decision.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_influxql::{Error, Held, Pattern};
use quorate_protocol::select::Condition;

use super::{
    labels::Labels,
    message::LabelMatcher,
    naming::{self, ReaderGeneration},
};
use crate::encoding::escape;

/// Matches every tag value that is not ASCII. Such a value may be invalid UTF-8, in which case its
/// label has another text.
const NOT_ASCII: &str = r"(?-u:[\x80-\xff])";

/// A test of one label.
#[derive(Clone, Debug)]
pub(super) struct CompiledMatcher {
    pub(super) name: String,
    test: LabelValueTest,
    is_negated: bool,
}

#[derive(Clone, Debug)]
enum LabelValueTest {
    /// Values in ascending order.
    OneOf(Arc<[Bytes]>),
    Pattern(Pattern),
}

impl CompiledMatcher {
    /// Compiles a matcher, and adds its memory to `held`.
    pub(super) fn new(
        matcher: LabelMatcher,
        reader: ReaderGeneration,
        held: &mut Held,
    ) -> Result<Self, Error> {
        let LabelMatcher { operator, name, value } = matcher;
        // The operators 0 to 3 are `=`, `!=`, `=~` and `!~`.
        let test = match operator {
            0 | 1 => Ok(LabelValueTest::OneOf([value.into()].into())),
            2 | 3 => compile_anchored(&value, reader, held),
            _ => Err(Error::statement(format!("its type is {operator}; use =, !=, =~ or !~"))),
        };
        let test = test.map_err(|error| match error {
            Error::Statement(why) => {
                Error::Statement(format!("the matcher for label {name:?}: {why}"))
            }
            other => other,
        })?;
        Ok(Self { name, test, is_negated: operator % 2 == 1 })
    }

    pub(super) fn accepts(&self, value: &str) -> bool {
        let is_found = match &self.test {
            LabelValueTest::OneOf(values) => {
                values.binary_search_by(|listed| listed[..].cmp(value.as_bytes())).is_ok()
            }
            LabelValueTest::Pattern(pattern) => pattern.is_match(value),
        };
        is_found != self.is_negated
    }

    pub(super) fn accepts_series(&self, labels: &Labels<'_>) -> bool {
        self.accepts(labels.get(&self.name).unwrap_or_default())
    }

    /// All values that the matcher accepts, if it lists them.
    pub(super) fn values(&self) -> Option<&Arc<[Bytes]>> {
        match &self.test {
            LabelValueTest::OneOf(values) if !self.is_negated => Some(values),
            _ => None,
        }
    }

    /// The approximate size of the matcher's condition in a request. Returns `None` if nodes would
    /// refuse the pattern.
    pub(super) fn request_bytes(&self) -> Option<usize> {
        let test = match &self.test {
            LabelValueTest::OneOf(values) => values.iter().map(|value| value.len() + 4).sum(),
            LabelValueTest::Pattern(pattern) => pattern.for_nodes()?.len(),
        };
        Some(test + 2 * self.name.len() + 64)
    }

    /// Whether the label may come from a tag with another key, as `host_name` does from
    /// `host.name`.
    pub(super) fn may_be_renamed(&self) -> bool {
        self.name.contains('_')
    }

    /// Whether the label can come from the tag with this key.
    pub(super) fn concerns(&self, key: &[u8]) -> bool {
        key == self.name.as_bytes() || naming::label_name(key) == self.name
    }

    /// The condition for the nodes, if there is a safe one. If the label
    /// [may be renamed](Self::may_be_renamed), `keys` must have all stored tag keys that it
    /// [concerns](Self::concerns), and the marker of escaped labels if it is stored.
    pub(super) fn condition(&self, keys: &BTreeSet<Vec<u8>>) -> Option<Condition> {
        let key = self.source(keys)?;
        let test = match &self.test {
            LabelValueTest::Pattern(pattern) => Condition::tag_matches(key, pattern.for_nodes()?),
            LabelValueTest::OneOf(values) => {
                Condition::TagIn { key: Bytes::copy_from_slice(key), values: values.to_vec() }
            }
        };
        if self.stored_values(keys).is_some() {
            return Some(test);
        }
        // The stored tag may differ from the label, so the nodes must also pass every series that
        // has escaped labels, or a value that is not ASCII.
        let test = if self.is_negated { !test } else { test };
        Some(
            test.or(!Condition::tag(escape::MARKER, "")).or(Condition::tag_matches(key, NOT_ASCII)),
        )
    }

    /// Returns a tag key and a list of values, such that every matching series has one of the
    /// values in that tag. Returns `None` if that cannot be guaranteed. `keys` are as for
    /// [`Self::condition`].
    pub(super) fn stored_values(&self, keys: &BTreeSet<Vec<u8>>) -> Option<(Bytes, Arc<[Bytes]>)> {
        let key = self.source(keys)?;
        let values = self.values()?;
        let is_stored_as_is = |value: &Bytes| {
            escape::is_plain(key, value)
                && !String::from_utf8_lossy(value).contains(char::REPLACEMENT_CHARACTER)
        };
        let may_have_escaped_key = self.may_be_renamed() && keys.contains(escape::MARKER);
        (!may_have_escaped_key && values.iter().all(is_stored_as_is))
            .then(|| (Bytes::copy_from_slice(key), Arc::clone(values)))
    }

    /// The key of the tag that decides the match, if a single tag does.
    fn source<'a>(&'a self, keys: &'a BTreeSet<Vec<u8>>) -> Option<&'a [u8]> {
        let name = self.name.as_bytes();
        let mut sources = keys.iter().filter(|key| self.concerns(key));
        let key = sources.next().map_or(name, Vec::as_slice);
        // Whether a tag is renamed depends on its series, so a series with the tag may still lack
        // this label.
        let is_certain = key == name && naming::label_name(key) == self.name;
        (sources.next().is_none() && (is_certain || !self.accepts(""))).then_some(key)
    }
}

/// Compiles a pattern so that it matches whole values. A pattern that only lists values, such as
/// `a|b`, becomes a list.
fn compile_anchored(
    text: &str,
    reader: ReaderGeneration,
    held: &mut Held,
) -> Result<LabelValueTest, Error> {
    let before = held.bytes();
    // Validate the pattern alone first, because the group below would balance a pattern such as
    // `a)|(b`, and lose its anchors. A translation is up to seven times as long as its text, but
    // only for classes.
    held.set(before + 4 * text.len() + 32 * text.matches('\\').count())?;
    Pattern::translate(text).map_err(Error::Statement)?;
    held.set(before + text.len())?;

    let flags = if reader == ReaderGeneration::Prometheus2 { "" } else { "s" };
    let pattern = Pattern::counted(&format!("^(?{flags}:{text}{})$", end_of_quote(text)), held)?;
    let Some(count) = pattern.values().map(Iterator::count) else {
        held.set(held.bytes() - text.len())?;
        return Ok(LabelValueTest::Pattern(pattern));
    };

    held.set(held.bytes() + 3 * count * size_of::<Bytes>())?;
    let values: Arc<[Bytes]> = pattern.values().into_iter().flatten().collect();
    drop(pattern);
    held.set(
        before + values.iter().map(|value| size_of::<Bytes>() + value.len() + 4).sum::<usize>(),
    )?;
    Ok(LabelValueTest::OneOf(values))
}

/// Returns `\E` if the pattern leaves a quote open, as in `\Qa.b`. Otherwise the quote would
/// swallow the text after the pattern.
fn end_of_quote(mut text: &str) -> &'static str {
    while let Some((_, escaped)) = text.split_once('\\') {
        let mut characters = escaped.chars();
        let is_quote = characters.next() == Some('Q');
        text = characters.as_str();
        if is_quote {
            let Some((_, behind)) = text.split_once("\\E") else { return "\\E" };
            text = behind;
        }
    }
    ""
}
