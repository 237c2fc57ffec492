//! Evaluates a `Selection`, the filters and aggregates of a query, for one series after another.
//! The caller pushes the rows of each series in *pieces*, which are consecutive ranges of time.
//!
//! Invariant: an answer depends only on the values of the series, and not on how they were divided
//! into pieces. The same is true of its digest, and of the time at which a large answer is cut off.
//! This matters because owners store the same values in different blocks, and must still agree.

use std::{borrow::Cow, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    Content, Matcher, Output, Packer, Selection, SelectionError, Selector, SeriesAnswer,
    collect::{CollectorStop, SeriesCollector},
    digest::digest,
};
use crate::{
    aggregate::Partial,
    id::{FieldId, Version},
    point::key::{escape_measurement, measurement_of},
    rows::{Rows, RowsRef, cut::Size},
};

/// The approximate size in bytes after which the answer for one series is cut.
pub const ANSWER_BYTES: usize = 1 << 20;

/// The maximum number of simple tests that a condition makes on rows before the caller gets a
/// chance to yield. That many take a few milliseconds.
const TESTS_AT_ONCE: usize = 1 << 20;

/// A compiled [`Selection`]. Cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Evaluator {
    compiled: Arc<CompiledSelection>,
    pub(super) seed: Option<u64>,
    pub(super) most_bytes: usize,
}

#[derive(Debug)]
struct CompiledSelection {
    selection: Selection,
    matcher: Matcher,
    /// The measurement, escaped as in series keys.
    measurement: Option<Vec<u8>>,
    /// The fields of the answer, sorted; empty for all.
    answer_fields: Vec<Bytes>,
    /// The fields to read, which are those of the answer and those that the condition tests. The
    /// list is sorted, and empty for all.
    read: Vec<Bytes>,
    /// The number of tests that the condition makes on each row, and how many of them match a field
    /// against a pattern.
    tests: (usize, usize),
}

impl Evaluator {
    /// Compiles a selection. Its answers have no digest, and are cut after [`ANSWER_BYTES`].
    ///
    /// # Errors
    /// Fails if the selection is invalid.
    pub fn new(selection: Selection) -> Result<Self, SelectionError> {
        let matcher = Matcher::new(&selection.condition)?;
        if !selection.series.is_sorted() {
            return Err(SelectionError::Unordered("series keys of a selection"));
        }
        let picking = match &selection.output {
            Output::Picked(pick) => pick.grid.check().map(|()| &pick.fields[..])?,
            Output::Windows(grid) => grid.check().map(|()| &[][..])?,
            Output::Rows { .. } | Output::Versions { .. } => &[],
        };
        let answer_fields = with_fields(&selection.fields, picking);
        let tested = selection.condition.fields();
        let read = with_fields(&answer_fields, &tested);
        let measurement = selection.measurement.as_ref().map(|name| {
            let mut escaped = Vec::new();
            escape_measurement(&mut escaped, name);
            escaped
        });
        // A condition on tags alone is decided once for a series.
        let tests = if tested.is_empty() { (0, 0) } else { tests_of(&matcher) };
        let compiled = Arc::new(CompiledSelection {
            selection,
            matcher,
            measurement,
            answer_fields,
            read,
            tests,
        });
        Ok(Self { compiled, seed: None, most_bytes: ANSWER_BYTES })
    }

    /// Makes answers carry a digest with this seed, or none.
    #[must_use]
    pub const fn with_digest(mut self, seed: Option<u64>) -> Self {
        self.seed = seed;
        self
    }

    /// Cuts answers after about this many bytes. `usize::MAX` never cuts.
    #[must_use]
    pub const fn cut_after(mut self, bytes: usize) -> Self {
        self.most_bytes = bytes;
        self
    }

    /// A packer for the answers, if they are rows without versions.
    #[must_use]
    pub fn packer(&self, page_bytes: usize) -> Option<Packer> {
        let has_rows = matches!(self.selection().output, Output::Rows { .. } | Output::Picked(_));
        has_rows.then(|| Packer::new(page_bytes.min(self.most_bytes)))
    }

    /// The selection.
    #[must_use]
    pub fn selection(&self) -> &Selection {
        &self.compiled.selection
    }

    /// The compiled condition.
    #[must_use]
    pub fn matcher(&self) -> &Matcher {
        &self.compiled.matcher
    }

    /// The fields whose values the evaluator needs, in ascending order; empty for all.
    #[must_use]
    pub fn fields_to_read(&self) -> &[Bytes] {
        &self.compiled.read
    }

    /// Whether the caller must push the newest rows of a series first. The rows within one push
    /// always ascend by time.
    #[must_use]
    pub fn reads_newest_first(&self) -> bool {
        match &self.selection().output {
            Output::Rows { newest_first, .. } | Output::Versions { newest_first, .. } => {
                *newest_first
            }
            Output::Picked(pick) => pick.selector == Selector::Last && pick.grid.every() == 0,
            Output::Windows(_) => self.selection().end() == Some(Selector::Last),
        }
    }

    /// Whether answers have the versions of their rows. Otherwise every row has version 0, and
    /// versions matter only for rows that share a time.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        matches!(self.selection().output, Output::Versions { .. })
    }

    /// Whether rows of the series with this canonical key may be selected.
    #[must_use]
    pub fn selects(&self, key: &[u8]) -> bool {
        self.verdict(key) != Some(false)
    }

    /// Begins the series with this canonical key. Returns `None` if none of its rows can be
    /// selected.
    #[must_use]
    pub fn begin(&self, key: Bytes) -> Option<SeriesEvaluator> {
        let filters_rows = match self.verdict(&key) {
            Some(false) => return None,
            Some(true) => false,
            None => !self.keeps_versions(),
        };
        let collector = SeriesCollector::new(self.most_bytes);
        Some(SeriesEvaluator {
            evaluator: self.clone(),
            key,
            filters_rows,
            collector,
            digest: None,
            stop: None,
        })
    }

    /// Divides some rows of a series into portions that are quick to evaluate, in the order in
    /// which they must be pushed. The caller can yield or stop between them. Only a large condition
    /// or much text makes more than one portion.
    pub fn portions(&self, rows: Rows) -> impl Iterator<Item = Rows> + use<> {
        let (tests, patterns) = self.compiled.tests;
        let limit = Size {
            rows: TESTS_AT_ONCE / tests.max(1),
            // Matching a pattern against one byte can take as long as several simple tests.
            bytes: TESTS_AT_ONCE.checked_div(8 * patterns).unwrap_or(usize::MAX),
            ..Size::UNLIMITED
        };
        let mut cuts = Vec::new();
        if patterns > 0 || rows.len() > limit.rows {
            cuts = rows.borrowed().cuts(0..rows.len(), limit);
        }
        if !self.reads_newest_first() {
            cuts.reverse();
        }
        let is_whole = cuts.len() <= 1;
        let mut whole = Some(rows);
        std::iter::from_fn(move || {
            if is_whole { whole.take() } else { Some(whole.as_ref()?.range(cuts.pop()?)) }
        })
    }

    /// The numbers of tests and of patterns in the condition, which decide where [`Self::portions`]
    /// divides the rows.
    pub(super) fn tests(&self) -> (usize, usize) {
        self.compiled.tests
    }

    /// Narrows the rows to the selected times and the fields to read. Unless versions are kept, the
    /// result has one row per time.
    pub(super) fn selected(&self, mut rows: Rows) -> Rows {
        let CompiledSelection { selection, read, .. } = &*self.compiled;
        let is_beyond = |(first, last)| first < selection.from || last >= selection.to;
        if rows.time_range().is_some_and(is_beyond) {
            rows = rows.slice(selection.from, selection.to);
        }
        rows = projected(&rows, read).unwrap_or(rows);
        if !self.keeps_versions() {
            if !rows.times.is_sorted_by(|one, next| one < next) {
                rows = rows.collapse();
            }
            rows.versions.fill(Version(0));
        }
        rows
    }

    /// Applies [`Self::selected`] to each bundle, which holds some fields of a sparse series.
    /// Bundles that become empty are dropped.
    pub(super) fn selected_bundles(&self, bundles: Vec<Rows>) -> Vec<Rows> {
        bundles
            .into_iter()
            .map(|bundle| self.selected(bundle))
            .filter(|bundle| !bundle.is_empty())
            .collect()
    }

    /// Whether a range of rows can be evaluated in place, without merging or trimming it first. The
    /// rows must carry no versions and have strictly ascending times, and some column must have a
    /// value in each of them. All their times and fields must be selected by the query.
    pub(super) fn is_plain(&self, rows: RowsRef<'_>, range: &Range<usize>) -> bool {
        self.is_plain_if_ascending(rows, range)
            && rows.times[range.clone()].is_sorted_by(|one, next| one < next)
    }

    /// Whether a range of rows can be evaluated in place, without merging or trimming it first.
    /// Unlike [`Self::is_plain`], this assumes that the times ascend strictly.
    pub(super) fn is_plain_if_ascending(&self, rows: RowsRef<'_>, range: &Range<usize>) -> bool {
        let Some(times @ [first, ..]) = rows.times.get(range.clone()) else { return false };
        rows.versions.is_empty()
            && rows.columns.iter().any(|column| column.present.all_in(range))
            && rows.columns.iter().all(|column| self.answers(&column.name))
            && *first >= self.selection().from
            && times[times.len() - 1] < self.selection().to
    }

    /// Whether the field with this name is part of the answer.
    pub(super) fn answers(&self, name: &Bytes) -> bool {
        is_named(&self.compiled.answer_fields, name)
    }

    /// `Some(true)` if all rows of a series are selected, `Some(false)` if none is, and `None` if
    /// that depends on their fields.
    pub(super) fn verdict(&self, key: &[u8]) -> Option<bool> {
        let CompiledSelection { selection: Selection { series, .. }, matcher, measurement, .. } =
            &*self.compiled;
        let is_named = measurement.as_ref().is_none_or(|name| name == measurement_of(key))
            && (series.is_empty() || series.binary_search_by(|known| known[..].cmp(key)).is_ok());
        if is_named { matcher.decide(key) } else { Some(false) }
    }
}

/// Counts the tests of a condition, and those among them that match a field against a pattern.
fn tests_of(matcher: &Matcher) -> (usize, usize) {
    match matcher {
        Matcher::All(parts) | Matcher::Any(parts) => {
            parts.iter().map(tests_of).fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
        }
        Matcher::Not(inner) => tests_of(inner),
        Matcher::FieldMatches(..) => (1, 1),
        _ => (1, 0),
    }
}

/// Adds names to a list of fields, unless it is the empty list, which already stands for all
/// fields.
fn with_fields(fields: &[Bytes], more: &[Bytes]) -> Vec<Bytes> {
    let mut fields = if fields.is_empty() { Vec::new() } else { [fields, more].concat() };
    fields.sort_unstable();
    fields.dedup();
    fields
}

/// Whether a sorted list of fields has this name. An empty list stands for all fields.
fn is_named(fields: &[Bytes], name: &Bytes) -> bool {
    fields.is_empty() || fields.binary_search(name).is_ok()
}

/// Keeps the named fields, and the rows that have one of them. Returns `None` if that changes
/// nothing.
fn projected(rows: &Rows, fields: &[Bytes]) -> Option<Rows> {
    if rows.columns.iter().all(|column| is_named(fields, &column.name)) {
        return None;
    }
    let named = rows.columns.iter().filter(|column| is_named(fields, &column.name));
    Some(rows.select(&named.map(|column| column.field).collect::<Vec<_>>()))
}

/// Evaluates one series; [`Evaluator::begin`] creates it.
#[derive(Debug)]
pub struct SeriesEvaluator {
    evaluator: Evaluator,
    key: Bytes,
    /// Whether the condition must be tested on each row, because the series key alone does not
    /// decide it.
    filters_rows: bool,
    collector: SeriesCollector,
    /// The digest of the values so far, or `None` before the first value.
    digest: Option<u64>,
    stop: Option<CollectorStop>,
}

impl SeriesEvaluator {
    /// The canonical series key.
    #[must_use]
    pub const fn key(&self) -> &Bytes {
        &self.key
    }

    /// Whether the answer is complete or cut, so that further rows would be ignored.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.stop.is_some()
    }

    /// Adds the next rows of the series, in the order that [`Evaluator::reads_newest_first`] asks
    /// for. The rows must be the result of a merge, and all rows with the same time must come in
    /// the same call. Times and fields that are not selected are ignored.
    pub fn push(&mut self, rows: Rows) {
        let CompiledSelection { selection, matcher, answer_fields, read, .. } =
            &*self.evaluator.compiled;
        if rows.is_empty() || self.stop.is_some() {
            return;
        }
        let rows = self.evaluator.selected(rows);
        let keeps_versions = self.evaluator.keeps_versions();
        let mut kept = Cow::Borrowed(&rows);
        if self.filters_rows {
            kept = Cow::Owned(rows.filter(&matcher.rows(&self.key, &rows)));
        }
        if !keeps_versions
            && answer_fields.len() < read.len()
            && let Some(fewer) = projected(&kept, answer_fields)
        {
            kept = Cow::Owned(fewer);
        }
        self.stop = self.collector.add(&selection.output, (kept.borrowed(), 0..kept.len()));
        self.add_digest(rows.borrowed(), 0..rows.len());
    }

    /// Adds a range of borrowed rows as the next rows of the series, without copying them, and
    /// returns true. Adds nothing and returns false if the rows have versions, or must first be
    /// merged, filtered or trimmed. The caller must then use [`Self::push`].
    #[must_use]
    pub fn push_in_place(&mut self, rows: RowsRef<'_>, range: Range<usize>) -> bool {
        let selection = self.evaluator.selection();
        let fits = !self.filters_rows && self.evaluator.is_plain(rows, &range);
        if fits && self.stop.is_none() {
            self.stop = self.collector.add(&selection.output, (rows, range.clone()));
            self.add_digest(rows, range);
        }
        fits
    }

    /// Whether [`Self::push_bundles`] may be used for the next rows. That requires the output
    /// `Windows` or `Picked`, and no condition to test on each row.
    #[doc(hidden)]
    #[must_use]
    pub fn takes_bundles(&self) -> bool {
        let CompiledSelection { selection, answer_fields, read, .. } = &*self.evaluator.compiled;
        let reduces = matches!(selection.output, Output::Windows(_) | Output::Picked(_));
        reduces && !self.filters_rows && answer_fields.len() == read.len()
    }

    /// Adds the next rows of a sparse series, which are split by field into several `Rows`
    /// ([bundles](crate::rows::sparse)). Unlike [`Self::push`], this takes time only in proportion
    /// to the number of values. Call it only if [`Self::takes_bundles`] returns true.
    #[doc(hidden)]
    pub fn push_bundles(&mut self, bundles: Vec<Rows>) {
        if self.stop.is_some() {
            return;
        }
        let bundles = self.evaluator.selected_bundles(bundles);
        self.stop = self.collector.add_bundles(&self.evaluator.selection().output, &bundles);
        for bundle in bundles.iter() {
            self.add_digest(bundle.borrowed(), 0..bundle.len());
        }
    }

    /// Adds the rows that were just pushed to the digest. If the answer became complete or full
    /// within these rows, it adds only those up to that point.
    fn add_digest(&mut self, rows: RowsRef<'_>, all: Range<usize>) {
        let Some(seed) = self.evaluator.seed else { return };
        let times = &rows.times[all.clone()];
        let edge =
            self.stop.map(|stop| all.start + times.partition_point(|time| *time < stop.edge));
        let consumed = match edge {
            None => all,
            Some(edge) if self.evaluator.reads_newest_first() => edge..all.end,
            Some(edge) => all.start..edge,
        };
        if !consumed.is_empty() {
            let sum = self.digest.get_or_insert(0);
            *sum = sum.wrapping_add(digest(seed, rows, &consumed));
        }
    }

    /// Whether [`Self::push_summary`] may be used instead of pushing rows. That requires an output
    /// of windows, without a row filter or a digest.
    #[must_use]
    pub fn takes_summaries(&self) -> bool {
        let has_windows = matches!(self.evaluator.selection().output, Output::Windows(_));
        has_windows && !self.filters_rows && self.evaluator.seed.is_none()
    }

    /// Adds a precomputed aggregate of one field, in place of the next rows of the series. Those
    /// rows must lie within one window and within the selected times. Call it only if
    /// [`Self::takes_summaries`] returns true.
    pub fn push_summary(&mut self, field: FieldId, name: &Bytes, partial: Partial) {
        let CompiledSelection { selection, answer_fields, .. } = &*self.evaluator.compiled;
        if let (Output::Windows(grid), None) = (&selection.output, self.stop)
            && is_named(answer_fields, name)
        {
            let (start, _) = grid.bounds(partial.first.0);
            self.stop = self.collector.add_summary(start, field, name, partial);
        }
    }

    /// Takes the result so far, so that a long series can be evaluated in bounded memory without
    /// cutting its answer off. The last window that it returns may continue in the next result.
    pub fn drain(&mut self) -> Content {
        self.collector.drain(&self.evaluator.selection().output, &self.key)
    }

    /// Ends the series. Returns `None` if there is nothing to report: the result is empty, and no
    /// value went into the digest.
    #[must_use]
    pub fn finish(mut self) -> Option<SeriesAnswer> {
        self.collector.close_window();
        let content = self.drain();
        let Selection { from, to, .. } = *self.evaluator.selection();
        let cut = self.stop.filter(|stop| stop.is_cut).map(|stop| stop.edge);
        let rest =
            self.collector.deferred_window.or(cut).map(|edge| {
                if self.evaluator.reads_newest_first() { from..edge } else { edge..to }
            });
        let is_reported = !content.is_empty() || self.digest.is_some() || rest.is_some();
        is_reported.then_some(SeriesAnswer { key: self.key, content, digest: self.digest, rest })
    }
}
