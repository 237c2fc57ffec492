//! The state of a standard deviation, which can be merged in any order.
//!
//! It is the shifted-data algorithm in double-double arithmetic: it adds up the distances of the
//! values from an *origin*, and the squares of those distances. The origin is one of the values, so
//! the final subtraction loses at most as many of the 106 bits as the count has.
//!
//! Invariants: the result hardly ever depends on how the values were divided or ordered. Equal
//! values have the deviation 0 exactly. After an overflow, the result is not finite.

use std::ops::Range;

use super::two_sum;
use crate::batch::Values;

/// A double-double: a number, and its rounding error.
type Wide = (f64, f64);

/// The number of sums that are computed in parallel.
const LANES: usize = 4;

/// The squared deviations of some numbers from their mean.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Deviations {
    count: u64,
    origin: f64,
    distances: Wide,
    squares: Wide,
}

impl Deviations {
    /// The state of the slots in `rows`, which must all be present. Integers count as their nearest
    /// floats, and values that are no numbers do not count.
    #[must_use]
    pub fn of(values: &Values, rows: Range<usize>) -> Self {
        match values {
            Values::Float(slots) => Self::of_slots(&slots[rows], |value| value),
            Values::Integer(slots) => Self::of_slots(&slots[rows], |value| value as f64),
            Values::Unsigned(slots) => Self::of_slots(&slots[rows], |value| value as f64),
            Values::Boolean(_) | Values::String(_) => Self::default(),
        }
    }

    fn of_slots<T: Copy>(slots: &[T], float: impl Fn(T) -> f64) -> Self {
        let Some((first, others)) = slots.split_first() else { return Self::default() };
        let origin = float(*first);
        let mut all = Self { count: slots.len() as u64, origin, ..Self::default() };

        // Highs and lows have arrays of their own, so that the compiler can vectorise the loop.
        let (chunks, tail) = others.as_chunks::<LANES>();
        let mut distance_highs = [0.0; LANES];
        let mut distance_lows = [0.0; LANES];
        let mut square_highs = [0.0; LANES];
        let mut square_lows = [0.0; LANES];
        for chunk in chunks {
            for lane in 0..LANES {
                let distance = two_sum(float(chunk[lane]), -origin);
                (distance_highs[lane], distance_lows[lane]) =
                    add((distance_highs[lane], distance_lows[lane]), distance);
                (square_highs[lane], square_lows[lane]) =
                    add((square_highs[lane], square_lows[lane]), multiply(distance, distance));
            }
        }
        if !chunks.is_empty() {
            all.distances = distance_highs.into_iter().zip(distance_lows).fold((0.0, 0.0), add);
            all.squares = square_highs.into_iter().zip(square_lows).fold((0.0, 0.0), add);
        }

        for value in tail {
            let distance = two_sum(float(*value), -origin);
            all.distances = add(all.distances, distance);
            all.squares = add(all.squares, multiply(distance, distance));
        }
        all
    }

    /// Adds the values of another state.
    pub fn merge(&mut self, other: &Self) {
        if self.count == 0 {
            *self = *other;
            return;
        }
        if other.count == 0 {
            return;
        }

        // Move the other state to this origin: each of its distances `d` becomes `d + shift`, and
        // each square grows by `shift * (d + (d + shift))`.
        let shift = two_sum(other.origin, -self.origin);
        let unmoved = normalised(other.distances);
        let moved = normalised(add(unmoved, multiply(shift, (other.count as f64, 0.0))));
        let growth = multiply(shift, normalised(add(unmoved, moved)));

        self.count = self.count.saturating_add(other.count);
        self.distances = normalised(add(self.distances, moved));
        self.squares = normalised(add(self.squares, add(other.squares, growth)));
    }

    /// The standard deviation of a sample. It is not finite for a single value.
    #[must_use]
    pub fn of_sample(&self) -> f64 {
        let count = self.count as f64;
        let distances = normalised(self.distances);
        let (high, low) = multiply(divide(distances, count), distances);
        let (squared_deviations, _) = normalised(add(self.squares, (-high, -low)));

        // Only squares that have underflowed can leave a negative difference.
        (squared_deviations.clamp(0.0, f64::INFINITY) / (count - 1.0)).sqrt()
    }

    /// The state without its count, as a table has it.
    pub(crate) fn to_words(self) -> [u64; 5] {
        let Self { origin, distances, squares, .. } = self;
        [origin, distances.0, distances.1, squares.0, squares.1].map(f64::to_bits)
    }

    pub(crate) fn from_words(count: u64, words: [u64; 5]) -> Self {
        let [origin, distances, distances_error, squares, squares_error] =
            words.map(f64::from_bits);
        let distances = (distances, distances_error);
        Self { count, origin, distances, squares: (squares, squares_error) }
    }
}

#[inline]
fn add(one: Wide, other: Wide) -> Wide {
    let (high, error) = two_sum(one.0, other.0);
    (high, one.1 + (other.1 + error))
}

/// The same number, with an error that is less than its last bit. A product needs that.
#[inline]
fn normalised(number: Wide) -> Wide {
    two_sum(number.0, number.1)
}

/// Dekker's product. `mul_add` would be a slow call on processors without that instruction.
#[inline]
fn multiply(one: Wide, other: Wide) -> Wide {
    let product = one.0 * other.0;
    let (one_upper, one_lower) = halves(one.0);
    let (other_upper, other_lower) = halves(other.0);
    let error = one_upper * other_upper - product + one_upper * other_lower;
    let error = error + one_lower * other_upper + one_lower * other_lower;
    (product, error + (one.0 * other.1 + one.1 * other.0))
}

/// Veltkamp's splitting: two numbers of at most 26 significant bits, whose sum is `value`.
#[inline]
fn halves(value: f64) -> (f64, f64) {
    let scaled = value * f64::from((1 << 27) + 1);
    let upper = scaled - (scaled - value);
    (upper, value - upper)
}

fn divide(number: Wide, divisor: f64) -> Wide {
    let quotient = number.0 / divisor;
    let (product, error) = multiply((quotient, 0.0), (divisor, 0.0));
    (quotient, (number.0 - product - error + number.1) / divisor)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn merged(values: &[f64], piece: usize) -> f64 {
        let mut all = Deviations::default();
        for piece in values.chunks(piece) {
            all.merge(&Deviations::of(&Values::Float(piece.to_vec()), 0..piece.len()));
        }
        all.of_sample()
    }

    proptest! {
        #[test]
        fn the_deviation_is_exact_however_large_the_mean_is(
            steps in vec(prop_oneof![-3..3_i64, -1_000_000_000..1_000_000_000_i64], 2..90),
            mean in prop_oneof![Just(0_i64), Just(1 << 52), -(1_i64 << 50)..1 << 50],
            piece in 1..90_usize,
        ) {
            let count = steps.len() as i128;
            let sum: i128 = steps.iter().map(|step| i128::from(*step)).sum();
            let squares: i128 = steps.iter().map(|step| i128::from(*step).pow(2)).sum();
            let exact = ((count * squares - sum * sum) as f64 / (count * (count - 1)) as f64).sqrt();

            let mut values: Vec<_> = steps.iter().map(|step| (mean + step) as f64).collect();
            let found = merged(&values, piece);
            prop_assert!((found - exact).abs() <= exact * 2.0 * f64::EPSILON, "{found}, not {exact}");

            values.reverse();
            prop_assert_eq!(merged(&values, usize::MAX), found);
        }
    }

    #[test]
    fn equal_values_do_not_deviate_and_an_overflow_has_no_result() {
        for value in [0.1, -1e300, f64::MAX] {
            assert_eq!(merged(&[value; 23], 7), 0.0);
        }
        for values in [&[1.0][..], &[-1e300, 1e300], &[f64::MIN, f64::MAX, 0.0]] {
            assert!(!merged(values, 1).is_finite() && !merged(values, 9).is_finite());
        }
    }
}
