//! Gives the rows of a histogram counts at bounds that their sender does not have. It assumes that
//! values are spread evenly within a bucket, as `histogram_quantile` does.
//!
//! Invariants: a stored count is returned unchanged, and an estimate lies between the stored counts
//! around it. A cumulative estimate falls only if a stored count does, because PromQL takes every
//! fall for the reset of a counter.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quorate_client::read::{Column, Rows};
use quorate_influxql::{Error, Held};
use quorate_protocol::{
    batch::{Presence, Values},
    id::FieldId,
    point::key::{measurement_of, unescape_measurement},
};

use super::values::is_annotated;
use crate::write::otlp::annotations::DELTA;

/// A bound that all series of a histogram get, and the name of its field.
pub(super) struct CommonBound {
    pub(super) value: f64,
    pub(super) field: Bytes,
}

pub(super) type BoundsByMeasurement = BTreeMap<Bytes, Arc<[CommonBound]>>;

/// The bound that a field is named after, if any.
pub(super) fn parse_bound(field: &[u8]) -> Option<f64> {
    str::from_utf8(field).ok()?.parse().ok().filter(|bound: &f64| !bound.is_nan())
}

/// Fills the pieces of one read, which come in order of series and time.
pub(super) struct BucketInterpolator {
    bounds: Arc<BoundsByMeasurement>,
    /// The series of the latest piece, and its latest estimate at each bound.
    key: Bytes,
    latest: Vec<Option<Estimate>>,
    /// The memory of the columns that were added to the latest piece.
    held: Held,
}

impl BucketInterpolator {
    pub(super) const fn new(bounds: Arc<BoundsByMeasurement>, held: Held) -> Self {
        Self { bounds, key: Bytes::new(), latest: Vec::new(), held }
    }

    /// Gives the rows a column for each common bound of their measurement.
    pub(super) fn fill(&mut self, key: &Bytes, rows: &mut Rows) -> Result<(), Error> {
        let measurement = unescape_measurement(measurement_of(key));
        let Some(bounds) = self.bounds.get(&measurement[..]) else { return Ok(()) };
        self.held.set(bounds.len() * (size_of::<Column>() + rows.len() * size_of::<f64>()))?;
        if self.key != *key {
            self.key = key.clone();
            self.latest = vec![None; bounds.len()];
        }

        let with_bound = rows.columns.iter().map(|column| (parse_bound(&column.name), column));
        let mut stored: Vec<_> =
            with_bound.filter_map(|(bound, column)| Some((bound?, column))).collect();
        stored.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        let deltas = rows.column_named(DELTA.field);

        let new_column = |_| (Presence::all(0), Vec::with_capacity(rows.len()));
        let mut columns: Vec<_> = bounds.iter().map(new_column).collect();
        let mut buckets = Vec::new();
        let mut end = 0;
        // A point that was written twice can have a row for each version.
        for times in rows.times.chunk_by(|one, next| one == next) {
            let point = end..end + times.len();
            end = point.end;
            buckets.clear();
            buckets.extend(stored.iter().filter_map(|&(bound, column)| {
                let count = point.clone().rev().find_map(|row| column.get(row)?.as_f64())?;
                Some(Bucket { bound, count })
            }));

            let is_delta = is_annotated(deltas, point, DELTA);
            for (at, (present, values)) in columns.iter_mut().enumerate() {
                let earlier = self.latest[at].filter(|_| !is_delta);
                let estimate = Estimate::new(&buckets, bounds[at].value, earlier);
                self.latest[at] = estimate.filter(|_| !is_delta);
                present.extend_with(estimate.is_some(), times.len());
                values.resize(end, estimate.map_or(0.0, |estimate| estimate.count));
            }
        }

        // Fields are looked up by name, so these columns take precedence over the stored ones.
        let filled = bounds.iter().zip(columns).map(|(bound, (present, values))| Column {
            field: FieldId(0),
            name: bound.field.clone(),
            present,
            values: Values::Float(values),
        });
        rows.columns.splice(..0, filled);
        Ok(())
    }
}

/// The number of a point's values that are at most `bound`.
#[derive(Clone, Copy)]
struct Bucket {
    bound: f64,
    count: f64,
}

/// The count of one point at one common bound.
#[derive(Clone, Copy)]
struct Estimate {
    /// The stored bounds around the common one, and the linear interpolation of their counts.
    span: [f64; 2],
    interpolated: f64,
    count: f64,
}

impl Estimate {
    /// Estimates the count at `bound`. `earlier` belongs to the previous point of a cumulative
    /// series. Returns `None` if the buckets say nothing about the bound.
    fn new(buckets: &[Bucket], bound: f64, earlier: Option<Self>) -> Option<Self> {
        let at = buckets.partition_point(|bucket| bucket.bound < bound);
        let upper = *buckets.get(at)?;
        let lower = match buckets[..at].last() {
            _ if upper.bound == bound => upper,
            // As in PromQL, values above all finite bounds lie at the highest, and the first bucket
            // begins at zero.
            Some(_) if upper.bound == f64::INFINITY => upper,
            Some(lower) => *lower,
            None if upper.bound == f64::INFINITY => return None,
            None => Bucket { bound: 0.0, count: 0.0 },
        };

        // Rounding cannot make this form fall while both counts rise.
        let is_inside = lower.bound < bound;
        let weight =
            if is_inside { (bound - lower.bound) / (upper.bound - lower.bound) } else { 0.0 };
        let interpolated = (1.0 - weight) * lower.count + weight * upper.count;

        // A sender that lowers its scale changes the span. The count then continues from its
        // earlier value, and only later increases are interpolated.
        let span = [lower.bound, upper.bound];
        let count = match earlier {
            Some(earlier) if earlier.span != span && earlier.count <= upper.count => earlier.count,
            Some(earlier) if earlier.span == span && earlier.interpolated <= interpolated => {
                earlier.count + (interpolated - earlier.interpolated)
            }
            _ => interpolated,
        };
        Some(Self { span, interpolated, count: count.max(lower.count).min(upper.count) })
    }
}
