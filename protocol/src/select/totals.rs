//! Accumulates the counts, sums, minima, maxima, first and last values, deviations and areas of one
//! field, for a query that groups by tags and time. Each aggregate is a flat column with one entry
//! per *cell*, which is one time window of one group of series.
//!
//! Invariants: sums of integers are exact, and sums of floats carry their rounding error along. The
//! minimum, maximum, first and last value do not depend on the order in which values are added. A
//! column that was not asked for stays empty.

use std::array::from_fn;

use super::{
    Grouping, Selector,
    cells::CellRowRun,
    table::{AREAS_BIT, DEVIATIONS_BIT, SELECTORS},
};
use crate::{
    aggregate::{Area, Deviations, Partial, Sum, two_sum},
    batch::{Column, Values, codec::put_varint},
    id::FieldId,
    point::Value,
    schema::FieldType,
};

const SIGN_BIT: u64 = 1 << 63;
/// The number of float sums that are computed in parallel.
const LANES: usize = 4;
/// If one window has at least this many consecutive rows, their values are spread over `LANES`
/// parallel sums.
const MIN_LONG_RUN_ROWS: usize = 4 * LANES;

/// Ranks a value as a candidate for the minimum, maximum, first or last value. The highest score
/// wins, and the second number breaks ties.
type SelectorScore = (u64, u64);

#[derive(Debug)]
pub(super) struct TotalsByCell {
    pub(super) id: (FieldId, FieldType),
    counts: Vec<u64>,
    floats: Option<Vec<(f64, f64)>>,
    integers: Option<Vec<i128>>,
    scores: Vec<(Selector, Vec<SelectorScore>)>,
    deviations: Option<Vec<Deviations>>,
    areas: Option<Vec<Option<Area>>>,
}

impl TotalsByCell {
    pub(super) fn new(field: FieldId, kind: FieldType, grouping: &Grouping) -> Self {
        let is_whole = matches!(kind, FieldType::Integer | FieldType::Unsigned);
        let is_number = is_whole || kind == FieldType::Float;
        let selectors =
            SELECTORS.into_iter().filter(|selector| grouping.selectors.contains(selector));
        Self {
            id: (field, kind),
            counts: Vec::new(),
            floats: (grouping.sums && kind == FieldType::Float).then(Vec::new),
            integers: (grouping.sums && is_whole).then(Vec::new),
            scores: selectors.map(|selector| (selector, Vec::new())).collect(),
            deviations: (grouping.deviations && is_number).then(Vec::new),
            areas: (grouping.areas && is_number).then(Vec::new),
        }
    }

    /// The bytes that each cell takes in all columns together.
    pub(super) const fn width(&self) -> usize {
        8 + 16 * (self.has_sums() as usize + self.scores.len())
            + self.deviations.is_some() as usize * size_of::<Deviations>()
            + self.areas.is_some() as usize * size_of::<Option<Area>>()
    }

    const fn has_sums(&self) -> bool {
        self.floats.is_some() || self.integers.is_some()
    }

    /// Resizes every column to this number of cells.
    pub(super) fn resize(&mut self, cells: usize) {
        self.counts.resize(cells, 0);
        if let Some(sums) = &mut self.floats {
            sums.resize(cells, (0.0, 0.0));
        }
        if let Some(sums) = &mut self.integers {
            sums.resize(cells, 0);
        }
        for (_, scores) in &mut self.scores {
            scores.resize(cells, (0, 0));
        }
        if let Some(deviations) = &mut self.deviations {
            deviations.resize(cells, Deviations::default());
        }
        if let Some(areas) = &mut self.areas {
            areas.resize(cells, None);
        }
    }

    /// Adds the present values of a column.
    pub(super) fn add(&mut self, times: &[i64], column: &Column, runs: &[CellRowRun]) {
        if let Some(sums) = &mut self.floats
            && let Values::Float(slots) = &column.values
        {
            if column.present.is_all() {
                add_floats(sums, slots, runs);
            } else {
                for (cell, rows) in runs {
                    let present = rows.clone().filter(|row| column.present.get(*row));
                    let run = present
                        .fold((0.0, 0.0), |sum, row| add_compensated(sum, (slots[row], 0.0)));
                    sums[*cell] = add_compensated(sums[*cell], run);
                }
            }
        }
        if column.present.is_all() {
            self.add_rows(times, &column.values, runs.iter().cloned());
        } else {
            let is_present = |row: &usize| column.present.get(*row);
            let runs = runs.iter().map(|(cell, rows)| (*cell, rows.clone().filter(is_present)));
            self.add_rows(times, &column.values, runs);
        }
        self.add_states(times, column, runs);
    }

    /// Adds the present values of a column to the deviations and the areas. Each run is reduced by
    /// itself first, so that [`Self::merge`] can give the same bits.
    fn add_states(&mut self, times: &[i64], column: &Column, runs: &[CellRowRun]) {
        if let Some(deviations) = &mut self.deviations {
            for (cell, rows) in runs {
                let mut run = Deviations::default();
                for present in column.present.runs_in(rows.clone()) {
                    run.merge(&Deviations::of(&column.values, present));
                }
                deviations[*cell].merge(&run);
            }
        }

        if let Some(areas) = &mut self.areas {
            for (cell, rows) in runs {
                let present = column.present.runs_in(rows.clone());
                let lines = present.map(|present| Area::of(times, &column.values, present));
                areas[*cell] = join_areas(areas[*cell], lines.fold(None, join_areas));
            }
        }
    }

    fn add_rows<R: DoubleEndedIterator<Item = usize>>(
        &mut self,
        times: &[i64],
        values: &Values,
        runs: impl Iterator<Item = (usize, R)> + Clone,
    ) {
        runs.clone().for_each(|(cell, rows)| self.counts[cell] += rows.count() as u64);
        match values {
            Values::Float(slots) => {
                self.select(times, runs, |row| float_rank(slots[row]));
            }
            Values::Integer(slots) => {
                self.add_whole(runs.clone(), |row| slots[row].into());
                self.select(times, runs, |row| slots[row].cast_unsigned() ^ SIGN_BIT);
            }
            Values::Unsigned(slots) => {
                self.add_whole(runs.clone(), |row| slots[row].into());
                self.select(times, runs, |row| slots[row]);
            }
            Values::Boolean(slots) => self.select(times, runs, |row| slots[row].into()),
            Values::String(_) => {}
        }
    }

    fn add_whole<R: Iterator<Item = usize>>(
        &mut self,
        runs: impl Iterator<Item = (usize, R)>,
        value: impl Fn(usize) -> i128,
    ) {
        let Some(sums) = &mut self.integers else { return };
        // This cannot overflow with fewer than 2^63 values.
        runs.for_each(|(cell, rows)| sums[cell] += rows.map(&value).sum::<i128>());
    }

    fn select<R: DoubleEndedIterator<Item = usize>>(
        &mut self,
        times: &[i64],
        runs: impl Iterator<Item = (usize, R)> + Clone,
        rank: impl Fn(usize) -> u64,
    ) {
        for (selector, scores) in &mut self.scores {
            for (cell, mut rows) in runs.clone() {
                // `min_by_key` returns the first of equal keys, so the earliest row wins ties for
                // `Max` too.
                let best = match selector {
                    Selector::Min => rows.min_by_key(|row| rank(*row)),
                    Selector::Max => rows.min_by_key(|row| !rank(*row)),
                    Selector::First => rows.next(),
                    Selector::Last => rows.next_back(),
                };
                if let Some(row) = best {
                    scores[cell] = scores[cell].max(score(*selector, times[row], rank(row)));
                }
            }
        }
    }

    /// Adds the aggregates in `other` to these totals. Entry `i` of `other` aggregates the rows
    /// that `runs[i]` names, and is added to the cell that `runs[i]` names. The result has the same
    /// bits as adding the values of those rows directly.
    pub(super) fn merge(&mut self, other: &Self, runs: &[CellRowRun]) {
        fn each<T: Copy>(
            ours: &mut [T],
            theirs: &[T],
            runs: &[CellRowRun],
            add: impl Fn(T, T) -> T,
        ) {
            runs.iter()
                .zip(theirs)
                .for_each(|((cell, _), more)| ours[*cell] = add(ours[*cell], *more));
        }
        each(&mut self.counts, &other.counts, runs, |one, more| one + more);
        if let Some(ours) = &mut self.floats
            && let Some(theirs) = &other.floats
        {
            each(ours, theirs, runs, add_compensated);
        }
        if let Some(ours) = &mut self.integers
            && let Some(theirs) = &other.integers
        {
            each(ours, theirs, runs, |one, more| one + more);
        }
        for ((_, ours), (_, theirs)) in self.scores.iter_mut().zip(&other.scores) {
            each(ours, theirs, runs, Ord::max);
        }
        if let Some(ours) = &mut self.deviations
            && let Some(theirs) = &other.deviations
        {
            runs.iter().zip(theirs).for_each(|((cell, _), more)| ours[*cell].merge(more));
        }
        if let Some(ours) = &mut self.areas
            && let Some(theirs) = &other.areas
        {
            each(ours, theirs, runs, join_areas);
        }
    }

    /// The memory of the columns.
    pub(super) const fn bytes(&self) -> usize {
        self.counts.capacity() * self.width()
            + self.scores.capacity() * size_of::<(Selector, Vec<SelectorScore>)>()
    }

    /// Adds a precomputed aggregate to a cell. A `Partial` has no times for its minimum and
    /// maximum, so its first time is used for them. It has no deviations and no area.
    pub(super) fn add_summary(&mut self, cell: usize, partial: &Partial) {
        self.counts[cell] += partial.count;
        match (partial.sum, &mut self.floats, &mut self.integers) {
            (Sum::Float { high, low }, Some(sums), _) => {
                sums[cell] = add_compensated(sums[cell], (high, low))
            }
            (Sum::Integer(sum), _, Some(sums)) => sums[cell] = sums[cell].saturating_add(sum),
            _ => {}
        }
        for (selector, scores) in &mut self.scores {
            let (time, value) = match selector {
                Selector::Min => (partial.first.0, &partial.min),
                Selector::Max => (partial.first.0, &partial.max),
                Selector::First => (partial.first.0, &partial.first.1),
                Selector::Last => (partial.last.0, &partial.last.1),
            };
            let rank = match *value {
                Value::Float(value) => float_rank(value),
                Value::Integer(value) => value.cast_unsigned() ^ SIGN_BIT,
                Value::Unsigned(value) => value,
                Value::Boolean(value) => value.into(),
                Value::String(_) => 0,
            };
            scores[cell] = scores[cell].max(score(*selector, time, rank));
        }
    }

    /// Appends the columns of these cells, as `SPEC.md` defines them.
    pub(super) fn encode(&self, cells: impl Iterator<Item = usize> + Clone, out: &mut Vec<u8>) {
        let (field, kind) = self.id;
        out.extend_from_slice(&field.0.to_le_bytes());
        let selectors = self.scores.iter().map(|(selector, _)| 2 << *selector as u8);
        let states = u8::from(self.deviations.is_some()) << DEVIATIONS_BIT
            | u8::from(self.areas.is_some()) << AREAS_BIT;
        out.extend([kind as u8, selectors.sum::<u8>() | u8::from(self.has_sums()) | states]);
        cells.clone().for_each(|cell| put_varint(out, self.counts[cell]));

        let filled = cells.filter(|cell| self.counts[*cell] > 0);
        let mut put = |one: u64, other: u64| {
            out.extend_from_slice(&(u128::from(other) << 64 | u128::from(one)).to_le_bytes());
        };
        if let Some(sums) = &self.floats {
            for (high, low) in filled.clone().map(|cell| sums[cell]) {
                if let Sum::Float { high, low } = Sum::float(high, low) {
                    put(high.to_bits(), low.to_bits());
                }
            }
        }
        if let Some(sums) = &self.integers {
            filled.clone().for_each(|cell| put(sums[cell] as u64, (sums[cell] >> 64) as u64));
        }

        for (selector, scores) in &self.scores {
            for (first, second) in filled.clone().map(|cell| scores[cell]) {
                let (lateness, rank) = match selector {
                    Selector::Min => (!second, !first),
                    Selector::Max => (!second, first),
                    Selector::First => (!first, second),
                    Selector::Last => (first, second),
                };
                let bits = match kind {
                    FieldType::Float if rank & SIGN_BIT == 0 => !rank,
                    FieldType::Float | FieldType::Integer => rank ^ SIGN_BIT,
                    _ => rank,
                };
                put(lateness ^ SIGN_BIT, bits);
            }
        }

        if let Some(deviations) = &self.deviations {
            let words = filled.clone().flat_map(|cell| deviations[cell].to_words());
            words.for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        }
        if let Some(areas) = &self.areas {
            let words = filled.flat_map(|cell| areas[cell].unwrap_or(Area::INTERLEAVED).to_words());
            words.for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        }
    }
}

fn join_areas(one: Option<Area>, other: Option<Area>) -> Option<Area> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.joined(other)),
        _ => one.or(other),
    }
}

/// Adds the floats in each range of rows in `runs` to the sum that the range belongs to. Short
/// ranges of equal length are summed side by side, one in each SIMD lane. The values of a range
/// keep their order, so every sum has exactly the bits that [`sum_of`] would give.
fn add_floats(sums: &mut [(f64, f64)], slots: &[f64], runs: &[CellRowRun]) {
    let mut add = |cell: usize, run: (f64, f64)| sums[cell] = add_compensated(sums[cell], run);
    let (groups, rest) = runs.as_chunks::<LANES>();
    for group in groups {
        let len = group[0].1.len();
        if !(1..MIN_LONG_RUN_ROWS).contains(&len) || group.iter().any(|(_, rows)| rows.len() != len)
        {
            for (cell, rows) in group {
                add(*cell, sum_of(&slots[rows.clone()]));
            }
            continue;
        }
        let lanes: [&[f64]; LANES] = from_fn(|lane| &slots[group[lane].1.start..][..len]);
        let row = |row: usize| -> [f64; LANES] { from_fn(|lane| lanes[lane][row]) };
        let mut highs = row(0);
        let mut lows = [0.0; LANES];
        for values in (1..len).map(row) {
            add_lanes(&mut highs, &mut lows, &values);
        }
        for ((cell, _), run) in group.iter().zip(highs.into_iter().zip(lows)) {
            add(*cell, run);
        }
    }
    for (cell, rows) in rest {
        add(*cell, sum_of(&slots[rows.clone()]));
    }
}

/// Adds one value to each of the parallel sums in `highs`, and accumulates the rounding errors in
/// `lows`.
#[inline]
fn add_lanes(highs: &mut [f64; LANES], lows: &mut [f64; LANES], values: &[f64; LANES]) {
    for ((high, low), value) in highs.iter_mut().zip(lows).zip(values) {
        let (sum, error) = two_sum(*high, *value);
        *high = sum;
        *low += error;
    }
}

/// The sum of some floats and its rounding error. A long slice is spread over several parallel
/// sums, so that an addition need not wait for the previous one.
#[inline]
fn sum_of(values: &[f64]) -> (f64, f64) {
    let mut sum = (0.0, 0.0);
    let mut rest = values;
    if values.len() >= MIN_LONG_RUN_ROWS {
        let mut highs = [0.0; LANES];
        let mut lows = [0.0; LANES];
        let (chunks, tail) = values.as_chunks::<LANES>();
        for chunk in chunks {
            add_lanes(&mut highs, &mut lows, chunk);
        }
        let all = highs.into_iter().zip(lows).fold(sum, add_compensated);
        // Keep the result only if it is finite. One of the parallel sums can overflow even though
        // the sum in the original order would not.
        if all.0.is_finite() {
            sum = all;
            rest = tail;
        }
    }
    rest.iter().fold(sum, |sum, value| add_compensated(sum, (*value, 0.0)))
}

/// Adds two compensated sums, each given as its value and its rounding error.
#[inline]
fn add_compensated(total: (f64, f64), addend: (f64, f64)) -> (f64, f64) {
    let (high, low) = total;
    let (addend_high, addend_low) = addend;
    let (sum, error) = two_sum(high, addend_high);
    (sum, low + (addend_low + error))
}

/// Maps a float to an integer that sorts in the order of `f64::total_cmp`.
#[inline]
const fn float_rank(value: f64) -> u64 {
    let bits = value.to_bits();
    if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits }
}

/// The score of a value for a selector. Among equal values the earliest wins, and among equal times
/// the largest value wins.
#[inline]
const fn score(selector: Selector, time: i64, rank: u64) -> SelectorScore {
    let lateness = time.cast_unsigned() ^ SIGN_BIT;
    match selector {
        Selector::Min => (!rank, !lateness),
        Selector::Max => (rank, !lateness),
        Selector::First => (!lateness, rank),
        Selector::Last => (lateness, rank),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn runs_that_are_added_side_by_side_have_the_bits_of_those_added_alone(
            values in vec(prop_oneof![Just(0.0_f64), Just(-0.0_f64), -100.0_f64..100.0, -1e18_f64..1e18], 1..40),
            (usual, others) in (1_usize..20, vec(prop::option::weighted(0.1, 1_usize..20), 0..14)),
        ) {
            let mut runs = Vec::<CellRowRun>::new();
            let mut end = 0;
            for (at, other) in others.into_iter().enumerate() {
                let start = end;
                end += other.unwrap_or(usual);
                runs.push((at % 5, start..end));
            }
            let slots: Vec<f64> = values.into_iter().cycle().take(end).collect();
            let mut sums = [(0.0, 0.0); 5];
            let mut expected = [(0.0, 0.0); 5];
            add_floats(&mut sums, &slots, &runs);
            for (cell, rows) in runs {
                expected[cell] = add_compensated(expected[cell], sum_of(&slots[rows]));
            }
            let bits = |(high, low): (f64, f64)| (high.to_bits(), low.to_bits());
            prop_assert_eq!(sums.map(bits), expected.map(bits));
        }
    }
}
