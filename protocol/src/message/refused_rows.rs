//! Tells a writer which rows caused a node to refuse a part: those that lie too far in the future,
//! or that exceed the series limit. The list is the last section of the payload of [`Written`].
//!
//! Invariant: whether a row is refused depends only on its series and its time, so rows that
//! overwrite each other are treated alike.

use bytes::Bytes;

use super::Written;
use crate::code::Code;

/// The rows of a part that lie too far in the future, or that would add a series beyond the limit.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRows {
    /// The latest acceptable time. Rows with a later time are refused.
    pub latest_time: i64,
    /// A bitmap of the refused series, with one bit for each series of the part in the order of the
    /// encoding, lowest bit first.
    series: Vec<u8>,
}

impl RefusedRows {
    /// Whether this error code is caused by individual rows. A part that is refused with such a
    /// code may also have acceptable rows.
    #[must_use]
    pub const fn explain(code: Code) -> bool {
        matches!(code, Code::SeriesLimit | Code::FutureTime)
    }

    /// Whether `written` refuses the owner's copy or a hint because of individual rows.
    #[must_use]
    pub fn belong_to(written: &Written) -> bool {
        let mut answers = written.copy.iter().chain(written.hints.iter().map(|hint| &hint.answer));
        answers.any(|answer| answer.error.is_some_and(Self::explain))
    }

    /// Creates the list from one flag per series of the part, which is true if the series is
    /// refused. Missing flags at the end count as false.
    #[must_use]
    pub fn new(latest_time: i64, series: &[bool]) -> Self {
        let byte = |bits: &[bool]| bits.iter().rfold(0, |byte, bit| (byte << 1) | u8::from(*bit));
        Self { latest_time, series: series.chunks(8).map(byte).collect() }
    }

    /// Whether the series at this position of the part is refused.
    #[must_use]
    pub fn has_series(&self, at: usize) -> bool {
        self.series.get(at / 8).is_some_and(|byte| byte & (1 << (at % 8)) != 0)
    }

    /// Encodes the payload for a part with `rows` rows. It begins with `covered`, the bitmap of the
    /// rows that a deletion covers.
    #[must_use]
    pub fn to_payload(&self, covered: &[u8], rows: u32) -> Bytes {
        let mut payload = covered.to_vec();
        payload.resize(rows.div_ceil(8) as usize, 0);
        payload.extend(self.latest_time.to_le_bytes());
        payload.extend(&self.series);
        payload.into()
    }

    /// Splits the payload of a `Written` into the bitmap of the rows that a deletion covers, and
    /// the refused rows if there are any.
    #[must_use]
    pub fn from_payload(payload: &[u8], rows: u32) -> (&[u8], Option<Self>) {
        let (covered, rest) = payload.split_at(payload.len().min(rows.div_ceil(8) as usize));
        let refused = rest.split_first_chunk().map(|(time, series)| Self {
            latest_time: i64::from_le_bytes(*time),
            series: series.to_vec(),
        });
        (covered, refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_rows_follow_the_covered_ones() {
        let refused = RefusedRows::new(5, &[false, true, true]);
        let payload = refused.to_payload(&[1], 9);
        assert_eq!(payload[..], [1, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6]);
        assert_eq!([0, 1, 2, 8].map(|at| refused.has_series(at)), [false, true, true, false]);
        assert_eq!(RefusedRows::from_payload(&payload, 9), (&payload[..2], Some(refused)));
        assert_eq!(RefusedRows::from_payload(&[1], 9), (&payload[..1], None));
    }
}
