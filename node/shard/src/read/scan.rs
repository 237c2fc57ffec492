//! Scans: the rows of a shard in the order of (series key, time), with their versions.
//!
//! A scan returns *items*, each with consecutive rows of one series. If the caller allows it,
//! sparse rows come as *bundles*, each with some of the fields and only the rows that have them.
//!
//! Invariant: an item is within the limits of a new block, however its rows are stored, unless it
//! has only one time. It has all rows of each of its times. Only a scan that takes bundles gets
//! those in several items, each of which fits into a frame.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::ShardId,
    rows::{Rows, cut::Size},
};

use super::{
    access::Access,
    paged::{PagedRead, StepOutput},
    scanner::{ReadStart, ScanConsumer, ScanPiece, ShardScanner},
};
use crate::{
    ShardStore,
    error::{ScanError, ShardError},
    request::{SeriesRows, filter::ScanFilter, scope::ScanScope, time_slice::TimeSlice},
};

/// An item of a scan. After [`ScanError::Damaged`] the scan continues. Any other error ends it.
pub type ScanItem = Result<SeriesRows, ScanError>;

/// All rows of a series within one time range: as one set of rows, or as several bundles.
pub struct SeriesParts {
    /// The key of the series.
    pub key: Bytes,
    /// Its rows.
    pub parts: Vec<Rows>,
}

impl SeriesParts {
    /// Keeps the rows with `from <= time < to`.
    pub fn narrow(&mut self, from: i64, to: i64) {
        let is_beyond = |(first, last)| first < from || last >= to;
        for part in self.parts.iter_mut().filter(|part| part.time_range().is_some_and(is_beyond)) {
            *part = part.slice(from, to);
        }
        self.parts.retain(|part| !part.is_empty());
    }
}

/// A scan of one shard; see [`ShardStore::scan`]. Iterating blocks, so asynchronous callers use
/// [`ShardStore::scan_page`].
pub struct Scan(PagedRead<ShardScanner<ScanItemCutter>>, VecDeque<ScanItem>);

/// Flattens a page, so that each set of rows becomes an item of its own.
fn items(page: impl IntoIterator<Item = Result<SeriesParts, ScanError>>) -> Vec<ScanItem> {
    let mut items = Vec::new();
    for found in page {
        match found {
            Ok(SeriesParts { key, parts }) => {
                items.extend(
                    parts.into_iter().map(|rows| Ok(SeriesRows { key: key.clone(), rows })),
                );
            }
            Err(error) => items.push(Err(error)),
        }
    }
    items
}

impl Scan {
    /// A scan that bypasses admission control, and so needs no seat (reservation of memory).
    pub(super) fn new(start: ReadStart) -> Self {
        Self(Self::seated(start).0.without_seat(), VecDeque::new())
    }

    /// A scan whose memory is covered by the caller's seat.
    fn seated(start: ReadStart) -> Self {
        let limit = Size {
            rows: start.config().block_rows.min(Size::FRAME.rows),
            bytes: start.config().block_bytes.min(Size::FRAME.bytes),
            ..Size::FRAME
        };
        let cutter =
            ScanItemCutter { key: Bytes::new(), limit, takes_bundles: start.scope.takes_bundles };
        Self(start.feed(cutter), VecDeque::new())
    }

    /// Begins the scan of a query that has passed admission control. `encoded_tags` is a cache key,
    /// so it must be the same only for the same tests of tags.
    pub fn begin(access: Access, filter: ScanFilter, encoded_tags: Bytes) -> Self {
        let scope = ScanScope { encoded_condition: Some(encoded_tags), ..filter.into() };
        Self::seated(ReadStart::with(access, scope))
    }

    /// Reads about one page of items, or as many as one time slice finds. This call blocks.
    pub fn page(&mut self, time_slice: TimeSlice) -> Vec<Result<SeriesParts, ScanError>> {
        self.0.page_in(time_slice)
    }

    /// Whether the last page was returned.
    pub fn is_over(&self) -> bool {
        self.0.is_over()
    }

    /// Returns a guard for the caller that waits for a page. Once the guard is dropped, the read
    /// stops with an error.
    pub(crate) fn awaited(&mut self) -> Arc<()> {
        self.0.awaited()
    }

    /// Reads about one page of items. The page is empty at the end.
    pub(crate) fn next_page(&mut self) -> Vec<ScanItem> {
        items(self.0.next_page(usize::MAX))
    }
}

impl Iterator for Scan {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        if self.1.is_empty() {
            self.1 = items(self.0.next()).into();
        }
        self.1.pop_front()
    }
}

/// The consumer of a scan, which cuts rows into items of bounded size.
struct ScanItemCutter {
    key: Bytes,
    limit: Size,
    takes_bundles: bool,
}

impl ScanItemCutter {
    /// Cuts rows into sets within `limit`, and keeps rows with the same time together.
    fn cut(&self, rows: Rows) -> Vec<Rows> {
        match &rows.borrowed().cuts(0..rows.len(), self.limit)[..] {
            [_] => vec![rows],
            cuts => cuts.iter().map(|range| rows.range(range.clone())).collect(),
        }
    }

    /// Splits rows that are still too large for a frame by field, if the client accepts bundles.
    fn split(&self, rows: Rows) -> Vec<Rows> {
        self.takes_bundles.then(|| rows.split(Size::FRAME)).flatten().unwrap_or_else(|| vec![rows])
    }

    fn push(&self, parts: Vec<Rows>, output: &mut StepOutput<SeriesParts>) {
        let bytes = parts.iter().map(|part| self.key.len() + part.approximate_bytes()).sum();
        output.push(bytes, Ok(SeriesParts { key: self.key.clone(), parts }));
    }
}

impl ScanConsumer for ScanItemCutter {
    type Item = SeriesParts;

    fn begin(&mut self, key: Bytes) -> bool {
        self.key = key;
        false
    }

    fn take(&mut self, piece: ScanPiece, output: &mut StepOutput<SeriesParts>) -> bool {
        let ScanPiece::Rows(rows) = piece else { return true };
        self.cut(rows).into_iter().for_each(|rows| self.push(self.split(rows), output));
        true
    }

    fn takes_bundles(&self) -> bool {
        self.takes_bundles
    }

    fn take_bundles(&mut self, bundles: Vec<Rows>, output: &mut StepOutput<SeriesParts>) -> bool {
        let pieces = bundles.into_iter().flat_map(|rows| self.cut(rows));
        let mut parts: Vec<_> = pieces.flat_map(|rows| self.split(rows)).collect();
        // A repair that stops within a series continues from the first time of the last bundle that
        // it got.
        parts.sort_by_key(|part| part.times.first().copied());
        if !parts.is_empty() {
            self.push(parts, output);
        }
        true
    }

    fn end(&mut self, _: &mut StepOutput<SeriesParts>) {}
}

impl ShardStore {
    /// Begins a scan that sees all batches accepted so far, and perhaps some later ones. A shard
    /// without data has no rows. Both this call and the iteration block.
    ///
    /// # Errors
    /// The shard was dropped.
    pub fn scan(&self, shard: ShardId, filter: ScanFilter) -> Result<Scan, ShardError> {
        ReadStart::new(&self.inner, shard, filter.into())?.collect().map(Scan::new)
    }

    /// The asynchronous form of [`Self::scan`].
    ///
    /// # Errors
    /// As [`Self::scan`].
    #[boxed]
    pub async fn scan_begin(&self, shard: ShardId, filter: ScanFilter) -> Result<Scan, ShardError> {
        ReadStart::new(&self.inner, shard, filter.into()).map(Scan::new)
    }

    /// Reads about one page of items. An empty page means that the scan is over.
    ///
    /// # Errors
    /// The runtime is stopping.
    #[boxed]
    pub async fn scan_page(&self, scan: Scan) -> Result<(Scan, Vec<ScanItem>), ShardError> {
        let (rest, page) = scan.0.page().await?;
        Ok((Scan(rest, VecDeque::new()), scan.1.into_iter().chain(items(page)).collect()))
    }
}
