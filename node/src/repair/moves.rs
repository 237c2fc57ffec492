//! The first two steps of a move, on its new owner: the node copies the shard's rows, and then asks
//! to count towards its quorums. [`super::rebuild`] does the rest.
//!
//! Invariants: the node pulls the rows of one shard at a time, so moves take the memory of one
//! repair. The map and the stored rows are all the state of a move: after a restart the node
//! compares its copy and fetches the missing rows. The node asks to count for quorums only after so
//! many owners have answered a fence that the others cannot form a majority of an earlier epoch.
//!
//! The map calls these steps `Filling` and `Counting`. An owner answers a *fence* once it has
//! finished the writes that it admitted under older maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{OptionFuture, join_all},
    stream::FuturesUnordered,
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    change::Change,
    code::Code,
    id::{Epoch, NodeId, ShardId},
    map::{ClusterMap, Move, MoveReason, MoveStep},
    message::{MoveProgress, Repaired},
};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{
    RepairService, bulk,
    group_commit::PendingSteps,
    image,
    pause::BackoffTimer,
    rebuild::{fence, propose},
    reconcile::ReconcileError,
};

/// The number of shards that are filled at once, so that one file is in transit while the sender
/// verifies a second one and this node a third.
const MAX_CONCURRENT: usize = 3;
/// How often a waiting move is tried again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A copy may count for quorums once it lacks only the writes of this last period.
const MAX_LAG: Duration = Duration::from_secs(10);
/// A round that has not failed within this time counts as advancing.
const FAILURE_WINDOW: Duration = Duration::from_secs(15);
/// The most passes over a shard that is being written. The remaining rows are fetched after the
/// node has begun to count for quorums.
const MAX_PASSES: u32 = 4;

/// The state of the moves that this node drives.
#[derive(Debug, Default)]
pub(super) struct IncomingMoves {
    by_shard: Mutex<BTreeMap<ShardId, IncomingMove>>,
    /// Held by the move that pulls rows.
    rows: AsyncMutex<()>,
}

#[derive(Debug, Default)]
struct IncomingMove {
    /// Distinguishes this move from an earlier one of the same shard.
    since_ns: u64,
    progress: watch::Sender<Repaired>,
    /// The time spent on copying: in passes that have ended, and since the present one began.
    copied_for: Duration,
    copying_since: Option<Instant>,
    /// When the last complete copy ended.
    filled: Option<Instant>,
    pause: BackoffTimer,
    waits_for: Option<String>,
    /// When `waits_for` expires, unless something clears it earlier.
    waits_until: Option<Instant>,
}

impl IncomingMoves {
    /// Calls `change` with the state of a move. The state is reset at each step of the move.
    fn with<T>(&self, known: &Move, change: impl FnOnce(&mut IncomingMove) -> T) -> T {
        let mut incoming_moves = self.by_shard.locked();
        let incoming = incoming_moves.entry(known.shard).or_default();
        if incoming.since_ns != known.since_ns {
            *incoming = IncomingMove { since_ns: known.since_ns, ..IncomingMove::default() };
        }
        change(incoming)
    }

    /// Records why a round of [`super::rebuild`] has failed, if its shard is being moved. The
    /// reason expires unless the next round, which is due after `pause`, fails too. Otherwise the
    /// leader would cancel a move whose next round merely takes long.
    pub(super) fn note_wait(&self, map: &ClusterMap, shard: ShardId, why: String, pause: Duration) {
        if let Some(known) = map.move_of(shard) {
            let until =
                (known.step != MoveStep::Filling).then(|| Instant::now() + pause + FAILURE_WINDOW);
            self.with(known, |incoming| {
                incoming.waits_for = Some(why);
                incoming.waits_until = until;
            });
        }
    }
}

impl RepairService {
    /// The progress of the moves that this node drives, or is about to begin as the leader.
    pub(crate) fn move_progress(&self) -> Vec<MoveProgress> {
        let snapshot = self.cx.routing.current();
        let incoming_moves = self.incoming_moves.by_shard.locked();
        let report = |(shard, incoming): (&ShardId, &IncomingMove)| {
            snapshot.map.move_of(*shard).filter(|known| known.since_ns == incoming.since_ns)?;
            let copied_bytes = incoming.progress.borrow().bytes;
            let took = incoming.copied_for
                + incoming.copying_since.map_or(Duration::ZERO, |since| since.elapsed());
            let bytes_per_second = (copied_bytes as f64 / took.as_secs_f64().max(1.0)) as u64;
            let is_current = incoming.waits_until.is_none_or(|until| Instant::now() < until);
            let waits_for = incoming.waits_for.clone().filter(|_| is_current);
            Some(MoveProgress { shard: *shard, copied_bytes, bytes_per_second, waits_for })
        };
        incoming_moves
            .iter()
            .filter_map(report)
            .chain(self.verifications.waits(&snapshot.map))
            .collect()
    }
}

/// Drives the moves to this node for as long as it runs.
pub(crate) async fn run(repairs: Arc<RepairService>) {
    tokio::join!(biased; observe(&repairs), fill_all(&repairs));
}

/// Keeps the gauges and the list of moves in step with the map.
async fn observe(repairs: &RepairService) {
    let mut maps = repairs.cx.routing.changes();
    loop {
        let map = Arc::clone(&repairs.cx.routing.current().map);
        repairs.incoming_moves.by_shard.locked().retain(|shard, _| map.move_of(*shard).is_some());
        for step in [MoveStep::Filling, MoveStep::Counting, MoveStep::Releasing] {
            let count = map.moves.iter().filter(|known| known.step == step).count();
            metrics::gauge!("quorate_moves", "step" => step.name()).set(count as f64);
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Runs the moves that are filling this node, the most urgent first and a few at a time.
async fn fill_all(repairs: &Arc<RepairService>) {
    let mut maps = repairs.cx.routing.changes();
    let mut running = FuturesUnordered::new();
    let mut filled = PendingSteps::new();
    let mut proposals = FuturesUnordered::new();
    // `active` has the shards in those three. `tried` has the shards that must wait for the next
    // poll or map.
    let mut tried = BTreeSet::new();
    let mut active = BTreeSet::new();

    loop {
        maps.borrow_and_update();
        let map = Arc::clone(&repairs.cx.routing.current().map);
        let is_own = |known: &Move| map.filling(known.shard) == Some(repairs.cx.node);
        let mut due: Vec<Move> = map.moves.iter().map(|known| **known).filter(is_own).collect();
        due.sort_by_key(|known| (known.reason, known.since_ns));

        for known in &due {
            if running.len() < MAX_CONCURRENT
                && !tried.contains(&known.shard)
                && repairs.incoming_moves.with(known, |incoming| incoming.pause.is_over())
                && active.insert(known.shard)
            {
                running.push(attempt(repairs, *known));
            }
        }

        if filled.due().is_some_and(|due| running.is_empty() || due <= Instant::now()) {
            proposals.push(count(repairs, filled.take()));
        }

        // An attempt that ends at once must neither spin nor keep the other moves from their turn.
        let mut end_attempt = |shard: ShardId| {
            active.remove(&shard);
            tried.insert(shard);
        };
        let linger = OptionFuture::from(filled.due().map(sleep_until));
        tokio::select! {
            biased;
            Some((known, epoch)) = running.next() => match epoch {
                Some(epoch) => filled.push((known, epoch)),
                None => end_attempt(known.shard),
            },
            Some(shards) = proposals.next() => shards.into_iter().for_each(end_attempt),
            Some(()) = linger => {}
            changed = maps.changed() => if changed.is_err() { return } else { tried.clear() },
            () = sleep(POLL_INTERVAL), if !due.is_empty() => tried.clear(),
        }
    }
}

/// Advances a move until it has to wait or is over. If this node may now count for quorums, it also
/// returns the epoch in which that was found.
async fn attempt(repairs: &Arc<RepairService>, known: Move) -> (Move, Option<Epoch>) {
    let epoch = tokio::select! {
        biased;
        () = ended(repairs, &known) => None,
        result = repairs.on_behalf_of(repairs.cx.node, known.shard, advance(repairs, &known)) => {
            let waits_for = result.as_ref().err().cloned();
            repairs.incoming_moves.with(&known, |incoming| incoming.waits_for = waits_for);
            result.ok().flatten()
        }
    };
    (known, epoch)
}

/// Asks the cluster to make this node an owner of the filled shards. Returns those shards.
async fn count(repairs: &RepairService, filled: Vec<(Move, Epoch)>) -> Vec<ShardId> {
    let map = Arc::clone(&repairs.cx.routing.current().map);
    let running = filled.iter().filter(|(known, _)| is_filling(&map, known));
    let shards: Vec<_> =
        running.map(|(known, epoch)| (known.shard, *epoch, repairs.cx.node)).collect();

    if !shards.is_empty()
        && let Err(failure) = propose(&repairs.cx, Change::CountMoves { shards }).await
    {
        let why = format!("{}: {}", failure.code, failure.detail);
        for (known, _) in &filled {
            repairs.incoming_moves.with(known, |incoming| {
                incoming.waits_for = Some(why.clone());
                incoming.pause.begin();
            });
        }
    }
    filled.into_iter().map(|(known, _)| known.shard).collect()
}

/// Returns when a move is past its first step, or was cancelled.
async fn ended(repairs: &RepairService, known: &Move) {
    let mut maps = repairs.cx.routing.changes();
    while is_filling(&repairs.cx.routing.current().map, known) && maps.changed().await.is_ok() {}
}

/// Whether a move is still in its first step, in which its new copy counts for nothing.
fn is_filling(map: &ClusterMap, known: &Move) -> bool {
    let now = map.move_at(known.shard, MoveStep::Filling);
    now.is_some_and(|now| (now.to, now.since_ns) == (known.to, known.since_ns))
}

/// Fills the shard, and fences its owners. An error says what the move is waiting for.
async fn advance(repairs: &Arc<RepairService>, known: &Move) -> Result<Option<Epoch>, String> {
    if repairs.membership.freshness.is_old() {
        return Err("the data directory of the destination node is an old copy".to_owned());
    }
    if repairs.shards.lacks(known.shard) {
        // The owners have everything, so a copy that has lost data simply begins again.
        let cx = Arc::clone(&repairs.cx);
        let begun = *known;
        let last = repairs.shards.last_record(known.shard);
        let is_unwanted = move || is_filling(&cx.routing.current().map, &begun);
        let forgotten = repairs.shards.forget(known.shard, last, is_unwanted).await;
        forgotten.map_err(|error| error.to_string())?;
        repairs.incoming_moves.with(known, |incoming| incoming.filled = None);
    }

    // Copy again only if the last copy is too old, and the owners that the next step needs are up.
    let filled = repairs.incoming_moves.with(known, |incoming| incoming.filled);
    if filled.is_some() {
        check_owners(repairs, known, |owner| repairs.cx.is_up(owner))?;
    }
    if filled.is_none_or(|at| at.elapsed() > MAX_LAG) {
        repairs.incoming_moves.with(known, |incoming| incoming.waits_for = None);
        copy(repairs, known).await?;
    }
    fence_owners(repairs, known)
        .await
        .inspect_err(|_| repairs.incoming_moves.with(known, |incoming| incoming.pause.begin()))
}

/// Copies the shard from the first owner that can supply it.
async fn copy(repairs: &Arc<RepairService>, known: &Move) -> Result<(), String> {
    let snapshot = repairs.cx.routing.current();
    let mut sources = snapshot.shard(known.shard).map_or(Vec::new(), |place| place.owners.clone());
    sources.retain(|source| {
        repairs.cx.is_up(*source) && !snapshot.map.is_lacking(known.shard, *source)
    });
    // The owner that is being replaced goes first, because its share of the reads is about to fall.
    sources.sort_by_key(|owner| Some(*owner) != known.from);
    let mut why = "no replica of the shard is up".to_owned();
    for source in &sources {
        match copy_from(repairs, known, *source).await {
            Ok(()) => return Ok(()),
            Err(ReconcileError::Here(failure)) => {
                let node = snapshot.map.name_of(repairs.cx.node);
                why = match failure.code {
                    Code::DiskFull => format!("the disk of node {node} is full"),
                    _ => format!("node {node} cannot store it: {}", failure.detail),
                };
                break;
            }
            Err(error) => why = format!("node {}: {error}", snapshot.map.name_of(*source)),
        }
    }
    if !sources.is_empty() {
        tracing::info!(
            shard = %known.shard, why,
            "cannot copy a shard that is moving to this node yet"
        );
        repairs.incoming_moves.with(known, |incoming| incoming.pause.begin());
    }
    Err(why)
}

/// Copies the file of a finished shard. Otherwise pulls the rows in passes, until a pass is so
/// short that few writes have arrived meanwhile.
async fn copy_from(
    repairs: &Arc<RepairService>,
    known: &Move,
    source: NodeId,
) -> Result<(), ReconcileError> {
    let progress = repairs.incoming_moves.with(known, |incoming| incoming.progress.clone());
    let from = [source];
    if !add_pass_totals(repairs, known, image::fill(repairs, known.shard, &from, &progress)).await?
    {
        let _rows_guard = repairs.incoming_moves.rows.lock().await;
        for _ in 0..MAX_PASSES {
            let began = Instant::now();
            let pass = bulk::fetch(repairs, known.shard, &from, &progress);
            if add_pass_totals(repairs, known, pass).await?.is_empty() || began.elapsed() <= MAX_LAG
            {
                break;
            }
        }
    }
    let (bytes, ms) = repairs.incoming_moves.with(known, |incoming| {
        incoming.filled = Some(Instant::now());
        incoming.pause = BackoffTimer::default();
        (incoming.progress.borrow().bytes, incoming.copied_for.as_millis() as u64)
    });
    tracing::info!(
        shard = %known.shard,
        %source,
        bytes,
        ms,
        "finished copying a shard that is moving to this node"
    );
    Ok(())
}

/// Adds the time and the bytes of one pass to those of its move.
async fn add_pass_totals<T>(
    repairs: &RepairService,
    known: &Move,
    pass: impl Future<Output = T>,
) -> T {
    let began = Instant::now();
    let before = repairs.incoming_moves.with(known, |incoming| {
        incoming.copying_since = Some(began);
        incoming.progress.borrow().bytes
    });
    let result = pass.await;
    let after = repairs.incoming_moves.with(known, |incoming| {
        incoming.copied_for += began.elapsed();
        incoming.copying_since = None;
        incoming.progress.borrow().bytes
    });
    metrics::counter!("quorate_moves_copied_bytes_total").increment(after.saturating_sub(before));
    result
}

/// Fences the owners. Returns the epoch in which this node may become one of them, or `None` if the
/// shard is gone.
async fn fence_owners(repairs: &Arc<RepairService>, known: &Move) -> Result<Option<Epoch>, String> {
    let snapshot = repairs.cx.routing.current();
    let Some(place) = snapshot.shard(known.shard) else { return Ok(None) };
    let index = snapshot.map.index;
    let fences = place
        .owners
        .iter()
        .map(|&owner| async move { fence(repairs, owner, index).await.ok().map(|()| owner) });
    let fences: Vec<_> = fences.collect();
    let fenced: Vec<NodeId> = join_all(fences).await.into_iter().flatten().collect();
    // If the owners have changed meanwhile, the epoch makes the command do nothing.
    check_owners(repairs, known, |owner| fenced.contains(&owner))?;

    // A second copy would equal the first, and the comparison would end the mark of a loss that
    // nobody has accepted.
    if let [only] = place.owners[..]
        && repairs.is_marked_damaged(known.shard, only).await?
    {
        return Err(format!(
            "its only copy may lack points; 'quorate repair {} --accept-loss' lets it continue \
             with the remaining data",
            known.shard
        ));
    }
    Ok(Some(place.epoch))
}

/// Checks that enough owners answer. An additional owner makes the quorum larger, so only the
/// replacement of a lost copy continues while some owners are silent.
fn check_owners(
    repairs: &RepairService,
    known: &Move,
    answers: impl Fn(NodeId) -> bool,
) -> Result<(), String> {
    let map = Arc::clone(&repairs.cx.routing.current().map);
    let Some(shard) = map.shard(known.shard).map(|place| place.shard) else { return Ok(()) };
    if let Some(owner) = shard.owners.iter().find(|owner| map.is_lacking(shard.id, **owner)) {
        return Err(format!("node {} is rebuilding", map.name_of(*owner)));
    }
    let (there, silent): (Vec<NodeId>, Vec<NodeId>) =
        shard.owners.iter().partition(|owner| answers(**owner));
    let are_enough = known.reason == MoveReason::LostCopy && there.len() > map.may_lack(shard);
    match silent.first().filter(|_| !are_enough) {
        Some(owner) => Err(format!("node {} does not answer", map.name_of(*owner))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::testing::{map_of_owners, move_at};

    #[test]
    fn a_new_copy_may_begin_again_only_while_its_own_move_is_filling() {
        let known = move_at(MoveStep::Filling, NodeId(1), NodeId(2));
        for (now, expected) in [
            (Some(known), true),
            (Some(Move { step: MoveStep::Counting, ..known }), false),
            (Some(Move { to: Some(NodeId(3)), ..known }), false),
            (Some(Move { since_ns: known.since_ns + 1, ..known }), false),
            (None, false),
        ] {
            let moves = now.into_iter().map(Arc::new).collect();
            let map = ClusterMap { moves, ..map_of_owners(&[NodeId(1)]) };
            assert_eq!(is_filling(&map, &known), expected, "{now:?}");
        }
    }
}
