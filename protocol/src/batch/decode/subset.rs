//! Encodes a part again with only some of its rows. Deletions need this, and so do subscriptions
//! with a condition on tags.
//!
//! Invariant: the new part keeps the field ids, and the header fields that its writer supplied.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{DecodedBatch, DecodedMeasurement, DecodedSeries, EncodedBatch};
use crate::{
    batch::{Batch, DecodeError, EncodeError, Selection, encode_part},
    point::Point,
    rows::Rows,
};

impl DecodedBatch {
    /// Encodes the rows that `rows_of` returns for each series, which it is called for in order.
    /// Returns `None` if there are no rows.
    pub(crate) fn encode_subset(
        &self,
        mut rows_of: impl FnMut(&DecodedMeasurement, &DecodedSeries) -> Option<Rows>,
    ) -> Result<Option<Bytes>, EncodeError> {
        let mut batch = Batch::new();
        let mut ids = BTreeMap::new();
        for measurement in &self.measurements {
            for series in &measurement.series {
                if let Some(rows) = rows_of(measurement, series) {
                    push_rows(&mut batch, &series.key, &rows);
                }
            }
            for column in &measurement.columns {
                ids.insert((&measurement.name[..], &column.name[..]), column.field);
            }
        }
        if batch.is_empty() {
            return Ok(None);
        }

        let id = |measurement: &[u8], field: &[u8], _| ids.get(&(measurement, field)).copied();
        encode_part(&batch, &self.header.part, Selection::All, &id).map(Some)
    }
}

impl EncodedBatch {
    /// Returns a part with the series whose canonical keys pass `is_wanted`, or `None` if no key
    /// passes. Values are decoded only if some keys pass and others do not.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    #[doc(hidden)]
    pub fn with_series(
        &self,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<Self>, DecodeError> {
        let mut verdicts = Vec::new();
        for measurement in self.decode_times()? {
            let keys = measurement.series.decode()?.keys();
            verdicts.extend(keys.iter().map(|(key, _)| is_wanted(key)));
        }
        if !verdicts.contains(&true) {
            return Ok(None);
        }
        if !verdicts.contains(&false) {
            return Ok(Some(self.clone()));
        }

        let version = self.header.part.version;
        let mut verdicts = verdicts.into_iter();
        let subset = self.decode()?.encode_subset(|measurement, series| {
            verdicts.next()?.then(|| measurement.rows(series, version))
        });
        let subset = subset.map_err(|_| DecodeError::Invalid("its rows cannot be encoded"))?;
        subset.map(Self::parse_verified).transpose()
    }
}

/// Adds the rows of one series to a batch.
pub(super) fn push_rows(batch: &mut Batch, key: &Bytes, rows: &Rows) {
    for (row, time) in rows.times.iter().enumerate() {
        let columns = rows.columns.iter();
        let fields =
            columns.filter_map(|column| Some((column.name.clone(), column.get(row)?.to_value())));
        batch.push(&Point::from_row(key.clone(), fields.collect(), *time));
    }
}
