//! Reads one owner's rows of one shard, series by series.
//!
//! `pages` fetches the rows, `budget` limits their memory, and `failure` handles an owner that fails. Invariant: a
//! series is delivered whole or not at all.

pub(crate) mod budget;
mod failure;
pub(crate) mod pages;

use bytes::Bytes;
use quorate_protocol::{
    id::{MetaIndex, ShardId},
    message::{Rows as Answer, Scan},
    rows::Rows,
};

pub(crate) use self::failure::{OwnerFailure, OwnerRetries};
use self::pages::{Paged, Pages, piece};
use super::query::Query;

pub(crate) fn scan_request(query: &Query, shard: ShardId, meta_index: MetaIndex) -> Scan {
    Scan {
        shard,
        meta_index,
        measurement: query.measurement.clone(),
        tags: query.tags.clone(),
        fields: query.fields.clone(),
        from: query.from,
        to: query.to,
        after: None,
        limit: 0,
        rows: query.limit.map_or(0, |rows| u32::try_from(rows).unwrap_or(u32::MAX)),
    }
}

impl Paged for Scan {
    /// A series key and an encoded block of its rows.
    type Entry = (Bytes, Bytes);

    fn page(&mut self, after: Option<&Bytes>, bytes: u32) {
        (self.after, self.limit) = (after.cloned(), bytes);
    }

    fn is_complete(reply: &Answer) -> bool {
        reply.complete
    }

    fn entry(payload: &mut Bytes) -> Result<Self::Entry, String> {
        let entry = piece(payload).zip(piece(payload));
        entry.ok_or_else(|| "rows that cannot be read".to_owned())
    }

    fn key((key, _): &Self::Entry) -> &Bytes {
        key
    }
}

/// One owner's rows, series by series.
pub(crate) struct Source {
    pages: Pages<Scan>,
    /// The key and the encoded blocks of the next series.
    series: Option<(Bytes, Vec<Bytes>)>,
}

impl Source {
    pub(crate) fn new(pages: Pages<Scan>) -> Self {
        Self { pages, series: None }
    }

    /// The key of the next series.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        self.series.as_ref().map(|(key, _)| key)
    }

    /// The encoded blocks of the next series, if it has this key.
    pub(crate) fn blocks(&self, key: &Bytes) -> Option<&[Bytes]> {
        let (_, blocks) = self.series.as_ref().filter(|(own, _)| own == key)?;
        Some(blocks)
    }

    /// Decodes the rows of the next series, if it has this key.
    pub(crate) fn rows(&self, key: &Bytes) -> Result<Option<Rows>, OwnerFailure> {
        let Some(blocks) = self.blocks(key) else { return Ok(None) };
        let parts = blocks.iter().map(|block| Rows::decode(block)).collect::<Result<_, _>>();
        let unreadable = |error| self.pages.unreadable(format_args!("rows: {error}"));
        Ok(Some(Rows::merge(parts.map_err(unreadable)?)))
    }

    /// Moves past the next series, if it has this key.
    pub(crate) fn pass(&mut self, key: &Bytes) {
        if self.key() == Some(key) {
            self.series = None;
        }
    }

    /// As [`Pages::ask`].
    pub(crate) fn ask(&mut self) {
        if self.series.is_none() {
            self.pages.ask();
        }
    }

    /// As [`Pages::ask_ahead`].
    pub(crate) fn ask_ahead(&mut self) -> bool {
        self.pages.ask_ahead()
    }

    /// As [`Pages::runs_out`].
    pub(crate) fn runs_out(&mut self) -> Option<Bytes> {
        self.pages.runs_out()
    }

    /// Loads the next series. At the end of the scan there is none.
    pub(crate) async fn fill(&mut self) -> Result<(), OwnerFailure> {
        if self.series.is_none()
            && let Some((key, block)) = self.pages.next().await?
        {
            let mut blocks = vec![block];
            // A page ends between two series, or at the query's limit.
            while let Some((_, block)) = self.pages.next_if(|(next, _)| *next == key) {
                blocks.push(block);
            }
            self.series = Some((key, blocks));
        }
        Ok(())
    }
}
