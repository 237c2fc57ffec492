//! Reads the windows of one shard from one owner, page by page.
//!
//! Invariants: a page is used only when it has arrived completely, and it ends between two series. If an owner fails,
//! another owner continues after the last series. So all windows of a series in a shard come from one owner, and once.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial, Windows},
    id::{NodeId, ShardId},
    message::{Aggregate, Aggregated},
};

use super::KeyedWindows;
use crate::{
    core::Core,
    error::Error,
    read::{
        query::Query,
        rows::plan,
        scan::{
            OwnerFailure, OwnerRetries,
            budget::Budget,
            pages::{Paged, Pages, piece},
        },
        series::{Items, Reader, merged},
    },
};

/// Asks one owner of every shard to aggregate it. `wanted` is the query's limit, in windows.
pub(super) fn start(
    core: &Arc<Core>,
    query: &Query,
    windows: Windows,
    wanted: Option<usize>,
) -> Result<Items<Vec<FieldWindows>>, Error> {
    let map = core.topology.map();
    let plans = plan(&map, query)?;
    // Windows are decoded on arrival, and then take 3 to 25 times their encoded size.
    let budget = Budget::new(core.config.query_bytes / 8, plans.len());
    let budget = match wanted {
        Some(wanted) => budget.for_windows(wanted),
        None => budget,
    };
    let readers = plans.into_iter().map(|plan| ShardWindows {
        core: Arc::clone(core),
        budget: budget.clone(),
        shard: plan.shard,
        unused: plan.owners,
        request: Aggregate {
            shard: plan.shard,
            meta_index: map.index,
            measurement: query.measurement.clone(),
            tags: query.tags.clone(),
            fields: query.fields.clone(),
            from: query.from,
            to: query.to,
            every: windows.every(),
            after: None,
            limit: 0,
        },
        owner: None,
        last_key: None,
        retries: OwnerRetries::default(),
    });
    Ok(merged(core, readers.collect(), None, wanted, None))
}

/// Reads one shard from one owner at a time.
struct ShardWindows {
    core: Arc<Core>,
    budget: Budget,
    shard: ShardId,
    /// Owners that were not tried yet.
    unused: Vec<NodeId>,
    request: Aggregate,
    owner: Option<Pages<Aggregate>>,
    /// The key of the last series that was delivered.
    last_key: Option<Bytes>,
    retries: OwnerRetries,
}

impl Reader for ShardWindows {
    type Item = Vec<FieldWindows>;

    fn ask(&mut self) {
        self.choose();
        self.owner.iter_mut().for_each(Pages::ask);
    }

    fn ask_ahead(&mut self) -> bool {
        self.owner.as_mut().is_none_or(Pages::ask_ahead)
    }

    fn runs_out(&mut self) -> Option<Bytes> {
        self.owner.as_mut()?.runs_out()
    }

    async fn next(&mut self) -> Result<Option<(Bytes, Vec<FieldWindows>)>, Error> {
        let mut last = OwnerFailure::no_owner();
        loop {
            self.choose();
            if self.owner.is_none()
                && let Some(node) = self.retries.next(&self.core).await
            {
                self.unused.push(node);
                self.choose();
            }
            let Some(owner) = &mut self.owner else {
                return Err(Error::ReadLevel {
                    shard: self.shard,
                    answered: 0,
                    required: 1,
                    code: last.code,
                    reason: last.reason,
                });
            };
            match round(owner).await {
                Ok(round) => {
                    self.retries.progressed();
                    if let Some((key, _)) = &round {
                        self.last_key = Some(key.clone());
                    }
                    return Ok(round);
                }
                Err(why) => {
                    why.count();
                    self.retries.note(&self.core, &why);
                    (self.owner, last) = (None, why);
                }
            }
        }
    }

    fn len(fields: &Vec<FieldWindows>) -> usize {
        fields.len()
    }

    fn bytes(fields: &Vec<FieldWindows>) -> usize {
        let windows = fields.iter().map(|field| field.windows.len());
        windows.sum::<usize>() * size_of::<(i64, Partial)>() + size_of_val(&fields[..])
    }

    /// The limit is applied later, after the windows of all groups have been merged.
    fn truncate(fields: Vec<FieldWindows>, _: usize) -> Vec<FieldWindows> {
        fields
    }
}

impl ShardWindows {
    /// Picks the next owner to read from, if there is no current owner and an unused one is left.
    fn choose(&mut self) {
        if self.owner.is_some() || self.unused.is_empty() {
            return;
        }
        // Owners that are up first, so that a node that is down costs nothing.
        self.unused.sort_by_key(|node| self.core.rank(*node));
        let (core, budget) = (Arc::clone(&self.core), self.budget.clone());
        let (node, request) = (self.unused.remove(0), self.request.clone());
        self.owner = Some(Pages::new(core, budget, node, request, None, self.last_key.as_ref()));
    }
}

/// Reads the next fields of a series, in ascending order. A field that repeats begins another round.
async fn round(owner: &mut Pages<Aggregate>) -> Result<Option<KeyedWindows>, OwnerFailure> {
    let Some(first) = owner.next().await? else { return Ok(None) };
    let (key, mut last) = (first.key.clone(), (first.field, first.kind));
    let mut fields = vec![first];
    // A page ends between two series, so a round never continues in the next page.
    while let Some(next) = owner.next_if(|next| next.key == key && (next.field, next.kind) > last) {
        last = (next.field, next.kind);
        fields.push(next);
    }
    Ok(Some((key, fields)))
}

impl Paged for Aggregate {
    /// Windows of one field.
    type Entry = FieldWindows;

    fn page(&mut self, after: Option<&Bytes>, bytes: u32) {
        (self.after, self.limit) = (after.cloned(), bytes);
    }

    fn is_complete(reply: &Aggregated) -> bool {
        reply.complete
    }

    fn entry(payload: &mut Bytes) -> Result<FieldWindows, String> {
        let entry = piece(payload).ok_or_else(|| "windows that cannot be read".to_owned())?;
        FieldWindows::decode(&entry).map_err(|error| error.to_string())
    }

    fn key(entry: &FieldWindows) -> &Bytes {
        &entry.key
    }
}
