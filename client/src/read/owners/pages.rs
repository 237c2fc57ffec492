//! Reads one owner's answer to a query of one shard. The answer comes in *pages*: each request
//! returns consecutive entries (series or names) up to a size limit, and the next request continues
//! after the last of them.
//!
//! Invariants: each page has its own stream and task, so it arrives completely even while the
//! application is reading another shard. Any number of shards can therefore be read together.
//! Complete entries can be read while the rest of their page is still on its way. The next page is
//! fetched while the current one is read, if the query's memory budget allows it. A failure is
//! reported only after the entries before it have been read. Dropping [`ReplicaPager`] cancels the
//! node's work.

use std::{collections::VecDeque, mem::replace, sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use quorate_protocol::{id::NodeId, message::Request};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, field::display};

use super::{
    budget::PageBudget,
    failure::OwnerFailure,
    fetch::{PageParameters, fetch},
};
use crate::{
    core::{ClientCore, HealthRank},
    read::{
        gather::ShardSection,
        plan::{OtherOwners, ShardReadPlan},
        run::ReadContext,
    },
};

/// How long a page may wait for a stream, since other pages may occupy all streams of the
/// connection. The transport detects a silent node by itself.
pub(in crate::read) const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// A request whose answer comes in pages.
pub(in crate::read) trait PagedRequest:
    Request<Reply: Send> + Clone + Send + Sync + 'static
{
    /// The data of one series in a page.
    type Entry: Send + 'static;

    /// Whether an entry is complete once it is parsed. Otherwise the next frame may add to it.
    const HAS_WHOLE_ENTRIES: bool;
    /// Whether nodes cut large entries into pieces.
    const IS_CUT: bool = false;

    /// The request for one page of one shard.
    fn for_page(&self, page: &PageParameters) -> Self;

    /// Whether this is the last page.
    fn is_complete(reply: &Self::Reply) -> bool;

    /// Parses entries from `payload` and appends them to `entries`. An entry that continues in the
    /// next frame stays in `payload`.
    ///
    /// # Errors
    /// A description of the malformed payload.
    fn take(&self, payload: &mut Bytes, entries: &mut VecDeque<Self::Entry>) -> Result<(), String>;

    /// Notes that a page has ended with this entry, and that the answer continues.
    fn end_page(_entry: &mut Self::Entry) {}

    /// The bytes that the entry counts towards the size of its page, besides its encoding.
    fn surcharge(_entry: &Self::Entry) -> usize {
        0
    }

    /// The key of the entry's series.
    fn key(entry: &Self::Entry) -> &Bytes;
}

/// Splits a length-prefixed piece off a payload, if the payload has all of it.
pub(crate) fn piece(payload: &mut Bytes) -> Option<Bytes> {
    let (prefix, rest) = payload.split_first_chunk()?;
    let length =
        Some(u32::from_le_bytes(*prefix) as usize).filter(|length| *length <= rest.len())?;
    payload.advance(size_of::<u32>());
    Some(payload.split_to(length))
}

/// Appends the next frame's payload to the unread bytes of earlier frames.
pub(in crate::read) fn joined(unread: Bytes, payload: Bytes) -> Bytes {
    if unread.is_empty() {
        return payload;
    }
    // The buffer grows in place, so an entry of many frames is not copied again for each of them.
    let mut all = BytesMut::from(unread);
    all.extend_from_slice(&payload);
    all.freeze()
}

/// Consecutive entries of a page.
pub(super) struct PageFragment<E> {
    pub(super) entries: VecDeque<E>,
    /// How the page has ended. It is `None` while more entries of the page are still to come.
    pub(super) end: Option<PageCompletion>,
}

/// How a page has ended.
#[derive(Clone, Copy, Default)]
pub(super) struct PageCompletion {
    pub(super) bytes: usize,
    pub(super) is_complete: bool,
}

pub(super) type FragmentResult<E> = Result<PageFragment<E>, OwnerFailure>;

/// A page that is being fetched. The channel is unbounded, but never holds more than the one page.
struct PageFetch<E> {
    parts: mpsc::UnboundedReceiver<FragmentResult<E>>,
    _task: AbortOnDropHandle<()>,
}

/// The progress of fetching an owner's answer.
enum PageFetchState<E> {
    /// The next page has not been requested. `is_full` says whether it is worth reading ahead.
    Idle {
        is_full: bool,
    },
    /// The first page will arrive in a batched request for many shards.
    Gathered(oneshot::Receiver<ShardSection>),
    /// The next page is read ahead.
    Ahead {
        fetch: PageFetch<E>,
        _room: OwnedSemaphorePermit,
    },
    /// The current page is still arriving.
    Arriving(PageFetch<E>),
    Failed(OwnerFailure),
    Ended,
}

/// Reads one owner's answer, page by page.
pub(in crate::read) struct ReplicaPager<R: PagedRequest> {
    core: Arc<ClientCore>,
    budget: PageBudget,
    read_context: ReadContext,
    request: Arc<R>,
    /// The request for the next page. Its sizes are still those of the previous page.
    page: PageParameters,
    /// For each shard of the request, the owners that could replace this one.
    others: Vec<OtherOwners>,
    /// The minimum time to wait for a page from this owner before switching to another owner. It
    /// applies even if this owner has stalled and the other owners suffice.
    grace: Duration,
    /// Whether a page has arrived.
    has_page: bool,
    /// The unread entries of the current page.
    entries: VecDeque<R::Entry>,
    state: PageFetchState<R::Entry>,
    /// The last series key received so far in a page that is still arriving.
    newest: Option<Bytes>,
    /// The last series key of a full page, kept until [`Self::runs_out`] takes it.
    last: Option<Bytes>,
}

impl<R: PagedRequest> ReplicaPager<R> {
    /// Starts to read `node`'s answer at the series after `after`, or at the first series.
    pub(super) fn new(
        shard: &ShardReadPlan,
        node: NodeId,
        request: Arc<R>,
        after: Option<&Bytes>,
        grace: Duration,
    ) -> Self {
        let page = PageParameters {
            shard: shard.id,
            index: shard.index,
            after: after.cloned(),
            bytes: shard.budget.first(),
            is_compared: shard.required() != 1,
            only_confirms: false,
            node,
            epoch: shard.epoch,
            cut: shard.budget.cut(),
        };

        Self {
            core: Arc::clone(&shard.core),
            budget: shard.budget.clone(),
            read_context: shard.read_context.clone(),
            request,
            page,
            others: vec![shard.without(node)],
            grace,
            has_page: false,
            entries: VecDeque::new(),
            state: PageFetchState::Idle { is_full: false },
            newest: None,
            last: None,
        }
    }

    /// Asks this owner to send only digests, if one of the `others` that are read for the same
    /// shard already sends the full result.
    pub(super) fn beside(mut self, others: &[Self]) -> Self {
        self.page.only_confirms = others.iter().any(|other| !other.page.only_confirms);
        self
    }

    /// Sets the owners that could replace this one, for a request that covers many shards.
    pub(super) fn with_others(self, others: Vec<OtherOwners>) -> Self {
        Self { others, ..self }
    }

    /// Takes the first page from the answer to a batched request. If that answer fails, the page is
    /// requested separately.
    pub(super) fn begin_with(&mut self, section: oneshot::Receiver<ShardSection>) {
        self.state = PageFetchState::Gathered(section);
    }

    /// Turns to the next page if the current one is used up.
    pub(super) fn ask(&mut self) {
        if self.entries.is_empty() {
            self.state = match replace(&mut self.state, PageFetchState::Ended) {
                PageFetchState::Idle { .. } => PageFetchState::Arriving(self.fetch()),
                PageFetchState::Ahead { fetch, .. } => PageFetchState::Arriving(fetch),
                other => other,
            };
        }
    }

    /// Starts to fetch the next page before the current one is used up. Returns false if the budget
    /// does not allow it now.
    pub(super) fn ask_ahead(&mut self) -> bool {
        if matches!(self.state, PageFetchState::Idle { is_full: true }) {
            let Some(headroom) = self.budget.try_reserve() else { return false };
            self.state = PageFetchState::Ahead { fetch: self.fetch(), _room: headroom };
        }
        true
    }

    /// Returns the series key after which the next page will be needed, if a page of the maximum
    /// size has arrived. The key is returned only once for each page.
    pub(super) fn runs_out(&mut self) -> Option<Bytes> {
        while let PageFetchState::Arriving(fetch) = &mut self.state
            && let Ok(arrival) = fetch.parts.try_recv()
        {
            self.add(arrival);
        }
        self.last.take()
    }

    /// Waits until there is an entry to read, or the answer has ended.
    pub(super) async fn fill(&mut self) -> Result<(), OwnerFailure> {
        while self.entries.is_empty() && !self.is_last() {
            self.ask();
            match replace(&mut self.state, PageFetchState::Idle { is_full: false }) {
                PageFetchState::Failed(why) => return Err(why),
                other => self.state = other,
            }
            self.receive().await;
        }
        Ok(())
    }

    /// Waits until the current page has arrived whole, or has failed.
    pub(super) async fn complete(&mut self) {
        while matches!(self.state, PageFetchState::Arriving(_)) {
            self.receive().await;
        }
    }

    /// The unread entries of the current page.
    pub(super) const fn entries(&self) -> &VecDeque<R::Entry> {
        &self.entries
    }

    /// Whether the owner's answer has arrived completely.
    pub(super) const fn is_last(&self) -> bool {
        matches!(self.state, PageFetchState::Ended)
    }

    /// Moves past the next entry, if it has this key.
    pub(super) fn pass(&mut self, key: &Bytes) {
        if self.entries.front().map(R::key) == Some(key) {
            self.entries.pop_front();
        }
    }

    pub(super) const fn node(&self) -> NodeId {
        self.page.node
    }

    /// The failure for an answer of this owner that cannot be decoded.
    pub(super) fn unreadable(&self, what: impl std::fmt::Display) -> OwnerFailure {
        OwnerFailure::unreadable(&self.core, self.page.node, what)
    }

    fn fetch(&mut self) -> PageFetch<R::Entry> {
        // Choose the sizes only now, because each shard that finishes leaves more of the query's
        // memory to the others.
        if self.has_page {
            self.page.bytes = self.budget.next(self.page.bytes);
        }
        self.page.cut = self.budget.cut();

        let core = Arc::clone(&self.core);
        let budget = self.budget.clone();
        let request = Arc::clone(&self.request);
        let page = self.page.clone();
        let node = page.node;
        let others = self.others.clone();
        let grace = self.grace;
        let (sender, parts) = mpsc::unbounded_channel();
        let read_context = self.read_context.clone();
        let span = self.read_context.page_span(node);
        let shard = page.shard;
        let outer = span.record("shard", display(shard)).clone();

        let work = async move {
            let _permit = budget.permit().await;
            let _wait = read_context
                .wait(|| format!("node {} to answer for shard {shard}", core.name_of(node)));
            let stalled = async {
                if !grace.is_zero() {
                    tokio::time::sleep(grace).await;
                }
                let replacement = || {
                    others.iter().map(|owners| owners.rank(&core)).min().unwrap_or(HealthRank::Down)
                };
                core.stalled(node, replacement).await;
            };

            // This task must detect a stalled owner itself. The reader of the pages cannot, because
            // it may be waiting for another shard, whose fetch in turn waits for the permit that
            // this task holds.
            let last: FragmentResult<R::Entry> = tokio::select! {
                biased;
                () = stalled => Err(OwnerFailure::stalled(&core, node)),
                last = fetch(&core, &*request, page, &sender) => last,
            };
            span.record("outcome", last.as_ref().map_or_else(|why| why.code.name(), |_| "ok"));
            let _ = sender.send(last);
        };

        let task = self.core.tasks.spawn(work.instrument(outer));
        PageFetch { parts, _task: AbortOnDropHandle::new(task) }
    }

    /// Waits for the next part of the current page.
    async fn receive(&mut self) {
        let arrival = match &mut self.state {
            PageFetchState::Arriving(fetch) => {
                let arrival = fetch.parts.recv().await;
                arrival.unwrap_or_else(|| Err(self.unreadable("a page of results that was lost")))
            }
            PageFetchState::Gathered(section) => {
                let Ok(section) = section.await else {
                    self.state = PageFetchState::Idle { is_full: false };
                    return;
                };
                self.part_of(section)
            }
            _ => return,
        };
        self.add(arrival);
    }

    /// Parses this shard's section of the answer to a request for many shards, and treats it as the
    /// first page. The page is recorded with the size that was requested, even if the section is
    /// shorter.
    fn part_of(
        &self,
        ShardSection { entries: mut payload, is_complete }: ShardSection,
    ) -> FragmentResult<R::Entry> {
        let mut entries = VecDeque::new();
        self.request.take(&mut payload, &mut entries).map_err(|what| self.unreadable(what))?;
        if !payload.is_empty() {
            return Err(self.unreadable(CUT_OFF));
        }
        Ok(PageFragment {
            entries,
            end: Some(PageCompletion { bytes: self.page.bytes as usize, is_complete }),
        })
    }

    fn add(&mut self, arrival: FragmentResult<R::Entry>) {
        let PageFragment { mut entries, end } = match arrival {
            Ok(part) => part,
            Err(why) => {
                self.state = PageFetchState::Failed(why);
                return;
            }
        };
        if let (Some(last), Some(PageCompletion { is_complete: false, .. })) =
            (entries.back_mut(), end)
        {
            R::end_page(last);
        }
        self.newest = entries.back().map(R::key).cloned().or(self.newest.take());
        if self.entries.is_empty() {
            self.entries = entries;
        } else {
            self.entries.append(&mut entries);
        }
        let Some(PageCompletion { bytes, is_complete }) = end else { return };
        self.state = match self.newest.take() {
            _ if is_complete => PageFetchState::Ended,
            None => PageFetchState::Failed(self.unreadable("an empty page")),
            Some(last) => {
                // Copy the key, because a slice would keep its whole frame in memory.
                let last = Bytes::copy_from_slice(&last);
                self.page.after = Some(last.clone());
                self.has_page = true;
                let is_full = self.budget.is_full(bytes);
                self.last = is_full.then_some(last);
                PageFetchState::Idle { is_full }
            }
        };
    }
}

pub(super) const CUT_OFF: &str = "a page of results that ends in the middle of an entry";
