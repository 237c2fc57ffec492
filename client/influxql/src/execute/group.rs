//! The groups of a statement in a compact form, and the group of a series.
//!
//! Invariant: the keys of groups order as their lists of values do. Each value ends with a zero, and has none within.

use std::{borrow::Cow, iter::zip};

use bytes::Bytes;
use quorate_protocol::point::key::{escape_tag, tags_of, unescaped_tag};

use super::piece::Group;

/// The values of a group in one buffer.
pub(super) type Key = Box<[u8]>;

const END: u8 = 0;
/// Comes before a byte that stands for [`END`] or for this byte itself, and is greater by one.
const ESCAPE: u8 = 1;

pub(super) fn key_of(values: &[Bytes]) -> Vec<u8> {
    let mut key = Vec::new();
    values.iter().for_each(|value| push(&mut key, value));
    key
}

fn push(key: &mut Vec<u8>, value: &[u8]) {
    for byte in value {
        if *byte <= ESCAPE { key.extend([ESCAPE, byte + 1]) } else { key.push(*byte) }
    }
    key.push(END);
}

/// The values of a key, each still in the form that it has there.
pub(super) fn parts(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    key.split_inclusive(|byte| *byte == END)
}

/// The value that one of the [`parts`] stands for.
pub(super) fn value_of(part: &[u8]) -> Bytes {
    let mut bytes = part.iter().copied().take_while(|byte| *byte != END);
    let next = || {
        bytes.next().and_then(|it| if it == ESCAPE { Some(bytes.next()? - 1) } else { Some(it) })
    };
    std::iter::from_fn(next).collect()
}

/// The values of a key, most of them without a copy.
pub(super) fn texts(key: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    parts(key).map(|part| match part.split_last() {
        Some((_, plain)) if !plain.contains(&ESCAPE) => Cow::Borrowed(plain),
        _ => Cow::Owned(value_of(part).into()),
    })
}

pub(super) fn values_of(key: Key) -> Group {
    let key = Bytes::from(key);
    let value = |text| match text {
        Cow::Borrowed(plain) => key.slice_ref(plain),
        Cow::Owned(text) => text.into(),
    };
    texts(&key).map(value).collect()
}

/// How many of their first values two groups have in common.
pub(super) fn shared(one: &[u8], other: &[u8]) -> usize {
    zip(one, other).take_while(|(a, b)| a == b).filter(|(byte, _)| **byte == END).count()
}

/// The memory of a key in an ordered set, whose nodes may be half empty.
pub(super) const fn bytes_of(key: &[u8]) -> usize {
    2 * size_of::<Key>() + key.len().next_multiple_of(16)
}

/// Finds the group of a series.
pub(super) struct Grouper {
    /// The escaped keys of the dimensions, in order, each with its position in a group.
    dimensions: Vec<(Vec<u8>, usize)>,
    key: Vec<u8>,
}

impl Grouper {
    pub(super) fn new(names: &[String]) -> Self {
        let mut dimensions = Vec::from_iter((0..names.len()).map(|at| (Vec::new(), at)));
        zip(&mut dimensions, names).for_each(|((key, _), name)| escape_tag(key, name.as_bytes()));
        dimensions.sort_unstable();
        Self { dimensions, key: Vec::new() }
    }

    /// The key of the group.
    pub(super) fn of(&mut self, series: &[u8]) -> &[u8] {
        let mut values = vec![&[][..]; self.dimensions.len()];
        let (mut tags, mut missing) = (tags_of(series), self.dimensions.len());
        while missing > 0
            && let Some((tag, value)) = tags.next()
        {
            if let Ok(found) = self.dimensions.binary_search_by(|(key, _)| key[..].cmp(tag)) {
                (values[self.dimensions[found].1], missing) = (value, missing - 1);
            }
        }
        self.key.clear();
        values.into_iter().for_each(|value| push(&mut self.key, &unescaped_tag(value)));
        &self.key
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn keys_keep_values_and_their_order(groups in vec(vec(vec(0..4_u8, 0..3), 3), 2)) {
            let [one, other] = [0, 1].map(|at| Vec::from_iter(groups[at].iter().cloned().map(Bytes::from)));
            let keys = [key_of(&one), key_of(&other)];
            prop_assert_eq!(keys[0].cmp(&keys[1]), one.cmp(&other));
            prop_assert_eq!(shared(&keys[0], &keys[1]), zip(&one, &other).take_while(|(a, b)| a == b).count());
            prop_assert_eq!(&values_of(keys[0].clone().into())[..], &one[..]);
        }
    }
}
