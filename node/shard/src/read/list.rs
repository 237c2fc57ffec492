//! Lists series keys, measurements, tag keys or tag values of a shard, without reading values.
//!
//! These items are all called *names*. *Fresh* batches are those still in memory, and the
//! *postings* are the lists of series in the tag index.
//!
//! Names do not come in the order of any table, so a list is made in rounds. Each round collects
//! the next page of [`names`] from the fresh batches, and then from the [`postings`] or from the
//! keys of the wanted series. Only the first round of tag values walks over many keys. Later rounds
//! read their range of the postings, and check the keys of those series.
//!
//! Until a deletion is purged, the keys and postings still have the deleted series, so a round
//! looks for the [`survivors`] instead. A [`union`] merges the rounds of many shards, and keeps
//! them in the [`name_cache`].
//!
//! Invariant: names ascend bytewise, and each comes once. The list has the names of all wanted
//! series that the shard had when it began, except for those whose values are all deleted.

pub(crate) mod name_cache;
mod names;
mod postings;
mod survivors;
pub(crate) mod union;

use bytes::Bytes;
use quorate_protocol::select::{Listed, Matcher};

use self::{names::SmallestNames, survivors::SurvivingSeries};
use super::{
    access::{Access, ShardSnapshot},
    first_pages::{self, FirstPage},
    fresh_keys::{FreshKeys, KeyDetail},
    paged::{PagedRead, ResultPage, StepOutput, SteppedRead},
    scanner::ShardScanner,
    walk::{SeriesWalk, VisitOutcome, WalkPosition},
};
use crate::{
    error::ShardError,
    format::index::browse::IndexBrowser,
    request::{filter::ScanFilter, scope::ScanScope, time_slice::TimeSlice},
};

/// A round collects this many times the bytes of a page, because a name takes more in memory than
/// in a page.
const ROUND_PAGES: usize = 4;

/// A list in progress.
pub struct Listing(PagedRead<NameLister>);

impl Listing {
    /// Begins to list names after `after`, from the series of an unescaped measurement that may
    /// meet a condition. `encoded_condition` must be the same only for the same condition.
    pub fn begin(
        access: Access,
        (measurement, condition, encoded_condition): (Option<Bytes>, Matcher, Option<Bytes>),
        listed: Listed,
        after: Option<Bytes>,
        page_bytes: usize,
    ) -> Self {
        let names = SmallestNames::new(after.unwrap_or_default(), round_bytes(&access, page_bytes));
        let lister = NameLister::new(measurement, condition, encoded_condition, listed, names);
        Self(PagedRead::new(access, lister, page_bytes))
    }

    /// Reads about one page of names, or as many as one time slice finds. This call blocks.
    pub fn page(&mut self, time_slice: TimeSlice) -> ResultPage<Bytes> {
        self.0.page_in(time_slice)
    }

    /// Reads the first page, if that takes at most `steps` steps. This call blocks.
    pub(super) fn first_page(self, time_slice: TimeSlice, steps: usize) -> Option<FirstPage> {
        first_pages::of(self.0, time_slice, steps)
    }

    /// Whether the last page was returned.
    pub fn is_over(&self) -> bool {
        self.0.is_over()
    }
}

/// The memory of a round for pages of this size.
fn round_bytes(access: &Access, page_bytes: usize) -> usize {
    let bytes = page_bytes.min(access.store.config.scan_bytes).saturating_mul(ROUND_PAGES);
    bytes.min(access.store.reads().step_bytes)
}

/// Whether a condition tests no tag other than `tag`.
fn tests_only(condition: &Matcher, tag: Option<&Bytes>) -> bool {
    match condition {
        Matcher::All(operands) | Matcher::Any(operands) => {
            operands.iter().all(|operand| tests_only(operand, tag))
        }
        Matcher::Not(inner) => tests_only(inner, tag),
        Matcher::TagIn(key, _) | Matcher::TagMatches(key, _) => Some(key) == tag,
        Matcher::TagsEqual(..) => false,
        Matcher::Field(..) | Matcher::FieldMatches(..) | Matcher::MeasurementIn(_) => true,
    }
}

/// Where a round finds its next names.
enum NameSource {
    /// The keys of the series in fresh batches.
    Fresh(Box<FreshKeys>),
    /// The series that still have a value after the deletions. This source has both the fresh and
    /// the stored names.
    Survivors(Box<ShardScanner<SurvivingSeries>>),
    /// The tag index. If there is a walk, a name counts only if the walk wants the key of one of
    /// its series.
    Postings(IndexBrowser, Option<Box<SeriesWalk>>),
    /// The keys of the stored series.
    Keys(Box<SeriesWalk>),
}

/// Collects the names of a list, one round after the other.
struct NameLister {
    scope: ScanScope,
    listed: Listed,
    /// Whether the condition can be decided from a listed name alone, so that series keys need not
    /// be read.
    uses_postings: bool,
    names: SmallestNames,
    /// `None` between two rounds.
    source: Option<NameSource>,
}

impl SteppedRead for NameLister {
    type Item = Bytes;

    fn step(
        &mut self,
        access: &mut Access,
        output: &mut StepOutput<Bytes>,
    ) -> Result<bool, ShardError> {
        if !self.advance(access, output)? {
            return Ok(false);
        }
        let (names, is_last) = self.names.finish();
        for name in names {
            output.push(size_of::<Bytes>() + name.len(), Ok(name));
        }
        Ok(is_last)
    }
}

impl NameLister {
    fn new(
        measurement: Option<Bytes>,
        condition: Matcher,
        encoded_condition: Option<Bytes>,
        mut listed: Listed,
        names: SmallestNames,
    ) -> Self {
        let tags = match &mut listed {
            Listed::TagValues(tags) => &mut tags[..],
            _ => &mut [],
        };
        tags.sort_unstable();
        let only = tags.first().filter(|_| tags.len() == 1);
        let can_decide_by_name = tests_only(&condition, only);
        Self {
            uses_postings: can_decide_by_name && listed != Listed::Series,
            scope: ScanScope {
                condition,
                encoded_condition,
                ..ScanFilter { measurement, ..ScanFilter::default() }.into()
            },
            listed,
            names,
            source: None,
        }
    }

    /// The part of a series key that gives its names, and decides the condition.
    fn key_detail(&self) -> KeyDetail {
        match &self.listed {
            Listed::Measurements if self.uses_postings => KeyDetail::Measurement,
            Listed::TagKeys if self.uses_postings => KeyDetail::Tags(Vec::new()),
            Listed::TagValues(tags) if self.uses_postings => KeyDetail::Tags(tags.clone()),
            _ => KeyDetail::Whole,
        }
    }

    /// Takes one step of a round, and returns whether the round is over. The next round may read
    /// another shard.
    fn advance(
        &mut self,
        access: &mut Access,
        output: &mut StepOutput<Bytes>,
    ) -> Result<bool, ShardError> {
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.begin_round(access)?,
        };

        // The stored names come after the fresh ones, so that a concurrent fold cannot hide a
        // series.
        if let NameSource::Fresh(keys) = &mut source
            && self.read_fresh(keys, access)
        {
            source = if self.uses_postings {
                NameSource::Postings(postings::begin(&self.scope, &self.names), None)
            } else {
                NameSource::Keys(Box::new(SeriesWalk::new(
                    &self.scope,
                    access.store.config.scan_series,
                )))
            };
        }

        // A later round of tag values reads the postings, unless few series are selected.
        let is_later =
            matches!(self.listed, Listed::TagValues(_)) && !self.names.after().is_empty();
        if is_later && let NameSource::Keys(walk) = &mut source {
            let is_selected = access.read(|at| walk.select(at, &self.scope))?;
            if is_selected == Some(false) {
                self.source = Some(source);
                return Ok(false);
            }
            source = match source {
                NameSource::Keys(walk) if !walk.is_short() => {
                    NameSource::Postings(postings::begin(&self.scope, &self.names), Some(walk))
                }
                source => source,
            };
        }

        // A read returns `None` if the shard has no file yet, which also ends the round.
        let is_over = match &mut source {
            NameSource::Fresh(_) => false,
            NameSource::Survivors(scanner) => self.read_survivors(scanner, access, output)?,
            NameSource::Postings(browser, walk) => {
                access.read(|at| self.read_postings(browser, at, walk.as_deref()))? != Some(false)
            }
            NameSource::Keys(walk) => access.read(|at| self.read_keys(walk, at))? != Some(false),
        };

        if !is_over {
            self.source = Some(source);
        }
        Ok(is_over)
    }

    /// Returns the first source of a round.
    fn begin_round(&mut self, access: &Access) -> Result<NameSource, ShardError> {
        let Self { scope, listed, names, .. } = self;
        if *listed == Listed::Series {
            scope.after = Some(names.after().clone());
        }
        if let Some(scanner) = survivors::begin(access, scope) {
            return Ok(NameSource::Survivors(Box::new(scanner)));
        }
        let only_measurements = self.uses_postings && *listed == Listed::Measurements;
        Ok(NameSource::Fresh(Box::new(FreshKeys::new(access, scope, only_measurements)?)))
    }

    /// Collects the names of more fresh series, and returns whether all were visited.
    fn read_fresh(&mut self, keys: &mut FreshKeys, access: &Access) -> bool {
        let Self { scope, listed, names, .. } = self;
        keys.advance(access, scope, |key| {
            listed.names(key, |name| names.add(name));
            *listed != Listed::Series || !names.is_beyond(key)
        })
    }

    /// Collects the names of some more series that still have a value, and returns whether the
    /// round is over.
    fn read_survivors(
        &mut self,
        scanner: &mut ShardScanner<SurvivingSeries>,
        access: &mut Access,
        output: &mut StepOutput<Bytes>,
    ) -> Result<bool, ShardError> {
        let Self { listed, names, .. } = self;
        let mut is_over = scanner.step(access, output)?;
        for key in scanner.consumer().keys.drain(..) {
            listed.names(&key, |name| names.add(name));
            is_over |= *listed == Listed::Series && names.is_beyond(&key);
        }
        Ok(is_over)
    }

    /// Collects some more names from the index, and returns whether the round is over.
    fn read_postings(
        &mut self,
        browser: &mut IndexBrowser,
        at: ShardSnapshot<'_>,
        walk: Option<&SeriesWalk>,
    ) -> heed::Result<bool> {
        let Self { scope, listed, names, .. } = self;
        let should_pause = || at.time_slice.is_over();
        browser.advance(at.txn, &at.tables.index, should_pause, |chunk| {
            postings::visit(chunk, at, walk, scope, listed, names)
        })
    }

    /// Collects some more names from stored keys, and returns whether the round is over.
    fn read_keys(&mut self, walk: &mut SeriesWalk, at: ShardSnapshot<'_>) -> heed::Result<bool> {
        let Self { scope, listed, names, .. } = self;
        let mut has_enough = false;
        walk.page(at, scope, |key, _| {
            listed.names(key, |name| names.add(name));
            has_enough = *listed == Listed::Series && names.is_beyond(key);
            Ok(if has_enough { VisitOutcome::Full } else { VisitOutcome::Done })
        })?;
        Ok(has_enough || walk.at == WalkPosition::End)
    }
}
