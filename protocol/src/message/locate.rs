//! `Locate` lists the names of many shards as `ListUnion` does, and says for each name which is the
//! first of those shards to have it. A read of the newest rows of each series thus learns which
//! series are missing from the newest shard, and where to find them.
//!
//! The names travel in *blocks* with front coding: a name omits the bytes with which the name
//! before it begins too.
//!
//! Invariant: a block can be decoded without any other block.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::ListUnion;
use crate::batch::{
    DecodeError,
    codec::{Reader, put_bytes},
};

/// Lists the names of some shards, each with the first shard that has it. Op `0x007a`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locate {
    /// The names to list, and the shards in the order in which the reader prefers them.
    pub union: ListUnion,
}

/// A frame of the answer to [`Locate`]. Its payload has blocks of [`LocatedName`]s, each with its
/// length before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    /// Set in the last frame if there are no more names. Otherwise only this page has ended.
    pub complete: bool,
}

/// A name of a list, and where to find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedName {
    /// The name, as [`List`](super::List) gives it.
    pub name: Bytes,
    /// The position, among the shards of the request, of the first one that has the name.
    pub shard: u8,
}

impl LocatedName {
    /// Appends a block with these names, as `SPEC.md` defines it.
    pub fn encode_block(names: &[Self], out: &mut Vec<u8>) {
        let mut previous: &[u8] = &[];
        for Self { name, shard } in names {
            let common = previous.iter().zip(name).take_while(|(one, other)| one == other).count();
            let shared = u8::try_from(common).unwrap_or(u8::MAX);
            out.extend([*shard, shared]);
            put_bytes(out, &name[usize::from(shared)..]);
            previous = name;
        }
    }

    /// Decodes a block, and appends its names to `names`.
    ///
    /// # Errors
    /// The bytes break a rule of the format.
    pub fn decode_block(block: &[u8], names: &mut impl Extend<Self>) -> Result<(), DecodeError> {
        let mut reader = Reader::new(block);
        let mut buffer = BytesMut::with_capacity(4 * block.len());
        let mut previous = Bytes::new();

        while reader.remaining() > 0 {
            let shard = reader.u8()?;
            let shared = previous.get(..usize::from(reader.u8()?));
            let shared = shared
                .ok_or(DecodeError::Invalid("a name shares more than its predecessor has"))?;
            buffer.extend_from_slice(shared);
            buffer.extend_from_slice(reader.bytes()?);

            previous = buffer.split().freeze();
            names.extend([Self { name: previous.clone(), shard }]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_block_decodes_to_its_names(
            names in vec((0_usize..300, vec(0_u8..3, 0..4), any::<u8>()), 0..20),
        ) {
            let located = |(prefix, suffix, shard): (usize, Vec<u8>, u8)| LocatedName {
                name: [vec![b'a'; prefix], suffix].concat().into(),
                shard,
            };
            let names: Vec<_> = names.into_iter().map(located).collect();
            let mut block = Vec::new();
            LocatedName::encode_block(&names, &mut block);

            let mut decoded = Vec::new();
            LocatedName::decode_block(&block, &mut decoded).unwrap();
            prop_assert_eq!(decoded, names);
        }
    }

    #[test]
    fn a_name_cannot_share_more_than_its_predecessor_has() {
        assert!(LocatedName::decode_block(b"\0\0\x01a\0\x02\x01b", &mut Vec::new()).is_err());
    }
}
