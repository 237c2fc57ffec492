//! Holds all rows of a small remote read, so that it takes one read of the cluster for any number
//! of metrics, and makes labels only for the series that have rows.
//!
//! Invariant: the rows of a read are kept either completely or not at all. A read that does not fit
//! is abandoned, and the caller then lists its series and reads one metric at a time.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::read::Rows;
use quorate_influxql::{Budget, Error, Held, source::Items};
use quorate_protocol::point::key::{measurement_of, unescape_measurement};

/// The rows take at most the query's memory divided by this, and at most `MAX_BYTES`. The latter
/// bounds the work that a larger read wastes.
const MEMORY_DIVISOR: usize = 8;
const MAX_BYTES: usize = 16 << 20;
/// The memory of a piece of rows, apart from its key and its values.
const PIECE_BYTES: usize = 384;

/// The pieces of a measurement's rows, in order of key and time.
pub(super) type MeasurementRows = Arc<[(Bytes, Rows)]>;

/// The rows that were read ahead of their metrics.
pub(super) struct PrefetchedRows {
    by_measurement: BTreeMap<Vec<u8>, MeasurementRows>,
    /// Whether a read did not fit. No further one is tried then.
    is_full: bool,
    budget: Budget,
    held: Held,
}

impl PrefetchedRows {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            by_measurement: BTreeMap::new(),
            is_full: false,
            budget: budget.clone(),
            held: budget.hold(),
        }
    }

    /// Keeps the rows of a read, and returns them by measurement. Returns `None` if they do not
    /// fit.
    pub(super) async fn fetch(
        &mut self,
        mut items: Items<(Bytes, Rows)>,
    ) -> Result<Option<Vec<MeasurementRows>>, Error> {
        let capacity = (self.budget.most_bytes() / MEMORY_DIVISOR).min(MAX_BYTES);
        let held_before = self.held.bytes();
        let mut by_measurement = BTreeMap::<Bytes, Vec<(Bytes, Rows)>>::new();

        while !self.is_full
            && let Some((key, rows)) = items.try_next().await?
        {
            let bytes = self.held.bytes() + PIECE_BYTES + key.len() + rows.approximate_bytes();
            self.is_full = bytes > capacity || self.held.set(bytes).is_err();
            by_measurement
                .entry(key.slice_ref(measurement_of(&key)))
                .or_default()
                .push((key, rows));
            self.budget.pause().await;
        }
        if self.is_full {
            self.held.set(held_before)?;
            return Ok(None);
        }

        let mut fetched = Vec::new();
        for (name, pieces) in by_measurement {
            let pieces = MeasurementRows::from(pieces);
            self.by_measurement.insert(unescape_measurement(&name), Arc::clone(&pieces));
            fetched.push(pieces);
        }
        Ok(Some(fetched))
    }

    /// The rows of the measurement with this unescaped name, if it has any that were kept.
    pub(super) fn of(&self, measurement: &[u8]) -> Option<MeasurementRows> {
        self.by_measurement.get(measurement).cloned()
    }
}
