//! Records where the values of a measurement are in InfluxDB's files, and how many there are.
//!
//! The *survey* has decoded the files once, and has divided each measurement into *pieces* of whole
//! series, each with its counts.
//!
//! Invariant: the extents of a measurement do not overlap.

use std::{
    ops::RangeInclusive,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use quorate_influx_files::ShardSet;
use serde::{Deserialize, Serialize};

use crate::{
    columns::{FieldCount, KeyRangeColumns},
    error::Error,
    files::SourceFiles,
    span::TimeSpan,
};

/// A piece ends after the series with which it reaches this many values.
pub(crate) const PIECE_VALUES: u64 = 5_000_000;

/// The values of one measurement in all shards of a policy.
#[derive(Debug, Default)]
pub(crate) struct MeasurementExtents {
    /// The extents are in order of time, and do not overlap.
    pub(crate) all: Vec<Arc<ShardSetExtent>>,
    /// The number of series. It is exact up to the limit that decides whether shard groups may
    /// grow.
    pub(crate) series: usize,
}

/// The values of one measurement in one set of shards.
#[derive(Debug)]
pub(crate) struct ShardSetExtent {
    pub(crate) files: Arc<SourceFiles>,
    pub(crate) set: ShardSet,
    /// The measurement's name in InfluxDB.
    pub(crate) measurement: Bytes,
    pub(crate) pieces: Vec<KeyRangePiece>,
}

/// A range of keys that has whole series of one measurement, and no others.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct KeyRangePiece {
    pub(crate) first: Box<[u8]>,
    pub(crate) last: Box<[u8]>,
    /// The counts are sorted by field and type.
    pub(crate) counts: Vec<FieldCount>,
}

impl MeasurementExtents {
    /// The times at which the measurement may have points.
    pub(crate) fn spans(&self, within: TimeSpan) -> Vec<TimeSpan> {
        let clip = |extent: &Arc<ShardSetExtent>| {
            let times = extent.set.times();
            within.clip(*times.start(), *times.end())
        };
        self.all.iter().filter_map(clip).collect()
    }

    /// The times of the measurement's first and last value.
    pub(crate) fn value_times(&self) -> Option<RangeInclusive<i64>> {
        let pieces = || self.all.iter().flat_map(|extent| &extent.pieces);
        let counts = || pieces().flat_map(|piece| &piece.counts);
        Some(counts().map(|count| count.first).min()?..=counts().map(|count| count.last).max()?)
    }

    /// Returns the extent that contains `span`, which must lie within one of the
    /// [spans](Self::spans).
    pub(crate) fn at(&self, span: TimeSpan) -> Option<&Arc<ShardSetExtent>> {
        let position = self.all.partition_point(|extent| *extent.set.times().end() < span.first);
        self.all.get(position)
    }
}

impl ShardSetExtent {
    /// The columns of a piece. This blocks.
    pub(crate) fn open(
        &self,
        piece: &KeyRangePiece,
        stop: &AtomicBool,
    ) -> Result<KeyRangeColumns, Error> {
        let open = self.files.open(&self.set, stop)?;
        Ok(KeyRangeColumns::new(&open, &piece.first, Some(&piece.last))?)
    }
}
