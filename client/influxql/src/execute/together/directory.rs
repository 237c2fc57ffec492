//! Lists the series keys of a statement's small measurements, many measurements at a time.
//!
//! The listing skips measurements that the statement does not name, and measurements with many
//! series, by restarting after them. It is abandoned if it restarts too often for the number of
//! measurements that it finds.
//!
//! Invariant: the directory holds the keys of a measurement only if they are complete, that is, the
//! same as a separate listing of that measurement would return.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Level, Query, read::Listed};
use quorate_protocol::point::key::{escape_measurement, measurement_of};

use super::{ALLOCATION_OVERHEAD, MEMORY_DIVISOR};
use crate::{
    error::Error,
    limits::{Budget, Held},
    source::{Keys, Source},
};

/// A measurement whose series keys take more bytes than this is worth a read of its own.
const LARGE_BYTES: usize = 4 << 10;
/// The minimum and the maximum number of keys that one request asks for.
const REQUEST_KEY_BOUNDS: (usize, usize) = (64, 4_096);
/// A listing may always take this many requests.
const FREE_REQUESTS: usize = 3;
/// For each further request, a listing must have found this many more measurements.
const FOUND_PER_REQUEST: usize = 8;
/// The maximum number of measurements in a page, and the bytes that each is expected to take.
const PAGE_LIMITS: (usize, usize) = (4_096, 512);
/// The maximum number of pages that are kept. Each is for a different policy or time range.
const MAX_PAGES: usize = 12;

/// The database, policy, consistency level, and start and end time of a listing.
type ListScope = (String, Option<String>, Level, i64, i64);

/// A cache of series keys by measurement, which is loaded in pages of consecutive measurements.
pub(super) struct SeriesKeyDirectory {
    budget: Budget,
    /// The unescaped names of the statement's measurements, in ascending order.
    names: Vec<Bytes>,
    held: Held,
    pages: Vec<KeyDirectoryPage>,
}

/// The keys of some consecutive measurements.
struct KeyDirectoryPage {
    scope: ListScope,
    /// The positions of the page's measurements in `SeriesKeyDirectory::names`.
    positions: Range<usize>,
    /// The ascending series keys of each measurement, or `None` if they are unknown.
    keys: Vec<Option<Vec<Bytes>>>,
    held: Held,
}

impl KeyDirectoryPage {
    fn is_for(&self, query: &Query, at: usize) -> bool {
        let (database, policy, level, from, to) = &self.scope;
        self.positions.contains(&at)
            && (database, policy, level) == (&query.database, &query.policy, &query.level)
            && (*from, *to) == (query.from, query.to)
    }
}

impl SeriesKeyDirectory {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { budget: budget.clone(), names: Vec::new(), held: budget.hold(), pages: Vec::new() }
    }

    /// Sets the measurements of the statement. The listed pages are kept if the names are the same
    /// as before.
    pub(super) fn begin<'n>(
        &mut self,
        names: impl Iterator<Item = &'n Bytes> + Clone,
    ) -> Result<(), Error> {
        if !names.clone().eq(&self.names) {
            *self = Self::new(&self.budget);
            self.held.set(names.clone().count() * size_of::<Bytes>())?;
            self.names = names.cloned().collect();
        }
        Ok(())
    }

    pub(super) fn names(&self) -> &[Bytes] {
        &self.names
    }

    /// The position of a query's measurement among the names.
    pub(super) fn position(&self, query: &Query) -> Option<usize> {
        self.names.binary_search(query.measurement.as_ref()?).ok()
    }

    /// The keys that the measurement at a position has in the shards of a query, if they are known.
    pub(super) fn keys(&self, query: &Query, at: usize) -> Option<&[Bytes]> {
        let page = self.pages.iter().find(|page| page.is_for(query, at))?;
        page.keys.get(at - page.positions.start)?.as_deref()
    }

    /// Whether a listing has skipped the measurement of a query, as it does for a measurement with
    /// many series.
    pub(super) fn is_large(&self, query: &Query) -> bool {
        self.position(query).is_some_and(|at| {
            self.pages.iter().any(|page| page.is_for(query, at)) && self.keys(query, at).is_none()
        })
    }

    /// Lists the measurement at a position and its neighbours, unless that was tried before.
    pub(super) async fn load(
        &mut self,
        source: &dyn Source,
        query: &Query,
        at: usize,
    ) -> Result<(), Error> {
        if self.pages.iter().any(|page| page.is_for(query, at)) {
            return Ok(());
        }
        self.pages.retain(|page| page.positions.contains(&at));
        if self.pages.len() == MAX_PAGES {
            return Ok(());
        }
        let share = self.budget.most_bytes() / MEMORY_DIVISOR;
        let length = (share / PAGE_LIMITS.1).clamp(1, PAGE_LIMITS.0);
        let start = at / length * length;
        let Query { database, policy, level, from, to, .. } = query.clone();
        let mut page = KeyDirectoryPage {
            scope: (database, policy, level, from, to),
            positions: start..self.names.len().min(start + length),
            keys: Vec::new(),
            held: self.budget.hold(),
        };
        let capacity = share.saturating_sub(self.pages.iter().map(|page| page.held.bytes()).sum());
        Box::pin(self.list(source, &mut page, capacity)).await?;
        self.pages.push(page);
        Ok(())
    }

    /// Fills a page with the keys of its measurements, in at most `capacity` bytes of memory.
    async fn list(
        &self,
        source: &dyn Source,
        page: &mut KeyDirectoryPage,
        capacity: usize,
    ) -> Result<(), Error> {
        let names = &self.names[page.positions.clone()];
        let for_names =
            names.iter().map(|name| ALLOCATION_OVERHEAD + 2 * name.len()).sum::<usize>();
        if for_names > capacity {
            return Ok(());
        }
        page.held.set(for_names)?;
        page.keys.resize(names.len(), None);

        // The measurements that may have further keys, by escaped name. Each has its position, its
        // keys so far, and their total size.
        let open = names.iter().enumerate().map(|(at, name)| (escaped(name), (at, Vec::new(), 0)));
        let mut open: BTreeMap<Vec<u8>, (usize, Vec<Bytes>, usize)> = open.collect();

        let (database, policy, level, from, to) = page.scope.clone();
        let query = Query { policy, level, from, to, ..Query::all(database) };
        let mut last = Bytes::new();
        let mut requests = 0;
        let mut found = 0;

        while let Some(least) = open.keys().next()
            && requests < FREE_REQUESTS + found / FOUND_PER_REQUEST
        {
            // Continue after the last key, or jump ahead to the next measurement that is still
            // open.
            let Some(source) = source.narrowed(Keys::After(last.clone().max(key_before(least))))
            else {
                break;
            };
            let limit = (2 * open.len()).clamp(REQUEST_KEY_BOUNDS.0, REQUEST_KEY_BOUNDS.1);
            let mut keys =
                source.list(Query { limit: Some(limit), ..query.clone() }, Listed::Series);
            let mut count = 0;
            while let Some(key) = keys.try_next().await? {
                count += 1;
                last = key.clone();
                self.budget.pause().await;
                let name = measurement_of(&last);
                let Some((_, known, bytes)) = open.get_mut(name) else { continue };
                *bytes += key.len();

                // Give up on a measurement that is large or does not fit. Its keys stay unknown.
                if *bytes > LARGE_BYTES
                    || page.held.bytes() + ALLOCATION_OVERHEAD + key.len() > capacity
                {
                    let freed =
                        known.iter().map(|key| ALLOCATION_OVERHEAD + key.len()).sum::<usize>();
                    open.remove(name);
                    page.held.set(page.held.bytes() - freed)?;
                } else {
                    page.held.set(page.held.bytes() + ALLOCATION_OVERHEAD + key.len())?;
                    known.push(key);
                }
            }

            requests += 1;
            // A measurement is complete once the listing has ended or has passed it.
            open.retain(|name, (at, known, _)| {
                let is_whole = count < limit || is_past(&last, name);
                if is_whole {
                    page.keys[*at] = Some(std::mem::take(known));
                    found += 1;
                }
                !is_whole
            });
        }

        page.held.set(page.held.bytes() - names.iter().map(|name| 2 * name.len()).sum::<usize>())
    }
}

fn escaped(name: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(name.len());
    escape_measurement(&mut escaped, name);
    escaped
}

/// Returns a key that sorts just before all series keys of the measurement with this escaped name.
fn key_before(name: &[u8]) -> Bytes {
    match name.split_last() {
        Some((last @ 1.., rest)) => [rest, &[last - 1, u8::MAX]].concat().into(),
        Some((_, rest)) => Bytes::copy_from_slice(rest),
        None => Bytes::new(),
    }
}

/// Whether a key sorts after all keys of an escaped measurement, which are its name alone or with a
/// comma and tags.
fn is_past(key: &[u8], name: &[u8]) -> bool {
    match key.strip_prefix(name) {
        Some(rest) => rest.first().is_some_and(|next| *next > b','),
        None => key > name,
    }
}
