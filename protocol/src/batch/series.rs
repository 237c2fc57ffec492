//! The series of one measurement while a batch is being filled.
//!
//! Invariant: every series has its canonical key, the hash of that key, computed once, and one
//! value (or none) per tag column. Used by [`super::MeasurementBuilder`] and [`super::Layout`].

use super::{hashes::hash_four, intern::Interner};
use crate::{
    hash::series_hash,
    point::{Part, PointError, check_key_len, key},
};

mod adopt;
mod by_spelling;

pub(super) use adopt::LayoutTagMapping;

/// The series of a measurement.
#[derive(Clone, Debug, Default)]
pub(super) struct SeriesKeyTable {
    /// The measurement's name, escaped.
    escaped: Vec<u8>,
    /// The canonical series keys. This also has the other forms in which lines of line protocol
    /// have written these keys, for example with unsorted tags.
    keys: Interner,
    /// For each entry of `keys`, its series and whether the entry's text is free of double
    /// backslashes. See [`Self::by_spelling`].
    key_series: Vec<(u32, bool)>,
    /// For each series, the id of its canonical key in `keys`.
    series: Vec<u32>,
    /// For each series, the hash of its key. The line parser defers hashing, so the newest series
    /// may have no entry until [`Self::complete`] is called.
    hashes: Vec<u64>,
    tags: Vec<TagColumn>,
    shape: TagKeyShape,
    /// The tag keys of the most recent lines that added a new series.
    line_shape: by_spelling::LineTagShape,
    /// The state for predicting the series key of the next line of line protocol, as `(id, step)`.
    /// `id` is the previous line's entry in `keys`, and `step` is how far the id advanced at that
    /// line. The prediction is `id + step`.
    last: (u32, u32),
    /// Scratch buffers for building a series key, and for the positions of its tag values.
    scratch: Vec<u8>,
    values: Vec<(usize, usize, usize)>,
}

/// The tag keys of the most recent call of `SeriesKeyTable::by_tags`. Applications usually repeat
/// the same keys in the same order, so they need not be checked, escaped and sorted again.
#[derive(Clone, Debug, Default)]
struct TagKeyShape {
    /// The unescaped tag keys, in the order in which they were given.
    keys: Vec<Vec<u8>>,
    /// For each tag in sorted order, its position in `keys` and the index of its tag column.
    sorted: Vec<(usize, usize)>,
}

impl TagKeyShape {
    fn fits<K: AsRef<[u8]>, V>(&self, tags: &[(K, V)]) -> bool {
        self.keys.len() == tags.len()
            && self.keys.iter().zip(tags).all(|(key, (tag, _))| key == tag.as_ref())
    }
}

/// The values of one tag key for all series of a measurement.
#[derive(Clone, Debug)]
pub(super) struct TagColumn {
    /// The escaped tag key.
    pub(super) key: Vec<u8>,
    /// The distinct escaped values of the tag.
    pub(super) values: Interner,
    /// For each series, the id of its value plus 1, or 0 if it lacks the tag. Series beyond the end
    /// lack the tag too.
    of_series: Vec<u32>,
}

/// The lengths of the lists of a [`SeriesKeyTable`], to which it can be truncated later.
#[derive(Clone, Debug)]
pub(super) struct SeriesTableSize {
    pub(super) series: usize,
    keys: usize,
    /// For each tag column, the number of its distinct values.
    tag_values: Vec<usize>,
}

impl TagColumn {
    pub(super) fn of(&self, series: u32) -> Option<u32> {
        self.of_series.get(series as usize)?.checked_sub(1)
    }

    fn add(&mut self, series: u32, value: &[u8]) {
        let value = self.values.intern(value).0;
        self.add_id(series, value);
    }

    fn add_id(&mut self, series: u32, value: u32) {
        self.of_series.resize(series as usize, 0);
        self.of_series.push(value + 1);
    }
}

impl SeriesKeyTable {
    pub(super) fn new(escaped: &[u8]) -> Self {
        Self { escaped: escaped.to_vec(), ..Self::default() }
    }

    pub(super) fn escaped(&self) -> &[u8] {
        &self.escaped
    }

    pub(super) fn len(&self) -> usize {
        self.series.len()
    }

    pub(super) fn tags(&self) -> &[TagColumn] {
        &self.tags
    }

    /// The canonical key of a series.
    #[inline]
    pub(super) fn key(&self, series: u32) -> &[u8] {
        self.keys.get(self.series[series as usize])
    }

    /// The hash of a series' key.
    #[inline]
    pub(super) fn hash(&self, series: u32) -> u64 {
        let known = self.hashes.get(series as usize);
        known.copied().unwrap_or_else(|| series_hash(self.key(series)))
    }

    /// Computes the hashes that are missing, four at a time as far as possible.
    pub(super) fn complete(&mut self) {
        while let [a, b, c, d, ..] = self.series[self.hashes.len()..] {
            self.hashes.extend(hash_four([a, b, c, d].map(|key| self.keys.get(key))));
        }
        for at in self.hashes.len()..self.series.len() {
            self.hashes.push(series_hash(self.keys.get(self.series[at])));
        }
    }

    /// The series with these tags, unescaped, in any order.
    pub(super) fn by_tags<K, V>(&mut self, tags: &[(K, V)]) -> Result<u32, PointError>
    where
        K: AsRef<[u8]>,
        V: AsRef<[u8]>,
    {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        scratch.extend_from_slice(&self.escaped);
        let series = if self.shape.fits(tags) {
            self.by_known_tags(tags, &mut scratch)
        } else {
            key::append_tags(&mut scratch, tags).and_then(|()| check_key_len(scratch.len(), 0)).map(
                |()| {
                    let series = self.by_key(&scratch);
                    self.remember_tag_keys(tags);
                    series
                },
            )
        };
        self.scratch = scratch;
        series
    }

    /// The fast path of `by_tags`, for tags that have the same keys as in the previous call.
    fn by_known_tags<K, V>(&mut self, tags: &[(K, V)], out: &mut Vec<u8>) -> Result<u32, PointError>
    where
        V: AsRef<[u8]>,
    {
        self.values.clear();
        for &(at, column) in &self.shape.sorted {
            let value = tags[at].1.as_ref();
            key::check_tag(value, Part::TagValue)?;
            out.push(b',');
            out.extend_from_slice(&self.tags[column].key);
            out.push(b'=');
            let start = out.len();
            key::escape_tag(out, value);
            self.values.push((column, start, out.len()));
        }
        check_key_len(out.len(), 0)?;
        let (series, new) = self.intern(out);
        if new {
            for &(column, start, end) in &self.values {
                self.tags[column].add(series, &out[start..end]);
            }
        }
        Ok(series)
    }

    /// Remembers the keys and the order of these tags for the next call.
    fn remember_tag_keys<K: AsRef<[u8]>, V>(&mut self, tags: &[(K, V)]) {
        let escaped = |at: usize| {
            let mut escaped = Vec::new();
            key::escape_tag(&mut escaped, tags[at].0.as_ref());
            escaped
        };
        let mut sorted: Vec<(Vec<u8>, usize)> =
            (0..tags.len()).map(|at| (escaped(at), at)).collect();
        sorted.sort();
        self.shape = TagKeyShape {
            keys: tags.iter().map(|(key, _)| key.as_ref().to_vec()).collect(),
            sorted: sorted.into_iter().map(|(key, at)| (at, self.tag_column(&key))).collect(),
        };
    }

    /// The series with this canonical key, which begins with this measurement's escaped name.
    pub(super) fn by_key(&mut self, key: &[u8]) -> u32 {
        let (series, new) = self.intern(key);
        if new {
            self.add_tags(key, series);
        }
        series
    }

    /// Adds the tags of a new series to the tag columns.
    fn add_tags(&mut self, key: &[u8], series: u32) {
        for (at, (tag, value)) in key::tags_of(key).enumerate() {
            let column = match self.tags.get(at) {
                Some(column) if column.key == tag => at,
                _ => self.tag_column(tag),
            };
            self.tags[column].add(series, value);
        }
    }

    /// Finds or adds the series with this canonical key, and returns whether it is new. The caller
    /// must add the tags of a new series.
    fn intern(&mut self, key: &[u8]) -> (u32, bool) {
        let (series, new) = self.intern_without_hash(key, is_plain(key));
        if new {
            self.complete_before(series);
            self.hashes.push(series_hash(key));
        }
        (series, new)
    }

    /// Finds or adds the series with this canonical key, and returns its index and whether it is
    /// new. The hash of a new series is left to be computed later.
    fn intern_without_hash(&mut self, key: &[u8], plain: bool) -> (u32, bool) {
        let (id, new) = self.keys.intern(key);
        if !new {
            return (self.key_series[id as usize].0, false);
        }
        let series = u32::try_from(self.series.len()).unwrap_or(u32::MAX);
        self.key_series.push((series, plain));
        self.series.push(id);
        (series, true)
    }

    fn complete_before(&mut self, series: u32) {
        for at in self.hashes.len()..series as usize {
            self.hashes.push(series_hash(self.keys.get(self.series[at])));
        }
    }

    fn tag_column(&mut self, tag: &[u8]) -> usize {
        self.tags.iter().position(|column| column.key == tag).unwrap_or_else(|| {
            let values = Interner::default();
            self.tags.push(TagColumn { key: tag.to_vec(), values, of_series: Vec::new() });
            self.tags.len() - 1
        })
    }

    /// Remembers that a line wrote this series' key in a non-canonical form, for example with
    /// unsorted tags.
    pub(super) fn add_spelling(&mut self, spelling: &[u8], series: u32) {
        if self.keys.intern(spelling).1 {
            self.key_series.push((series, is_plain(spelling)));
        }
    }

    pub(super) fn size(&self) -> SeriesTableSize {
        let tag_values = self.tags.iter().map(|tag| tag.values.len()).collect();
        SeriesTableSize { series: self.len(), keys: self.keys.len(), tag_values }
    }

    /// Removes what was added since the table had this size. Returns whether there was anything.
    pub(super) fn truncate(&mut self, size: &SeriesTableSize) -> bool {
        if self.keys.len() <= size.keys {
            return false;
        }

        self.keys.truncate(size.keys);
        self.key_series.truncate(size.keys);
        self.series.truncate(size.series);
        self.hashes.truncate(size.series);

        // The shapes refer to tag columns by their indices.
        if self.tags.len() > size.tag_values.len() {
            self.tags.truncate(size.tag_values.len());
            self.shape = TagKeyShape::default();
            self.line_shape = by_spelling::LineTagShape::default();
        }
        for (tag, &values) in self.tags.iter_mut().zip(&size.tag_values) {
            tag.values.truncate(values);
            tag.of_series.truncate(size.series);
        }
        true
    }

    pub(super) fn approximate_bytes(&self) -> usize {
        let tag = |tag: &TagColumn| tag.values.approximate_bytes() + 4 * tag.of_series.len();
        let tags: usize = self.tags.iter().map(tag).sum();
        self.keys.approximate_bytes() + 12 * self.series.len() + tags
    }
}

/// Whether a key has no two backslashes in a row.
fn is_plain(key: &[u8]) -> bool {
    !key.contains(&b'\\') || !key.windows(2).any(|two| two == b"\\\\")
}
