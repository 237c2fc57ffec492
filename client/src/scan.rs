//! One owner's rows of one shard, cut into whole series.
//!
//! Called by [`crate::query`], which merges owners and shards; [`pages`] is how they come, and [`budget`] how many of
//! them. Windows are read beside it, in [`crate::aggregate`], and give owners up for the same reasons.

pub(crate) mod budget;
pub(crate) mod pages;

use std::{collections::VecDeque, fmt, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId, ShardId},
    message::{Failure, Rows as Answer, Scan},
    rows::Rows,
};
use tokio::time::Instant;

use self::pages::{Paged, Pages, piece};
use crate::{
    connection::{NotSent, RequestError},
    core::Core,
    query::Query,
};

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

/// Why an owner was given up for another one. If there is none, the query's error says so.
pub(crate) struct GivenUp {
    pub(crate) code: Code,
    /// Of the map of the node that said so; 0 if none did.
    pub(crate) index: MetaIndex,
    /// For people.
    pub(crate) reason: String,
    /// The owner, if it may answer on another connection.
    lost: Option<NodeId>,
    /// The owner, if it has asked the reader to come back, and after how long.
    deferred: Option<(NodeId, Duration)>,
}

/// How long a read waits for owners that are being compared or repaired, if it cannot do without them.
const DEFERRAL: Duration = Duration::from_secs(30);

/// Owners that may answer on another connection, since a node that was restarted knows nothing of the last one. When nobody
/// else is left, each of them is asked once more for the same series.
#[derive(Default)]
pub(crate) struct Again {
    /// And until when each is waited for.
    lost: Vec<(NodeId, Instant)>,
    /// How many of them have had their turn.
    asked: usize,
    /// Owners whose copies do not count yet, and when each may be asked again.
    deferred: VecDeque<(NodeId, Instant)>,
    /// When the read stops waiting for them.
    deadline: Option<Instant>,
}

impl Again {
    /// Takes note of an owner that was given up.
    pub(crate) fn note(&mut self, core: &Core, why: &GivenUp) {
        self.deferred.extend(why.deferred.map(|(node, pause)| (node, Instant::now() + pause)));
        if let Some(node) = why.lost
            && self.lost.iter().all(|(known, _)| *known != node)
        {
            self.lost.push((node, Instant::now() + core.config.connect_timeout));
        }
    }

    /// A series has come. A long read may lose the same owner again later.
    pub(crate) fn progressed(&mut self) {
        self.lost.drain(..std::mem::take(&mut self.asked));
        self.deadline = None;
    }

    /// The next of them that has asked the reader to come back, or has a connection again.
    pub(crate) async fn next(&mut self, core: &Core) -> Option<NodeId> {
        if let Some((node, at)) = self.deferred.pop_front()
            && at < *self.deadline.get_or_insert_with(|| Instant::now() + DEFERRAL)
        {
            tokio::time::sleep_until(at).await;
            return Some(node);
        }
        while let Some((node, deadline)) = self.lost.get(self.asked).copied() {
            self.asked += 1;
            if core.is_back(node, deadline).await {
                return Some(node);
            }
        }
        None
    }
}

impl GivenUp {
    /// There was nobody to ask yet.
    pub(crate) fn nobody() -> Self {
        let reason = "no owner is up".into();
        Self { code: Code::Unavailable, index: MetaIndex(0), reason, lost: None, deferred: None }
    }

    pub(crate) fn down(core: &Core, node: NodeId) -> Self {
        let name = core.name_of(node);
        let reason = match core.refusal(&[node]) {
            // Up it may well be, for others.
            Some(why) => format!("node {name}: {why}"),
            None => format!("node {name} is down"),
        };
        let lost = core.may_come(node).then_some(node);
        Self { code: Code::Unavailable, index: MetaIndex(0), reason, lost, deferred: None }
    }

    /// Counts an owner that was given up.
    pub(crate) fn count(&self) {
        metrics::counter!("quorate_client_query_owners_given_up_total", "code" => self.code.name())
            .increment(1);
    }

    pub(crate) fn failed(core: &Core, node: NodeId, error: &RequestError) -> Self {
        let index = match error {
            RequestError::Failure(failure) => failure.meta_index,
            _ => MetaIndex(0),
        };
        let lost = error.code() == Code::ShuttingDown
            || matches!(
                error,
                RequestError::Lost(_) | RequestError::NotSent(NotSent::Disconnected(_))
            );
        let (reason, lost) =
            (format!("node {}: {error}", core.name_of(node)), lost.then_some(node));
        let deferred = match error {
            RequestError::Failure(Failure {
                code: Code::NotReady | Code::Io,
                retry_after_ms: pause @ 1..,
                ..
            }) => Some((node, Duration::from_millis((*pause).into()))),
            _ => None,
        };
        Self { code: error.code(), index, reason, lost, deferred }
    }

    /// It answered something that is no answer.
    pub(crate) fn unreadable(core: &Core, node: NodeId, what: impl fmt::Display) -> Self {
        let reason = format!("node {} sent {what}", core.name_of(node));
        Self { code: Code::Internal, index: MetaIndex(0), reason, lost: None, deferred: None }
    }
}

impl Paged for Scan {
    /// A series key and rows of it, packed.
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
    /// The next series, as the owner has packed it.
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

    /// What the owner has of this series, packed, if it is the next one.
    pub(crate) fn blocks(&self, key: &Bytes) -> Option<&[Bytes]> {
        let (_, blocks) = self.series.as_ref().filter(|(own, _)| own == key)?;
        Some(blocks)
    }

    /// The rows of the next series, if it is this one.
    pub(crate) fn rows(&self, key: &Bytes) -> Result<Option<Rows>, GivenUp> {
        let Some(blocks) = self.blocks(key) else { return Ok(None) };
        let parts = blocks.iter().map(|block| Rows::decode(block)).collect::<Result<_, _>>();
        let unreadable = |error| self.pages.unreadable(format_args!("rows: {error}"));
        Ok(Some(Rows::merge(parts.map_err(unreadable)?)))
    }

    /// Goes on behind this series.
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

    /// Makes the next series available; none is if the scan has ended.
    pub(crate) async fn fill(&mut self) -> Result<(), GivenUp> {
        if self.series.is_none()
            && let Some((key, block)) = self.pages.next().await?
        {
            let mut blocks = vec![block];
            // A page ends between two series, or where nobody wants more.
            while let Some((_, block)) = self.pages.next_if(|(next, _)| *next == key) {
                blocks.push(block);
            }
            self.series = Some((key, blocks));
        }
        Ok(())
    }
}
