//! A quorum read of one shard: sends the same request to as many owners as the level requires, and
//! pairs their sorted answers by series, as a merge join does.
//!
//! An owner's answer comes in *pages* of bounded size, each with its own request. The module
//! `pages` reads one owner's answer, `fetch` gets a single page, and `budget` limits the memory of
//! all pages. `failure` handles an owner that fails. `union` reads the names of many shards from
//! one node.
//!
//! Invariants: the required number of owners has answered for every series, or the read fails. If
//! an owner fails or stalls, another owner continues after the last delivered series. At the levels
//! quorum and all, the paired answers come from the same epoch of the shard, and from owners that
//! know the same deletions. A read that is under way follows its shard to new owners, and ends
//! early if the shard's group is deleted, for example by retention.

pub(super) mod budget;
mod failure;
pub(super) mod fetch;
pub(super) mod pages;
pub(super) mod union;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::Recheck,
    rows::BlockError,
};
use tokio::time::Instant;

use self::{
    failure::{OwnerFailure, OwnerRetries, RetryOutlook},
    pages::{PagedRequest, ReplicaPager},
};
use super::{gather::ShardRequestBatcher, plan::ShardReadPlan, series::PageScheduling};
use crate::{core::HealthRank, error::Error};

/// Combines the owners' entries for one series into one result. The entry is `None` for an owner
/// that lacks the series. If an entry cannot be decoded, the error has that entry's index in the
/// slice.
pub(super) type CombineReplicasFn<E, T> = fn(&[Option<&E>]) -> Result<T, (usize, BlockError)>;

/// Reads the answers of a shard's owners to one request, series by series.
pub(super) struct QuorumReader<R: PagedRequest> {
    shard: ShardReadPlan,
    request: Arc<R>,
    /// Owners that were not tried yet.
    untried_replicas: Vec<NodeId>,
    /// The answers that are being read, one for each chosen owner.
    sources: Vec<ReplicaPager<R>>,
    last_key: Option<Bytes>,
    retries: OwnerRetries,
    /// How long the read waits for a stalled owner. This doubles each time the read abandons an
    /// owner, so it finishes even if only a slow owner can answer.
    stall_timeout: Duration,
}

/// Names a level as the subject of a sentence.
fn level_name(level: Level) -> String {
    if level == Level::Quorum { level.to_string() } else { format!("consistency {level}") }
}

impl<R: PagedRequest> QuorumReader<R> {
    /// Starts a read of the series after `after`. If `after` is `None`, `shard.after` is used
    /// instead.
    pub(super) fn new(mut shard: ShardReadPlan, request: Arc<R>, after: Option<Bytes>) -> Self {
        let after = after.or(shard.after.take());
        Self {
            untried_replicas: shard.owners.clone(),
            shard,
            request,
            sources: Vec::new(),
            last_key: after,
            retries: OwnerRetries::default(),
            stall_timeout: Duration::ZERO,
        }
    }

    /// The shard as this read last saw it: with its newest epoch, and the owners that have failed.
    pub(super) const fn shard(&self) -> &ShardReadPlan {
        &self.shard
    }

    pub(super) fn request(&self) -> &R {
        &self.request
    }

    /// The key that was returned last.
    pub(super) const fn last_key(&self) -> Option<&Bytes> {
        self.last_key.as_ref()
    }

    /// Returns the next series key with the combined entries of the owners, or `None` at the end.
    pub(super) async fn next<T>(
        &mut self,
        combine: CombineReplicasFn<R::Entry, T>,
    ) -> Result<Option<(Bytes, T)>, Error> {
        // `last` is the latest failure of an owner, which explains the error if too few are left.
        let mut last = OwnerFailure::no_owner();
        loop {
            // There are three ways to get enough owners: add untried ones, follow the shard to new
            // owners, or wait for failed ones to return. The read fails if none of them works.
            //
            // The futures of the rare steps are boxed, because this function's future is created
            // for every series and must stay small.
            if !self.choose() && !self.follow_move() && !Box::pin(self.choose_or_wait()).await {
                return if self.ends_with_group() {
                    Ok(None)
                } else {
                    Err(self.too_few_owners(last))
                };
            }

            let (source, why) = match self.fill().await.and_then(|()| self.take(combine)) {
                Ok(series) => {
                    self.retries.progressed();
                    return Ok(series);
                }
                Err(failed) => failed,
            };

            // An owner has failed. If the read's map may be outdated, restart with a newer one.
            // Otherwise, or if there is none, drop that owner, and let the next round replace it.
            let is_outdated =
                matches!(why.code, Code::StaleEpoch | Code::NotOwner | Code::ShardGone);
            if !is_outdated || !Box::pin(self.restart_with_newer_map(why.index)).await {
                // The owner is not to blame for a deleted group, whatever its error was.
                if self.ends_with_group() {
                    return Ok(None);
                }
                self.abandon_replica(source, &why);
                last = why.after(&last);
            }
        }
    }

    /// Ends the read if the shard's group is gone, and returns whether it did.
    fn ends_with_group(&mut self) -> bool {
        let is_gone = self.shard.has_lost_its_group();
        if is_gone {
            self.sources.clear();
            self.untried_replicas.clear();
            self.retries = OwnerRetries::default();
        }
        is_gone
    }

    /// The error of a read that has run out of owners. `last` is the latest failure.
    fn too_few_owners(&self, last: OwnerFailure) -> Error {
        let ShardReadPlan { core, id, level, owners, .. } = &self.shard;
        let required = self.shard.required();
        // The read ends without waiting for the remaining owners, which may be down too.
        let answered = self.sources.iter().filter(|pages| core.connection(pages.node()).is_some());

        let code = last.code;
        let needs = |why: &str| format!("{} needs {required} ({why})", level_name(*level));
        let why = last.explain(core, owners).map_facts(needs);
        Error::read_level(*id, answered.count(), required, code, why)
    }

    /// Waits until the pages that are being read have arrived whole, or have failed.
    pub(super) async fn complete_pages(&mut self) {
        for pages in &mut self.sources {
            pages.complete().await;
        }
    }

    /// The series that [`Self::next`] will return without waiting for a page, each with the owners'
    /// entries.
    pub(super) fn ahead(&self) -> impl Iterator<Item = (&Bytes, Vec<Option<&R::Entry>>)> {
        let pages = self
            .sources
            .iter()
            .map(|source| (source.entries().iter().peekable(), source.is_last()));
        let mut pages: Vec<_> = pages.collect();
        std::iter::from_fn(move || {
            // Stop when an owner's page is used up, because its next page may have a lower key.
            if pages.iter().any(|(entries, is_last)| entries.len() == 0 && !is_last) {
                return None;
            }
            let heads = pages.iter_mut().filter_map(|(entries, _)| entries.peek().copied());
            let key = heads.map(R::key).min()?;
            let entries =
                pages.iter_mut().map(|(page, _)| page.next_if(|entry| R::key(entry) == key));
            Some((key, entries.collect()))
        })
    }

    /// Adds owners until the level is met or no unused owner is left. Returns whether the level is
    /// met.
    fn choose(&mut self) -> bool {
        let required = self.shard.required();
        while self.sources.len() < required && !self.untried_replicas.is_empty() {
            self.shard.order.sort(&mut self.untried_replicas, |node| self.shard.core.rank(node));
            let node = self.untried_replicas.remove(0);
            let request = Arc::clone(&self.request);
            let pages = ReplicaPager::new(
                &self.shard,
                node,
                request,
                self.last_key.as_ref(),
                self.stall_timeout,
            );
            self.sources.push(pages.beside(&self.sources));
        }
        self.sources.len() >= required
    }

    /// Adds owners to the read until the level is met, and returns whether it is. Unlike
    /// [`Self::choose`], this also waits for failed owners that may return.
    async fn choose_or_wait(&mut self) -> bool {
        while !self.choose() {
            let shard = self.shard.id;
            let _wait = self
                .shard
                .read_context
                .wait(|| format!("a replica of shard {shard} to become readable"));
            let Some(node) = self.retries.next(&self.shard.core).await else { return false };
            self.untried_replicas.push(node);
        }
        true
    }

    /// Waits until every owner that is being read has its next entry, or has finished. An error has
    /// the index of the owner that failed.
    async fn fill(&mut self) -> Result<(), (usize, OwnerFailure)> {
        // Send the request to every owner before awaiting the first answer, so that the owners work
        // concurrently.
        self.sources.iter_mut().for_each(ReplicaPager::ask);
        for (source, pages) in self.sources.iter_mut().enumerate() {
            pages.fill().await.map_err(|why| (source, why))?;
        }
        Ok(())
    }

    /// Combines the owners' entries for the lowest series key, and consumes them.
    fn take<T>(
        &mut self,
        combine: CombineReplicasFn<R::Entry, T>,
    ) -> Result<Option<(Bytes, T)>, (usize, OwnerFailure)> {
        let heads = self.sources.iter().map(|pages| pages.entries().front());
        let Some(key) = heads.clone().flatten().map(R::key).min() else { return Ok(None) };
        let mut entries = heads.map(|head| head.filter(|entry| R::key(entry) == key));
        let combined = match self.sources.len() {
            1 => combine(&[entries.next().flatten()]),
            _ => combine(&entries.collect::<Vec<_>>()),
        };
        let series =
            combined.map_err(|(source, error)| (source, self.sources[source].unreadable(error)))?;
        // The key is a slice of a frame. Without a copy, a caller that keeps the key would keep the
        // whole frame in memory.
        let key = Bytes::copy_from_slice(key);
        for pages in &mut self.sources {
            pages.pass(&key);
        }
        self.last_key = Some(key.clone());
        Ok(Some((key, series)))
    }

    /// Stops reading from an owner that has failed or stalled, and records whether it may be
    /// retried.
    fn abandon_replica(&mut self, source: usize, why: &OwnerFailure) {
        let node = self.sources.swap_remove(source).node();
        self.shard.order.note_failure(node);
        let core = &self.shard.core;
        if why.outlook == RetryOutlook::Stalled {
            why.count();
            core.note_detour();
            self.stall_timeout = core.patience().max(self.stall_timeout * 2);
            // Give the owners that failed earlier another chance, by putting them back into
            // `untried_replicas`. Clear `retries` too, because it could otherwise add one of them
            // to `untried_replicas` a second time.
            self.retries = OwnerRetries::default();
            self.untried_replicas.clone_from(&self.shard.owners);
            self.untried_replicas
                .retain(|owner| self.sources.iter().all(|pages| pages.node() != *owner));
        } else {
            why.count();
            core.note_failure(node, why.code);
            self.retries.note(core, node, why);
            // The owner has asked for a later retry, as it does during a repair. If no healthy
            // owner is left to replace it, the read depends on that repair.
            if matches!(why.outlook, RetryOutlook::Deferred(_))
                && self
                    .untried_replicas
                    .iter()
                    .all(|other| core.rank(*other) >= HealthRank::Stalled)
            {
                self.demand_repair(node);
            }
        }
    }

    /// Tells an owner that this read depends on it, so that it repairs the shard without its usual
    /// rate limit.
    fn demand_repair(&self, node: NodeId) {
        let ShardReadPlan { core, id: shard, index: meta_index, .. } = self.shard.clone();
        let Some(connection) = core.connection(node) else { return };
        let deadline = Instant::now() + core.config.connect_timeout;
        let request = Recheck { shard, meta_index, from: i64::MIN, to: i64::MAX };
        core.spawn_cold(async move {
            let _ = connection.request(&request, Bytes::new(), deadline).await;
        });
    }

    /// Restarts the read after the last delivered series, with a newer map. The restart discards
    /// the answers in progress, because they cannot form a quorum with answers from a later epoch,
    /// or from after a new deletion. Returns false if there is no newer map.
    async fn restart_with_newer_map(&mut self, index: MetaIndex) -> bool {
        let core = &self.shard.core;
        let deadline = Instant::now() + core.config.connect_timeout;
        let _wait = self.shard.read_context.wait(|| "a newer cluster map".to_owned());
        let map = core.topology.reach(index, deadline).await;
        map.is_some_and(|map| self.restart(&map))
    }

    /// Restarts the read if the client's current map gives the shard a new owner, and returns
    /// whether it did. After a move, all the owners with which the read began may be gone.
    fn follow_move(&mut self) -> bool {
        let map = self.shard.core.topology.map();
        let mut owners = map.shard(self.shard.id).into_iter().flat_map(|now| &now.shard.owners);
        owners.any(|owner| !self.shard.owners.contains(owner)) && self.restart(&map)
    }

    /// Continues after the last delivered series, with the owners and the epoch that `map` gives
    /// the shard. Returns false if the map is not newer or lacks the shard, or if the query names
    /// the only node that may answer.
    fn restart(&mut self, map: &ClusterMap) -> bool {
        let Some(now) = map.shard(self.shard.id).map(|found| found.shard) else { return false };
        if self.shard.is_pinned || map.index <= self.shard.index {
            return false;
        }
        let index = map.index;
        let owners = now.owners.clone();
        let epoch = self.shard.epoch.map(|_| now.epoch);
        let shard =
            ShardReadPlan { index, owners, epoch, has_equal_copies: false, ..self.shard.clone() };
        *self = Self::new(shard, Arc::clone(&self.request), self.last_key.take());
        self.choose();
        true
    }
}

impl<R: PagedRequest> PageScheduling for QuorumReader<R> {
    fn enlist(&mut self, batcher: &mut ShardRequestBatcher) {
        // A batched request always starts at the first series, so a read that has already begun
        // cannot join one.
        if self.last_key.is_some() {
            return;
        }
        self.choose();
        for pages in &mut self.sources {
            pages.begin_with(batcher.enlist(&self.shard, pages.node()));
        }
    }

    fn ask(&mut self) {
        self.choose();
        self.sources.iter_mut().for_each(ReplicaPager::ask);
    }

    fn ask_ahead(&mut self) -> bool {
        self.sources.iter_mut().all(ReplicaPager::ask_ahead)
    }

    fn runs_out(&mut self) -> Option<Bytes> {
        self.sources.iter_mut().filter_map(ReplicaPager::runs_out).min()
    }

    fn end(&mut self) {
        self.shard.budget.release(self.shard.level.required(self.shard.owners.len()));
    }
}
