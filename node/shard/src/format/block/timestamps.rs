//! Encodes the times of a block's rows.
//!
//! Invariant: decoded times ascend within each span. Times are stored as deviations from a regular
//! interval. At any density above `Cheap`, a block stores the plain times instead if that is
//! smaller, which happens when the interval has much jitter. Evenly spaced times of one series are
//! always stored plain, because a reader can then compute them.

use quorate_protocol::batch::codec::{Reader, times};

use super::{
    EncodingDensity, InvalidBlock, SeriesSpan,
    excerpt::ListExcerpt,
    integers::{self, ArithmeticSequence},
};

/// Deviations from a regular interval.
const DISTANCES: u8 = 0;
/// The times themselves.
const PLAIN: u8 = 1;

/// Appends the times of rows that have `width` values on average.
pub(super) fn encode(
    out: &mut Vec<u8>,
    times: &[i64],
    spans: &[SeriesSpan],
    density: EncodingDensity,
    width: usize,
    scratch: &mut Vec<i64>,
) {
    let start = out.len();
    out.push(PLAIN);
    if ArithmeticSequence::encode(out, times) {
        return;
    }
    out.truncate(start);

    scratch.clear();
    times::distances(times, spans.iter().map(|span| span.rows.len()), scratch);
    out.push(DISTANCES);
    integers::encode_for_all_columns(out, scratch, density, width);

    // Try the plain times only if the deviations take more than `least` bytes. Less than a bit for
    // each means regular times, and two bytes for each mean that there is hardly any interval.
    let least = match density {
        EncodingDensity::Cheap => usize::MAX,
        EncodingDensity::Balanced => 2 * times.len().max(integers::MIN_COMPRESSED_COUNT),
        EncodingDensity::Dense => times.len() / 8,
    };
    if out.len() - start > least {
        let end = out.len();
        out.push(PLAIN);
        integers::encode(out, times, density);
        integers::keep_shorter(out, start, end);
    }
}

/// The times of the block that a reader has decoded last. Series that are sampled together have the
/// same times, so the next block of the run often has the same section.
#[derive(Default)]
pub(crate) struct LastTimes {
    section: Vec<u8>,
    /// The row at which each series ends.
    ends: Vec<u32>,
    /// The times, and whether a series has several rows with the same time.
    decoded: (Vec<i64>, bool),
}

impl LastTimes {
    /// Like [`decode`].
    pub(super) fn decode(
        &mut self,
        section: &[u8],
        spans: &[SeriesSpan],
        rows: usize,
    ) -> Result<(&[i64], bool), InvalidBlock> {
        let ends = spans.iter().map(|span| span.rows.end);
        if self.section != section || !ends.clone().eq(self.ends.iter().copied()) {
            let decoded = decode(section, spans, rows)?;
            *self = Self { section: section.to_vec(), ends: ends.collect(), decoded };
        }
        Ok((&self.decoded.0, self.decoded.1))
    }

    /// The time of the block's first row.
    pub(crate) fn first(&self) -> Option<i64> {
        self.decoded.0.first().copied()
    }
}

/// Reads the times of `spans`, which are the first series of a block of `rows` rows. Also returns
/// whether a series has several rows with the same time.
pub(super) fn decode(
    section: &[u8],
    spans: &[SeriesSpan],
    rows: usize,
) -> Result<(Vec<i64>, bool), InvalidBlock> {
    let mut reader = Reader::new(section);
    let form = reader.u8()?;
    let end = spans.last().map_or(0, |last| last.range().end);

    if form == PLAIN
        && let Some(steady) = ArithmeticSequence::parse(reader.rest(), rows)
    {
        return Ok((steady.numbers().take(end).collect(), false));
    }

    let excerpt = ListExcerpt::before(end, rows);
    let mut times = integers::decode_excerpt(&mut reader, &excerpt)?;
    if excerpt.needed() == rows {
        reader.finish()?;
    }
    match form {
        DISTANCES => times::restore(&mut times, spans.iter().map(|span| span.rows.len())),
        PLAIN => {}
        _ => return Err(InvalidBlock::Invalid("unknown timestamp encoding")),
    }

    // This loop has no early exit, which makes it several times faster.
    let is_strict = |times: &[i64]| times.windows(2).fold(true, |all, two| all & (two[0] < two[1]));
    let has_repeats = !spans.iter().all(|span| is_strict(&times[span.range()]));
    if !has_repeats || spans.iter().all(|span| times[span.range()].is_sorted()) {
        Ok((times, has_repeats))
    } else {
        Err(InvalidBlock::Invalid("times do not ascend"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn steady_times_are_computed_and_equal_what_a_released_reader_decodes(
            first in -(1_i64 << 62)..1 << 62,
            step in prop_oneof![1_i64..3, 1_i64..1 << 45],
            rows in prop_oneof![10 => 60_u32..70, 10 => 2_u32..1_100, 1 => 65_535_u32..65_538],
            gap in any::<Option<prop::sample::Index>>(),
        ) {
            let gap = gap.map_or(i64::MAX, |position| 1 + position.index(rows as usize - 1) as i64);
            let time = |row: i64| first + (row + i64::from(row >= gap)) * step;
            let times: Vec<_> = (0..rows.into()).map(time).collect();
            let mut out = Vec::new();
            let spans = [SeriesSpan { series: 1, rows: 0..rows }];
            encode(&mut out, &times, &spans, EncodingDensity::Cheap, 1, &mut Vec::new());
            prop_assert_eq!(&decode(&out, &spans, times.len()).unwrap().0, &times);
            let is_steady = gap == i64::MAX && (64..=65_536).contains(&rows);
            prop_assert_eq!(ArithmeticSequence::parse(&out[1..], times.len()).is_some(), is_steady);
            if is_steady {
                let mut reader = Reader::new(&out[1..]);
                prop_assert_eq!(&integers::decode(&mut reader, times.len()).unwrap(), &times);
                prop_assert!(out[0] == PLAIN && reader.finish().is_ok());
            }
        }
    }

    #[test]
    fn regular_times_of_an_open_shard_are_compressed_only_beside_few_values() {
        let span = |at: u32| SeriesSpan { series: at.into(), rows: 140 * at..140 * (at + 1) };
        let spans: Vec<_> = (0..30).map(span).collect();
        // Some series begin a little later than others.
        let time = |row: i64| (row % 140 + row / 140 % 4 / 3) * 10_000_000_000;
        let times: Vec<_> = (0..30 * 140).map(time).collect();
        let encoded = |density, width| {
            let mut out = Vec::new();
            encode(&mut out, &times, &spans, density, width, &mut Vec::new());
            assert_eq!(decode(&out, &spans, times.len()).unwrap().0, times);
            out
        };
        let cheap = encoded(EncodingDensity::Cheap, 10);
        assert_eq!(encoded(EncodingDensity::Balanced, 10), cheap);
        assert!(encoded(EncodingDensity::Balanced, 1).len() < cheap.len() / 2);
    }
}
