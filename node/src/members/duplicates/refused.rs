//! Makes a refused process wait, and decides whether its data directory records the refusal.
//!
//! The process keeps dialling all members, and reads their maps. It decides by the newest map,
//! which may be its own.
//!
//! Invariants:
//! - At least one of the two processes may serve. A process records only a refusal that it received
//!   after it had stopped answering, and a member refuses a process only while the other one
//!   answers. So the last process that answers never records a refusal, whatever the maps and the
//!   clocks say.
//! - A process never records a refusal if the map has its address and not that of the other
//!   process.
//! - Silence and errors do not end a refusal. Only a member that admits the process does.
//! - If the newest map names the other process's address and not this one's, the directory records
//!   the other process as its *twin*, and stays blocked until an operator lets it take over. If
//!   both processes have the map's address, only a directory that has not served at its present
//!   location records its twin.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{code::Close, hello::Introduction, map::ClusterMap};
use quorate_transport::pool::PeerHandle;
use tokio::time::{Instant, sleep, timeout};

use super::{
    WAITING, dismissal_in,
    probe::at_former_address,
    refusal_in, serving_addr,
    waiting::{POLL_INTERVAL, ReminderTimer},
};
use crate::{
    context::NodeContext,
    data::{DataError, place::DuplicateProcess},
    members::{ClusterMembership, peer_map},
};

/// How long an admitted process waits for a dismissal, which follows if the other process answers
/// late.
const DISMISSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a process that the map does not prefer waits after its refusal has ended. If both
/// processes were refused, the preferred one thus starts first.
const HEAD_START: Duration = Duration::from_secs(3);

/// The addresses by which a refusal is judged.
#[derive(Clone, Copy, Debug)]
struct RefusalAddresses<'a> {
    /// The address that this process advertises.
    own: &'a str,
    /// The address of the process that serves.
    other: Option<&'a str>,
    /// The node's address in this directory's own map.
    recorded: Option<&'a str>,
    /// The node's address in the newest map.
    mapped: Option<&'a str>,
}

impl RefusalAddresses<'_> {
    /// Whether the map names this process, and not the other one.
    fn is_preferred(&self) -> bool {
        self.mapped == Some(self.own) && self.other != self.mapped
    }

    /// Whether the directory must record the refusal. `is_away` means that the directory has not
    /// served at its present location.
    fn is_lasting(&self, is_away: bool) -> bool {
        let Some(mapped) = self.mapped else { return false };
        let names_other = self.other == Some(mapped);

        if mapped == self.own {
            // If both processes advertise this address, only the directory's location distinguishes
            // a copy from its original.
            return names_other && is_away;
        }

        // After a restart on a new address, the map still has this directory's former address, and
        // names neither process.
        names_other || self.recorded != Some(mapped)
    }
}

/// What a member answers to a dial of this process.
enum DialAnswer {
    Admitted,
    Refused(String),
}

/// Why a refused process stops waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalOutcome {
    /// The refusal lasts, and the directory remembers the other process.
    Remembered,
    /// No member refuses the process any more.
    Ended,
}

/// Waits until the directory has recorded the other process, or the refusal has ended. The node
/// must then restart.
///
/// The process must already have stopped answering members. `why` is the reason for the first
/// refusal, and `report` is called with each later reason. `former` is the address at which the
/// other process has answered, or `None` if a member has reported that process.
pub(super) async fn wait(
    membership: &ClusterMembership,
    mut why: String,
    former: Option<&str>,
    report: &(dyn Fn(&str) + Sync),
) -> RefusalOutcome {
    let cx = &membership.cx;
    let own_addr = cx.pool.dialer().introduction().addr.clone();
    let own_map = cx.meta.map();
    let mut newest_map = cx.meta.map();

    // A refusal by a member sets `needs_admission`, and only a round with an admission and no
    // refusal clears it.
    let mut needs_admission = former.is_none();
    let mut last_refusal = Instant::now();
    let mut reminder = ReminderTimer::default();
    loop {
        introduce_anew(cx);
        let mut is_refused = false;

        let peers = cx.pool.peers();
        let mut answers: FuturesUnordered<_> = peers.iter().map(|peer| ask(cx, peer)).collect();
        let mut is_admitted = false;
        while let Some(answer) = answers.next().await {
            let Some((addr, answer)) = answer else { continue };

            let map = peer_map::newer_at(cx, &addr, &newest_map).await;
            let map = map.filter(|map| map.cluster == cx.cluster);
            let has_map = map.is_some();
            newest_map = map.unwrap_or(newest_map);

            let DialAnswer::Refused(reason) = answer else {
                is_admitted = true;
                continue;
            };
            why = reason;
            is_refused = true;

            let addresses = addresses(cx, &own_addr, &why, &own_map, &newest_map);
            if has_map && addresses.is_lasting(membership.duplicates.is_away()) {
                let other = addresses.other.or(addresses.mapped).unwrap_or_default();
                match remember(membership, other).await {
                    Ok(()) => {
                        tracing::error!("{why}");
                        return RefusalOutcome::Remembered;
                    }
                    Err(error) => {
                        tracing::error!(
                            %error,
                            "cannot record the duplicate process in the data directory"
                        )
                    }
                }
            }
        }
        needs_admission = is_refused || (needs_admission && !is_admitted);

        if let Some(addr) = former
            && let Some(reason) = at_former_address(cx, addr).await
        {
            why = reason;
            is_refused = true;
        }

        if is_refused {
            last_refusal = Instant::now();
        } else if !needs_admission {
            let is_preferred = addresses(cx, &own_addr, &why, &own_map, &newest_map).is_preferred();
            if is_preferred || last_refusal.elapsed() >= HEAD_START {
                return RefusalOutcome::Ended;
            }
        }

        report(&why);
        if reminder.is_due() {
            tracing::error!("{why}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn addresses<'a>(
    cx: &NodeContext,
    own: &'a str,
    why: &'a str,
    own_map: &'a ClusterMap,
    newest_map: &'a ClusterMap,
) -> RefusalAddresses<'a> {
    let addr_in = |map: &'a ClusterMap| map.node(cx.node).map(|node| node.addr.as_str());
    RefusalAddresses {
        own,
        other: serving_addr(why),
        recorded: addr_in(own_map),
        mapped: addr_in(newest_map),
    }
}

/// Announces that this process waits, under a new id. A member repeats the dismissal of an id
/// without another ping, so only a new id shows whether the other process still answers.
fn introduce_anew(cx: &NodeContext) {
    let dialer = cx.pool.dialer();
    let addr = dialer.introduction().addr.clone();
    dialer.set_introduction(Introduction { addr, start: cx.env.next_u128(), since_ms: WAITING });
}

/// Dials a member. Returns its address with its answer, or `None` if the dial says nothing about
/// the other process.
async fn ask(cx: &NodeContext, member: &PeerHandle) -> Option<(String, DialAnswer)> {
    let addr = member.addr();
    let connection = match cx.pool.dialer().dial(&addr, member.node()).await {
        Ok(connection) => connection,
        Err(error) => return Some((addr, DialAnswer::Refused(refusal_in(&error)?))),
    };

    let answer = match timeout(DISMISSAL_TIMEOUT, connection.closed()).await {
        Ok(lost) => DialAnswer::Refused(dismissal_in(lost)?),
        Err(_) => DialAnswer::Admitted,
    };
    connection.close(Close::Done, "");

    Some((addr, answer))
}

/// Records in the data directory that another process serves as this node, at `addr`.
pub(super) async fn remember(membership: &ClusterMembership, addr: &str) -> Result<(), DataError> {
    let duplicate =
        DuplicateProcess { addr: addr.to_owned(), is_displaced: !membership.duplicates.is_away() };
    let path = membership.cx.config.data.clone();
    membership.data.run(move |data| duplicate.save(&path).map_err(|error| data.failed(error))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process at `own` whose own map says `recorded`, and which is refused for one at `other`.
    fn refused<'a>(
        own: &'a str,
        recorded: &'a str,
        other: &'a str,
        mapped: &'a str,
    ) -> RefusalAddresses<'a> {
        RefusalAddresses { own, other: Some(other), recorded: Some(recorded), mapped: Some(mapped) }
    }

    #[test]
    fn a_refusal_lasts_if_the_node_is_elsewhere() {
        for is_away in [false, true] {
            assert!(refused("a", "a", "b", "b").is_lasting(is_away), "a forgotten host");
            assert!(refused("a", "a", "c", "b").is_lasting(is_away), "the node moves once more");
            assert!(refused("b", "a", "a", "a").is_lasting(is_away), "a copy");
        }
    }

    #[test]
    fn the_process_that_the_map_names_never_remembers() {
        for is_away in [false, true] {
            for recorded in ["a", "b"] {
                let addresses = refused("b", recorded, "a", "b");
                assert!(addresses.is_preferred() && !addresses.is_lasting(is_away));
            }
        }
    }

    #[test]
    fn a_restart_on_a_new_address_does_not_remember_a_process_that_the_map_does_not_name() {
        assert!(!refused("c", "b", "a", "b").is_lasting(true));
    }

    #[test]
    fn of_two_processes_with_one_address_only_the_copy_remembers() {
        let addresses = refused("a", "a", "a", "a");
        assert!(!addresses.is_preferred());
        assert!(addresses.is_lasting(true));
        assert!(!addresses.is_lasting(false));
    }
}
