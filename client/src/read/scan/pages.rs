//! Fetches one owner's answer to a scan or an aggregate, page by page.
//!
//! Invariants: each page has its own stream and task, and arrives completely whichever shard the application reads
//! meanwhile. So any number of shards can be read together. The next page is fetched while the current one is read, if
//! the budget has room. A failed page is reported only when the reader reaches it. Dropping [`Pages`] cancels the
//! node's work.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    id::{Epoch, NodeId},
    message::Request,
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::{budget::Budget, failure::OwnerFailure};
use crate::core::Core;

/// How long a page may wait for a stream, since other pages may occupy all streams of the connection. The transport
/// detects a silent node by itself.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// A request whose answer comes in pages.
pub(crate) trait Paged: Request<Reply: Send> + Clone + Send + Sync + 'static {
    /// One entry of a page. It belongs to one series.
    type Entry: Send + 'static;

    /// Asks for about `bytes` bytes after the series `after`, or from the first series on.
    fn page(&mut self, after: Option<&Bytes>, bytes: u32);

    /// Whether this is the last page.
    fn is_complete(reply: &Self::Reply) -> bool;

    /// Splits the next entry off a payload.
    ///
    /// # Errors
    /// A description of the malformed payload.
    fn entry(payload: &mut Bytes) -> Result<Self::Entry, String>;

    /// The key of the entry's series.
    fn key(entry: &Self::Entry) -> &Bytes;
}

/// Splits a length-prefixed piece off a payload.
pub(crate) fn piece(payload: &mut Bytes) -> Option<Bytes> {
    let length = payload.try_get_u32_le().ok()? as usize;
    (length <= payload.len()).then(|| payload.split_to(length))
}

/// A page that has arrived.
struct Page<E> {
    entries: VecDeque<E>,
    bytes: usize,
    complete: bool,
}

/// A page that is being fetched.
struct PendingPage<E> {
    page: AbortOnDropHandle<Result<Page<E>, OwnerFailure>>,
    _room: Option<OwnedSemaphorePermit>,
}

/// One owner's answer.
pub(crate) struct Pages<R: Paged> {
    core: Arc<Core>,
    budget: Budget,
    node: NodeId,
    request: R,
    /// The epoch in which the node must be an owner; `None` accepts any epoch.
    epoch: Option<Epoch>,
    /// Bytes of the next page.
    size: u32,
    /// The unread entries of the current page.
    entries: VecDeque<R::Entry>,
    pending: Option<PendingPage<R::Entry>>,
    /// The last series key of the current page, until [`Self::runs_out`] takes it.
    last: Option<Bytes>,
    /// Whether the next page is worth reading ahead.
    continues: bool,
    ended: bool,
}

impl<R: Paged> Pages<R> {
    /// Reads the series after `after`, or all series.
    pub(crate) fn new(
        core: Arc<Core>,
        budget: Budget,
        node: NodeId,
        mut request: R,
        epoch: Option<Epoch>,
        after: Option<&Bytes>,
    ) -> Self {
        let size = budget.first();
        request.page(after, size);
        Self {
            core,
            budget,
            node,
            request,
            epoch,
            size,
            entries: VecDeque::new(),
            pending: None,
            last: None,
            continues: false,
            ended: false,
        }
    }

    /// Starts to fetch the next page if the current one is used up.
    pub(crate) fn ask(&mut self) {
        if self.entries.is_empty() && self.pending.is_none() && !self.ended {
            self.begin(None);
        }
    }

    /// Starts to fetch the next page before the current one is used up. Returns false if the budget has no room now.
    pub(crate) fn ask_ahead(&mut self) -> bool {
        if !self.continues || self.pending.is_some() {
            return true;
        }
        let Some(room) = self.budget.room() else { return false };
        self.begin(Some(room));
        true
    }

    /// The series key after which the next page will be needed. Each page reports it once.
    pub(crate) fn runs_out(&mut self) -> Option<Bytes> {
        self.last.take()
    }

    fn begin(&mut self, room: Option<OwnedSemaphorePermit>) {
        let (core, budget) = (Arc::clone(&self.core), self.budget.clone());
        let page = fetch(core, budget, self.node, self.request.clone(), self.epoch);
        let page = AbortOnDropHandle::new(self.core.tasks.spawn(page));
        self.pending = Some(PendingPage { page, _room: room });
    }

    /// Returns the next entry, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Entry>, OwnerFailure> {
        while self.entries.is_empty() && !self.ended {
            self.ask();
            self.turn().await?;
        }
        Ok(self.entries.pop_front())
    }

    /// Returns the next entry of the current page, if `wanted` accepts it.
    pub(crate) fn next_if(&mut self, wanted: impl FnOnce(&R::Entry) -> bool) -> Option<R::Entry> {
        if self.entries.front().is_some_and(wanted) { self.entries.pop_front() } else { None }
    }

    /// The failure for an answer of this owner that cannot be decoded.
    pub(crate) fn unreadable(&self, what: impl std::fmt::Display) -> OwnerFailure {
        OwnerFailure::unreadable(&self.core, self.node, what)
    }

    /// Waits for the pending page and makes it the current one.
    async fn turn(&mut self) -> Result<(), OwnerFailure> {
        let Some(pending) = &mut self.pending else { return Ok(()) };
        let came = (&mut pending.page).await;
        // This releases its read-ahead permit.
        self.pending = None;
        let lost = |error| self.unreadable(format_args!("a page that is lost: {error}"));
        let page = came.map_err(lost)??;
        self.ended = page.complete;
        self.entries = page.entries;
        match self.entries.back().map(R::key) {
            Some(last) => {
                self.size = self.budget.next(self.size);
                self.request.page(Some(last), self.size);
                self.continues = !self.ended && self.budget.is_full(page.bytes);
                self.last = self.continues.then(|| last.clone());
                Ok(())
            }
            None if self.ended => Ok(()),
            None => Err(self.unreadable("an empty page")),
        }
    }
}

/// Fetches one page. A page ends between two series, or at the query's limit.
async fn fetch<R: Paged>(
    core: Arc<Core>,
    budget: Budget,
    node: NodeId,
    request: R,
    epoch: Option<Epoch>,
) -> Result<Page<R::Entry>, OwnerFailure> {
    let _turn = budget.turn().await;
    metrics::counter!("quorate_client_query_pages_total").increment(1);
    let connection = core.connection(node).ok_or_else(|| OwnerFailure::down(&core, node))?;
    let deadline = Instant::now() + STREAM_TIMEOUT;
    let stream = match &epoch {
        Some(epoch) => connection.open_stream_with(&request, epoch, deadline).await,
        None => connection.open_stream(&request, Bytes::new(), deadline).await,
    };
    let mut stream = stream.map_err(|error| OwnerFailure::failed(&core, node, &error))?;
    let mut page = Page { entries: VecDeque::new(), bytes: 0, complete: false };
    loop {
        let (reply, mut payload) = match stream.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(page),
            Err(error) => return Err(OwnerFailure::failed(&core, node, &error)),
        };
        page.complete = R::is_complete(&reply);
        page.bytes += payload.len();
        while payload.has_remaining() {
            let entry = R::entry(&mut payload);
            page.entries
                .push_back(entry.map_err(|what| OwnerFailure::unreadable(&core, node, what))?);
        }
    }
}
