//! Decoded values of one key. A block has as many values as times, and all its values have one
//! type.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The type of a value, with the number that a TSM file gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TsmValueType {
    Float = 0,
    Integer = 1,
    Boolean = 2,
    String = 3,
    Unsigned = 4,
}

impl TsmValueType {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        let all = [Self::Float, Self::Integer, Self::Boolean, Self::String, Self::Unsigned];
        all.get(usize::from(number)).copied()
    }
}

/// Some values of one field of one series.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Block {
    /// The time of each value, in nanoseconds.
    pub times: Vec<i64>,
    /// The values.
    pub values: Values,
}

/// Values of one type.
#[derive(Clone, Debug, PartialEq)]
pub enum Values {
    /// Floats.
    Float(Vec<f64>),
    /// Signed integers.
    Integer(Vec<i64>),
    /// Unsigned integers.
    Unsigned(Vec<u64>),
    /// Booleans.
    Boolean(Vec<bool>),
    /// Strings, which need not be UTF-8.
    String(Strings),
}

/// Byte strings that share one buffer.
#[derive(Clone, Debug, Default)]
pub struct Strings {
    pub(crate) bytes: Vec<u8>,
    pub(crate) ranges: Vec<Range<usize>>,
}

impl Strings {
    /// The string at `index`.
    ///
    /// # Panics
    ///
    /// If there are not that many strings.
    #[inline]
    #[must_use]
    pub fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.ranges[index].clone()]
    }

    /// The number of strings.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there is no string.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// All strings in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Appends a string.
    pub fn push(&mut self, string: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(string);
        self.ranges.push(start..self.bytes.len());
    }
}

impl PartialEq for Strings {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Default for Values {
    fn default() -> Self {
        Self::Float(Vec::new())
    }
}

/// Evaluates `$body` with the vector that has one element for each value.
macro_rules! with_elements {
    ($values:expr, $elements:ident => $body:expr) => {
        match $values {
            Values::Float($elements) => $body,
            Values::Integer($elements) => $body,
            Values::Unsigned($elements) => $body,
            Values::Boolean($elements) => $body,
            Values::String(Strings { ranges: $elements, .. }) => $body,
        }
    };
}

impl Values {
    /// The number of values.
    #[must_use]
    pub fn len(&self) -> usize {
        with_elements!(self, elements => elements.len())
    }

    /// Whether there is no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn value_type(&self) -> TsmValueType {
        match self {
            Self::Float(_) => TsmValueType::Float,
            Self::Integer(_) => TsmValueType::Integer,
            Self::Unsigned(_) => TsmValueType::Unsigned,
            Self::Boolean(_) => TsmValueType::Boolean,
            Self::String(_) => TsmValueType::String,
        }
    }
}

impl Block {
    /// Sums a hash of each value with its time. A sum does not depend on the bounds of the blocks.
    #[must_use]
    pub fn fingerprint(&self, seed: u64) -> u64 {
        let mut sum = 0_u64;
        for (index, time) in self.times.iter().enumerate() {
            let bits = match &self.values {
                Values::Float(numbers) => numbers[index].to_bits(),
                Values::Integer(numbers) => numbers[index].cast_unsigned(),
                Values::Unsigned(numbers) => numbers[index],
                Values::Boolean(truths) => u64::from(truths[index]),
                Values::String(texts) => xxh3_64_with_seed(texts.get(index), 0),
            };
            let words = [time.to_le_bytes(), bits.to_le_bytes()];
            sum = sum.wrapping_add(xxh3_64_with_seed(words.as_flattened(), seed));
        }
        sum
    }

    /// Empties the block for values of a type. The buffers stay if the type does.
    pub(crate) fn reset(&mut self, value_type: TsmValueType) {
        self.times.clear();

        if self.values.value_type() != value_type {
            self.values = match value_type {
                TsmValueType::Float => Values::Float(Vec::new()),
                TsmValueType::Integer => Values::Integer(Vec::new()),
                TsmValueType::Unsigned => Values::Unsigned(Vec::new()),
                TsmValueType::Boolean => Values::Boolean(Vec::new()),
                TsmValueType::String => Values::String(Strings::default()),
            };
        }

        with_elements!(&mut self.values, elements => elements.clear());
        if let Values::String(strings) = &mut self.values {
            strings.bytes.clear();
        }
    }

    /// Appends some values of `other`, which must have the same type.
    pub(crate) fn extend_from(&mut self, other: &Self, range: Range<usize>) {
        match (&mut self.values, &other.values) {
            (Values::Float(to), Values::Float(from)) => to.extend_from_slice(&from[range.clone()]),
            (Values::Integer(to), Values::Integer(from)) => {
                to.extend_from_slice(&from[range.clone()])
            }
            (Values::Unsigned(to), Values::Unsigned(from)) => {
                to.extend_from_slice(&from[range.clone()])
            }
            (Values::Boolean(to), Values::Boolean(from)) => {
                to.extend_from_slice(&from[range.clone()])
            }
            (Values::String(to), Values::String(from)) => {
                for index in range.clone() {
                    to.push(from.get(index));
                }
            }
            _ => unreachable!("blocks of different types are never joined"),
        }

        self.times.extend_from_slice(&other.times[range]);
    }

    /// Keeps the values whose element of `is_kept` is true.
    pub(crate) fn retain(&mut self, is_kept: &[bool]) {
        fn retain<T>(elements: &mut Vec<T>, is_kept: &[bool]) {
            let mut verdicts = is_kept.iter();
            elements.retain(|_| verdicts.next() == Some(&true));
        }

        retain(&mut self.times, is_kept);
        with_elements!(&mut self.values, elements => retain(elements, is_kept));
    }

    /// Keeps the values with times from `first` to `last`. The times must be ascending.
    pub(crate) fn trim(&mut self, first: i64, last: i64) {
        let end = self.times.partition_point(|&time| time <= last);
        let start = self.times[..end].partition_point(|&time| time < first);

        self.times.truncate(end);
        self.times.drain(..start);
        with_elements!(&mut self.values, elements => {
            elements.truncate(end);
            elements.drain(..start);
        });
    }

    /// About how much memory the values take.
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.values {
            Values::String(strings) => self.times.len() * 24 + strings.bytes.len(),
            _ => self.times.len() * 16,
        }
    }
}
