//! The state machine of a subscription. It chooses which owner sends the batches of each shard, and
//! tracks how far each owner's journal has been received. This module does no I/O.
//!
//! Invariants:
//!
//! - For each shard, one owner (the source) sends batches, and the other live owners only announce
//!   each batch by its *name*: its id, checksum and length.
//! - An owner's `floor` is a position in its journal. Up to there, the consumer has every batch or
//!   was told of a gap. The next request to that owner starts after its floor.
//! - An owner is `unproven` if it may have batches up to its floor that the consumer has missed
//!   without being told. A gap is reported when such an owner becomes the source.
//! - An owner becomes the source if it has a batch that the current source does not send in time.
//!
//! A subscription [for forwarding](super::forwarding) also uses two submodules. `order` holds
//! batches back to deliver them in the order of their versions. `resume` passes the floors on to
//! the next subscription, and reports a gap only if all live owners of a shard are unproven.

mod order;
mod resume;

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::{
    code::{Class, Code},
    id::{NodeId, Sequence, ShardId, Version},
    message::{Bodies, FollowShard, Followed},
};
use quorate_transport::backoff::Backoff;
use tokio::time::{Duration, Instant};

use self::order::ReorderBuffer;
use super::{
    Gap, GapReason, SubscribeOptions,
    deduplicate::{ReceivedBatchName, SeenBatches},
};
use crate::error::Error;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LAST_PAUSE: Duration = Duration::from_secs(5);

/// The shards to request from a node. The flag is true if the node is the shard's source, which
/// sends whole batches instead of only announcing them.
pub(super) type RequestedShards = Vec<(ShardId, bool)>;

pub(super) struct SubscribedShards {
    shards: BTreeMap<ShardId, SubscribedShard>,
    failed: BTreeMap<NodeId, FailedNodeBackoff>,
    seen: SeenBatches,
    pending: usize,
    lag_timeout: Duration,
    /// Whether the subscription is still waiting to follow all of its initial shards.
    starting: bool,
    /// Whether `plan` has run at least once.
    planned: bool,
    /// The batches that are held back to be delivered in order. Only a forwarding subscription has
    /// these.
    reorder_buffer: Option<ReorderBuffer>,
    /// When the subscription last stopped taking batches from an owner because the consumer was too
    /// slow. Only the time since then counts when the subscription decides whether an owner lags.
    paused_at: Option<Instant>,
}

#[derive(Default)]
struct SubscribedShard {
    source: Option<NodeId>,
    owners: BTreeMap<NodeId, FollowedReplica>,
    /// Whether the shard was created during the subscription, which then follows it from its first
    /// batch.
    is_new: bool,
}

/// The subscription's state for one owner of one shard.
#[derive(Default)]
struct FollowedReplica {
    /// The journal position up to which the consumer has every batch or was told of a gap. `None`
    /// until the owner's first answer.
    floor: Option<Sequence>,
    /// The batches after `floor` that this owner has announced, and whose content has not been
    /// delivered yet. Each entry has the batch's journal position, its identifier, the time of the
    /// announcement, and its version.
    pending: VecDeque<(Sequence, ReceivedBatchName, Instant, Version)>,
    unproven: bool,
    /// Whether the running catch-up will clear `unproven` if it succeeds. (`unproven` says that
    /// batches of this owner may have been missed.) If a new reason for `unproven` arises during
    /// the catch-up, this flag is reset, because the catch-up does not cover that reason.
    on_trial: bool,
    /// Whether the last call of `SubscribedShards::plan` assigned the shard to this owner, because
    /// it was up and had not just failed.
    usable: bool,
    /// Whether the owner has started to answer the current request.
    begun: bool,
    /// Whether the current request asks for the content of the batches, and not only for their
    /// identifiers.
    requests_content: bool,
}

/// A failed node, which is not asked again before `until`.
struct FailedNodeBackoff {
    until: Instant,
    backoff: Backoff,
    code: Code,
    detail: String,
}

/// The actions that the caller must take after one answer from a node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct AnswerActions {
    /// A gap to report before the batch.
    pub(super) gap: Option<Gap>,
    /// Whether the batch is new, and must be delivered.
    pub(super) deliver: bool,
    /// The owner has started to answer for a shard.
    pub(super) begun: bool,
    /// The owner has skipped some announcements of batches. The request must be sent again, from
    /// the last journal position up to which nothing is missing.
    pub(super) must_resend: bool,
}

/// The reason why a subscription has not finished starting.
pub(super) struct StartStatus {
    /// All owners of some shard refuse permanently.
    pub(super) all_refuse: bool,
    refused: Option<(Code, String)>,
}

impl StartStatus {
    /// Why some shard has no source, or `None` if every shard has one.
    pub(super) fn refused(self) -> Option<Error> {
        self.refused.map(|(code, detail)| Error::refused(code, detail))
    }
}

impl FollowedReplica {
    /// Whether the subscription may have missed batches of this owner, which the owner will neither
    /// send nor announce.
    const fn is_late(&self, from_start: bool) -> bool {
        self.unproven || (self.floor.is_none() && !from_start)
    }

    const fn doubt(&mut self) {
        self.unproven = true;
        self.on_trial = false;
    }

    fn restart(&mut self) {
        *self = Self { floor: Some(Sequence(0)), unproven: true, ..Self::default() };
    }

    fn drop_seen(&mut self, seen: &SeenBatches) {
        while let Some((sequence, name, ..)) = self.pending.front()
            && seen.contains(name)
        {
            self.floor = self.floor.max(Some(*sequence));
            self.pending.pop_front();
        }
        // Free the spare capacity that a backlog may have left in the queue.
        if self.pending.len() < self.pending.capacity() / 64 {
            self.pending.shrink_to(self.pending.capacity() / 4);
        }
    }

    /// Forgets the oldest announced batches until at most `limit` are pending. A forgotten batch
    /// may never be delivered, so the owner is then marked `unproven`.
    fn limit(&mut self, limit: usize) {
        while self.pending.len() > limit
            && let Some((sequence, ..)) = self.pending.pop_front()
        {
            self.floor = self.floor.max(Some(sequence));
            self.doubt();
        }
    }
}

impl SubscribedShards {
    pub(super) fn new(options: &SubscribeOptions, seen: SeenBatches) -> Self {
        Self {
            shards: BTreeMap::new(),
            failed: BTreeMap::new(),
            seen,
            pending: options.pending,
            lag_timeout: options.patience,
            starting: true,
            planned: false,
            reorder_buffer: None,
            paused_at: None,
        }
    }

    /// Plans the request to each node, given the shards with their owners and the nodes that are
    /// up. Also returns when a failed node may next be retried.
    pub(super) fn plan<'m>(
        &mut self,
        shards: impl Iterator<Item = (ShardId, &'m [NodeId])>,
        up: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> (BTreeMap<NodeId, RequestedShards>, Option<Instant>) {
        self.planned = true;
        let mut before = std::mem::take(&mut self.shards);
        let mut requested: BTreeMap<NodeId, RequestedShards> = BTreeMap::new();
        let usable = |node: &NodeId| {
            up(*node) && self.failed.get(node).is_none_or(|failed| failed.until <= now)
        };

        for (id, owners) in shards {
            let mut shard = before.remove(&id).unwrap_or_else(|| SubscribedShard {
                is_new: !self.starting,
                ..SubscribedShard::default()
            });
            shard.owners.retain(|node, _| owners.contains(node));
            for node in owners {
                shard.owners.entry(*node).or_default().usable = usable(node);
            }

            let from_start = self.starting || shard.is_new;
            if !shard.source.is_some_and(|node| owners.contains(&node) && usable(&node)) {
                // Each shard starts with a different owner, to spread the load.
                let offset = usize::try_from(id.0).unwrap_or(0) % owners.len().max(1);
                let (last, first) = owners.split_at(offset.min(owners.len()));
                let candidates = first.iter().chain(last).filter(|node| usable(node));
                let late = |node: &NodeId| {
                    shard.owners.get(node).is_none_or(|owner| owner.is_late(from_start))
                };
                shard.source = candidates.min_by_key(|node| late(node)).copied();
            }

            // If an owner has announced a batch that the source (the owner that sends the batches)
            // has not sent in time, make that owner the source.
            let waiting = owners.iter().filter(|node| usable(node)).filter_map(|node| {
                let owner = shard.owners.get(node)?;
                let (_, _, named, _) = owner.pending.front()?;
                let since = self.paused_at.map_or(*named, |paused| paused.max(*named));
                (!owner.requests_content && since + self.lag_timeout <= now)
                    .then_some((*named, *node))
            });
            if let Some((_, ahead)) = waiting.min() {
                shard.source = Some(ahead);
            }

            for node in owners.iter().filter(|node| usable(node)) {
                requested.entry(*node).or_default().push((id, shard.source == Some(*node)));
            }
            self.shards.insert(id, shard);
        }

        let again =
            self.failed.values().map(|failure| failure.until).filter(|until| *until > now).min();
        (requested, again)
    }

    /// Builds the request to a node.
    pub(super) fn request(
        &mut self,
        node: NodeId,
        requested: &RequestedShards,
    ) -> Vec<FollowShard> {
        let mut request = Vec::with_capacity(requested.len());
        for (id, whole) in requested {
            let Some(shard) = self.shards.get_mut(id) else { continue };
            let Some(owner) = shard.owners.get_mut(&node) else { continue };
            // Forget the batches that this node has announced so far, because it announces them
            // again in its new answer.
            owner.pending.clear();
            owner.begun = false;
            owner.requests_content = *whole;
            let first = owner.floor.is_none();
            let (after, bodies) = match (first, *whole) {
                (true, _) if shard.is_new => (Some(Sequence(0)), Bodies::All),
                // The subscription is starting. For batches that the owner has stored earlier, ask
                // only for their identifiers, and remember them as received. Otherwise they would
                // look missing when another owner announces them.
                (true, true) if self.starting => (Some(Sequence(0)), Bodies::New),
                _ => (owner.floor, Bodies::All),
            };
            let bodies = if *whole { bodies } else { Bodies::None };
            request.push(FollowShard { shard: *id, after, bodies });
        }
        request
    }

    /// Processes one answer of a node. `body` says whether the answer includes the batch.
    pub(super) fn take(
        &mut self,
        node: NodeId,
        notice: &Followed,
        body: bool,
        now: Instant,
    ) -> AnswerActions {
        let mut actions = AnswerActions::default();
        let Some(shard) = self.shards.get_mut(&notice.shard) else { return actions };
        let from_start = self.starting || shard.is_new;
        let Some(owner) = shard.owners.get_mut(&node) else { return actions };
        if notice.ended.is_some() {
            // The node has stopped serving this shard. The map will show the same change, so no
            // action is needed here.
            owner.begun = false;
            return actions;
        }

        if notice.length == 0 {
            let first = owner.floor.is_none();
            // Ignore batches that were missed before the subscription started.
            let gap = notice.gap && (!first || shard.is_new);
            if gap || (first && !from_start) {
                owner.doubt();
            }

            // Decide whether missed batches may be reported as a gap event right now. An ordinary
            // subscription always reports them now. A forwarding subscription does so only after
            // the owner's first frame, because a later frame without a batch means that rows have
            // entered the shard in another way, such as a repair. For the first frame, it lets
            // `SubscribedShards::gaps` decide later.
            let is_due = self.reorder_buffer.is_none() || owner.begun;
            owner.floor = owner.floor.max(Some(notice.sequence));
            owner.begun = true;
            actions.begun = true;
            self.failed.remove(&node);
            if owner.requests_content && owner.unproven && is_due {
                actions.gap =
                    Some(Gap { shard: notice.shard, reason: GapReason::Unknown, missed: None });
                // This gap also covers the batches that other owners may have had until now.
                for owner in shard.owners.values_mut() {
                    owner.unproven = false;
                }
            }
            return actions;
        }

        if notice.missed > 0 {
            if !owner.requests_content {
                actions.must_resend = true;
                return actions;
            }
            let missed = Some(notice.missed);
            actions.gap = Some(Gap { shard: notice.shard, reason: GapReason::Slow, missed });
        }

        let name = ReceivedBatchName::from(notice);
        if owner.requests_content && body && self.reorder_buffer.is_some() {
            // A forwarding subscription holds the batch back for ordering. So do not mark it as
            // seen yet: `SubscribedShards::release` does that when it delivers the batch.
            actions.deliver = !self.seen.contains(&name);
        } else if owner.requests_content {
            actions.deliver = self.seen.insert(name) && body;
        }

        owner.pending.push_back((notice.sequence, name, now, notice.version));
        for owner in shard.owners.values_mut() {
            owner.drop_seen(&self.seen);
            owner.limit(self.pending);
        }
        actions
    }

    /// Records that a request to a node has failed, and returns when that node may be asked again.
    pub(super) fn failed(
        &mut self,
        node: NodeId,
        code: Code,
        detail: String,
        now: Instant,
    ) -> Instant {
        let last = self.failed.get(&node).map(|failed| failed.backoff);
        let mut backoff = last.unwrap_or(Backoff::new(FIRST_PAUSE, LAST_PAUSE));
        let until = now + backoff.step();
        self.failed.insert(node, FailedNodeBackoff { until, backoff, code, detail });
        for shard in self.shards.values_mut() {
            if let Some(owner) = shard.owners.get_mut(&node) {
                owner.begun = false;
            }
        }
        until
    }

    /// Returns the reason why the subscription has not finished starting, or `None` if it has.
    pub(super) fn waits(&self, up: impl Fn(NodeId) -> bool) -> Option<StartStatus> {
        let mut waits = StartStatus { all_refuse: false, refused: None };
        let mut any = !self.planned;
        for (id, shard) in &self.shards {
            let begun = |node: &NodeId| shard.owners.get(node).is_some_and(|owner| owner.begun);
            let sent = shard.source.as_ref().is_some_and(begun);
            let owners = || shard.owners.keys();
            any |= !sent
                || owners()
                    .any(|node| up(*node) && !begun(node) && !self.failed.contains_key(node));
            if sent {
                continue;
            }
            let mut why = owners().filter_map(|node| self.failed.get(node));
            let never = why.clone().filter(|failed| failed.code.class() == Class::Never);
            waits.all_refuse |= never.count() == shard.owners.len();
            let last = why.next_back().map(|failed| (failed.code, failed.detail.clone()));
            let nobody = || (Code::Unavailable, format!("no replica of shard {id} is up"));
            waits.refused = Some(last.unwrap_or_else(nobody));
        }
        any.then_some(waits)
    }

    /// Whether some owner has announced a batch whose content has not been delivered yet.
    pub(super) fn has_pending(&self) -> bool {
        let mut owners = self.shards.values().flat_map(|shard| shard.owners.values());
        owners.any(|owner| !owner.pending.is_empty())
    }

    /// Whether the subscription has received every batch of a shard up to `ends`, which are
    /// positions in the owners' journals. Owners that are down or have failed are ignored, but at
    /// least one owner's position must be reached.
    pub(super) fn has_reached(
        &self,
        shard: ShardId,
        ends: &[(NodeId, Sequence)],
        up: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some(shard) = self.shards.get(&shard) else { return false };
        let is_reached = |(node, end): &(NodeId, Sequence)| {
            shard.owners.get(node).is_some_and(|owner| owner.floor >= Some(*end))
        };
        let is_left = |node: &NodeId| !up(*node) || self.failed.contains_key(node);
        ends.iter().any(is_reached) && ends.iter().all(|end| is_reached(end) || is_left(&end.0))
    }

    /// Forgets the positions in the owners' journals, which mean nothing after the cluster was
    /// restored from a copy. The owners then send all batches that they still keep. For each shard,
    /// the consumer gets a `Gap` event, which says that batches may have been missed.
    pub(super) fn restart(&mut self) {
        for owner in self.shards.values_mut().flat_map(|shard| shard.owners.values_mut()) {
            owner.restart();
        }
    }

    /// Checks whether an owner's journal has gone back, as after a restore. `end` is the position
    /// of the owner's last record of the shard. If the subscription had already reached a later
    /// position, it starts over at the beginning of that owner's journal, and assumes that it may
    /// have missed batches of that owner.
    pub(super) fn check_end(&mut self, shard: ShardId, node: NodeId, end: Sequence) {
        let owner = self.shards.get_mut(&shard).and_then(|shard| shard.owners.get_mut(&node));
        if let Some(owner) = owner.filter(|owner| owner.floor > Some(end)) {
            owner.restart();
        }
    }

    /// Records that the subscription has finished starting.
    pub(super) fn begun(&mut self) {
        self.starting = false;
    }
}

#[cfg(test)]
mod tests;
