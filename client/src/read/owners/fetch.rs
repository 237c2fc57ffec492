//! Fetches one page of an owner's answer to a read. A *page* is the reply to one request:
//! consecutive series of a shard, up to a size limit.
//!
//! Invariants: the request for a page is built just before it is sent, and dropped afterwards. So a
//! query of many shards keeps only one copy of its condition, which may be large. If a node is slow
//! to send a page and other queries need a QUIC stream, the fetch closes its stream. It resumes
//! later, after the last series that it has delivered.

use std::{collections::VecDeque, mem::take, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    id::{Epoch, MetaIndex, NodeId, ShardId},
    message::Select,
};
use quorate_transport::connection::{Connection, ReplyStream, RequestError, Slowness};
use tokio::{sync::mpsc, time::Instant};

use super::{
    failure::OwnerFailure,
    pages::{
        CUT_OFF, FragmentResult, PageCompletion, PageFragment, PagedRequest, STREAM_TIMEOUT, joined,
    },
};
use crate::core::ClientCore;

/// The parameters in which the request for one page differs from the other requests of its query.
#[derive(Clone)]
pub(in crate::read) struct PageParameters {
    pub(in crate::read) shard: ShardId,
    pub(in crate::read) index: MetaIndex,
    /// The series after which the page begins; `None` for the first page.
    pub(in crate::read) after: Option<Bytes>,
    /// The approximate size of the page, in bytes.
    pub(in crate::read) bytes: u32,
    /// Whether the answer is compared with that of another owner.
    pub(in crate::read) is_compared: bool,
    /// Whether this owner need only send digests, because another owner sends the result.
    pub(in crate::read) only_confirms: bool,
    pub(super) node: NodeId,
    /// The epoch in which the node must be an owner; `None` accepts any epoch.
    pub(super) epoch: Option<Epoch>,
    /// The size in bytes at which the node should cut the answer for a series, if that is below its
    /// default.
    pub(super) cut: Option<u32>,
}

/// Fetches one page of an owner's answer. Entries that are complete before the page ends are sent
/// to `parts` as they arrive, and the remaining entries are returned. A page ends between two
/// series, or at the query's limit.
pub(super) async fn fetch<R: PagedRequest>(
    core: &ClientCore,
    request: &R,
    mut page: PageParameters,
    parts: &mpsc::UnboundedSender<FragmentResult<R::Entry>>,
) -> FragmentResult<R::Entry> {
    let node = page.node;
    let size = page.bytes;
    let connection = core.connection(node).ok_or_else(|| OwnerFailure::down(core, node))?;

    let failed = |error| OwnerFailure::failed(core, node, &error);
    let unreadable = |what: &str| OwnerFailure::unreadable(core, node, what);
    let mut end = PageCompletion::default();
    let mut slowness = None;
    let mut place = None;

    loop {
        core.note_request();
        let mut stream = open(&connection, request, &page).await.map_err(failed)?;
        let mut entries = VecDeque::new();
        let mut unread = Bytes::new();
        let mut signs = 0;

        let slow = loop {
            let frame = match slowness.filter(|_| place.is_none()) {
                None => stream.next().await,
                Some(slow) => tokio::select! {
                    biased;
                    frame = stream.next() => frame,
                    found = connection.slow_place_unless_crowded(slow) => match found {
                        Some(found) => {
                            place = Some(found);
                            continue;
                        }
                        None => break slow,
                    },
                },
            };
            let Some((reply, payload)) = frame.map_err(failed)? else {
                let last = PageFragment { entries, end: Some(end) };
                return if unread.is_empty() { Ok(last) } else { Err(unreadable(CUT_OFF)) };
            };

            // A frame without a payload is a keep-alive, which shows that the node is still working
            // on a slow page.
            if payload.is_empty() && slowness != Some(Slowness::VerySlow) {
                signs += 1;
                let now = Some(if signs == 1 { Slowness::Slow } else { Slowness::VerySlow });
                place = place.filter(|_| now == slowness);
                slowness = now;
            }

            end = PageCompletion {
                bytes: end.bytes + payload.len(),
                is_complete: R::is_complete(&reply),
            };
            unread = joined(unread, payload);
            let known = entries.len();
            request.take(&mut unread, &mut entries).map_err(|what| unreadable(&what))?;
            end.bytes += entries.range(known..).map(R::surcharge).sum::<usize>();
            let last = entries.back().filter(|_| R::HAS_WHOLE_ENTRIES && !end.is_complete);
            if let Some(last) = last {
                page.after = Some(R::key(last).clone());
                let _ = parts.send(Ok(PageFragment { entries: take(&mut entries), end: None }));
            }
        };

        drop((stream, entries, unread));
        if !R::HAS_WHOLE_ENTRIES {
            end = PageCompletion::default();
        }
        page.bytes = size.saturating_sub(u32::try_from(end.bytes).unwrap_or(u32::MAX)).max(1);
        place = Some(connection.slow_place(slow).await);
    }
}

async fn open<R: PagedRequest>(
    connection: &Arc<Connection>,
    request: &R,
    page: &PageParameters,
) -> Result<ReplyStream<R>, RequestError> {
    metrics::counter!("quorate_client_query_pages_total").increment(1);
    let request = request.for_page(page);
    let deadline = Instant::now() + STREAM_TIMEOUT;
    let cut = page.cut.filter(|_| R::IS_CUT);
    match (page.epoch, cut) {
        (None, None) => connection.open_stream(&request, Bytes::new(), deadline).await,
        (Some(epoch), None) => connection.open_stream_with(&request, &epoch, deadline).await,
        (epoch, Some(cut)) => {
            let more = (epoch.unwrap_or(Select::ANY_EPOCH), cut);
            connection.open_stream_with(&request, &more, deadline).await
        }
    }
}
