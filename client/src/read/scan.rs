//! Reads the stored rows of a shard, and merges the owners' copies by version.
//!
//! A scan serves the queries in which a node has nothing to compute.
//!
//! Invariant: a series is delivered whole or not at all, unless the scan has a limit of rows.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::DecodeError,
    frame::MAX_PAYLOAD,
    message::{self, Scan},
    rows::{BlockError, Rows, sparse},
    select::Content,
};

use super::{
    owners::{
        QuorumReader,
        fetch::PageParameters,
        pages::{PagedRequest, piece},
    },
    plan::ShardReadPlan,
    pushdown::kept,
    query::Query,
    series::{PageScheduling, ShardSeriesReader},
};
use crate::error::Error;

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
        rows: query.limit.map_or(0, |rows| u32::try_from(rows).unwrap_or(u32::MAX)),
    };
    QuorumReader::new(shard, Arc::new(request), None)
}

/// One owner's rows of a series, still encoded.
#[derive(PartialEq, Eq)]
pub(super) struct EncodedSeriesRows {
    key: Bytes,
    blocks: Vec<Bytes>,
}

/// The rows of a series in one or more pieces. An error has the index of the owner whose rows
/// cannot be used.
type MergedRowsResult = Result<Vec<Rows>, (usize, BlockError)>;

/// Merges the owners' copies into one row for each time.
fn collapsed(copies: &[Option<&EncodedSeriesRows>]) -> MergedRowsResult {
    decode(copies).and_then(|parts| in_steps(parts, false))
}

/// Merges the owners' copies into one row for each time and version.
fn versioned(copies: &[Option<&EncodedSeriesRows>]) -> MergedRowsResult {
    decode(copies).and_then(|parts| in_steps(parts, true))
}

/// Merges the owners' copies of a series into one row for each time and version. The result is
/// split by fields if most rows lack most fields, or if a merged point might not fit into a frame.
/// Each piece, called a *bundle*, then has some of the fields, and only the rows with those fields.
fn bundled(copies: &[Option<&EncodedSeriesRows>]) -> MergedRowsResult {
    let parts = decode(copies)?;
    let overlap = |two: &[Rows]| two[0].times.last() >= two[1].times.first();
    let is_large = || parts.iter().map(Rows::approximate_bytes).sum::<usize>() > MAX_PAYLOAD / 2;
    if sparse::are_sparse(&parts) || (parts.windows(2).any(overlap) && is_large()) {
        return Ok(sparse::bundles(parts));
    }
    in_steps(parts, true)
}

/// Merges the decoded blocks of a series. The result has several pieces only if the rows have very
/// different fields.
fn in_steps(parts: Vec<Rows>, keeps_versions: bool) -> MergedRowsResult {
    if sparse::are_sparse(&parts) {
        let steps: Option<_> = sparse::join(sparse::bundles(parts), keeps_versions).collect();
        let why = "a point was stored by too many separate writes to be read with its versions";
        return steps.ok_or((0, DecodeError::TooLarge(why).into()));
    }
    let step = |rows: Rows| if keeps_versions { rows } else { rows.collapse() };
    let mut steps: Vec<_> = Rows::merge_in_steps(parts).map(step).collect();
    if steps.len() > 1 {
        steps.retain(|rows| !rows.is_empty());
    }
    Ok(steps)
}

fn decode(copies: &[Option<&EncodedSeriesRows>]) -> MergedRowsResult {
    let mut parts = Vec::new();
    let mut distinct = 0;
    for (source, copy) in copies.iter().enumerate() {
        // Identical blocks hold identical rows, so they are decoded only once.
        let Some(copy) = copy.filter(|_| !copies[..source].contains(copy)) else { continue };
        distinct += 1;
        for block in &copy.blocks {
            parts.push(Rows::decode(block).map_err(|error| (source, error))?);
        }
    }
    if distinct > 1 {
        keep_newest_ids(&mut parts);
    }
    Ok(parts)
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
                _ => entries.push_back(EncodedSeriesRows { key, blocks: vec![block] }),
            }
        }
        Ok(())
    }

    fn key(entry: &EncodedSeriesRows) -> &Bytes {
        &entry.key
    }
}

/// Reads a shard with a scan, and yields the merged rows series by series.
pub(super) struct ShardScanReader {
    pub(super) owners: QuorumReader<Scan>,
    merge: fn(&[Option<&EncodedSeriesRows>]) -> MergedRowsResult,
    /// The key of the current series. `steps` has its pieces that were not delivered yet.
    key: Bytes,
    steps: std::vec::IntoIter<Rows>,
}

impl ShardScanReader {
    pub(super) fn collapsed(owners: QuorumReader<Scan>) -> Self {
        Self { owners, merge: collapsed, key: Bytes::new(), steps: Vec::new().into_iter() }
    }

    pub(super) fn versioned(owners: QuorumReader<Scan>) -> Self {
        Self { merge: versioned, ..Self::collapsed(owners) }
    }

    /// Allows the scan to split a series by fields if most of its rows lack most fields. The
    /// resulting pieces may overlap in time. This suits a caller that copies the rows and does not
    /// need them in time order.
    pub(super) fn in_bundles(self) -> Self {
        Self { merge: bundled, ..self }
    }

    /// The next series, or the next piece of the same series.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
        loop {
            if let Some(rows) = self.steps.next() {
                return Ok(Some((self.key.clone(), rows)));
            }
            let Some((key, steps)) = self.owners.next(self.merge).await? else {
                return Ok(None);
            };
            self.key = key;
            self.steps = steps.into_iter();
        }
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
