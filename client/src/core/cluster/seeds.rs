//! Decides which cluster a client belongs to, by dialling its *seeds*, the node addresses that the
//! application has configured.
//!
//! Two clusters can have the same name and certificates, if a cluster was bootstrapped twice. If
//! the seeds lead to several clusters, the client takes the cluster with the most seeds, and
//! reports the other seeds. On a tie, the earlier seed wins.
//!
//! After losing its majority, a cluster can be *recovered* from one node, the *founder*, which
//! gives it a new id. A recovered cluster wins over its predecessor, unless the predecessor has
//! replaced or removed the founder.
//!
//! Invariant: a client chooses one cluster before its first map, and accepts no answer from
//! another. [`Local::is_ours`] checks both connections and maps.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    code::Close,
    id::{ClusterId, MetaIndex},
    map::apply_updates,
    message::MetaGet,
    succession::Kin,
};
use quorate_transport::{
    connection::Local,
    pool::{PeerHandle, PeerState},
};
use tokio::time::{Instant, sleep_until};

use crate::core::ClientCore;

/// The state of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SeedDialState {
    /// The first dial of the seed is still in progress.
    Dialled,
    /// The seed does not answer.
    Down,
    /// The seed belongs to this cluster.
    Of(ClusterId),
}

impl From<Option<PeerHandle>> for SeedDialState {
    fn from(seed: Option<PeerHandle>) -> Self {
        let Some(seed) = seed else { return Self::Down };
        match (seed.connection(), seed.state()) {
            (Some(connection), _) => Self::Of(connection.welcome().cluster),
            (None, PeerState::Connecting) => Self::Dialled,
            (None, _) => Self::Down,
        }
    }
}

/// Returns the cluster to join as soon as further answers cannot change the choice. With `late`,
/// decides by the answers so far.
fn choose(seeds: &[SeedDialState], late: bool) -> Option<ClusterId> {
    let votes = |cluster| seeds.iter().filter(|seed| **seed == SeedDialState::Of(cluster)).count();
    let mut best: Option<(ClusterId, usize)> = None;
    for seed in seeds {
        if let SeedDialState::Of(cluster) = *seed
            && best.is_none_or(|(_, most)| votes(cluster) > most)
        {
            best = Some((cluster, votes(cluster)));
        }
    }
    let (cluster, most) = best?;
    let clear = most * 2 > seeds.len() || !seeds.contains(&SeedDialState::Dialled);
    // A cluster that was recovered after losing its majority has a new id. Prefer it to the old
    // cluster however few seeds it has, because the old cluster's nodes will join it.
    let newest = seeds.iter().fold(cluster, |newest, seed| match *seed {
        SeedDialState::Of(other) if newest.kin(other) == Kin::Successor => other,
        _ => newest,
    });
    (clear || late).then_some(newest)
}

/// Whether `cluster` is an invalid recovery of an older cluster. A recovery starts from one node's
/// data, and is invalid if the older cluster has replaced or removed that node. Asks the seeds that
/// still belong to the older cluster.
async fn is_disowned(core: &ClientCore, cluster: ClusterId) -> bool {
    // Leave the other half of the connect timeout for fetching the client's first map.
    let deadline = Instant::now() + core.config.connect_timeout / 2;
    let request = MetaGet { after: MetaIndex(0) };
    let most = core.config.transport.max_message as usize;
    for seed in core.pool.seeds() {
        if let Some(connection) = seed.connection()
            && connection.welcome().cluster.kin(cluster) == Kin::Successor
            && let Ok((_, updates)) =
                connection.exchange(&request, Bytes::new(), deadline, most).await
            && let Ok(Some(map)) = apply_updates(&Arc::default(), &updates)
            && map.former_founder(cluster).is_some()
        {
            return true;
        }
    }
    false
}

/// Waits until it is clear which cluster the seeds lead to, and binds the client to that cluster.
pub(crate) async fn find(core: &ClientCore) {
    let seeds = &core.seeds;
    let mut changes = core.pool.changes();
    let mut deadline = None;
    let mut refused = Vec::new();
    let cluster = loop {
        changes.mark_unchanged();
        let state = |seed: &String| match core.pool.seed_at(seed).into() {
            SeedDialState::Of(cluster) if refused.contains(&cluster) => SeedDialState::Down,
            state => state,
        };
        let known: Vec<SeedDialState> = seeds.iter().map(state).collect();
        let late = deadline.is_some_and(|deadline| Instant::now() >= deadline);

        if let Some(cluster) = choose(&known, late) {
            if !is_disowned(core, cluster).await {
                break cluster;
            }
            refused.push(cluster);
            continue;
        }

        // A dead node never answers a dial. So once one seed has answered, the others get only a
        // short time.
        if known.iter().any(|seed| matches!(seed, SeedDialState::Of(_))) {
            deadline.get_or_insert(Instant::now() + core.scaled_to_round_trip(core.config.settle));
        } else {
            deadline = None;
        }
        let over = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = changes.changed() => if changed.is_err() { return },
            () = over => {}
        }
    };

    let _ = core.topology.chosen_at.set(Instant::now());
    let dialer = core.pool.dialer();
    dialer.set_local(Local { cluster, ..dialer.local() });

    let mut foreign = Vec::new();
    for seed in seeds {
        let Some(connection) = core.pool.seed_at(seed).and_then(|seed| seed.connection()) else {
            continue;
        };
        if !dialer.local().is_ours(connection.welcome().cluster) {
            connection.close(Close::WrongCluster, "this client belongs to another cluster");
            tracing::warn!(
                seed,
                "ignoring a seed that belongs to another cluster than the other seeds"
            );
            foreign.push(seed.clone());
        }
    }
    let _ = core.foreign_seeds.set(foreign);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_of_most_seeds_is_taken_as_soon_as_that_is_clear() {
        let a = SeedDialState::Of(ClusterId(1));
        let b = SeedDialState::Of(ClusterId(2));
        let one = Some(ClusterId(1));
        let two = Some(ClusterId(2));
        let dialled = SeedDialState::Dialled;
        let down = SeedDialState::Down;
        assert_eq!(choose(&[a], false), one);
        assert_eq!(choose(&[a, dialled, dialled], false), None);
        assert_eq!(choose(&[a, dialled, dialled], true), one);
        assert_eq!(choose(&[a, b, dialled], false), None, "the last one decides");
        assert_eq!(choose(&[a, b, b], false), two);
        assert_eq!(choose(&[dialled, b, b], false), two, "the last one changes nothing");
        assert_eq!(choose(&[a, b], false), one, "the first of equals");
        assert_eq!(choose(&[b, a], false), two);
        assert_eq!(choose(&[down, b], false), two);
        assert_eq!(choose(&[down, dialled], true), None, "nobody has answered");
        assert_eq!(choose(&[], true), None);
    }

    #[test]
    fn a_recovered_cluster_is_taken_before_the_lost_one() {
        let lost = ClusterId(0x0123_4567_89ab_cdef_0011_3210_fedc_ba98);
        let next = lost.successor(1_800_000_000, 7);
        let old = SeedDialState::Of(lost);
        let new = SeedDialState::Of(next);
        assert_eq!(choose(&[old, old, new], false), Some(next));
        assert_eq!(choose(&[new, old], false), Some(next));
        assert_eq!(choose(&[old, old, SeedDialState::Down], false), Some(lost));
    }
}
