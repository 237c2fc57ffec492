//! Selects series by their tags in one measurement, in a set of measurements, or in all of them.
//! The tag index has separate lists for each measurement, so this runs a [`TagSearch`] for each,
//! and unites the results.
//!
//! Invariant: the result has every series with an id that meets the condition, as that of a
//! [`TagSearch`] does. The search gives up where testing every key of the shard is cheaper.

use std::cell::Cell;

use heed::RoTxn;
use quorate_protocol::select::Matcher;

use super::{
    browse::{BrowseStep, IndexBrowser},
    set::IdSet,
    tag_search::TagSearch,
};
use crate::format::{series, tables::ShardTables};

/// Searching one measurement costs about as much as testing this many keys.
const KEYS_PER_SEARCH: u64 = 16;
/// The number of measurements that are taken from the index at once.
const BROWSED_AT_ONCE: usize = 64;

/// A search in progress.
pub(crate) struct MeasurementSearch {
    current: Option<TagSearch>,
    /// The escaped names of the measurements that are known and not searched yet.
    unsearched: Vec<Vec<u8>>,
    /// Finds further measurements, if the read names none.
    browser: Option<IndexBrowser>,
    /// How many more measurements are worth a search.
    affordable: u64,
    found: IdSet,
}

/// The state of a search after a step.
pub(crate) enum SearchStep {
    Paused,
    Found(IdSet),
    /// The caller must test all keys instead.
    Abandoned,
}

impl MeasurementSearch {
    /// Begins to search the escaped `measurement`, or else the measurements that the condition
    /// allows. Returns `None` if the index cannot help.
    pub(crate) fn new(
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        measurement: Option<&[u8]>,
        condition: &Matcher,
    ) -> heed::Result<Option<Self>> {
        // Whether the index can test a condition hardly depends on the measurement's name.
        let Some(first) = TagSearch::new(measurement.unwrap_or_default(), condition) else {
            return Ok(None);
        };

        let mut search = Self {
            current: None,
            unsearched: Vec::new(),
            browser: None,
            affordable: 0,
            found: IdSet::default(),
        };
        if measurement.is_some() {
            search.current = Some(first);
            return Ok(Some(search));
        }

        search.affordable = series::count(txn, tables)? / KEYS_PER_SEARCH;
        match condition.measurements() {
            Some(names) if names.len() as u64 > search.affordable => return Ok(None),
            Some(names) => search.unsearched = names.to_vec(),
            None => search.browser = Some(IndexBrowser::new(None, &[])),
        }
        Ok(Some(search))
    }

    /// Visits a bounded part of the index. `condition` is the one with which the search began.
    pub(crate) fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        condition: &Matcher,
    ) -> heed::Result<SearchStep> {
        if self.unsearched.is_empty() && !self.browse(txn, tables)? {
            return Ok(SearchStep::Abandoned);
        }

        if self.current.is_none()
            && let Some(name) = self.unsearched.pop()
        {
            self.current = TagSearch::new(&name, condition);
            if self.current.is_none() {
                return Ok(SearchStep::Abandoned);
            }
        }

        if let Some(search) = &mut self.current {
            let Some(ids) = search.advance(txn, &tables.index)? else {
                return Ok(SearchStep::Paused);
            };
            self.current = None;
            if self.found.is_empty() {
                self.found = ids;
            } else {
                self.found.unite(&ids);
            }
        }

        if self.unsearched.is_empty() && self.browser.is_none() {
            return Ok(SearchStep::Found(std::mem::take(&mut self.found)));
        }
        Ok(SearchStep::Paused)
    }

    /// Takes the next measurements from the index. Returns false if they are too many, or if the
    /// index has only the start of a name.
    fn browse(&mut self, txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<bool> {
        let Some(browser) = &mut self.browser else { return Ok(true) };
        let count = Cell::new(0);
        let mut is_usable = true;

        let should_pause = || count.get() >= BROWSED_AT_ONCE;
        let is_over = browser.advance(txn, &tables.index, should_pause, |chunk| {
            let Some(name) = chunk.measurement.as_deref().filter(|_| self.affordable > 0) else {
                is_usable = false;
                return Ok(BrowseStep::End);
            };
            self.affordable -= 1;
            self.unsearched.push(name.to_vec());
            count.set(count.get() + 1);
            Ok(BrowseStep::Measurement)
        })?;

        if is_over {
            self.browser = None;
        }
        Ok(is_usable)
    }
}
