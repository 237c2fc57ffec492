//! Keeps stored metrics apart that get the same name, such as `disk.used` and `disk_used`, and
//! series whose tag keys do.
//!
//! If one follows the other in time, a sender has renamed its metric, and they make one series. If
//! their times overlap, they measure different things, and each gets the label [`STORED_AS`].
//!
//! Invariant: the points of series with equal labels are read in advance only if the selector
//! matches several stored metrics of one name, or series that spell a label in different ways.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::Query;
use quorate_influxql::{Budget, Error, Held, source::Source};
use quorate_protocol::{
    point::key::{measurement_of, unescape_measurement},
    select::Grid,
};

use super::{
    labels::{Labels, SortKey},
    naming::{FieldMetric, ReaderGeneration, SharedLabels},
};

/// The label that tells overlapping series apart. Its value is from [`SharedLabels::stored_as`].
pub(super) const STORED_AS: &str = "stored_as";
/// How far before and after its range a read looks for an overlap, in ns. A short range may have
/// only one sample of each metric, and neighbouring reads should agree on their labels.
const MARGIN_NS: i64 = 86_400_000_000_000;
/// The memory of a series in the tree, in addition to its texts.
const SERIES_BYTES: usize = 384;

/// The times of the first and the last sample that a stored metric has in a series.
#[derive(Debug)]
struct SampleSpan {
    stored_as: String,
    first: i64,
    last: i64,
}

/// The series of a read whose name belongs to several stored metrics.
#[derive(Debug)]
pub(super) struct SameNamedSeries {
    spans: BTreeMap<SortKey, Vec<SampleSpan>>,
    held: Held,
}

/// Finds the measurements in which different tag keys become the same label.
#[derive(Debug, Default)]
pub(super) struct TagSpellings {
    /// The measurement of the latest series, and the first key that each of its labels came from.
    measurement: Bytes,
    keys: BTreeMap<String, String>,
    pub(super) mixed: BTreeSet<Bytes>,
}

impl TagSpellings {
    /// Notes the labels of a series. The series of a measurement must follow each other.
    pub(super) fn note(&mut self, measurement: &Bytes, labels: &SharedLabels<'_>) {
        if self.measurement != *measurement {
            self.measurement = measurement.clone();
            self.keys.clear();
        }

        // Every renamed label has an underscore.
        for (label, _) in labels.values.iter().filter(|(label, _)| label.contains('_')) {
            let key = labels.renamed_keys.get(label).unwrap_or(label);
            match self.keys.get(label) {
                Some(first) if first == key => {}
                Some(_) => _ = self.mixed.insert(measurement.clone()),
                None => _ = self.keys.insert(label.to_owned(), key.to_owned()),
            }
        }
    }
}

/// Returns the metrics that share their name with another stored metric, by measurement.
pub(super) fn same_named(
    candidates: &BTreeMap<Bytes, Vec<FieldMetric>>,
) -> BTreeMap<&Bytes, Vec<&FieldMetric>> {
    let mut all = Vec::new();
    for (measurement, metrics) in candidates {
        let numbers = metrics.iter().filter(|metric| !metric.semantics.is_bits);
        all.extend(numbers.map(|metric| (measurement, metric)));
    }
    all.sort_by_key(|&(_, metric)| metric.identity());

    let mut found = BTreeMap::<&Bytes, Vec<&FieldMetric>>::new();
    for group in all.chunk_by(|(_, one), (_, other)| one.identity() == other.identity()) {
        let stored: BTreeSet<_> =
            group.iter().map(|(measurement, metric)| metric.stored_as(measurement)).collect();
        if stored.len() > 1 {
            for &(measurement, metric) in group {
                found.entry(measurement).or_default().push(metric);
            }
        }
    }
    found
}

impl SameNamedSeries {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { spans: BTreeMap::new(), held: budget.hold() }
    }

    /// Reads the times that some metrics have in the series of `query`, which names their
    /// measurement.
    pub(super) async fn read(
        &mut self,
        source: &dyn Source,
        mut query: Query,
        metrics: &[&FieldMetric],
        reader: ReaderGeneration,
    ) -> Result<(), Error> {
        query.from = query.from.saturating_sub(MARGIN_NS);
        query.to = query.to.saturating_add(MARGIN_NS);

        let mut all = source.windows(query, Grid::WHOLE);
        while let Some(series) = all.try_next().await? {
            let measurement = unescape_measurement(measurement_of(&series.key));
            let shared = SharedLabels::of(&series.key, &measurement, reader);

            for metric in metrics.iter().filter(|metric| metric.origin == shared.origin) {
                let fields = series.fields.iter().filter(|field| field.name == metric.field);
                for (_, partial) in fields.flat_map(|field| &field.windows) {
                    let stored_as = shared.stored_as(metric, &measurement);
                    let bytes = SERIES_BYTES + series.key.len() + 2 * stored_as.len();
                    self.held.reserve(self.held.bytes() + bytes).await?;

                    let labels = SortKey::of(&metric.labels(shared.values.borrowed()));
                    let span =
                        SampleSpan { stored_as, first: partial.first.0, last: partial.last.0 };
                    self.spans.entry(labels).or_default().push(span);
                }
            }
        }
        Ok(())
    }

    /// Whether different stored metrics have samples with these labels at overlapping times.
    pub(super) fn overlap(&self, labels: &Labels<'_>) -> bool {
        if self.spans.is_empty() {
            return false;
        }

        let Some(spans) = self.spans.get(&SortKey::of(labels)) else { return false };
        spans.iter().any(|one| {
            spans.iter().any(|other| {
                one.stored_as != other.stored_as && (one.first..=one.last).contains(&other.first)
            })
        })
    }
}
