//! Builds the key under which the [cache of series](SeriesIndex) knows the series of a data point.
//!
//! Invariant: equal keys mean the same metric and the same tags. Each part of a key follows its
//! length, and the inherited tags stand in it as a keyed hash. No sender knows that hash, so no
//! labels of remote write can equal such a key either.

use super::walk::OtlpWalk;
use crate::{
    encoding::protobuf::{MalformedBody, ProtobufFields},
    store::series_index::SeriesIndex,
};

/// The key of the current data point. Successive points reuse its memory.
#[derive(Debug, Default)]
pub(super) struct SeriesIdentity {
    key: Vec<u8>,
    /// The number of the scope whose tags the key begins with, and the length of their hash.
    scope: Option<(usize, usize)>,
}

impl SeriesIdentity {
    /// Builds the key of the data point `message`, at which `walk` stands.
    pub(super) fn read(
        &mut self,
        index: &SeriesIndex,
        walk: &OtlpWalk<'_>,
        message: &[u8],
    ) -> Result<(), MalformedBody> {
        match self.scope {
            Some((number, hash_len)) if number == walk.scope_number => self.key.truncate(hash_len),
            _ => self.begin_scope(index, walk),
        }

        self.append(walk.metric.name);
        let mut fields = ProtobufFields::of(message);
        while let Some(attribute) = fields.next_bytes(walk.metric.kind.attributes_field())? {
            self.append(attribute);
        }
        Ok(())
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// The memory that this takes, in bytes.
    pub(super) const fn memory(&self) -> usize {
        self.key.capacity()
    }

    /// Replaces the key with the hash of the tags that the points of the scope inherit.
    fn begin_scope(&mut self, index: &SeriesIndex, walk: &OtlpWalk<'_>) {
        self.key.clear();
        for (key, value) in &walk.tags {
            self.append(key);
            self.append(value);
        }

        let (low, high) = index.hash(&self.key);
        self.key.clear();
        self.key.extend(low.to_le_bytes());
        self.key.extend(high.to_le_bytes());
        self.scope = Some((walk.scope_number, self.key.len()));
    }

    fn append(&mut self, part: &[u8]) {
        // The size of a request fits into u32.
        self.key.extend((part.len() as u32).to_le_bytes());
        self.key.extend(part);
    }
}
