//! Identifies the groups of a statement by the same compact keys that the nodes use.
//!
//! Invariant: group keys sort in the same order as the lists of tag values that they encode.

use std::borrow::Cow;

use bytes::Bytes;
pub(super) use quorate_protocol::select::group::{Grouper, key_of, parts, shared, texts, value_of};

use super::piece::GroupTagValues;

/// The tag values of a group, encoded in one buffer.
pub(super) type EncodedGroupKey = Box<[u8]>;

/// Decodes a key into its tag values, which share the key's buffer where they can.
pub(super) fn values_of(key: EncodedGroupKey) -> GroupTagValues {
    let key = Bytes::from(key);
    let value = |text| match text {
        Cow::Borrowed(plain) => key.slice_ref(plain),
        Cow::Owned(text) => text.into(),
    };
    texts(&key).map(value).collect()
}

/// The memory of a key in an ordered set, whose nodes may be half empty.
pub(super) const fn bytes_of(key: &[u8]) -> usize {
    2 * size_of::<EncodedGroupKey>() + key.len().next_multiple_of(16)
}

#[cfg(test)]
mod tests {
    use std::iter::zip;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn keys_keep_values_and_their_order(groups in vec(vec(vec(0..4_u8, 0..3), 3), 2)) {
            let [one, other] = [0, 1].map(|at| groups[at].iter().cloned().map(Bytes::from).collect::<Vec<_>>());
            let keys = [key_of(&one), key_of(&other)];
            prop_assert_eq!(keys[0].cmp(&keys[1]), one.cmp(&other));
            prop_assert_eq!(shared(&keys[0], &keys[1]), zip(&one, &other).take_while(|(a, b)| a == b).count());
            prop_assert_eq!(&values_of(keys[0].clone().into())[..], &one[..]);
        }
    }
}
