//! One owner's answer to a scan or an aggregate, page by page.
//!
//! Invariants: a page comes on a stream of its own and to its end, whoever is read meanwhile, so that any number of
//! shards can be read together; the next page comes while the last one is read, if the query has room for it;
//! a page that failed is told where it would have begun, and not before; whoever lets go of this ends the work of the
//! node. Rows are read by this ([`super::Source`]), and windows ([`crate::aggregate`]).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    id::{Epoch, NodeId},
    message::Request,
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::{GivenUp, budget::Budget};
use crate::core::Core;

/// How long a page may wait until it can be asked for: other pages may have all streams of the connection. A node that is
/// silent is noticed by itself.
const PATIENCE: Duration = Duration::from_secs(60);

/// What is asked for page by page.
pub(crate) trait Paged: Request<Reply: Send> + Clone + Send + Sync + 'static {
    /// Something of one series.
    type Entry: Send + 'static;

    /// Asks for about so many bytes behind a series, or from the first one on.
    fn page(&mut self, after: Option<&Bytes>, bytes: u32);

    /// Whether nothing is left behind a page.
    fn is_complete(reply: &Self::Reply) -> bool;

    /// Cuts the next entry off a payload.
    ///
    /// # Errors
    /// What the payload is instead.
    fn entry(payload: &mut Bytes) -> Result<Self::Entry, String>;

    /// The key of its series.
    fn key(entry: &Self::Entry) -> &Bytes;
}

/// Cuts a piece off a payload, behind its length.
pub(crate) fn piece(payload: &mut Bytes) -> Option<Bytes> {
    let length = payload.try_get_u32_le().ok()? as usize;
    (length <= payload.len()).then(|| payload.split_to(length))
}

/// What one owner has sent.
struct Page<E> {
    entries: VecDeque<E>,
    bytes: usize,
    complete: bool,
}

/// A page that was asked for.
struct Coming<E> {
    page: AbortOnDropHandle<Result<Page<E>, GivenUp>>,
    _room: Option<OwnedSemaphorePermit>,
}

/// One owner's answer.
pub(crate) struct Pages<R: Paged> {
    core: Arc<Core>,
    budget: Budget,
    node: NodeId,
    request: R,
    /// Only an owner in this epoch may answer; none if any may.
    epoch: Option<Epoch>,
    /// Bytes of the next page.
    size: u32,
    /// What is left of the last page.
    entries: VecDeque<R::Entry>,
    coming: Option<Coming<R::Entry>>,
    /// The last series of the last page, until somebody has asked for it.
    last: Option<Bytes>,
    /// Whether the page behind the last one is worth having early.
    goes_on: bool,
    ended: bool,
}

impl<R: Paged> Pages<R> {
    /// Of the series behind `after`, or of all.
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
            coming: None,
            last: None,
            goes_on: false,
            ended: false,
        }
    }

    /// Has the next page come if nothing is left of the last one.
    pub(crate) fn ask(&mut self) {
        if self.entries.is_empty() && self.coming.is_none() && !self.ended {
            self.begin(None);
        }
    }

    /// Has the next page come although something is left of the last one. False if there is no room for it now.
    pub(crate) fn ask_ahead(&mut self) -> bool {
        if !self.goes_on || self.coming.is_some() {
            return true;
        }
        let Some(room) = self.budget.room() else { return false };
        self.begin(Some(room));
        true
    }

    /// Behind which series the next page will be needed; told once for each page.
    pub(crate) fn runs_out(&mut self) -> Option<Bytes> {
        self.last.take()
    }

    fn begin(&mut self, room: Option<OwnedSemaphorePermit>) {
        let (core, budget) = (Arc::clone(&self.core), self.budget.clone());
        let page = fetch(core, budget, self.node, self.request.clone(), self.epoch);
        let page = AbortOnDropHandle::new(self.core.tasks.spawn(page));
        self.coming = Some(Coming { page, _room: room });
    }

    /// The next entry; none at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<R::Entry>, GivenUp> {
        while self.entries.is_empty() && !self.ended {
            self.ask();
            self.turn().await?;
        }
        Ok(self.entries.pop_front())
    }

    /// The next entry of this page, if it is wanted.
    pub(crate) fn next_if(&mut self, wanted: impl FnOnce(&R::Entry) -> bool) -> Option<R::Entry> {
        if self.entries.front().is_some_and(wanted) { self.entries.pop_front() } else { None }
    }

    /// Gives the owner up because of something that it has sent.
    pub(crate) fn unreadable(&self, what: impl std::fmt::Display) -> GivenUp {
        GivenUp::unreadable(&self.core, self.node, what)
    }

    /// Turns to the page that is coming.
    async fn turn(&mut self) -> Result<(), GivenUp> {
        let Some(coming) = &mut self.coming else { return Ok(()) };
        let came = (&mut coming.page).await;
        // Its room is free for another one.
        self.coming = None;
        let lost = |error| self.unreadable(format_args!("a page that is lost: {error}"));
        let page = came.map_err(lost)??;
        self.ended = page.complete;
        self.entries = page.entries;
        match self.entries.back().map(R::key) {
            Some(last) => {
                self.size = self.budget.next(self.size);
                self.request.page(Some(last), self.size);
                self.goes_on = !self.ended && self.budget.is_full(page.bytes);
                self.last = self.goes_on.then(|| last.clone());
                Ok(())
            }
            None if self.ended => Ok(()),
            None => Err(self.unreadable("an empty page")),
        }
    }
}

/// Reads one page, which ends between two series, or where nobody wants more.
async fn fetch<R: Paged>(
    core: Arc<Core>,
    budget: Budget,
    node: NodeId,
    request: R,
    epoch: Option<Epoch>,
) -> Result<Page<R::Entry>, GivenUp> {
    let _turn = budget.turn().await;
    metrics::counter!("quorate_client_query_pages_total").increment(1);
    let connection = core.connection(node).ok_or_else(|| GivenUp::down(&core, node))?;
    let deadline = Instant::now() + PATIENCE;
    let stream = match &epoch {
        Some(epoch) => connection.open_stream_with(&request, epoch, deadline).await,
        None => connection.open_stream(&request, Bytes::new(), deadline).await,
    };
    let mut stream = stream.map_err(|error| GivenUp::failed(&core, node, &error))?;
    let mut page = Page { entries: VecDeque::new(), bytes: 0, complete: false };
    loop {
        let (reply, mut payload) = match stream.next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(page),
            Err(error) => return Err(GivenUp::failed(&core, node, &error)),
        };
        page.complete = R::is_complete(&reply);
        page.bytes += payload.len();
        while payload.has_remaining() {
            let entry = R::entry(&mut payload);
            page.entries.push_back(entry.map_err(|what| GivenUp::unreadable(&core, node, what))?);
        }
    }
}
