//! Reads the stored rows of a shard, and merges the owners' copies by version.
//!
//! A scan serves the reads that need the version of each value, such as those of a backup.
//!
//! Invariants: a page has a bounded number of rows, so a long series is read in pieces. A time is
//! delivered only once every asked owner has sent all its rows for it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::DecodeError,
    frame::MAX_PAYLOAD,
    message::{self, Scan, TagMatch},
    point::key::SeriesName,
    rows::{BlockError, Rows, sparse},
    select::Content,
};

use super::{
    owners::{
        CombineReplicasFn, QuorumReader,
        fetch::PageParameters,
        pages::{PagedRequest, piece},
    },
    plan::ShardReadPlan,
    pushdown::kept,
    query::Query,
    series::{PageScheduling, ShardSeriesReader},
};
use crate::error::Error;

/// The most rows in a page.
const PAGE_ROWS: usize = 1 << 17;
/// The request for the rest of a series names its tags only if its key is at most this long.
const MAX_NAMED_KEY_BYTES: usize = 4 << 10;

/// Scans a shard for a query that only filters by measurement, tags, fields and time, so that
/// nothing has to be computed.
pub(super) fn of_query(shard: ShardReadPlan, query: &Query) -> QuorumReader<Scan> {
    let request = Scan {
        shard: shard.id,
        meta_index: shard.index,
        measurement: query.measurement.clone(),
        tags: query.tags.clone(),
        fields: query.fields.clone(),
        from: query.from,
        to: query.to,
        after: None,
        limit: 0,
        rows: query.limit.unwrap_or(PAGE_ROWS).min(PAGE_ROWS) as u32,
    };
    QuorumReader::new(shard, Arc::new(request), None)
}

/// One owner's rows of a series, still encoded.
pub(super) struct EncodedSeriesRows {
    key: Bytes,
    blocks: Vec<Bytes>,
    /// Whether the series ends a page, so that the owner may have later rows.
    may_continue: bool,
}

/// The rows of a series in one or more pieces. An error has the index of the owner whose rows
/// cannot be used.
type MergedRowsResult = Result<Vec<Rows>, (usize, BlockError)>;

/// The merged rows of a series up to some time.
struct MergedSeries {
    pieces: Vec<Rows>,
    /// The time from which on some owner may have further rows. `pieces` has none of those times.
    rest: Option<i64>,
}

/// Merges the owners' copies of a series into one row for each time and version. The result is
/// split by fields if most rows lack most fields, or if a merged point might not fit into a frame.
/// Each piece, called a *bundle*, then has some of the fields, and only the rows with those fields.
fn bundled(parts: Vec<Rows>) -> MergedRowsResult {
    let overlap = |two: &[Rows]| two[0].times.last() >= two[1].times.first();
    let is_large = || parts.iter().map(Rows::approximate_bytes).sum::<usize>() > MAX_PAYLOAD / 2;
    if sparse::are_sparse(&parts) || (parts.windows(2).any(overlap) && is_large()) {
        return Ok(sparse::bundles(parts));
    }
    in_steps(parts)
}

/// Merges the owners' copies of a series into one row for each time and version. The result has
/// several pieces only if the rows have very different fields.
fn in_steps(parts: Vec<Rows>) -> MergedRowsResult {
    if sparse::are_sparse(&parts) {
        let steps: Option<_> = sparse::join(sparse::bundles(parts), true).collect();
        let why = "a point was stored by too many separate writes to be read with its versions";
        return steps.ok_or((0, DecodeError::TooLarge(why).into()));
    }
    let mut steps: Vec<_> = Rows::merge_in_steps(parts).collect();
    if steps.len() > 1 {
        steps.retain(|rows| !rows.is_empty());
    }
    Ok(steps)
}

/// Decodes the owners' copies of a series, and merges them with `merge`.
fn merged_with(
    copies: &[Option<&EncodedSeriesRows>],
    merge: fn(Vec<Rows>) -> MergedRowsResult,
) -> Result<MergedSeries, (usize, BlockError)> {
    let mut parts = Vec::new();
    let mut distinct = 0;
    let mut rest = None;
    for (source, copy) in copies.iter().enumerate() {
        let Some(copy) = copy else { continue };
        // Identical blocks hold identical rows, so they are decoded only once.
        let is_same = |other: &&EncodedSeriesRows| {
            other.may_continue == copy.may_continue && other.blocks == copy.blocks
        };
        if copies[..source].iter().flatten().any(is_same) {
            continue;
        }

        distinct += 1;
        let first = parts.len();
        for block in &copy.blocks {
            parts.push(Rows::decode(block).map_err(|error| (source, error))?);
        }
        if copy.may_continue {
            let last = parts[first..].iter().filter_map(|rows| rows.times.last()).max();
            rest = rest.into_iter().chain(last.and_then(|last| last.checked_add(1))).min();
        }
    }

    if distinct > 1 {
        keep_newest_ids(&mut parts);
    }
    if let Some(rest) = rest.filter(|_| distinct > 1) {
        parts = parts.iter().map(|rows| rows.slice(i64::MIN, rest)).collect();
        parts.retain(|rows| !rows.is_empty());
    }
    Ok(MergedSeries { pieces: merge(parts)?, rest })
}

/// Merges decoded copies of a series.
pub(super) fn merge_copies(mut copies: Vec<Rows>) -> Rows {
    if copies.len() > 1 {
        keep_newest_ids(&mut copies);
    }
    Rows::merge(copies)
}

/// Removes the columns of fields that have been replaced. If a field was dropped and written again
/// between the answers of two owners, its name appears with two ids. Only the values with the newer
/// id are kept.
fn keep_newest_ids(parts: &mut [Rows]) {
    let mut newest = BTreeMap::new();
    for column in parts.iter().flat_map(|part| &part.columns) {
        let id = newest.entry(column.name.clone()).or_insert(column.field);
        *id = column.field.max(*id);
    }
    for part in parts {
        // Keep columns without a name, because only their ids identify them.
        let columns = part.columns.iter();
        let kept =
            columns.filter(|column| column.name.is_empty() || newest[&column.name] == column.field);
        let fields: Vec<_> = kept.map(|column| column.field).collect();
        if fields.len() < part.columns.len() {
            *part = part.select(&fields);
        }
    }
}

impl PagedRequest for Scan {
    type Entry = EncodedSeriesRows;

    const HAS_WHOLE_ENTRIES: bool = false;

    fn for_page(&self, page: &PageParameters) -> Self {
        let shard = page.shard;
        let meta_index = page.index;
        let after = page.after.clone();
        Self { shard, meta_index, after, limit: page.bytes, ..self.clone() }
    }

    fn is_complete(reply: &message::Rows) -> bool {
        reply.complete
    }

    fn take(
        &self,
        payload: &mut Bytes,
        entries: &mut VecDeque<EncodedSeriesRows>,
    ) -> Result<(), String> {
        while !payload.is_empty() {
            let (key, block) =
                piece(payload).zip(piece(payload)).ok_or("rows that cannot be read")?;
            match entries.back_mut() {
                Some(last) if last.key == key => last.blocks.push(block),
                _ => entries.push_back(EncodedSeriesRows {
                    key,
                    blocks: vec![block],
                    may_continue: false,
                }),
            }
        }
        Ok(())
    }

    fn end_page(entry: &mut EncodedSeriesRows) {
        entry.may_continue = true;
    }

    fn key(entry: &EncodedSeriesRows) -> &Bytes {
        &entry.key
    }
}

/// Reads a shard with a scan, and yields the merged rows series by series.
pub(super) struct ShardScanReader {
    pub(super) owners: QuorumReader<Scan>,
    merge: CombineReplicasFn<EncodedSeriesRows, MergedSeries>,
    /// The key of the current series. `steps` has its pieces that were not delivered yet.
    key: Bytes,
    steps: std::vec::IntoIter<Rows>,
    /// The time from which the current series must still be read, and the key before that series.
    rest: Option<i64>,
    previous: Option<Bytes>,
}

impl ShardScanReader {
    pub(super) fn versioned(owners: QuorumReader<Scan>) -> Self {
        Self {
            owners,
            merge: |copies| merged_with(copies, in_steps),
            key: Bytes::new(),
            steps: Vec::new().into_iter(),
            rest: None,
            previous: None,
        }
    }

    /// Allows the scan to split a series by fields if most of its rows lack most fields. The
    /// resulting pieces may overlap in time. This suits a caller that copies the rows and does not
    /// need them in time order.
    pub(super) fn in_bundles(self) -> Self {
        Self { merge: |copies| merged_with(copies, bundled), ..self }
    }

    /// The next series, or the next piece of the same series.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
        loop {
            if let Some(rows) = self.steps.next() {
                return Ok(Some((self.key.clone(), rows)));
            }

            let series = if let Some(from) = self.rest.take() {
                let Some(series) = Box::pin(self.read_rest(from)).await? else { continue };
                series
            } else {
                self.previous = self.owners.last_key().cloned();
                let Some((key, series)) = self.owners.next(self.merge).await? else {
                    return Ok(None);
                };
                self.key = key;
                series
            };
            self.rest = series.rest.filter(|rest| *rest < self.owners.request().to);
            self.steps = series.pieces.into_iter();
        }
    }

    /// Reads the next piece of the current series, which begins at `from`.
    async fn read_rest(&mut self, from: i64) -> Result<Option<MergedSeries>, Error> {
        let mut request = Scan { from, ..self.owners.request().clone() };
        // A scan cannot name a series, but its tags keep most of the following ones out of the
        // page.
        if self.key.len() <= MAX_NAMED_KEY_BYTES {
            let SeriesName { measurement, tags } = SeriesName::parse(&self.key);
            let equal = |(key, value): (Vec<u8>, Vec<u8>)| TagMatch {
                key: key.into(),
                values: vec![value.into()],
                pattern: None,
            };
            request.measurement = Some(measurement.into());
            request.tags = tags.into_iter().map(equal).collect();
        }

        let shard = self.owners.shard().clone();
        let mut owners = QuorumReader::new(shard, Arc::new(request), self.previous.clone());
        while let Some((key, series)) = owners.next(self.merge).await? {
            if key >= self.key {
                return Ok((key == self.key).then_some(series));
            }
        }
        Ok(None)
    }
}

impl ShardSeriesReader for ShardScanReader {
    type Piece = Content;

    fn paging(&mut self) -> &mut dyn PageScheduling {
        &mut self.owners
    }

    fn bytes(piece: &Content) -> usize {
        kept::bytes(piece)
    }

    async fn read(&mut self) -> Result<Option<(Bytes, Content)>, Error> {
        Ok(self.next().await?.map(|(key, rows)| (key, Content::Rows(rows))))
    }
}
