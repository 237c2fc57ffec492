//! Copies series, with their keys and tags, from one `SeriesKeyTable` into another. The source
//! belongs to a `Layout`, in which an application has declared its series. The target belongs to
//! the batch that is being filled.
//!
//! Invariant: the result is the same series as a lookup by its key would give, but takes less work.
//! The key is hashed, but not parsed. A tag value that was copied before is found by its id instead
//! of its text, which halves the cost in a new batch. [`crate::batch::Filler`] uses this.

use super::{SeriesKeyTable, TagColumn};

/// The mapping from the tags of a layout's series table (the source) to those of a batch's series
/// table (the target).
#[derive(Clone, Debug, Default)]
pub(in crate::batch) struct LayoutTagMapping {
    tags: Vec<TagValueMapping>,
}

#[derive(Clone, Debug)]
struct TagValueMapping {
    /// The index of the tag's column in the target table.
    column: usize,
    /// For each of the tag's values in the source table, its id in the target table plus 1. A value
    /// that has not been copied yet has 0, or lies beyond the end of the list.
    values: Vec<u32>,
}

impl LayoutTagMapping {
    pub(in crate::batch) fn approximate_bytes(&self) -> usize {
        self.tags.iter().map(|tag| 16 + 4 * tag.values.len()).sum()
    }
}

impl TagValueMapping {
    /// Maps the id of a tag value in the source column `there` to its id in the target column
    /// `here`. It adds the value to `here` if necessary.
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

impl SeriesKeyTable {
    /// Finds or copies a series of the table `there` in this table, and returns its index here.
    /// `tag_mapping` must belong to the same two tables in every call.
    pub(in crate::batch) fn adopt(
        &mut self,
        there: &Self,
        series: u32,
        tag_mapping: &mut LayoutTagMapping,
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
            if tag_mapping.tags.len() == at {
                let column = self.tag_column(&tag.key);
                tag_mapping.tags.push(TagValueMapping { column, values: Vec::new() });
            }
            let known = &mut tag_mapping.tags[at];
            if let Some(value) = tag.of(series) {
                let column = &mut self.tags[known.column];
                let value = known.value(value, tag, column);
                column.add_id(own, value);
            }
        }
        own
    }
}
