//! Finds the block of one measurement in a part by binary search. A request of Prometheus has
//! hundreds of measurements, and each panel of a dashboard wants one of them.
//!
//! Invariant: a search gives the same block as [`EncodedBatch::block`].

use xxhash_rust::xxh3::xxh3_64;

use super::EncodedBatch;
use crate::batch::{HEADER_LEN, codec::Reader};

/// The blocks of one part, ordered by the hashes of their names.
#[doc(hidden)]
#[derive(Debug)]
pub struct BlockIndex(Box<[IndexedBlock]>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IndexedBlock {
    name_hash: u32,
    /// The offset in the part of the length that precedes the block.
    offset: u32,
}

impl BlockIndex {
    /// The memory of an index for each measurement of its part.
    pub const BYTES_PER_BLOCK: usize = size_of::<IndexedBlock>();

    /// Indexes the blocks of a part.
    #[must_use]
    pub fn new(part: &EncodedBatch) -> Self {
        let mut blocks = Vec::new();
        let mut offset = HEADER_LEN;
        for block in part.blocks() {
            if let Ok(name) = Reader::new(block).bytes() {
                blocks
                    .push(IndexedBlock { name_hash: xxh3_64(name) as u32, offset: offset as u32 });
            }
            offset += size_of::<u32>() + block.len();
        }

        blocks.sort_unstable();
        Self(blocks.into())
    }

    /// The block of the measurement with this escaped name. `part` must be the indexed one.
    #[must_use]
    pub fn find<'p>(&self, part: &'p EncodedBatch, name: &[u8]) -> Option<&'p [u8]> {
        let name_hash = xxh3_64(name) as u32;
        let first = self.0.partition_point(|block| block.name_hash < name_hash);
        let mut candidates =
            self.0[first..].iter().take_while(|block| block.name_hash == name_hash);

        candidates.find_map(|candidate| {
            let mut reader = Reader::new(part.bytes.get(candidate.offset as usize..)?);
            let len = reader.u32().ok()?;
            let block = reader.take(len as usize).ok()?;
            (Reader::new(block).bytes().ok()? == name).then_some(block)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::FieldId,
        point::Point,
    };

    /// Two names whose hashes have the same lower half.
    fn colliding_names() -> [String; 2] {
        let mut seen = std::collections::HashMap::new();
        let mut names = (0..1_000_000).map(|number| format!("c{number}"));
        let pair = names.find_map(|name| {
            let earlier = seen.insert(xxh3_64(name.as_bytes()) as u32, name.clone())?;
            Some([earlier, name])
        });
        pair.unwrap()
    }

    #[test]
    fn a_search_finds_what_a_walk_finds_also_if_hashes_collide() {
        let mut names: Vec<String> =
            (0..300).map(|number| format!("m{}", number * 7 % 300)).collect();
        names.extend(colliding_names());

        for count in [1, 2, names.len() - 1, names.len()] {
            let mut batch = Batch::new();
            for name in &names[..count] {
                batch.push(&Point::builder(name.as_str()).field("v", 1).at(0).unwrap());
            }
            let field_id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
            let bytes = encode_part(&batch, &PartHeader::default(), Selection::All, &field_id);
            let part = EncodedBatch::parse(bytes.unwrap()).unwrap();
            let index = BlockIndex::new(&part);

            for (at, name) in names.iter().enumerate() {
                let found = index.find(&part, name.as_bytes());
                assert_eq!(found, part.block(name.as_bytes()), "{name}");
                assert_eq!(found.is_some(), at < count, "{name}");
            }
        }
    }
}
