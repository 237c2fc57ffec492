//! The outline of a shard's stored rows: their time range, and the first series key of each measurement. It lets a
//! read rule a shard out, or put it off, without opening it.
//!
//! Invariants: an outline is made from one snapshot, and used only until the next write to the shard. Each of its keys
//! was confirmed in a second table. It lives in memory only, and its keys take at most [`MAX_BYTES`].

use std::ops::{Bound, Range};

use bytes::Bytes;
use heed::RoTxn;
use quorate_protocol::{message::Spanned, point::key::measurement_of};

use super::handle::Tables;
use crate::shard::format::{
    series::{Confirmer, InOrder},
    state::Run,
};

/// The memory for the keys of one outline. It is enough for some dozens of measurements.
const MAX_BYTES: usize = 4 << 10;

/// What a shard has stored, in short.
#[derive(Debug)]
pub(crate) struct Outline {
    pub(crate) span: Spanned,
    /// Ascending keys, among them the first one of each measurement up to the last of them.
    firsts: Box<[Bytes]>,
    /// Whether `firsts` covers all measurements.
    is_complete: bool,
}

impl Outline {
    pub(super) fn of(txn: &RoTxn<'_>, tables: &Tables, runs: &[Run]) -> heed::Result<Self> {
        let (mut firsts, mut bytes) = (Vec::new(), 0);
        let mut next = seek(txn, tables, Bound::Unbounded)?;
        while let Some(key) = &next {
            bytes += size_of::<Bytes>() + key.len();
            if bytes > MAX_BYTES {
                break;
            }
            firsts.push(key.clone());
            // The keys with tags are contiguous, but other measurements may sort between them and the bare name.
            let name = measurement_of(key);
            next = if name.len() == key.len() {
                seek(txn, tables, Bound::Excluded(name))?
            } else {
                seek(txn, tables, Bound::Included(&[name, &[b',' + 1]].concat()))?
            };
        }
        Ok(Self { span: span_of(runs), firsts: firsts.into(), is_complete: next.is_none() })
    }

    /// Whether a stored row may lie within these times.
    pub(crate) const fn overlaps(&self, times: &Range<i64>) -> bool {
        self.span.from < times.end && times.start < self.span.to
    }

    /// The first key of an escaped measurement or of the shard, which may have none. Returns `None` if the outline
    /// does not tell.
    pub(crate) fn first_key(&self, measurement: Option<&[u8]>) -> Option<Option<Bytes>> {
        let is_wanted = |key: &&Bytes| measurement.is_none_or(|name| name == measurement_of(key));
        let first = self.firsts.iter().find(is_wanted).cloned();
        (first.is_some() || self.is_complete).then_some(first)
    }
}

/// The time range of some runs, and their number of rows.
pub(crate) fn span_of(runs: &[Run]) -> Spanned {
    let span = |run: &Run| Spanned {
        from: run.min_time,
        to: run.max_time.saturating_add(1),
        rows: run.rows,
    };
    runs.iter().map(span).fold(Spanned::EMPTY, Spanned::join)
}

/// Looks up what [`Outline::first_key`] does not tell.
pub(crate) fn first_key(
    txn: &RoTxn<'_>,
    tables: &Tables,
    measurement: Option<&[u8]>,
) -> heed::Result<Option<Bytes>> {
    let Some(name) = measurement else { return seek(txn, tables, Bound::Unbounded) };
    for from in [name, &[name, b","].concat()] {
        let found = seek(txn, tables, Bound::Included(from))?;
        if found.as_ref().is_some_and(|key| measurement_of(key) == name) {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The first key within a bound.
fn seek(txn: &RoTxn<'_>, tables: &Tables, from: Bound<&[u8]>) -> heed::Result<Option<Bytes>> {
    let Some((key, id)) = InOrder::new(txn, tables, from)?.next()? else { return Ok(None) };
    Confirmer::default().confirm(txn, tables, &key, id)?;
    Ok(Some(Bytes::copy_from_slice(&key)))
}
