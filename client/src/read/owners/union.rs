//! Lists names, such as measurements or tag values, with one request to each node instead of one to
//! each owner of each shard. The node answers with the union of the names in all the shards that
//! the request lists. With `Locate`, it also says which is the first of them to have each name.
//!
//! Invariants: each shard is requested from as many of its owners as the level requires. All those
//! requests carry the same map index, and the same epoch of the shard. A reader never retries and
//! never waits for a node to return. It reports the node that has failed, and its caller decides
//! how to continue.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    message::{List, ListUnion, Locate, Located, LocatedName, UnionNames},
};

use super::{
    failure::RetryOutlook,
    fetch::PageParameters,
    pages::{PagedRequest, ReplicaPager, piece},
};
use crate::{
    error::Error,
    read::{
        gather::ShardRequestBatcher,
        plan::ShardReadPlan,
        series::{PageScheduling, ShardSeriesReader},
    },
};

/// A request for the union of the names in some shards.
pub(in crate::read) trait UnionRequest: PagedRequest<Entry = LocatedName> {
    fn of(union: ListUnion) -> Self;
}

/// Reads from one node the union of the names in some of its shards.
pub(in crate::read) struct UnionReader<R: UnionRequest> {
    pages: ReplicaPager<R>,
    /// For each shard of the request, its index among all shards of the list.
    indexes: Vec<usize>,
    /// The first shard of the request. Its `budget` is the memory budget that the requests to all
    /// nodes share.
    shard: ShardReadPlan,
    failed: Arc<OnceLock<NodeId>>,
}

/// Creates readers that together return the names that `list` asks for, from all `shards`. No
/// reader asks one of the `excluded` nodes. The first reader that fails stores its node in
/// `failed`. Returns `None` if the shards must be read one by one.
pub(in crate::read) fn readers<R: UnionRequest>(
    shards: &[ShardReadPlan],
    list: &List,
    excluded: &[NodeId],
    failed: &Arc<OnceLock<NodeId>>,
) -> Option<Vec<UnionReader<R>>> {
    let assigned = assign(shards, excluded)?;
    let requests = assigned.iter().flat_map(|(node, indexes)| {
        indexes.chunks(ListUnion::MAX_SHARDS).map(|some| (*node, some))
    });
    let budget = shards.first()?.budget.divided_among(requests.clone().count())?;

    let mut readers = Vec::new();
    for (node, indexes) in requests {
        let some: Vec<_> = indexes.iter().map(|index| &shards[*index]).collect();
        // The request itself lists the epoch of each shard, so no epoch is appended to it.
        let shard = ShardReadPlan { budget: budget.clone(), epoch: None, ..some[0].clone() };
        let request = Arc::new(R::of(ListUnion {
            meta_index: shard.index,
            shards: some.iter().map(|shard| (shard.id, shard.epoch)).collect(),
            measurement: list.measurement.clone(),
            condition: list.condition.clone(),
            listed: list.listed.clone(),
            after: None,
            limit: 0,
        }));

        let others: BTreeSet<_> = some.iter().map(|shard| shard.without(node)).collect();
        let pages = ReplicaPager::new(&shard, node, request, shard.after.as_ref(), Duration::ZERO)
            .with_others(others.into_iter().collect());
        readers.push(UnionReader {
            pages,
            indexes: indexes.to_vec(),
            shard,
            failed: Arc::clone(failed),
        });
    }
    Some(readers)
}

/// Assigns the index of each shard to as many of its preferred owners as the level requires.
/// Returns `None` if there are too few, or if one of them is down.
fn assign(shards: &[ShardReadPlan], excluded: &[NodeId]) -> Option<BTreeMap<NodeId, Vec<usize>>> {
    let core = &shards.first()?.core;
    let mut ranks = BTreeMap::new();
    let mut assigned = BTreeMap::<NodeId, Vec<usize>>::new();
    let mut owners: Vec<NodeId> = Vec::new();
    for (index, shard) in shards.iter().enumerate() {
        owners.clone_from(&shard.owners);
        owners.retain(|node| !excluded.contains(node));
        shard.order.sort(&mut owners, |node| *ranks.entry(node).or_insert_with(|| core.rank(node)));
        for node in owners.get(..shard.required())? {
            assigned.entry(*node).or_default().push(index);
        }
    }
    assigned.keys().all(|node| core.connection(*node).is_some()).then_some(assigned)
}

impl<R: UnionRequest> ShardSeriesReader for UnionReader<R> {
    /// No shard of the request before the one with this index has the name.
    type Piece = usize;

    fn paging(&mut self) -> &mut dyn PageScheduling {
        self
    }

    fn bytes(_: &usize) -> usize {
        0
    }

    async fn read(&mut self) -> Result<Option<(Bytes, usize)>, Error> {
        if let Err(why) = self.pages.fill().await {
            let node = self.pages.node();
            why.count();
            if why.outlook == RetryOutlook::Stalled {
                self.shard.core.note_detour();
            } else {
                self.shard.core.note_failure(node, why.code);
            }
            self.failed.get_or_init(|| node);
            return Err(Error::refused(why.code, why.reason));
        }
        let Some(located) = self.pages.entries().front() else { return Ok(None) };
        let index = self.indexes.get(usize::from(located.shard)).copied().unwrap_or(0);
        // Without a copy, a caller that keeps the name would keep its whole frame in memory.
        let name = Bytes::copy_from_slice(&located.name);
        self.pages.pass(&name);
        Ok(Some((name, index)))
    }
}

impl<R: UnionRequest> PageScheduling for UnionReader<R> {
    /// Does nothing, because a union already covers many shards in one request.
    fn enlist(&mut self, _: &mut ShardRequestBatcher) {}

    fn ask(&mut self) {
        self.pages.ask();
    }

    fn ask_ahead(&mut self) -> bool {
        self.pages.ask_ahead()
    }

    fn runs_out(&mut self) -> Option<Bytes> {
        self.pages.runs_out()
    }

    fn end(&mut self) {
        self.shard.budget.release(1);
    }
}

impl UnionRequest for ListUnion {
    fn of(union: ListUnion) -> Self {
        union
    }
}

impl PagedRequest for ListUnion {
    type Entry = LocatedName;

    const HAS_WHOLE_ENTRIES: bool = true;

    fn for_page(&self, page: &PageParameters) -> Self {
        Self { after: page.after.clone(), limit: page.bytes, ..self.clone() }
    }

    fn is_complete(reply: &UnionNames) -> bool {
        reply.complete
    }

    fn take(&self, payload: &mut Bytes, entries: &mut VecDeque<LocatedName>) -> Result<(), String> {
        // The answer does not say where a name is, so it may be in the first shard.
        entries.extend(
            std::iter::from_fn(|| piece(payload)).map(|name| LocatedName { name, shard: 0 }),
        );
        Ok(())
    }

    fn key(located: &LocatedName) -> &Bytes {
        &located.name
    }
}

impl UnionRequest for Locate {
    fn of(union: ListUnion) -> Self {
        Self { union }
    }
}

impl PagedRequest for Locate {
    type Entry = LocatedName;

    const HAS_WHOLE_ENTRIES: bool = true;

    fn for_page(&self, page: &PageParameters) -> Self {
        Self { union: self.union.for_page(page) }
    }

    fn is_complete(reply: &Located) -> bool {
        reply.complete
    }

    fn take(&self, payload: &mut Bytes, entries: &mut VecDeque<LocatedName>) -> Result<(), String> {
        while let Some(block) = piece(payload) {
            LocatedName::decode_block(&block, entries).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn key(located: &LocatedName) -> &Bytes {
        &located.name
    }
}
