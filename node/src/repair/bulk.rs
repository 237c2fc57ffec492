//! The first pass of a refill: it fetches most of the missing rows, and finds the times at which
//! the owners still differ.
//!
//! With three owners, comparing all pairs in both directions reads eight copies. This pass reads
//! each copy once. Only the times that still differ afterwards are settled pair by pair.
//!
//! Invariants: the pass begins after all participants were fenced. Copies lose only deleted values,
//! so if owners have had the same digest at some time after that, each has everything that any of
//! them had at its fence. The result covers all other times at which one of them had a row.
//! Rows after the end of the group are fetched too, and refused. So a move waits until its source
//! has moved those rows, and a drained node does not leave with them.
//!
//! A *refill* brings an owner that lacks a shard's data up to date. An owner is *fenced* once it
//! has finished the writes that it admitted under older maps.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use futures_util::future::try_join_all;
use quorate_protocol::{
    hash::Slice,
    id::{NodeId, ShardId, Version},
    message::{Repaired, Span, Spanned},
};
use tokio::sync::watch;

use super::{
    RepairService,
    fetch::SourceReplica,
    narrow::{RegionGrid, ShardRegion},
    reconcile::{ReconcileError, ask, count_values, digests},
};
use crate::shard::BucketDigest;

/// The most ranges in the result. Comparing a range visits every series, however short the range
/// is.
const MAX_RANGES: usize = 4;

/// Fetches from the owner with the most values. Returns the time ranges in which the owners may
/// still differ.
pub(super) async fn fetch(
    repairs: &Arc<RepairService>,
    shard: ShardId,
    others: &[NodeId],
    progress: &watch::Sender<Repaired>,
) -> Result<Vec<Range<i64>>, ReconcileError> {
    let _permit = repairs.take_permit().await;
    let sources = others.iter().map(|owner| SourceReplica::reach(repairs, *owner, shard, progress));
    let sources = try_join_all(sources).await?;
    let own = repairs.replicas.span(Span { shard, meta_index: repairs.cx.routing.index() }).await;
    let spans = sources.iter().map(|source| source.span);
    let Spanned { from, to, .. } = spans.fold(own.map_err(ReconcileError::Here)?, Spanned::join);
    let Some(first) = sources.first().filter(|_| from < to) else { return Ok(Vec::new()) };

    let grid = RegionGrid::over_times(ShardRegion { from, to, slice: Slice::ALL });
    let request = digests(first, grid.region, grid.bucket, grid.parts, Version(u64::MAX));
    let digest_here =
        || async { repairs.replicas.compare_of(request).await.map_err(ReconcileError::Here) };
    let theirs = try_join_all(sources.iter().map(|source| ask(source, request)));
    let (mut here, mut copies) = tokio::try_join!(digest_here(), theirs)?;

    if let Some((source, there)) =
        sources.iter().zip(&copies).max_by_key(|(_, there)| count_values(there))
    {
        let found = grid.compare(&here, there);
        progress.send_modify(|so_far| {
            so_far.compared += count_values(there);
            so_far.lacking += found.lacking;
        });
        if !found.fetch.is_empty() {
            let wanted: u64 = found.fetch.iter().map(|(_, values)| values).sum();
            repairs
                .refill
                .expect(source.span.rows as f64 * wanted as f64 / count_values(there) as f64);
            tracing::info!(
                %shard,
                from = %source.connection.node(),
                values = wanted,
                "fetching this replica's missing rows from another replica"
            );
            for (region, _) in found.fetch {
                source.fetch(region).await?;
            }
            tracing::info!(%shard, "fetched the missing rows; comparing the replicas again");
            here = digest_here().await?;
            repairs.shards.close_unwritten(shard).await?;
        }
    }
    copies.push(here);
    Ok(differing(&grid, &copies))
}

/// Ranges that cover every cell in which any two of the copies differ, ascending.
fn differing(grid: &RegionGrid, copies: &[Vec<BucketDigest>]) -> Vec<Range<i64>> {
    // Count the copies that have each digest. A cell differs unless all copies have the same one.
    let mut holders: BTreeMap<(i64, u64, u128), usize> = BTreeMap::new();
    for cell in copies.iter().flatten() {
        *holders.entry((cell.start, cell.cells, cell.digest)).or_default() += 1;
    }
    let starts = holders.iter().filter(|(_, count)| **count < copies.len());
    let cells = starts.filter_map(|((start, ..), _)| grid.cell(0, *start));
    let mut ranges: Vec<Range<i64>> = cells.map(|cell| cell.from..cell.to).collect();
    ranges.dedup();

    // Join the two closest ranges, while they touch or there are too many.
    while let Some((gap, at)) =
        ranges.windows(2).map(|two| two[1].start.abs_diff(two[0].end)).zip(0..).min()
        && (gap == 0 || ranges.len() > MAX_RANGES)
    {
        ranges[at].end = ranges.remove(at + 1).end;
    }
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_protocol::aggregate::Windows;

    use super::*;

    proptest! {
        #[test]
        fn few_ranges_cover_all_that_differs(
            changes in prop::collection::btree_map(0..256_usize, (0..3_usize, any::<bool>()), 0..12),
        ) {
            let from = Windows::new(10).bounds(0).0;
            let grid = RegionGrid::over_times(ShardRegion { from, to: from + 2_560, slice: Slice::ALL });
            let start = |at: usize| from + 10 * at as i64;
            let cell = |at| BucketDigest { part: 0, start: start(at), cells: 5, digest: 7 };
            let mut copies = vec![(0..256).map(cell).collect::<Vec<_>>(); 3];
            for (at, (copy, is_gone)) in changes.iter().rev() {
                if *is_gone {
                    copies[*copy].remove(*at);
                } else {
                    copies[*copy][*at].digest += 1;
                }
            }
            let ranges = differing(&grid, &copies);
            prop_assert!(ranges.len() <= MAX_RANGES);
            for at in changes.keys() {
                let covers = |range: &Range<i64>| range.start <= start(*at) && start(at + 1) <= range.end;
                prop_assert!(ranges.iter().any(covers), "{} in {:?}", at, ranges);
            }
            let length: i64 = ranges.iter().map(|range| range.end - range.start).sum();
            prop_assert!(changes.len() > MAX_RANGES || length == 10 * changes.len() as i64);
        }
    }
}
