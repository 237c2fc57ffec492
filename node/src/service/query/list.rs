//! Answers lists: series keys, measurements, tag keys or tag values of one shard.
//!
//! Invariant: a list passes the same checks as a scan of all times, because a missing row may be a
//! missing name.

use bytes::Bytes;
use quorate_protocol::{
    id::Epoch,
    message::{List, Names},
    select::Matcher,
};

use super::{
    EncodedCondition,
    page::{Framing, PageBuilder, PageEntry, read_chunk_bytes},
    stream::{PageSource, class_of},
};
use crate::{
    service::NodeServices,
    session::ReplySink,
    shard::{Listing, ScanError, TimeSlice},
};

impl PageEntry for Bytes {
    type Answer = Names;

    const FRAMING: Framing = Framing::Joined;

    fn key(&self) -> &Self {
        self
    }

    fn put(&self, page: &mut PageBuilder) {
        page.piece(self);
        page.end_entry();
    }

    fn answer(_: u32, complete: bool) -> Names {
        Names { complete }
    }
}

impl PageSource for Listing {
    type Entry = Bytes;

    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<Bytes, ScanError>> {
        self.page(time_slice)
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }
}

impl NodeServices {
    /// Streams a list of names. If the reader names an epoch, the shard must be in that epoch.
    pub(crate) async fn names(&self, request: List, epoch: Option<Epoch>, reply: ReplySink) {
        let List { shard, meta_index, measurement, condition, listed, after, limit } = request;
        let encoded = EncodedCondition::new(&condition);
        let bytes = read_chunk_bytes(limit, 0);
        // The read may wait for memory, and keeps only the compact form meanwhile.
        drop(condition);

        let wanted = (measurement.as_deref(), i64::MIN, i64::MAX);
        let checked = self.readable_in(shard, meta_index, wanted, epoch).await;
        let access = match checked.and_then(|()| self.access(shard)) {
            Ok(access) => access,
            Err(failure) => return reply.fail(failure).await,
        };

        let seat = self.shards.seat(class_of(after.as_ref()), bytes, encoded.compiled_bytes);
        let begin = move |after| {
            let condition = Matcher::new(&encoded.decode()?).map_err(|why| why.to_string())?;
            let series = (measurement.clone(), condition, Some(encoded.bytes.clone()));
            Ok(Listing::begin(access.clone(), series, listed.clone(), after, bytes))
        };
        self.stream(seat, PageBuilder::new(after, limit, 0), begin, reply).await;
    }
}
