//! Groups series by the values of some tags, as in `GROUP BY host`. Each group is identified by a
//! compact key, which is the concatenation of those values.
//!
//! Invariant: the keys of groups sort in the same order as their lists of values. Each value in a
//! key is followed by a zero byte, and any zero byte within the value is escaped.

use std::{borrow::Cow, iter::zip};

use bytes::Bytes;

use crate::point::key::{escape_tag, tags_of, unescaped_tag};

/// The number of tags that few groupings exceed.
const FEW_TAGS: usize = 8;

const END: u8 = 0;
/// The escape byte. [`END`] and this byte itself are written as `ESCAPE`, followed by their value
/// plus 1.
const ESCAPE: u8 = 1;

/// The key of the group with these unescaped values.
#[must_use]
pub fn key_of(values: &[Bytes]) -> Vec<u8> {
    let mut key = Vec::new();
    for value in values.iter() {
        push(&mut key, value);
    }
    key
}

fn push(key: &mut Vec<u8>, value: &[u8]) {
    let mut rest = value;
    while let Some(at) = rest.iter().position(|byte| *byte <= ESCAPE) {
        key.extend_from_slice(&rest[..at]);
        key.extend([ESCAPE, rest[at] + 1]);
        rest = &rest[at + 1..];
    }
    key.extend_from_slice(rest);
    key.push(END);
}

/// Splits a group's key into its values, each still escaped and with its terminator.
pub fn parts(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    key.split_inclusive(|byte| *byte == END)
}

/// Decodes one of the [`parts`] of a key to its value.
#[must_use]
pub fn value_of(part: &[u8]) -> Bytes {
    let mut bytes = part.iter().copied().take_while(|byte| *byte != END);
    let next = || {
        bytes
            .next()
            .and_then(|byte| if byte == ESCAPE { Some(bytes.next()? - 1) } else { Some(byte) })
    };
    std::iter::from_fn(next).collect()
}

/// The decoded values of a group's key. Only values with an escape are copied.
pub fn texts(key: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    parts(key).map(|part| match part.split_last() {
        Some((_, plain)) if !plain.contains(&ESCAPE) => Cow::Borrowed(plain),
        _ => Cow::Owned(value_of(part).into()),
    })
}

/// The number of leading tag values that the keys of two groups have in common.
#[must_use]
pub fn shared(one: &[u8], other: &[u8]) -> usize {
    zip(one, other).take_while(|(a, b)| a == b).filter(|(byte, _)| **byte == END).count()
}

/// Finds the group of a series.
#[derive(Debug)]
pub struct Grouper {
    /// The escaped tag keys in sorted order, each with the position of its value in a group's key.
    tags: Vec<(Vec<u8>, usize)>,
    key: Vec<u8>,
}

impl Grouper {
    /// Groups by the tags with these unescaped keys, which must be distinct.
    #[must_use]
    pub fn new(names: &[impl AsRef<[u8]>]) -> Self {
        let mut tags: Vec<_> = (0..names.len()).map(|at| (Vec::new(), at)).collect();
        zip(&mut tags, names).for_each(|((key, _), name)| escape_tag(key, name.as_ref()));
        tags.sort_unstable();
        Self { tags, key: Vec::new() }
    }

    /// The key of the group of the series with this canonical key. A tag that the series lacks has
    /// the empty value.
    pub fn of(&mut self, series: &[u8]) -> &[u8] {
        // This runs for each series, so the values of a usual grouping stay on the stack.
        let mut few = [&[][..]; FEW_TAGS];
        let mut many = Vec::new();
        let values = few.get_mut(..self.tags.len()).unwrap_or_else(|| {
            many.resize(self.tags.len(), &[][..]);
            &mut many
        });

        let mut tags = tags_of(series);
        let mut missing = self.tags.len();
        while missing > 0
            && let Some((tag, value)) = tags.next()
        {
            if let Ok(found) = self.tags.binary_search_by(|(key, _)| key[..].cmp(tag)) {
                values[self.tags[found].1] = value;
                missing -= 1;
            }
        }
        self.key.clear();
        for value in values {
            push(&mut self.key, &unescaped_tag(value));
        }
        &self.key
    }
}
