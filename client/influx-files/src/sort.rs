//! An external merge sort of items by key and time, with bounded memory. Items with equal key and
//! time keep their order.
//!
//! A full buffer is sorted and goes into the temporary file as a run. At the end, a heap merges the
//! runs, in several passes if necessary.

mod run;

use std::{collections::HashMap, ops::Range, sync::atomic::AtomicBool};

use self::run::RunWriter;
use crate::{
    Error,
    input::{ByteInput, put_counted_bytes},
    scratch::ScratchFile,
};

/// What a key costs in the buffer besides its bytes: its allocation, its slot in the map, and its
/// place while sorting.
const KEY_OVERHEAD_BYTES: usize = 96;

/// How much memory a sort takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SortLimits {
    pub(crate) buffer_bytes: usize,
    /// How many runs are merged at once. Each takes a page of memory.
    pub(crate) fan_in: usize,
}

impl Default for SortLimits {
    fn default() -> Self {
        Self { buffer_bytes: 5 << 20, fan_in: 128 }
    }
}

/// Receives items in their sorted order.
pub(crate) trait SortedItemSink {
    /// Announces the key of the following items.
    fn begin_key(&mut self, scratch: &mut ScratchFile, key: &[u8]) -> Result<(), Error>;

    fn item(&mut self, scratch: &mut ScratchFile, time: i64, payload: &[u8]) -> Result<(), Error>;
}

#[derive(Clone, Copy)]
struct SortItem {
    key: u32,
    /// Where the payload is in the buffer, which also gives the order of arrival.
    payload: u32,
    time: i64,
}

pub(crate) struct KeyTimeSorter {
    limits: SortLimits,
    /// Each key is stored once, and has a number.
    keys: HashMap<Box<[u8]>, u32>,
    key_bytes: usize,
    items: Vec<SortItem>,
    payloads: Vec<u8>,
    runs: Vec<Range<u64>>,
}

impl KeyTimeSorter {
    pub(crate) fn new(limits: SortLimits) -> Self {
        Self {
            limits,
            keys: HashMap::new(),
            key_bytes: 0,
            items: Vec::new(),
            payloads: Vec::new(),
            runs: Vec::new(),
        }
    }

    /// Adds an item. Its payload must be small, because the merge holds one of each run.
    pub(crate) fn push(
        &mut self,
        scratch: &mut ScratchFile,
        key: &[u8],
        time: i64,
        payload: &[u8],
    ) -> Result<(), Error> {
        let key = match self.keys.get(key) {
            Some(&number) => number,
            None => {
                let number = self.keys.len() as u32;
                self.keys.insert(key.into(), number);
                self.key_bytes += key.len() + KEY_OVERHEAD_BYTES;
                number
            }
        };

        self.items.push(SortItem { key, payload: self.payloads.len() as u32, time });
        put_counted_bytes(&mut self.payloads, payload);

        if self.key_bytes + self.items.len() * size_of::<SortItem>() + self.payloads.len()
            > self.limits.buffer_bytes
        {
            self.spill(scratch)?;
        }
        Ok(())
    }

    /// Gives all items to `sink`.
    pub(crate) fn finish(
        mut self,
        scratch: &mut ScratchFile,
        sink: &mut dyn SortedItemSink,
        stop: &AtomicBool,
    ) -> Result<(), Error> {
        if self.runs.is_empty() {
            return self.drain(scratch, sink);
        }

        // The merge gets the memory of the buffer.
        self.spill(scratch)?;
        let fan_in = self.limits.fan_in;
        let mut runs = std::mem::take(&mut self.runs);
        drop(self);

        while runs.len() > fan_in {
            runs = merge_down_to_fan_in(scratch, &runs, fan_in, stop)?;
        }
        run::merge(scratch, &runs, sink, stop)
    }

    fn spill(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        let mut writer = RunWriter::new(scratch);
        self.drain(scratch, &mut writer)?;

        self.runs.push(writer.finish(scratch)?);
        Ok(())
    }

    /// Sorts the buffer, and empties it into `sink`.
    fn drain(
        &mut self,
        scratch: &mut ScratchFile,
        sink: &mut dyn SortedItemSink,
    ) -> Result<(), Error> {
        let mut keys: Vec<_> = self.keys.drain().collect();
        keys.sort_unstable();

        // Items are compared by the rank of their key, which is much cheaper than by its bytes.
        let mut ranks = vec![0; keys.len()];
        for (rank, (_, number)) in keys.iter().enumerate() {
            ranks[*number as usize] = rank as u32;
        }
        for item in &mut self.items {
            item.key = ranks[item.key as usize];
        }
        self.items.sort_unstable_by_key(|item| (item.key, item.time, item.payload));

        for (items, (key, _)) in self.items.chunk_by(|left, right| left.key == right.key).zip(&keys)
        {
            sink.begin_key(scratch, key)?;

            for item in items {
                let payload = ByteInput(&self.payloads[item.payload as usize..])
                    .counted_bytes()
                    .unwrap_or_default();
                sink.item(scratch, item.time, payload)?;
            }
        }

        self.key_bytes = 0;
        self.items.clear();
        self.payloads.clear();
        Ok(())
    }
}

/// Merges neighbouring runs, but no more of them than it takes to leave `fan_in`. A few more runs
/// thus cost only a little more.
fn merge_down_to_fan_in(
    scratch: &mut ScratchFile,
    mut runs: &[Range<u64>],
    fan_in: usize,
    stop: &AtomicBool,
) -> Result<Vec<Range<u64>>, Error> {
    let mut merged = Vec::new();

    while runs.len() > 1 && merged.len() + runs.len() > fan_in {
        let excess = merged.len() + runs.len() - fan_in;
        let (group, rest) = runs.split_at((excess + 1).min(fan_in).min(runs.len()));

        let mut writer = RunWriter::new(scratch);
        run::merge(scratch, group, &mut writer, stop)?;
        merged.push(writer.finish(scratch)?);
        runs = rest;
    }

    merged.extend_from_slice(runs);
    Ok(merged)
}
