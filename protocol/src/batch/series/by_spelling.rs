//! Lets the parser of line protocol find a line's series without parsing its tags in full. The
//! lookup uses the *spelling*, which is the series key exactly as the line has it, perhaps with
//! unsorted tags. It works for spellings that were seen before, and for new ones with the same tag
//! keys as the previous lines.
//!
//! Invariant: the result is what the full parser in [`crate::line`] would read from the same bytes.
//! Any unusual key (with an escape, another set or order of tags, or an equals sign in a value) is
//! left to that parser. Agents repeat the same tags in the same order, sorted or not, so the tags
//! need not be scanned, sorted and checked again.

use super::SeriesKeyTable;
use crate::{find::find, point::key};

/// The tag keys of recent lines, in the order in which the lines have them.
#[derive(Clone, Debug, Default)]
pub(super) struct LineTagShape {
    /// The text `,key=` for each tag, in the order of the line. None of them contains an escape.
    tags: Vec<Vec<u8>>,
    /// For each tag in sorted order, its position in the line and the index of its tag column.
    sorted: Vec<(usize, usize)>,
    /// A reused buffer for the tags of the current line. For each tag, it has the offsets at which
    /// the tag begins, its value begins, and the tag ends.
    tag_offsets: Vec<(usize, usize, usize)>,
    /// The number of consecutive new series whose tag keys differed from `tags`.
    misses: u8,
}

/// After this many consecutive new series with other tag keys than the remembered ones, the
/// remembered keys are replaced. Without this delay, lines that alternate between two sets of tags
/// would replace them each time.
const MAX_MISSES: u8 = 3;

impl LineTagShape {
    /// Locates the tags in `spelling`, a line's series key, and stores their offsets in
    /// `self.tag_offsets`. `name` is the length of the measurement name. Returns false if the
    /// line's tag keys differ from `self.tags`.
    fn find(&mut self, spelling: &[u8], name: usize) -> bool {
        self.tag_offsets.clear();
        let mut at = name;
        for tag in &self.tags {
            if !spelling[at..].starts_with(tag) {
                return false;
            }
            let value = at + tag.len();
            // The search also stops at `=`, so that a value with an equals sign is rejected. After
            // such a stop, the remaining text is neither the next tag nor empty, so this function
            // returns false.
            let len = find(&spelling[value..], b',', b'=');
            let end = len.map_or(spelling.len(), |len| value + len);
            if end == value {
                return false;
            }
            self.tag_offsets.push((at, value, end));
            at = end;
        }
        at == spelling.len() && !self.tags.is_empty()
    }
}

impl SeriesKeyTable {
    /// Looks up the series of an earlier line that wrote its key with exactly these bytes. The tags
    /// may be unsorted. A key with two backslashes in a row is never found, because line protocol
    /// reads them in one way to find the end of a line, and in another to find the end of a name.
    pub(in crate::batch) fn by_spelling(&mut self, spelling: &[u8]) -> Option<u32> {
        let id = self.keys.find(spelling)?;
        let (series, plain) = self.key_series[id as usize];
        self.step(id);
        plain.then_some(series)
    }

    /// Compares the beginning of a line with the key that is predicted next, and returns its series
    /// and length. This usually saves a hash lookup, because agents repeat their series in the same
    /// order.
    pub(in crate::batch) fn by_next_spelling(&mut self, line: &[u8]) -> Option<(u32, usize)> {
        let (last, step) = self.last;
        let next = last.wrapping_add(step);
        let &(series, plain) = self.key_series.get(next as usize)?;
        let spelling = self.keys.get(next);
        // The key ends at the first unescaped space, and the remembered key contains none. Any
        // newline in the remembered key is escaped, so the line cannot end within it either.
        if plain && line.get(spelling.len()) == Some(&b' ') && line.starts_with(spelling) {
            self.last.0 = next;
            Some((series, spelling.len()))
        } else {
            None
        }
    }

    fn step(&mut self, id: u32) {
        self.last = (id, id.wrapping_sub(self.last.0));
    }

    /// Finds or adds the series for `spelling`, the text of a series key that no earlier line had.
    /// Returns `None` unless it has the same tag keys as the previous lines. The text must contain
    /// no space, newline or backslash.
    pub(in crate::batch) fn by_spelled_tags(&mut self, spelling: &[u8]) -> Option<u32> {
        let mut shape = std::mem::take(&mut self.line_shape);
        let known = spelling.starts_with(&self.escaped) && shape.find(spelling, self.escaped.len());
        let series = known.then(|| self.add_spelled(spelling, &shape));
        if known {
            shape.misses = 0;
        }
        self.line_shape = shape;
        series
    }

    fn add_spelled(&mut self, spelling: &[u8], shape: &LineTagShape) -> u32 {
        let mut canonical = std::mem::take(&mut self.scratch);
        canonical.clear();
        canonical.extend_from_slice(&self.escaped);
        for &(at, _) in &shape.sorted {
            let (start, _, end) = shape.tag_offsets[at];
            canonical.extend_from_slice(&spelling[start..end]);
        }
        let (series, new) = self.intern_without_hash(&canonical, true);
        if new {
            for &(at, column) in &shape.sorted {
                let (_, value, end) = shape.tag_offsets[at];
                self.tags[column].add(series, &spelling[value..end]);
            }
            if self.series.len() - self.hashes.len() >= 4 {
                self.complete();
            }
        }
        let (id, new) = self.keys.intern(spelling);
        if new {
            self.key_series.push((series, true));
        }
        self.step(id);
        self.scratch = canonical;
        series
    }

    /// Remembers the tag keys of a valid series key, to speed up later lines with the same keys.
    pub(in crate::batch) fn learn_spelling(&mut self, spelling: &[u8]) {
        self.line_shape.misses += 1;
        let patient = self.line_shape.misses < MAX_MISSES && !self.line_shape.tags.is_empty();
        if patient || spelling.contains(&b'\\') {
            self.line_shape.misses = self.line_shape.misses.min(MAX_MISSES);
            return;
        }
        let mut shape = LineTagShape::default();
        let mut sorted = Vec::new();
        for (at, (tag, _)) in key::tags_of(spelling).enumerate() {
            shape.tags.push([b",", tag, b"="].concat());
            sorted.push((tag, at));
        }
        sorted.sort_unstable();
        shape.sorted = sorted.into_iter().map(|(tag, at)| (at, self.tag_column(tag))).collect();
        self.line_shape = shape;
    }
}
