//! Delta-of-delta encoding of the times of rows, which are grouped by series.
//!
//! Invariant: each time is stored as its difference from a prediction. The first row of a series is
//! predicted to have the first time of the previous series. Any other row is predicted to follow
//! its predecessor by the most recent step, which may come from an earlier series. So series that
//! are sampled together at a steady interval encode as zeros.

use super::{Reader, packed};
use crate::batch::DecodeError;

/// Appends the difference between each time and its prediction to `out`. `counts` holds the number
/// of rows of each series, and adds up to the number of times.
pub fn distances(times: &[i64], counts: impl IntoIterator<Item = usize>, out: &mut Vec<i64>) {
    let mut anchor = 0_i64;
    let mut step = 0_i64;
    let mut rest = times;
    out.reserve(times.len());
    for count in counts {
        let (group, tail) = rest.split_at(count.min(rest.len()));
        rest = tail;
        let Some((&first, group)) = group.split_first() else { continue };
        out.push(first.wrapping_sub(anchor));
        anchor = first;
        let mut last = first;
        out.extend(group.iter().map(|&time| {
            let passed = time.wrapping_sub(last);
            let distance = passed.wrapping_sub(step);
            last = time;
            step = passed;
            distance
        }));
    }
}

/// Converts the differences back to times, in place. This undoes [`distances`] for the same
/// `counts`.
pub fn restore(numbers: &mut [i64], counts: impl IntoIterator<Item = usize>) {
    let mut anchor = 0_i64;
    let mut step = 0_i64;
    let mut rest = numbers;
    for count in counts {
        let (group, tail) = rest.split_at_mut(count.min(rest.len()));
        rest = tail;
        let Some((first, group)) = group.split_first_mut() else { continue };
        *first = first.wrapping_add(anchor);
        anchor = *first;
        let mut last = *first;
        for number in group {
            step = step.wrapping_add(*number);
            last = last.wrapping_add(step);
            *number = last;
        }
    }
}

/// Appends the encoded times. `counts` holds the number of rows of each series.
pub(crate) fn encode(out: &mut Vec<u8>, times: &[i64], counts: &[i64], buffer: &mut Vec<i64>) {
    buffer.clear();
    distances(times, counts.iter().map(|count| *count as usize), buffer);
    packed::encode(out, buffer);
}

/// Reads the times of series with these numbers of rows. The caller must check that they ascend.
pub(crate) fn decode(reader: &mut Reader<'_>, counts: &[usize]) -> Result<Vec<i64>, DecodeError> {
    let mut times = packed::decode(reader, counts.iter().sum())?;
    restore(&mut times, counts.iter().copied());
    Ok(times)
}
