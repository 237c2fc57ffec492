//! Collects and validates the labels of one series.
//!
//! Invariants: labels are sorted by name, and each name occurs once. A label with an empty value
//! counts as absent. The labels that are kept for a series are bounded by the maximum length of a
//! series key, because version 2.0 can refer to a long label with two bytes.

use quorate_protocol::point::MAX_KEY_LEN;

use crate::store::quoted;

/// The label that has the metric's name.
pub(crate) const NAME: &[u8] = quorate_influxql::annotations::NAME_TAG.as_bytes();
/// The measurement of a series without a name, as InfluxDB 1.8 calls it.
pub(crate) const NAMELESS: &[u8] = b"prom_metric_not_specified";

/// Why a series cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LabelFault {
    #[error("it has a label twice")]
    Duplicate,
    #[error("its labels take more than {MAX_KEY_LEN} bytes")]
    TooLong,
    #[error("its labels are not among the symbols of the request")]
    Symbols,
}

/// The labels of the series that is being read. Successive series reuse the same memory.
#[derive(Debug, Default)]
pub(super) struct SeriesLabels<'a> {
    pairs: Vec<(&'a [u8], &'a [u8])>,
    name: &'a [u8],
    bytes: usize,
    fault: Option<LabelFault>,
}

impl<'a> SeriesLabels<'a> {
    pub(super) fn clear(&mut self) {
        self.pairs.clear();
        self.name = &[];
        self.bytes = 0;
        self.fault = None;
    }

    #[inline]
    pub(super) fn push(&mut self, name: &'a [u8], value: &'a [u8]) {
        if value.is_empty() || self.fault == Some(LabelFault::TooLong) {
            return;
        }
        self.bytes += name.len() + value.len() + 2;
        if self.bytes > MAX_KEY_LEN {
            self.fault = Some(LabelFault::TooLong);
            return;
        }
        // Most senders sort their labels, so duplicates are adjacent. Other duplicates are found
        // when the series key is built.
        if self.pairs.last().is_some_and(|(before, _)| *before == name) {
            self.set_fault(LabelFault::Duplicate);
        }
        if name == NAME {
            self.name = value;
        }
        self.pairs.push((name, value));
    }

    /// Records why the series cannot be stored. Only the first reason is kept.
    pub(super) fn set_fault(&mut self, fault: LabelFault) {
        self.fault.get_or_insert(fault);
    }

    pub(super) const fn fault(&self) -> Option<LabelFault> {
        self.fault
    }

    pub(super) fn measurement(&self) -> &'a [u8] {
        if self.name.is_empty() { NAMELESS } else { self.name }
    }

    pub(super) fn pairs(&self) -> &[(&'a [u8], &'a [u8])] {
        &self.pairs
    }

    /// The bytes of all names and values.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory that this takes, in bytes.
    pub(super) const fn memory(&self) -> usize {
        self.pairs.capacity() * size_of::<(&[u8], &[u8])>()
    }

    /// The series in Prometheus's notation, for error messages.
    pub(super) fn text(&self) -> String {
        let mut text = self.name.to_vec();
        let mut before = b'{';
        for (name, value) in self.pairs.iter().filter(|(name, _)| *name != NAME) {
            text.push(before);
            text.extend([*name, b"=\"", *value, b"\""].concat());
            before = b',';
        }
        if before == b',' {
            text.push(b'}');
        }
        quoted(&text)
    }
}
