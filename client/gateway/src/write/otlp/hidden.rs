//! Keeps the attribute of a resource or a scope that a lower level hides with another value. It may
//! be all that tells two programs apart, so it becomes a tag whose key has the prefix `exported_`.
//!
//! Invariants: the kept attribute replaces no other, because the prefix is repeated until the key
//! is free. Tags and their hashes are renamed by the same function.

use std::{borrow::Cow, collections::BTreeMap};

use xxhash_rust::xxh3::xxh3_64;

use super::attributes::{self, AttributeTag};
use crate::encoding::protobuf::MalformedBody;

const PREFIX: &[u8] = b"exported_";
/// How often the prefix may be repeated. This bounds the work for each attribute.
const MAX_PREFIXES: usize = 16;

/// A tag's key, or its hash.
pub(super) trait TagKey: Ord {
    fn with_prefix(&self) -> Self;
}

impl TagKey for Cow<'_, [u8]> {
    fn with_prefix(&self) -> Self {
        Cow::Owned([PREFIX, &self[..]].concat())
    }
}

impl TagKey for u64 {
    fn with_prefix(&self) -> Self {
        self.wrapping_add(1)
    }
}

/// Hashes a key such that each prefix adds one to the hash.
pub(super) fn hash_key(mut key: &[u8]) -> u64 {
    let mut prefixes = 0;
    while let Some(rest) = key.strip_prefix(PREFIX) {
        key = rest;
        prefixes += 1;
    }
    xxh3_64(key).wrapping_add(prefixes)
}

/// Returns the inherited values that `own` hides, under their new keys. `own` is sorted by key. The
/// default of `V` stands for an empty value, which gives no tag.
pub(super) fn renamed<'v, K: TagKey, V: Default + PartialEq>(
    own: &[(K, V)],
    inherited: impl Fn(&K) -> Option<&'v V>,
) -> Result<BTreeMap<K, &'v V>, MalformedBody> {
    let mut kept = BTreeMap::new();
    for (key, value) in own {
        let is_lost = |hidden: &&V| *hidden != value && **hidden != V::default();
        let Some(hidden) = inherited(key).filter(is_lost) else { continue };

        let is_free = |key: &K| {
            attributes::find(own, key).is_none()
                && inherited(key).is_none()
                && !kept.contains_key(key)
        };
        let keys = std::iter::successors(Some(key.with_prefix()), |key| Some(key.with_prefix()));
        let Some(key) = keys.take(MAX_PREFIXES).find(is_free) else {
            return Err(MalformedBody("too many attributes differ only in the prefix exported_"));
        };
        kept.insert(key, hidden);
    }
    Ok(kept)
}

/// Adds the tags of `above` that `own` hides to `own`. Both are sorted by key, and stay so. Returns
/// how many bytes were copied.
pub(super) fn keep<'a>(
    above: &[AttributeTag<'a>],
    own: &mut Vec<AttributeTag<'a>>,
) -> Result<usize, MalformedBody> {
    let kept = renamed(own, |key| attributes::find(above, key))?;
    if kept.is_empty() {
        return Ok(0);
    }

    let own_count = own.len();
    own.extend(kept.into_iter().map(|(key, value)| (key, value.clone())));
    let copied = own[own_count..].iter().map(attributes::own_bytes).sum();
    attributes::sort_and_dedup(own);
    Ok(copied)
}
