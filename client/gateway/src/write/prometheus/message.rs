//! Parses the bodies of remote write requests: `prometheus.WriteRequest` (1.0) and
//! `io.prometheus.write.v2.Request` (2.0). In 2.0, a request has a table of strings, the *symbols*,
//! and its labels are indexes into that table.
//!
//! Invariant: each series is parsed lazily and in place. Memory holds only the labels of one
//! series, and for 2.0 the offsets of the symbols. An offset takes four bytes, and a symbol at
//! least two bytes of the request.

use quorate_protocol::point::MAX_KEY_LEN;

use super::labels::{LabelFault, SeriesLabels};
use crate::encoding::protobuf::{self, MalformedBody, ProtobufFields, ProtobufValue};

/// The field of a request that has the symbols of 2.0.
const SYMBOLS_FIELD: u32 = 4;
/// The fields of a series that have its labels and its samples.
const LABELS_FIELD: u32 = 1;
const SAMPLES_FIELD: u32 = 2;
/// The field of a series of 2.0 that has its exemplars.
const EXEMPLARS_FIELD: u32 = 4;

/// The versions of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemoteWriteVersion {
    V1,
    V2,
}

impl RemoteWriteVersion {
    /// The field of a request that has the series.
    const fn series(self) -> u32 {
        match self {
            Self::V1 => 1,
            Self::V2 => 5,
        }
    }

    /// The field of a series that has its native histograms.
    const fn histograms_field(self) -> u32 {
        match self {
            Self::V1 => 4,
            Self::V2 => 3,
        }
    }
}

/// A request whose series are read one after the other.
#[derive(Debug)]
pub(super) struct RemoteWriteMessage<'a> {
    version: RemoteWriteVersion,
    fields: ProtobufFields<'a>,
    body: &'a [u8],
    /// Where the field of each symbol begins in the body.
    symbols: Vec<u32>,
}

/// The contents of a series other than its labels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemoteWriteSeries<'a> {
    pub(super) samples: RemoteWriteSamples<'a>,
    pub(super) sample_count: usize,
    pub(super) histograms: usize,
    /// Counted only for 2.0, because 1.0 has no way to say that only exemplars were dropped.
    pub(super) exemplars: usize,
}

impl<'a> RemoteWriteMessage<'a> {
    /// The memory that parsing needs in addition to the body.
    pub(super) fn memory(version: RemoteWriteVersion, body: &[u8]) -> usize {
        size_of::<u32>() * symbols(version, body).count()
    }

    pub(super) fn read(version: RemoteWriteVersion, body: &'a [u8]) -> Self {
        let mut offsets = Vec::with_capacity(symbols(version, body).count());
        offsets.extend(symbols(version, body));
        Self { version, fields: ProtobufFields::of(body), body, symbols: offsets }
    }

    /// The size of the request in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.body.len()
    }

    /// The next series, still in wire format.
    pub(super) fn next_series(&mut self) -> Result<Option<&'a [u8]>, MalformedBody> {
        self.fields.next_bytes(self.version.series())
    }

    /// Whether the labels are references to symbols, which mean something else in another request.
    pub(super) fn has_symbols(&self) -> bool {
        self.version == RemoteWriteVersion::V2
    }

    /// Splits a series of 1.0 into its encoded labels and its samples. Returns `None` if it
    /// contains anything else.
    #[inline]
    pub(super) fn split(series: &'a [u8]) -> Option<(&'a [u8], RemoteWriteSamples<'a>)> {
        let mut fields = ProtobufFields::of(series);
        let samples = loop {
            let here = fields;
            match fields.next()?.ok()? {
                (LABELS_FIELD, ProtobufValue::Bytes(_)) => {}
                (SAMPLES_FIELD, ProtobufValue::Bytes(_)) => break here,
                _ => return None,
            }
        };
        let only_samples =
            fields.all(|field| matches!(field, Ok((SAMPLES_FIELD, ProtobufValue::Bytes(_)))));
        only_samples
            .then(|| (&series[..series.len() - samples.left()], RemoteWriteSamples(samples)))
    }

    /// Like [`Self::split`] for a series of 2.0, which may also have metadata. `spelled` gets the
    /// labels as 1.0 would send them, so those bytes mean the same in every request. Also returns
    /// `None` if no series can have these labels.
    pub(super) fn spell(
        &self,
        series: &'a [u8],
        spelled: &mut Vec<u8>,
    ) -> Option<(&'a [u8], RemoteWriteSamples<'a>)> {
        let mut fields = ProtobufFields::of(series);
        let (LABELS_FIELD, ProtobufValue::Bytes(packed)) = fields.next()?.ok()? else {
            return None;
        };
        let split = (&series[..series.len() - fields.left()], RemoteWriteSamples(fields));
        let unusual = [LABELS_FIELD, EXEMPLARS_FIELD, self.version.histograms_field()];
        if !fields.all(|field| field.is_ok_and(|(number, _)| !unusual.contains(&number))) {
            return None;
        }

        spelled.clear();
        let mut symbols = protobuf::varints(packed).map(|reference| self.symbol(reference.ok()?));
        while let Some(name) = symbols.next() {
            let name = name?;
            let value = symbols.next()??;
            // A label with an empty value counts as absent. Copying its name would be work that no
            // limit counts.
            if value.is_empty() {
                continue;
            }
            if spelled.len() + name.len() + value.len() > MAX_KEY_LEN {
                return None;
            }
            protobuf::put_pair(spelled, LABELS_FIELD, name, value);
        }
        Some(split)
    }

    /// Reads the labels of a series, and counts its samples, histograms and exemplars.
    pub(super) fn read_series(
        &self,
        message: &'a [u8],
        labels: &mut SeriesLabels<'a>,
    ) -> Result<RemoteWriteSeries<'a>, MalformedBody> {
        labels.clear();
        let mut series = RemoteWriteSeries::default();
        let mut pending_name = None;
        let mut fields = ProtobufFields::of(message);

        loop {
            let here = fields;
            let Some(field) = fields.next() else { break };
            match (field?, self.version) {
                ((LABELS_FIELD, ProtobufValue::Bytes(label)), RemoteWriteVersion::V1) => {
                    let (name, value) = protobuf::pair(label)?;
                    labels.push(name, value);
                }
                ((LABELS_FIELD, ProtobufValue::Bytes(packed)), RemoteWriteVersion::V2) => {
                    for reference in protobuf::varints(packed) {
                        self.add_symbol(reference?, &mut pending_name, labels);
                    }
                }
                ((LABELS_FIELD, ProtobufValue::Varint(reference)), RemoteWriteVersion::V2) => {
                    self.add_symbol(reference, &mut pending_name, labels);
                }
                ((SAMPLES_FIELD, ProtobufValue::Bytes(_)), _) => {
                    if series.sample_count == 0 {
                        series.samples = RemoteWriteSamples(here);
                    }
                    series.sample_count += 1;
                }
                ((number, ProtobufValue::Bytes(_)), version)
                    if number == version.histograms_field() =>
                {
                    series.histograms += 1;
                }
                ((EXEMPLARS_FIELD, ProtobufValue::Bytes(_)), RemoteWriteVersion::V2) => {
                    series.exemplars += 1
                }
                _ => {}
            }
        }

        if pending_name.is_some() {
            labels.set_fault(LabelFault::Symbols);
        }
        Ok(series)
    }

    /// Adds a referenced symbol, which is either a label's name or the value for the preceding
    /// name.
    fn add_symbol(
        &self,
        reference: u64,
        pending_name: &mut Option<&'a [u8]>,
        labels: &mut SeriesLabels<'a>,
    ) {
        match (self.symbol(reference), pending_name.take()) {
            (None, _) => labels.set_fault(LabelFault::Symbols),
            (name, None) => *pending_name = name,
            (Some(value), Some(name)) => labels.push(name, value),
        }
    }

    fn symbol(&self, reference: u64) -> Option<&'a [u8]> {
        let offset = *self.symbols.get(usize::try_from(reference).ok()?)?;
        match ProtobufFields::of(&self.body[offset as usize..]).next() {
            Some(Ok((_, ProtobufValue::Bytes(symbol)))) => Some(symbol),
            _ => None,
        }
    }
}

/// The offsets of a request's symbols. A body has fewer than 2^32 bytes, because its limit is a
/// `u32`.
fn symbols(version: RemoteWriteVersion, body: &[u8]) -> impl Iterator<Item = u32> {
    let mut fields = ProtobufFields::of(if version == RemoteWriteVersion::V2 { body } else { &[] });
    std::iter::from_fn(move || {
        loop {
            let offset = body.len() - fields.left();
            // A damaged body is found when its series are read.
            if let (SYMBOLS_FIELD, ProtobufValue::Bytes(_)) = fields.next()?.ok()? {
                return u32::try_from(offset).ok();
            }
        }
    })
}

/// One value of a series.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RemoteWriteSample {
    pub(super) value: f64,
    /// Milliseconds since the Unix epoch.
    pub(super) time: i64,
}

impl RemoteWriteSample {
    /// Parses the fields of a series as a single sample with a value and a time. Returns `None` if
    /// they are anything else.
    #[inline]
    pub(super) fn lone(fields: &[u8]) -> Option<Self> {
        // The keys of a sample and of its value, with the length of the sample between them.
        let [0x12, length @ 0..0x80, 0x09, rest @ ..] = fields else { return None };
        let (value, [0x10, time @ ..]) = rest.split_first_chunk()? else { return None };
        let time =
            protobuf::only_varint(time).filter(|_| usize::from(*length) == 1 + rest.len())?;
        Some(Self { value: f64::from_le_bytes(*value), time: time.cast_signed() })
    }
}

/// The samples of a series that are still to come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemoteWriteSamples<'a>(ProtobufFields<'a>);

impl Iterator for RemoteWriteSamples<'_> {
    type Item = Result<RemoteWriteSample, MalformedBody>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let message = self.0.next_bytes(SAMPLES_FIELD).transpose()?;
        Some(message.and_then(sample))
    }
}

#[inline]
fn sample(message: &[u8]) -> Result<RemoteWriteSample, MalformedBody> {
    // Protobuf omits zeros.
    let mut sample = RemoteWriteSample::default();
    for field in ProtobufFields::of(message) {
        match field? {
            (1, ProtobufValue::Fixed64(bits)) => sample.value = f64::from_bits(bits),
            (2, ProtobufValue::Varint(time)) => sample.time = time.cast_signed(),
            _ => {}
        }
    }
    Ok(sample)
}
