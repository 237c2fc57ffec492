//! Copies series from one table into another. This is how a layout's series get into a batch.
//!
//! Invariant: the result is the same series as a look-up by its key would give, with less work. Only the key is hashed,
//! and it is not parsed. A tag value that came before is mapped by its number instead of its name, which halves the
//! cost in a new batch. [`crate::batch::Filler`] uses this.

use super::{SeriesTable, TagColumn};

/// The mapping from the tags of the source table to those of this table.
#[derive(Clone, Debug, Default)]
pub(in crate::batch) struct Adopted {
    tags: Vec<Tag>,
}

#[derive(Clone, Debug)]
struct Tag {
    /// The tag's column in this table.
    column: usize,
    /// For each value of the source: its id in this table plus 1, or 0. The list may be shorter than the source's.
    values: Vec<u32>,
}

impl Adopted {
    pub(in crate::batch) fn approximate_bytes(&self) -> usize {
        self.tags.iter().map(|tag| 16 + 4 * tag.values.len()).sum()
    }
}

impl Tag {
    /// Maps the id of a value in the source to its id in this table.
    fn value(&mut self, id: u32, there: &TagColumn, here: &mut TagColumn) -> u32 {
        let at = id as usize;
        if self.values.len() <= at {
            self.values.resize(at + 1, 0);
        }
        if self.values[at] == 0 {
            self.values[at] = here.values.intern(there.values.get(id)).0 + 1;
        }
        self.values[at] - 1
    }
}

impl SeriesTable {
    /// Maps a series of the source to this table. `adopted` must belong to the same two tables in every call.
    pub(in crate::batch) fn adopt(
        &mut self,
        there: &Self,
        series: u32,
        adopted: &mut Adopted,
    ) -> u32 {
        let key = there.key(series);
        let (_, plain) = there.key_series[there.series[series as usize] as usize];
        let (own, new) = self.intern_without_hash(key, plain);
        if !new {
            return own;
        }
        self.complete_before(own);
        self.hashes.push(there.hash(series));
        for (at, tag) in there.tags.iter().enumerate() {
            if adopted.tags.len() == at {
                let column = self.tag_column(&tag.key);
                adopted.tags.push(Tag { column, values: Vec::new() });
            }
            let known = &mut adopted.tags[at];
            if let Some(value) = tag.of(series) {
                let column = &mut self.tags[known.column];
                let value = known.value(value, tag, column);
                column.add_id(own, value);
            }
        }
        own
    }
}
