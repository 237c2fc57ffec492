//! Answers lists: series keys, measurements, tag keys or tag values of one shard.
//!
//! Invariant: a list passes the same checks as a scan of all times, because a missing row may be a missing name.

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::Epoch,
    message::{Failure, List, Names},
    select::Matcher,
};

use super::page::{Next, Page, PageEntry, Reading, at_a_time};
use crate::{
    service::Core,
    session::ReplySink,
    shard::{Listing, ShardError, ShardStore},
};

impl PageEntry for Bytes {
    type Answer = Names;

    const IS_JOINED: bool = true;

    fn key(&self) -> &Self {
        self
    }

    fn put(&self, page: &mut Page) {
        page.piece(self);
    }

    fn answer(_: u32, complete: bool) -> Names {
        Names { complete }
    }
}

impl Reading for Listing {
    type Entry = Bytes;

    async fn next(self, _: &ShardStore) -> Result<Next<Self>, ShardError> {
        let (rest, page) = self.page().await?;
        Ok(((!rest.is_over()).then_some(rest), page))
    }
}

impl Core {
    /// Streams a list of names. If the reader names an epoch, the shard must be in that epoch.
    pub(crate) async fn names(
        &self,
        request: List,
        epoch: Option<Epoch>,
        minor: u16,
        reply: ReplySink,
    ) {
        let limit = (request.limit, 0);
        match self.begin_list(request, epoch, minor).await {
            Ok(listing) => self.stream(listing, limit, reply).await,
            Err(failure) => reply.fail(failure).await,
        }
    }

    async fn begin_list(
        &self,
        request: List,
        epoch: Option<Epoch>,
        minor: u16,
    ) -> Result<Listing, Failure> {
        let List { shard, meta_index, measurement, condition, listed, after, limit } = request;
        let wanted = (measurement.as_deref(), i64::MIN, i64::MAX);
        self.readable_in(shard, meta_index, wanted, epoch, minor).await?;
        let condition = Matcher::new(&condition);
        let condition = condition.map_err(|why| self.cx.failure(Code::Invalid, why.to_string()))?;
        let (series, bytes) = ((measurement, condition), at_a_time(limit, 0));
        let listing = self.shards.list_begin(shard, series, listed, after, bytes);
        listing.map_err(|error| self.replicas.shard_failure(&error))
    }
}
