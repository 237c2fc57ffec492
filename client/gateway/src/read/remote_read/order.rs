//! Turns rows, which arrive in order of their series keys, into series in order of their labels.
//!
//! The two orders differ only where tags are renamed or escaped, or sort before `__name__`. So the
//! series of the response are listed and sorted first, and then their metrics are read one after
//! another. The read of one metric is a *scan*. A *slot* collects the samples of one series of the
//! response, and a *feed* is a field of a stored series that goes into a slot.
//!
//! Invariants: a series is emitted as soon as it and all series before it are complete, so only
//! series that arrive early wait in memory. Stored series that have the same labels become one
//! series, with one sample for each millisecond. Deltas are added up only when their series is
//! complete, so totals depend on neither shards nor pages.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use quorate_client::read::Rows;
use quorate_influxql::{Budget, Error, Held};

use super::{
    labels::SortKey,
    message::PromSample,
    naming::FieldMetric,
    totals::{DeltaEvaluation, DeltaSample},
    values::{FieldSemantics, SampleOrDelta},
};

/// The memory of a series in addition to its labels: its entry in a tree, and its slot in a vector
/// that grows by doubling.
const SERIES_BYTES: usize = 64 + 2 * size_of::<SeriesSampleSlot>();
/// The memory of a field of a series, in addition to its key.
const FEED_BYTES: usize = 16 + 2 * size_of::<SourceField>();
/// The memory of a series' list of deltas, in addition to the deltas.
const DELTAS_BYTES: usize = 96;
/// The memory of a scan, in addition to its name and the labels of its first series.
const SCAN_BYTES: usize = 1 << 10;

/// The memory of an allocation. The allocator rounds its size up.
const fn allocation_bytes(bytes: usize) -> usize {
    bytes + bytes / 8
}

/// One field of a stored series, which feeds samples into a slot.
#[derive(Debug)]
struct SourceField {
    key: Box<[u8]>,
    field: Bytes,
    semantics: FieldSemantics,
    /// Whether the field has had a value since the read began or its series last ended.
    is_live: bool,
    slot: usize,
}

/// The read of one metric.
#[derive(Debug)]
struct MetricScan {
    measurement: Bytes,
    fields: BTreeSet<Bytes>,
    /// The first series of the answer that needs this scan.
    first: SortKey,
    /// The feeds that may still get rows, in order of key.
    sources: VecDeque<SourceField>,
}

/// A series of the answer.
#[derive(Debug, Default)]
struct SeriesSampleSlot {
    samples: Vec<PromSample>,
    /// How many of its feeds may still get rows.
    open_sources: usize,
}

/// The series of an answer, while they are being listed.
#[derive(Debug)]
pub(super) struct SeriesListing {
    sorter: LabelOrderSorter,
    /// The position of each scan, by the measurement and the name of its metric.
    positions: HashMap<Bytes, HashMap<String, usize>>,
}

impl SeriesListing {
    pub(super) fn new(budget: Budget, only_labels: bool, evaluation: DeltaEvaluation) -> Self {
        let sorter = LabelOrderSorter {
            series: BTreeMap::new(),
            slots: Vec::new(),
            deltas: BTreeMap::new(),
            evaluation,
            scans: VecDeque::new(),
            held: budget.hold(),
            returned_bytes: 0,
            counted_series: 0,
            only_labels,
            budget,
        };
        Self { sorter, positions: HashMap::new() }
    }

    /// Forgets all series, so that they can be listed again without counting twice.
    pub(super) fn clear(&mut self) {
        let LabelOrderSorter { budget, only_labels, evaluation, counted_series, .. } = &self.sorter;
        let mut empty = Self::new(budget.clone(), *only_labels, evaluation.clone());
        empty.sorter.counted_series = *counted_series;
        *self = empty;
    }

    /// Adds a metric of the stored series with this key to the series with these labels. For a read
    /// of samples, the keys of a measurement must come in ascending order.
    pub(super) async fn add(
        &mut self,
        labels: SortKey,
        measurement: &Bytes,
        key: &[u8],
        metric: &FieldMetric,
    ) -> Result<(), Error> {
        // Without samples no scan is needed, so only the series is recorded.
        if self.sorter.only_labels {
            let LabelOrderSorter { series, held, .. } = &mut self.sorter;
            if !series.contains_key(&labels) {
                held.reserve(held.bytes() + SERIES_BYTES + allocation_bytes(labels.bytes()))
                    .await?;
            }
            return self.sorter.slot(labels).map(drop);
        }

        let LabelOrderSorter { scans, held, .. } = &mut self.sorter;
        let positions = self.positions.entry(measurement.clone()).or_default();
        let position = positions.get(&metric.name).copied();
        let scan_bytes = position.map_or(SCAN_BYTES + metric.name.len() + labels.bytes(), |_| 0);
        let bytes =
            SERIES_BYTES + FEED_BYTES + allocation_bytes(labels.bytes() + key.len()) + scan_bytes;
        held.reserve(held.bytes() + bytes).await?;

        let position = position.unwrap_or_else(|| {
            let measurement = measurement.clone();
            let first = labels.clone();
            scans.push_back(MetricScan {
                measurement,
                fields: BTreeSet::new(),
                first,
                sources: VecDeque::new(),
            });
            positions.insert(metric.name.clone(), scans.len() - 1);
            scans.len() - 1
        });

        let scan = &mut scans[position];
        if labels < scan.first {
            scan.first = labels.clone();
        }

        let slot = self.sorter.slot(labels)?;
        self.sorter.slots[slot].open_sources += 1;
        let scan = &mut self.sorter.scans[position];
        scan.fields.insert(metric.field.clone());
        let field = metric.field.clone();
        let semantics = metric.semantics;
        scan.fields.extend(semantics.companions());
        scan.sources.push_back(SourceField {
            key: key.into(),
            field,
            semantics,
            is_live: false,
            slot,
        });
        Ok(())
    }

    /// Puts the scans in the order in which the answer needs them.
    pub(super) fn finish(mut self) -> LabelOrderSorter {
        self.sorter.scans.make_contiguous().sort_by(|one, other| one.first.cmp(&other.first));
        self.sorter
    }
}

/// Collects the samples of an answer.
#[derive(Debug)]
pub(super) struct LabelOrderSorter {
    /// The slot of each series that has not been handed out.
    series: BTreeMap<SortKey, usize>,
    slots: Vec<SeriesSampleSlot>,
    /// The deltas of those slots that have any.
    deltas: BTreeMap<usize, Vec<DeltaSample>>,
    evaluation: DeltaEvaluation,
    /// The present scan, and those that follow.
    scans: VecDeque<MetricScan>,
    budget: Budget,
    held: Held,
    /// The bytes of the last series that was handed out. They count until the next one is asked
    /// for.
    returned_bytes: usize,
    /// The series that count towards the limit already, also from an earlier listing.
    counted_series: usize,
    /// Whether the series are handed out without samples. There are no scans then.
    only_labels: bool,
}

impl LabelOrderSorter {
    /// Finds or adds the slot of the series with these labels.
    fn slot(&mut self, labels: SortKey) -> Result<usize, Error> {
        let slot = *self.series.entry(labels).or_insert(self.slots.len());
        if slot == self.slots.len() {
            if slot == self.counted_series {
                self.budget.count(1, 0)?;
                self.counted_series += 1;
            }
            self.slots.push(SeriesSampleSlot::default());
        }
        Ok(slot)
    }

    /// The measurement and the fields of the present scan, or `None` after the last scan.
    pub(super) fn scan(&self) -> Option<(Bytes, Vec<Bytes>)> {
        let scan = self.scans.front()?;
        Some((scan.measurement.clone(), scan.fields.iter().cloned().collect()))
    }

    /// Adds rows of the current scan. It ignores series that were not listed: they do not match, or
    /// are newer than the read.
    pub(super) async fn push(&mut self, key: &[u8], rows: &Rows) -> Result<(), Error> {
        let Self { scans, slots, deltas, budget, held, .. } = self;
        let Some(MetricScan { sources, .. }) = scans.front_mut() else { return Ok(()) };

        // Rows arrive in key order, so the feeds before this key will get no more rows.
        let passed = sources.partition_point(|source| source.key[..] < *key);
        for source in sources.drain(..passed) {
            slots[source.slot].open_sources -= 1;
        }
        let own = sources.partition_point(|source| source.key[..] == *key);

        // Of two samples with the same time, the later one wins. The bits go first, so that a
        // number replaces a staleness marker.
        for is_bits in [true, false] {
            for source in sources.range_mut(..own) {
                if source.semantics.is_bits != is_bits {
                    continue;
                }

                // The rows are read twice: first to count the samples and reserve their memory, and
                // then to store them.
                let mut absolute_count = 0;
                let mut delta_count = 0;
                source.semantics.read(rows, &source.field, source.is_live, |observation| {
                    match observation {
                        SampleOrDelta::Absolute(_) => absolute_count += 1,
                        SampleOrDelta::Delta(_) => delta_count += 1,
                    }
                });
                budget.count(0, absolute_count + delta_count)?;

                let samples = &mut slots[source.slot].samples;
                grow(samples, absolute_count, held).await?;
                let mut increases = None;
                if delta_count > 0 {
                    if !deltas.contains_key(&source.slot) {
                        held.reserve(held.bytes() + DELTAS_BYTES).await?;
                    }
                    let list = deltas.entry(source.slot).or_default();
                    grow(list, delta_count, held).await?;
                    increases = Some(list);
                }

                let store = |observation: SampleOrDelta| match (observation, &mut increases) {
                    (SampleOrDelta::Absolute(sample), _) => samples.push(sample),
                    (SampleOrDelta::Delta(delta), Some(list)) => list.push(delta),
                    (SampleOrDelta::Delta(_), None) => {}
                };
                source.is_live = source.semantics.read(rows, &source.field, source.is_live, store);
            }
        }
        Ok(())
    }

    /// Notes that the present scan has no more rows.
    pub(super) fn end_scan(&mut self) {
        for source in self.scans.pop_front().into_iter().flat_map(|scan| scan.sources) {
            self.slots[source.slot].open_sources -= 1;
        }
    }

    /// The next series, if it is complete. A read of samples skips series that have none.
    pub(super) async fn pop(&mut self) -> Result<Option<(SortKey, Vec<PromSample>)>, Error> {
        self.held.set(self.held.bytes() - std::mem::take(&mut self.returned_bytes))?;
        while let Some(next) =
            self.series.first_entry().filter(|entry| self.slots[*entry.get()].open_sources == 0)
        {
            let (key, slot) = next.remove_entry();
            let mut samples = std::mem::take(&mut self.slots[slot].samples);
            put_in_order(&mut samples, &self.budget).await?;
            if let Some(deltas) = self.deltas.remove(&slot) {
                self.add_totals(&mut samples, deltas).await?;
                put_in_order(&mut samples, &self.budget).await?;
            }
            if self.only_labels || !samples.is_empty() {
                self.returned_bytes = samples.capacity() * size_of::<PromSample>();
                return Ok(Some((key, samples)));
            }
            self.budget.pause().await;
        }
        Ok(None)
    }

    /// Appends the totals of a series to its other samples. They come last, so that they replace a
    /// staleness marker of the same millisecond.
    async fn add_totals(
        &mut self,
        samples: &mut Vec<PromSample>,
        mut deltas: Vec<DeltaSample>,
    ) -> Result<(), Error> {
        let sorting = self.budget.reserve(size_of_val(&deltas[..])).await?;
        self.evaluation.prepare(&mut deltas);
        drop(sorting);

        // Count the totals first, so that their memory is reserved before they are stored.
        let mut count = 0;
        self.evaluation.add_up(&deltas, samples, |_| count += 1);
        self.budget.count(0, count - deltas.len())?;
        self.budget.pause().await;

        let before = samples.len();
        grow(samples, count, &mut self.held).await?;
        samples.resize(before + count, PromSample::default());
        let (stored, added) = samples.split_at_mut(before);
        let mut at = 0;
        self.evaluation.add_up(&deltas, stored, |sample| {
            added[at] = sample;
            at += 1;
        });

        self.held
            .set(self.held.bytes() - DELTAS_BYTES - deltas.capacity() * size_of::<DeltaSample>())
    }
}

/// Reserves capacity for `more` samples, after counting it in `held`.
async fn grow<T>(samples: &mut Vec<T>, more: usize, held: &mut Held) -> Result<(), Error> {
    let before = samples.len();
    let old = samples.capacity();
    if before + more > old {
        let capacity = (before + more).max(old + old / 4);
        held.reserve(held.bytes() + capacity * size_of::<T>()).await?;
        samples.reserve_exact(capacity - before);
        held.set(held.bytes() - old * size_of::<T>())?;
    }
    Ok(())
}

/// Makes the times of the samples ascend strictly.
async fn put_in_order(samples: &mut Vec<PromSample>, budget: &Budget) -> Result<(), Error> {
    if !samples.is_sorted_by(|one, next| one.time < next.time) {
        let _sorting = budget.reserve(size_of_val(&samples[..])).await?;
        keep_last_of_each_time(samples);
    }
    Ok(())
}

fn keep_last_of_each_time(samples: &mut Vec<PromSample>) {
    samples.sort_by_key(|sample| sample.time);
    samples.dedup_by(|later, kept| {
        let is_repeated = later.time == kept.time;
        if is_repeated {
            *kept = *later;
        }
        is_repeated
    });
}
