//! The labels of a series: while they are put together, and as the key by which series are sorted.
//!
//! Invariant: labels are sorted by name, and each name occurs once. A read handles the labels of
//! every series, so they borrow their text from the series key where they can.

use std::borrow::Cow;

use super::buffer::varint;

/// The protobuf keys of the length-delimited fields 1 and 2.
const FIRST_FIELD: u8 = 1 << 3 | 2;
const SECOND_FIELD: u8 = 2 << 3 | 2;

/// Names with their values.
#[derive(Clone, Debug, Default)]
pub(super) struct Labels<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Labels<'a> {
    pub(super) fn with_capacity(labels: usize) -> Self {
        Self(Vec::with_capacity(labels))
    }

    /// Adds a label. If the name exists already, the values are joined by a semicolon.
    pub(super) fn add(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        let name = name.into();
        let value = value.into();
        match self.position(&name) {
            Ok(at) if self.0[at].1.is_empty() => self.0[at].1 = value,
            Ok(at) => self.0[at].1.to_mut().extend([";", &value]),
            Err(at) => self.0.insert(at, (name, value)),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.position(name).ok().map(|at| &*self.0[at].1)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// A copy that borrows its text from these labels, and has space for two more.
    pub(super) fn borrowed(&self) -> Labels<'_> {
        let mut copy = Vec::with_capacity(self.0.len() + 2);
        copy.extend(self.iter().map(|(name, value)| (name.into(), value.into())));
        Labels(copy)
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| (**known).cmp(name))
    }
}

/// The labels of a series as bytes that sort as the labels do. Each byte of UTF-8 is raised by one,
/// so that a zero can end each name and each value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey(Box<[u8]>);

impl SortKey {
    pub(super) fn of(labels: &Labels<'_>) -> Self {
        let texts = || labels.iter().flat_map(<[&str; 2]>::from);
        let mut key = Vec::with_capacity(texts().map(|text| text.len() + 1).sum());
        for text in texts() {
            key.extend(text.bytes().map(|byte| byte + 1));
            key.push(0);
        }
        Self(key.into())
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The labels as field 1 of a protobuf message, where both forms of a series have them.
    pub(super) fn encode(&self) -> Vec<u8> {
        let field_bytes = |text: &[u8]| 1 + varint(text.len() as u64).count() + text.len();
        let mut encoded = Vec::with_capacity(2 * self.0.len());
        let mut texts = self.0.split(|byte| *byte == 0);
        while let Some(name) = texts.next()
            && let Some(value) = texts.next()
        {
            encoded.push(FIRST_FIELD);
            encoded.extend(varint((field_bytes(name) + field_bytes(value)) as u64));
            for (field, raised) in [(FIRST_FIELD, name), (SECOND_FIELD, value)] {
                encoded.push(field);
                encoded.extend(varint(raised.len() as u64));
                encoded.extend(raised.iter().map(|byte| byte - 1));
            }
        }
        encoded
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, prelude::*};
    use prost::Message;

    use super::{super::message::PromSeries, *};

    proptest! {
        #[test]
        fn encoded_labels_are_read_back_in_order(
            wanted in btree_map("[a-c\u{0}é]{1,3}", "[x\u{0}\u{10ffff}]{0,140}", 0..5),
        ) {
            let mut labels = Labels::default();
            for (name, value) in wanted.iter().rev() {
                labels.add(name, value);
            }

            let read = PromSeries::decode(&SortKey::of(&labels).encode()[..]).unwrap().labels;
            let read: Vec<_> = read.into_iter().map(|label| (label.name, label.value)).collect();
            prop_assert_eq!(read, wanted.into_iter().collect::<Vec<_>>());
        }
    }
}
