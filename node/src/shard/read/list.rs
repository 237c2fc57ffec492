//! Lists series keys, measurements, tag keys or tag values of a shard, without reading values.
//!
//! Names do not come in the order of any table, so a list is made in rounds. Each round collects the next page of
//! [`names`] from the fresh batches, and then from the [`postings`] or from the keys of the wanted series. Until a deletion
//! is purged, those still have the deleted series, so a round looks for the [`survivors`] instead.
//!
//! Invariant: names ascend bytewise, and each comes once. The list has the names of all wanted series that the shard had
//! when it began, except for those whose values are all deleted.

mod names;
mod postings;
mod survivors;

use bytes::Bytes;
use quorate_protocol::{
    id::ShardId,
    select::{Listed, Matcher},
};

use self::{names::Names, survivors::Survivors};
use super::{
    access::{Access, Snapshot},
    filter::ScanFilter,
    first_pages::{self, FirstPage},
    fresh_rows,
    paged::{Page, Paged, Ready, STEPS, Stepped},
    scanner::Scanner,
    scope::Scope,
    walk::{Position, Visit, Walk},
};
use crate::shard::{ShardStore, error::ShardError, format::index::browse::Browser};

/// A list in progress; see [`ShardStore::list_begin`].
pub(crate) struct Listing(Paged<Lister>);

impl ShardStore {
    /// Begins to list names after `after`, from the series of an unescaped measurement that may meet a condition.
    pub(crate) fn list_begin(
        &self,
        shard: ShardId,
        (measurement, condition): (Option<Bytes>, Matcher),
        mut listed: Listed,
        after: Option<Bytes>,
        page_bytes: usize,
    ) -> Result<Listing, ShardError> {
        let tags = match &mut listed {
            Listed::TagValues(tags) => &mut tags[..],
            _ => &mut [],
        };
        tags.sort_unstable();
        let only = tags.first().filter(|_| tags.len() == 1);
        let has_verdicts = tests_only(&condition, only);
        let lister = Lister {
            uses_postings: has_verdicts && listed != Listed::Series,
            scope: Scope {
                condition,
                ..ScanFilter { measurement, ..ScanFilter::default() }.into()
            },
            listed,
            names: Names::new(
                after.unwrap_or_default(),
                page_bytes.min(self.inner.config.scan_bytes),
            ),
            source: None,
        };
        Ok(Listing(Paged::new(Access::new(&self.inner, shard)?, lister, page_bytes)))
    }
}

impl Listing {
    /// Reads about one page of names. The page is empty if much was read without finishing a round.
    pub(crate) async fn page(self) -> Result<(Self, Page<Bytes>), ShardError> {
        let (rest, page) = self.0.page(STEPS).await?;
        Ok((Self(rest), page))
    }

    /// Reads the first page, if that is quickly done. This call blocks.
    pub(super) fn first_page(self) -> Option<FirstPage> {
        first_pages::of(self.0)
    }

    /// Whether the last page was returned.
    pub(crate) fn is_over(&self) -> bool {
        self.0.is_over()
    }
}

/// Whether a condition tests no tag except for this one.
fn tests_only(condition: &Matcher, tag: Option<&Bytes>) -> bool {
    match condition {
        Matcher::All(parts) | Matcher::Any(parts) => parts.iter().all(|it| tests_only(it, tag)),
        Matcher::Not(inner) => tests_only(inner, tag),
        Matcher::TagIn(key, _) | Matcher::TagMatches(key, _) => Some(key) == tag,
        Matcher::TagsEqual(..) => false,
        Matcher::Field(..) | Matcher::FieldMatches(..) => true,
    }
}

/// Where a round finds the stored names.
enum Source {
    /// This source has the fresh names too.
    Survivors(Box<Scanner<Survivors>>),
    Postings(Browser),
    Keys(Box<Walk>),
}

struct Lister {
    scope: Scope,
    listed: Listed,
    /// Whether a name is enough to judge its series, so that their keys need not be read.
    uses_postings: bool,
    names: Names,
    /// `None` between two rounds.
    source: Option<Source>,
}

impl Stepped for Lister {
    type Item = Bytes;

    fn step(&mut self, access: &mut Access, ready: &mut Ready<Bytes>) -> Result<bool, ShardError> {
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.begin_round(access)?,
        };
        let is_over = match &mut source {
            Source::Survivors(scanner) => self.read_survivors(scanner, access, ready)?,
            Source::Postings(browser) => {
                access.read(|at| self.read_postings(browser, at))? != Some(false)
            }
            Source::Keys(walk) => access.read(|at| self.read_keys(walk, at))? != Some(false),
        };
        if !is_over {
            self.source = Some(source);
            return Ok(false);
        }
        let (names, is_last) = self.names.finish();
        names.into_iter().for_each(|name| ready.push(size_of::<Bytes>() + name.len(), Ok(name)));
        Ok(is_last)
    }
}

impl Lister {
    /// Collects the names of the fresh series, and returns the source of the stored ones.
    fn begin_round(&mut self, access: &Access) -> Result<Source, ShardError> {
        let Self { scope, listed, names, .. } = self;
        if *listed == Listed::Series {
            scope.after = Some(names.after().clone());
        }
        if let Some(scanner) = survivors::begin(access, scope) {
            return Ok(Source::Survivors(Box::new(scanner)));
        }
        if let Some(slot) = &access.slot {
            let only_measurements = self.uses_postings && *listed == Listed::Measurements;
            let add = |key: &[u8]| listed.names(key, |name| names.add(name));
            fresh_rows::keys(&access.store, slot, scope, only_measurements, add)?;
        }
        Ok(match self.uses_postings {
            true => Source::Postings(Browser::new(scope.measurement.as_deref())),
            false => Source::Keys(Box::new(Walk::new(scope, access.store.config.scan_series))),
        })
    }

    /// Collects the names of some more series that still have a value, and returns whether the round is over.
    fn read_survivors(
        &mut self,
        scanner: &mut Scanner<Survivors>,
        access: &mut Access,
        ready: &mut Ready<Bytes>,
    ) -> Result<bool, ShardError> {
        let Self { listed, names, .. } = self;
        let mut is_over = scanner.step(access, ready)?;
        for key in scanner.consumer().keys.drain(..) {
            listed.names(&key, |name| names.add(name));
            is_over |= *listed == Listed::Series && names.is_beyond(&key);
        }
        Ok(is_over)
    }

    /// Collects some more names from the index, and returns whether the round is over.
    fn read_postings(&mut self, browser: &mut Browser, at: Snapshot<'_>) -> heed::Result<bool> {
        let Self { scope, listed, names, .. } = self;
        let [.., index, _] = at.tables;
        browser.advance(at.txn, index, |chunk| postings::visit(chunk, at, scope, listed, names))
    }

    /// Collects some more names from stored keys, and returns whether the round is over.
    fn read_keys(&mut self, walk: &mut Walk, at: Snapshot<'_>) -> heed::Result<bool> {
        let Self { scope, listed, names, .. } = self;
        let mut has_enough = false;
        walk.page(at.txn, at.tables, at.shard.opening(), scope, |key, _| {
            listed.names(key, |name| names.add(name));
            has_enough = *listed == Listed::Series && names.is_beyond(key);
            Ok(if has_enough { Visit::Full } else { Visit::Done })
        })?;
        Ok(has_enough || walk.at == Position::End)
    }
}
