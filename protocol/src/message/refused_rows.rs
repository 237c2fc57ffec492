//! The end of the payload of [`Written`], in which a node names the rows for which it refuses a part.
//!
//! Invariant: the verdict on a row depends only on its series and its time, so rows that replace each other share it.

use bytes::Bytes;

use super::Written;
use crate::code::Code;

/// The rows of a part that lie too far in the future, or that would add a series beyond the limit.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRows {
    /// Rows with a later time are refused.
    pub latest_time: i64,
    /// One bit for each series in the order of the encoding, lowest bit first.
    series: Vec<u8>,
}

impl RefusedRows {
    /// The minor version that these names came with.
    pub const MINOR: u16 = 6;

    /// Whether a part that is refused with this code may have good rows too.
    #[must_use]
    pub const fn explain(code: Code) -> bool {
        matches!(code, Code::SeriesLimit | Code::FutureTime)
    }

    /// Whether an answer refuses its copy or a hint with such a code.
    #[must_use]
    pub fn belong_to(written: &Written) -> bool {
        let mut answers = written.copy.iter().chain(written.hints.iter().map(|hint| &hint.answer));
        answers.any(|answer| answer.error.is_some_and(Self::explain))
    }

    /// `series` says for each series of the part whether it is refused. It may end early.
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

    /// The payload for a part of `rows` rows, which begins with the bits of its covered rows.
    #[must_use]
    pub fn to_payload(&self, covered: &[u8], rows: u32) -> Bytes {
        let mut payload = covered.to_vec();
        payload.resize(rows.div_ceil(8) as usize, 0);
        payload.extend(self.latest_time.to_le_bytes());
        payload.extend(&self.series);
        payload.into()
    }

    /// Divides such a payload into the bits of the covered rows, and the refused rows if it names them.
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
