//! The outline of a shard's stored rows: their time range, and the first series key of each
//! measurement. Like a zone map, it lets a read skip or postpone a shard without opening it.
//!
//! Invariants: an outline is made from one snapshot, and used only until the next write to the
//! shard. The cache of listed names (`read::list::name_cache`) relies on this: a shard that still
//! has the same outline in memory has the same series. An outline lives in memory only, and
//! its keys take at most [`MAX_BYTES`].

use std::ops::{Bound, ControlFlow, Range};

use bytes::Bytes;
use heed::RoTxn;
use quorate_protocol::{message::Spanned, point::key::measurement_of};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::{series::InOrder, state::SortedRun, tables::ShardTables};

/// The memory for the keys of one outline. It is enough for some dozens of measurements.
const MAX_BYTES: usize = 4 << 10;
/// The maximum number of measurements in the Bloom filter. Two thirds of its bits are set by then,
/// so with more it would rule little out.
const MAX_OMITTED: usize = 300;
/// The number of further keys of a measurement that are read one by one before a seek skips the
/// rest. A seek costs more, because it may have to decompress a page.
const MAX_STEPS: usize = 8;

/// The time range and the first series keys of a shard's stored rows.
#[derive(Debug)]
pub(crate) struct StoredOutline {
    /// The time range and the number of the rows.
    pub(crate) span: Spanned,
    /// Series keys in ascending order. They include the first key of each measurement, up to the
    /// last measurement that fits.
    first_keys: Box<[Bytes]>,
    omitted: OmittedNamesFilter,
}

/// A Bloom filter of the measurements that do not fit into an outline. Without it, one measurement
/// too many would make a read of an absent measurement open every shard.
#[derive(Debug)]
struct OmittedNamesFilter {
    bits: [u8; 32],
    /// The seed differs between shards, so that a name does not pass the filters of all of them at
    /// once.
    seed: u64,
}

impl OmittedNamesFilter {
    /// The byte and the bit of a name.
    fn bit_of(&self, name: &[u8]) -> (usize, u8) {
        let hash = xxh3_64_with_seed(name, self.seed) as u8;
        (usize::from(hash / 8), 1 << (hash % 8))
    }

    fn insert(&mut self, name: &[u8]) {
        let (byte, bit) = self.bit_of(name);
        self.bits[byte] |= bit;
    }

    /// Whether this measurement may have been omitted, or with `None`, whether any may have been.
    fn may_have(&self, name: Option<&[u8]>) -> bool {
        match name.map(|name| self.bit_of(name)) {
            Some((byte, bit)) => self.bits[byte] & bit != 0,
            None => self.bits != [0; 32],
        }
    }
}

impl StoredOutline {
    pub(super) fn of(
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        runs: &[SortedRun],
    ) -> heed::Result<Self> {
        let span = span_of(runs);
        let mut firsts = Vec::new();
        let mut bytes = 0;
        let mut noted = 0;
        let mut omitted = OmittedNamesFilter { bits: [0; 32], seed: span.from.cast_unsigned() };
        visit_measurements(txn, tables, |key| {
            bytes += size_of::<Bytes>() + key.len();
            if bytes <= MAX_BYTES {
                firsts.push(Bytes::copy_from_slice(key));
            } else if noted < MAX_OMITTED {
                omitted.insert(measurement_of(key));
                noted += 1;
            } else {
                // There are too many measurements, so the filter lets every name pass.
                omitted.bits.fill(u8::MAX);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok(Self { span, first_keys: firsts.into(), omitted })
    }

    /// Whether a stored row may lie within these times.
    pub(crate) const fn overlaps(&self, times: &Range<i64>) -> bool {
        self.span.from < times.end && times.start < self.span.to
    }

    /// The first key of an escaped measurement, or of the shard. Returns `Some(None)` if there is
    /// no such key, and `None` if the outline does not have the answer.
    pub(crate) fn first_key(&self, measurement: Option<&[u8]>) -> Option<Option<Bytes>> {
        let is_wanted = |key: &&Bytes| measurement.is_none_or(|name| name == measurement_of(key));
        let first = self.first_keys.iter().find(is_wanted).cloned();
        (first.is_some() || !self.omitted.may_have(measurement)).then_some(first)
    }
}

/// Visits the first key of each measurement, in ascending order. Other measurements may sort
/// between a bare name and its keys with tags, and the first of those keys is then visited too.
fn visit_measurements(
    txn: &RoTxn<'_>,
    tables: &ShardTables,
    mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> heed::Result<()> {
    let mut name = Vec::new();
    loop {
        // Keys with tags begin with the name and a comma, so `behind` sorts after all of them.
        let behind = [&name[..], &[b',' + 1]].concat();
        let from = if name.is_empty() { Bound::Unbounded } else { Bound::Included(&behind[..]) };
        let mut keys = InOrder::new(txn, tables, from)?;
        let mut steps = 0;
        while steps < MAX_STEPS {
            let Some((key, _)) = keys.next()? else { return Ok(()) };
            if measurement_of(&key) == name {
                steps += 1;
            } else if visit(&key).is_break() {
                return Ok(());
            } else {
                name = measurement_of(&key).to_vec();
                steps = 0;
            }
        }
    }
}

/// The time range of some runs, and their number of rows.
pub(crate) fn span_of(runs: &[SortedRun]) -> Spanned {
    let span = |run: &SortedRun| Spanned {
        from: run.min_time,
        to: run.max_time.saturating_add(1),
        rows: run.rows,
    };
    runs.iter().map(span).fold(Spanned::EMPTY, Spanned::join)
}

/// Reads the first key from the tables, for the cases in which [`StoredOutline::first_key`] has no
/// answer.
pub(crate) fn first_key(
    txn: &RoTxn<'_>,
    tables: &ShardTables,
    measurement: Option<&[u8]>,
) -> heed::Result<Option<Bytes>> {
    let Some(name) = measurement else { return seek(txn, tables, Bound::Unbounded) };

    // Other measurements may sort between the bare name and its keys with tags, so try both places.
    for from in [name, &[name, b","].concat()] {
        let found = seek(txn, tables, Bound::Included(from))?;
        if found.as_ref().is_some_and(|key| measurement_of(key) == name) {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The first key within a bound.
fn seek(txn: &RoTxn<'_>, tables: &ShardTables, from: Bound<&[u8]>) -> heed::Result<Option<Bytes>> {
    Ok(InOrder::new(txn, tables, from)?.next()?.map(|(key, _)| Bytes::copy_from_slice(&key)))
}
