//! Converts the series of a Prometheus remote write into batches of rows, as InfluxDB 1.8 does: the
//! measurement is the metric's name, the tags are all labels including `__name__`, and the field is
//! `value`.
//!
//! No float field can hold NaN, an infinity or a staleness marker. Such a sample has the integer
//! field `value_bits` instead, with the 64 bits of the float, so that queries of `value` see only
//! numbers and remote read can give back every sample.
//!
//! Invariant: every sample of a request is in a batch, or refused with a reason. The labels of a
//! series are read once at most, however many samples it has.

use quorate_client::{Batch, read::FieldType};
use quorate_protocol::{
    batch::MeasurementBuilder,
    point::{PointError, check_key_len},
};

use super::{
    labels::SeriesLabels,
    message::{RemoteWriteMessage, RemoteWriteSample, RemoteWriteSamples},
};
use crate::{
    encoding::{escape, protobuf::MalformedBody},
    http::causes::RefusalCause,
    store::{known_series::CachedBatch, series_index::SeriesSlot},
    write::{
        batching::{self, BatchIntake, BatchSource},
        cached::CachingSource,
    },
};

/// The field of finite samples.
pub(crate) const FIELD: &[u8] = quorate_influxql::annotations::SAMPLE.as_bytes();
/// The field of all other samples.
pub(crate) const BITS_FIELD: &[u8] = quorate_influxql::annotations::SAMPLE_BITS.as_bytes();
pub(crate) const NS_PER_MS: i64 = 1_000_000;
/// The most that a batch of version 2.0 may cost for each byte of its request. A series of 35 bytes
/// costs about 650.
const COST_PER_BYTE: usize = 32;

/// Turns a request into batches.
#[derive(Debug)]
pub(super) struct RemoteWriteMapping<'a> {
    message: RemoteWriteMessage<'a>,
    /// The labels of the current series in wire format, if the series can be cached.
    raw_labels: Option<&'a [u8]>,
    /// In version 2.0, those labels with each reference replaced by its text from the request's
    /// symbol table. They are then the key of the cache.
    resolved_labels: Option<Vec<u8>>,
    /// The raw labels while they have not been parsed into `labels`. A cached series seldom needs
    /// them parsed.
    unparsed_labels: Option<&'a [u8]>,
    labels: SeriesLabels<'a>,
    samples: RemoteWriteSamples<'a>,
    /// Where the current series is in the batch. It is `None` until the first sample, unless the
    /// series is cached.
    slot: Option<SeriesSlot>,
    /// Native histograms, all of them refused.
    pub(super) histograms: usize,
    /// Exemplars of version 2.0, all of them dropped.
    pub(super) exemplars: usize,
    pub(super) intake: BatchIntake,
}

impl<'a> RemoteWriteMapping<'a> {
    pub(super) fn new(message: RemoteWriteMessage<'a>, cached: CachedBatch) -> Self {
        Self {
            resolved_labels: message.has_symbols().then(Vec::new),
            message,
            raw_labels: None,
            unparsed_labels: None,
            labels: SeriesLabels::default(),
            samples: RemoteWriteSamples::default(),
            slot: None,
            histograms: 0,
            exemplars: 0,
            intake: BatchIntake::with(cached),
        }
    }

    /// The fast path: adds series as long as each is cached, has labels of the expected length, and
    /// has one storable sample. Returns the first other series, or `None` if the batch is full or
    /// the request has ended.
    fn add_usual(&mut self) -> Result<Option<&'a [u8]>, MalformedBody> {
        let Self { message, resolved_labels, intake, .. } = self;
        while !intake.is_full()
            && let Some(series) = message.next_series()?
        {
            let length =
                intake.series_index.expected_length().filter(|_| resolved_labels.is_none());
            if let Some((labels, rest)) = length.and_then(|length| series.split_at_checked(length))
                && let Some(sample) = RemoteWriteSample::lone(rest)
                && let Some(slot) = intake.series_index.find(labels)
                && add(&mut intake.batch, slot, sample).is_ok()
            {
                intake.lookups.hits += 1;
                intake.spend(batching::SERIES_COST + labels.len());
                intake.count(1);
            } else {
                return Ok(Some(series));
            }
        }
        Ok(None)
    }

    /// Makes a series the current series.
    fn begin(&mut self, message: &'a [u8]) -> Result<(), MalformedBody> {
        // Get the cache key of the series without parsing its labels.
        let split = match &mut self.resolved_labels {
            _ if !self.intake.series_index.is_on() => None,
            Some(resolved_labels) => self.message.spell(message, resolved_labels),
            None => RemoteWriteMessage::split(message),
        };

        self.raw_labels = split.map(|(labels, _)| labels);
        self.unparsed_labels = None;
        self.slot = None;
        if let Some((labels, samples)) = split {
            let key = self.resolved_labels.as_deref().unwrap_or(labels);
            self.slot = self.intake.series_index.find(key);
            if self.slot.is_some() {
                self.intake.lookups.hits += 1;
                self.intake.spend(batching::SERIES_COST + key.len().max(labels.len()));
                self.samples = samples;
                self.unparsed_labels = Some(labels);
                return Ok(());
            }
        }

        // The series is not cached, so parse and validate its labels.
        let series = self.message.read_series(message, &mut self.labels)?;
        self.intake.spend(batching::SERIES_COST + self.labels.bytes());
        let labels = &self.labels;
        let rejected = &mut self.intake.rejected;
        if series.histograms > 0 {
            self.histograms += series.histograms;
            let reason = || format!("{}: native histograms are not stored", labels.text());
            rejected.refuse(RefusalCause::Unsupported, 0, reason);
            rejected.tallies.add(RefusalCause::Unsupported, series.histograms, String::new);
        }

        self.exemplars += series.exemplars;
        self.samples = match labels.fault() {
            Some(fault) if series.sample_count > 0 => {
                rejected.refuse(RefusalCause::Malformed, series.sample_count, || {
                    format!("{}: {fault}", labels.text())
                });
                RemoteWriteSamples::default()
            }
            _ => series.samples,
        };
        Ok(())
    }

    /// Adds samples of the series until there are no more or the batch is full.
    fn add_samples(&mut self) -> Result<(), MalformedBody> {
        let Self { raw_labels, resolved_labels, labels, samples, slot, intake, .. } = self;
        let mut seen = 0;
        let mut refused = 0;
        let mut reason = None;
        let mut samples = samples.by_ref().take(intake.headroom()).peekable();

        if samples.peek().is_some() {
            let found = slot.map_or_else(|| find(&mut intake.batch, labels), Ok);
            if let (None, Ok(found)) = (&slot, &found) {
                let key =
                    raw_labels.map(|raw_labels| resolved_labels.as_deref().unwrap_or(raw_labels));
                match key {
                    Some(key) => intake.learn(key, *found),
                    None => intake.lookups.bypassed += 1,
                }
            }
            *slot = found.as_ref().ok().copied();
            for sample in samples {
                seen += 1;
                let sample = sample?;
                match found.as_ref().map(|slot| add(&mut intake.batch, *slot, sample)) {
                    Ok(Ok(())) => continue,
                    Ok(Err(why)) => reason.get_or_insert(why),
                    Err(why) => reason.get_or_insert_with(|| why.clone()),
                };
                refused += 1;
            }
        }

        intake.count(seen);
        if let Some(reason) = reason {
            self.read_labels()?;
            self.intake.rejected.refuse(RefusalCause::Malformed, refused, || {
                format!("{}: {reason}", self.labels.text())
            });
        }
        Ok(())
    }

    /// Parses the labels of the current series, if a cache hit has skipped that.
    fn read_labels(&mut self) -> Result<(), MalformedBody> {
        let Some(raw_labels) = self.unparsed_labels.take() else { return Ok(()) };
        self.message.read_series(raw_labels, &mut self.labels).map(drop)
    }

    /// Hands out the batch. The current series may continue in another batch.
    fn lend(&mut self) -> Result<Batch, MalformedBody> {
        self.slot = None;
        self.read_labels()?;
        Ok(self.intake.take())
    }
}

impl BatchSource for RemoteWriteMapping<'_> {
    fn next_batch(&mut self) -> Result<Option<Batch>, MalformedBody> {
        loop {
            self.add_samples()?;
            match self.add_usual()? {
                Some(series) => self.begin(series)?,
                None if !self.intake.is_full() && self.intake.batch.is_empty() => return Ok(None),
                None => return self.lend().map(Some),
            }
        }
    }

    fn intake(&mut self) -> &mut BatchIntake {
        &mut self.intake
    }

    fn kept_bytes(&self) -> usize {
        self.labels.memory() + self.resolved_labels.as_ref().map_or(0, Vec::capacity)
    }
}

impl CachingSource for RemoteWriteMapping<'_> {
    /// In 1.0, new series and encoded rows take about as much as their text. In 2.0, a reference to
    /// a symbol may stand for any amount, so the cost limit of the batch is lowered instead.
    fn bound_memory(&mut self) -> usize {
        let request_bytes = self.message.bytes();
        let limits = &mut self.intake.limits;
        if !self.message.has_symbols() {
            return limits.cost.min(request_bytes);
        }
        limits.cost = limits.cost.min(request_bytes.saturating_mul(COST_PER_BYTE));
        limits.cost
    }
}

/// Finds or creates the slot of the series with these labels.
fn find(batch: &mut Batch, labels: &SeriesLabels<'_>) -> Result<SeriesSlot, PointError> {
    let at = batch.measurement_index(labels.measurement())?;
    let measurement = batch.measurement_mut(at);
    let series = escape::series(measurement, labels.pairs())?;
    check_key_len(measurement.series_key(series).len(), FIELD.len())?;
    let field = measurement.column(FIELD, FieldType::Float)?;
    Ok(SeriesSlot { measurement: at as u32, series, field })
}

#[inline]
fn add(batch: &mut Batch, slot: SeriesSlot, sample: RemoteWriteSample) -> Result<(), PointError> {
    // A time that overflows saturates, and is then refused as out of range.
    let time = sample.time.saturating_mul(NS_PER_MS);
    let measurement = batch.measurement_mut(slot.measurement as usize);
    if !sample.value.is_finite() {
        return add_bits(measurement, slot, time, sample.value.to_bits());
    }
    let row = measurement.row(slot.series, time)?;
    measurement.set_float(row, slot.field, sample.value)
}

#[cold]
fn add_bits(
    measurement: &mut MeasurementBuilder,
    slot: SeriesSlot,
    time: i64,
    bits: u64,
) -> Result<(), PointError> {
    check_key_len(measurement.series_key(slot.series).len(), BITS_FIELD.len())?;
    let field = measurement.column(BITS_FIELD, FieldType::Integer)?;
    let row = measurement.row(slot.series, time)?;
    measurement.set_integer(row, field, bits.cast_signed())
}
