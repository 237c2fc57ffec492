//! Reduces the number of requests of a query that reads many shards. It sends each node one batched
//! request for all the shards that the node should answer for, instead of one request for each
//! shard.
//!
//! Invariant: batching is only an optimisation. If a batched request fails, each of its shards is
//! requested separately, with the usual retries and changes of owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    sync::Arc,
};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    id::{Epoch, MetaIndex, NodeId, ShardId},
    message::{Gather, Gathered, Question},
};
use tokio::{sync::oneshot, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::{
    owners::pages::{STREAM_TIMEOUT, joined, piece},
    plan::{OtherOwners, ShardReadPlan},
    run::ReadContext,
};
use crate::core::{ClientCore, HealthRank};

/// The minimum number of shards for which a query sends each node one batched request, instead of
/// one request for each shard. With fewer shards, separate requests are faster, because a long
/// answer then arrives without delay.
pub(super) const MIN_GATHERED_SHARDS: usize = 4;

/// One shard's portion of a node's answer to a batched request.
pub(super) struct ShardSection {
    pub(super) entries: Bytes,
    pub(super) is_complete: bool,
}

/// A shard to ask about, and the channel that receives its section of the answer.
type QueuedShardRequest = ((ShardId, Option<Epoch>), oneshot::Sender<ShardSection>);

/// The batched requests that ask the same question about many shards. Dropping this cancels them.
pub(super) struct ShardRequestBatcher {
    core: Arc<ClientCore>,
    read_context: ReadContext,
    meta_index: MetaIndex,
    question: Question,
    limit: u32,
    cut_bytes: Option<u32>,
    unsent: BTreeMap<NodeId, (Vec<QueuedShardRequest>, BTreeSet<OtherOwners>)>,
    requests: Vec<AbortOnDropHandle<Option<()>>>,
}

impl ShardRequestBatcher {
    /// Creates an empty set of batched requests. `shard` may be any shard of the query, and
    /// supplies the map index and the memory limits.
    pub(super) fn new(shard: &ShardReadPlan, question: Question) -> Self {
        Self {
            core: Arc::clone(&shard.core),
            read_context: shard.read_context.clone(),
            meta_index: shard.index,
            question,
            limit: shard.budget.first(),
            cut_bytes: shard.budget.cut(),
            unsent: BTreeMap::new(),
            requests: Vec::new(),
        }
    }

    /// Adds a shard to the next request to one of its owners.
    pub(super) fn enlist(
        &mut self,
        shard: &ShardReadPlan,
        node: NodeId,
    ) -> oneshot::Receiver<ShardSection> {
        let (sender, receiver) = oneshot::channel();
        let (wanted, others) = self.unsent.entry(node).or_default();
        wanted.push(((shard.id, shard.epoch), sender));
        others.insert(shard.without(node));
        receiver
    }

    /// Sends the requests for all shards that were added with `enlist`.
    pub(super) fn send(&mut self) {
        for (node, (wanted, others)) in take(&mut self.unsent) {
            let mut wanted = wanted.into_iter();
            while wanted.len() > 0 {
                let (shards, senders) = wanted.by_ref().take(Gather::MAX_SHARDS).unzip();
                let Self { meta_index, limit, .. } = *self;
                let request = Gather { meta_index, shards, question: self.question.clone(), limit };
                let core = Arc::clone(&self.core);
                let others = others.clone();
                let cut = self.cut_bytes;
                let read_context = self.read_context.clone();
                let span = self.read_context.page_span(node);
                let count = request.shards.len();
                let outer = span.record("shards", count).clone();

                let fetch = async move {
                    let _wait = read_context.wait(|| {
                        format!("node {} to answer for {count} of its shards", core.name_of(node))
                    });
                    let replacement = || {
                        others
                            .iter()
                            .map(|owners| owners.rank(&core))
                            .min()
                            .unwrap_or(HealthRank::Down)
                    };
                    let done: Option<()> = tokio::select! {
                        biased;
                        () = core.stalled(node, replacement) => None,
                        done = fetch(&core, node, request, cut, senders) => done,
                    };
                    span.record("outcome", if done.is_some() { "ok" } else { "failed" });
                    done
                };

                let fetch = fetch.instrument(outer);
                self.requests.push(AbortOnDropHandle::new(self.core.tasks.spawn(fetch)));
            }
        }
    }
}

/// Sends one batched request. As each shard's section of the answer arrives, passes it to that
/// shard's channel in `senders`.
async fn fetch(
    core: &ClientCore,
    node: NodeId,
    request: Gather,
    cut: Option<u32>,
    senders: Vec<oneshot::Sender<ShardSection>>,
) -> Option<()> {
    let connection = core.connection(node)?;

    metrics::counter!("quorate_client_query_pages_total").increment(1);
    core.note_request();
    let deadline = Instant::now() + STREAM_TIMEOUT;
    let stream = match cut {
        Some(cut) => connection.open_stream_with(&request, &cut, deadline).await,
        None => connection.open_stream(&request, Bytes::new(), deadline).await,
    };
    drop(request);
    let mut stream = stream.ok()?;

    let mut senders = senders.into_iter();
    let mut unread = Bytes::new();
    while let Some((_, payload)) = stream.next().await.ok()? {
        unread = joined(unread, payload);
        while let Some(mut entries) = piece(&mut unread) {
            let sender = senders.next()?;
            let kind = entries.try_get_u8().ok()?;
            if matches!(kind, Gathered::PARTIAL | Gathered::COMPLETE) {
                // Ignore a failed send: the reader may have switched to another owner meanwhile.
                let _ =
                    sender.send(ShardSection { entries, is_complete: kind == Gathered::COMPLETE });
            }
        }
    }
    Some(())
}
