//! Lists names, such as measurements or tag values, with one request to each node instead of one to
//! each owner of each shard. The node answers with the union of the names in all the shards that
//! the request lists.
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
    message::{List, ListUnion, UnionNames},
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

/// Reads from one node the union of the names in some of its shards.
pub(in crate::read) struct UnionReader {
    pages: ReplicaPager<ListUnion>,
    /// The first shard of the request. Its `budget` is the memory budget that the requests to all
    /// nodes share.
    shard: ShardReadPlan,
    failed: Arc<OnceLock<NodeId>>,
}

/// Creates readers that together return the names that `list` asks for, from all `shards`. No
/// reader asks one of the `excluded` nodes. The first reader that fails stores its node in
/// `failed`. Returns `None` if the shards must be read one by one.
pub(in crate::read) fn readers(
    shards: &[ShardReadPlan],
    list: &List,
    excluded: &[NodeId],
    failed: &Arc<OnceLock<NodeId>>,
) -> Option<Vec<UnionReader>> {
    let assigned = assign(shards, excluded)?;
    let requests = assigned
        .iter()
        .flat_map(|(node, shards)| shards.chunks(ListUnion::MAX_SHARDS).map(|some| (*node, some)));
    let budget = shards.first()?.budget.divided_among(requests.clone().count())?;

    let mut readers = Vec::new();
    for (node, some) in requests {
        // The request itself lists the epoch of each shard, so no epoch is appended to it.
        let shard = ShardReadPlan { budget: budget.clone(), epoch: None, ..some[0].clone() };
        let request = Arc::new(ListUnion {
            meta_index: shard.index,
            shards: some.iter().map(|shard| (shard.id, shard.epoch)).collect(),
            measurement: list.measurement.clone(),
            condition: list.condition.clone(),
            listed: list.listed.clone(),
            after: None,
            limit: 0,
        });

        let others: BTreeSet<_> = some.iter().map(|shard| shard.without(node)).collect();
        let pages = ReplicaPager::new(&shard, node, request, shard.after.as_ref(), Duration::ZERO)
            .with_others(others.into_iter().collect());
        readers.push(UnionReader { pages, shard, failed: Arc::clone(failed) });
    }
    Some(readers)
}

/// Assigns each shard to as many of its preferred owners as the level requires. Returns `None` if
/// there are too few, or if one of them is down.
fn assign<'s>(
    shards: &'s [ShardReadPlan],
    excluded: &[NodeId],
) -> Option<BTreeMap<NodeId, Vec<&'s ShardReadPlan>>> {
    let core = &shards.first()?.core;
    let mut ranks = BTreeMap::new();
    let mut assigned = BTreeMap::<NodeId, Vec<&ShardReadPlan>>::new();
    let mut owners: Vec<NodeId> = Vec::new();
    for shard in shards {
        owners.clone_from(&shard.owners);
        owners.retain(|node| !excluded.contains(node));
        shard.order.sort(&mut owners, |node| *ranks.entry(node).or_insert_with(|| core.rank(node)));
        for node in owners.get(..shard.required())? {
            assigned.entry(*node).or_default().push(shard);
        }
    }
    assigned.keys().all(|node| core.connection(*node).is_some()).then_some(assigned)
}

impl ShardSeriesReader for UnionReader {
    type Piece = ();

    fn paging(&mut self) -> &mut dyn PageScheduling {
        self
    }

    fn bytes((): &()) -> usize {
        0
    }

    async fn read(&mut self) -> Result<Option<(Bytes, ())>, Error> {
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
        let Some(name) = self.pages.entries().front() else { return Ok(None) };
        // Without a copy, a caller that keeps the name would keep its whole frame in memory.
        let name = Bytes::copy_from_slice(name);
        self.pages.pass(&name);
        Ok(Some((name, ())))
    }
}

impl PageScheduling for UnionReader {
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

impl PagedRequest for ListUnion {
    type Entry = Bytes;

    const HAS_WHOLE_ENTRIES: bool = true;

    fn for_page(&self, page: &PageParameters) -> Self {
        Self { after: page.after.clone(), limit: page.bytes, ..self.clone() }
    }

    fn is_complete(reply: &UnionNames) -> bool {
        reply.complete
    }

    fn take(&self, payload: &mut Bytes, entries: &mut VecDeque<Bytes>) -> Result<(), String> {
        entries.extend(std::iter::from_fn(|| piece(payload)));
        Ok(())
    }

    fn key(name: &Bytes) -> &Bytes {
        name
    }
}
