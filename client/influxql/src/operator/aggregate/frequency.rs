//! `distinct`, `count(distinct)` and `mode`, which count how often each value appears in a window.
//!
//! Invariant: memory grows with the number of different values, not with the number of rows.

use std::{cmp::Reverse, collections::HashMap};

use bytes::Bytes;
use foldhash::fast::RandomState;
use quorate_protocol::{batch::Values, point::Value};

use super::{
    AggregateFunction, AggregateOutput, WindowAccumulator, WindowRowRun, table_bytes, table_growth,
};
use crate::{
    column::BUFFER_BYTES,
    operator::key::{ValueSortKey, each_rank},
};

/// A new map of ranks has capacity for up to this many of its first rows. Most windows are short,
/// and growing their maps step by step would cost more than counting.
const FIRST_CAPACITY: usize = 28;

/// How often a value has appeared, and its earliest time.
#[derive(Clone, Copy, Debug)]
struct ValueOccurrences {
    count: u64,
    first: i64,
}

impl ValueOccurrences {
    const NO_OCCURRENCES: Self = Self { count: 0, first: i64::MAX };

    fn again(&mut self, time: i64) {
        *self = Self { count: self.count + 1, first: self.first.min(time) };
    }
}

/// Counts each distinct value of a window. Only one of the two maps is used, depending on the type
/// of the values. The map of ranks takes half the memory.
#[derive(Clone, Debug)]
pub(super) struct FrequencyAccumulator {
    function: AggregateFunction,
    ranks: HashMap<u64, ValueOccurrences, RandomState>,
    texts: HashMap<Bytes, ValueOccurrences, RandomState>,
    text_bytes: usize,
}

impl FrequencyAccumulator {
    pub(super) fn new(function: AggregateFunction) -> Self {
        Self { function, ranks: HashMap::default(), texts: HashMap::default(), text_bytes: 0 }
    }

    fn len(&self) -> usize {
        self.ranks.len() + self.texts.len()
    }

    fn count_text(&mut self, text: &[u8], time: i64) {
        if let Some(occurrences) = self.texts.get_mut(text) {
            return occurrences.again(time);
        }
        self.text_bytes += BUFFER_BYTES + text.len();
        // A string is copied, because it would keep the texts of other rows alive.
        self.texts.insert(Bytes::copy_from_slice(text), ValueOccurrences { count: 1, first: time });
    }
}

impl WindowAccumulator for FrequencyAccumulator {
    const GROWS: bool = true;

    fn add(&mut self, run: &WindowRowRun<'_>) {
        if let Values::String(texts) = &run.column.values {
            run.rows.clone().for_each(|row| self.count_text(&texts[row], run.times[row]));
        } else if self.ranks.is_empty() {
            self.ranks.reserve(run.rows.len().min(FIRST_CAPACITY));
        }
        each_rank(&run.column.values, run.rows.clone(), |row, rank| {
            self.ranks
                .entry(rank)
                .or_insert(ValueOccurrences::NO_OCCURRENCES)
                .again(run.times[row]);
        });
    }

    fn bytes(&self) -> usize {
        let ranks = table_bytes::<(u64, ValueOccurrences)>(self.ranks.capacity());
        ranks + table_bytes::<(Bytes, ValueOccurrences)>(self.texts.capacity()) + self.text_bytes
    }

    fn growth(&self, rows: usize) -> usize {
        if self.texts.is_empty() {
            table_growth(&self.ranks, rows)
        } else {
            table_growth(&self.texts, rows)
        }
    }

    fn results(&self) -> (usize, usize) {
        let sorted = (self.len(), self.len() * size_of::<(i64, ValueSortKey)>());
        if self.function == AggregateFunction::Distinct { sorted } else { (1, 0) }
    }

    fn emit(self, output: &mut AggregateOutput) {
        let kind = output.input;
        let len = self.len();
        let ranks = self
            .ranks
            .into_iter()
            .map(|(rank, occurrences)| (ValueSortKey::Rank(rank), occurrences));
        let values = ranks.chain(
            self.texts
                .into_iter()
                .map(|(text, occurrences)| (ValueSortKey::Text(text), occurrences)),
        );
        match self.function {
            AggregateFunction::CountDistinct => output.computed(Some(Value::Integer(len as i64))),
            AggregateFunction::Mode => {
                // The most frequent value wins. A tie goes to the earliest, or to the smallest if
                // no value repeats.
                let rated = values.map(|(key, occurrences)| {
                    (
                        Reverse(occurrences.count),
                        (occurrences.count > 1).then_some(occurrences.first),
                        key,
                    )
                });
                output.computed(rated.min().map(|(_, _, key)| key.value(kind)));
            }
            _ => {
                let mut values: Vec<_> =
                    values.map(|(key, occurrences)| (occurrences.first, key)).collect();
                values.sort_unstable();
                for (_, key) in values {
                    output.computed(Some(key.value(kind)));
                }
            }
        }
    }
}
