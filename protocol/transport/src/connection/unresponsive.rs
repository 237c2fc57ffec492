//! Closes the connection to a mute peer: a peer that owes answers and sends nothing.
//!
//! Invariants: any packet from the peer counts as a sign of life, and a quiet peer is pinged, so a peer that is only
//! slow to answer is never mute. A peer that owes nothing is never mute. Silence is counted in timer ticks instead of
//! wall time, so a pause of this process does not make all peers look mute. [`super::Connection`] starts one such task
//! per connection.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_protocol::code::Close;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{ConnectionState, Lost, close};
use crate::lane::{Call, Lane};

/// `mute_after` is divided into this many ticks.
const TICKS: u32 = 8;
/// Maximum number of unanswered pings. A ping is sent on every silent tick, because QUIC retransmits at growing
/// intervals, which would make a short outage look like a long one.
const PROBES: usize = 8;

/// Runs until the connection ends, and closes it when the peer is mute or `stop` is cancelled. After any other close
/// from this side, the task waits for the peer's confirmation.
pub(super) async fn watch<const N: usize>(
    quic: quinn::Connection,
    state: Arc<ConnectionState>,
    lanes: [Arc<Lane>; N],
    mute_after: Duration,
    stop: CancellationToken,
) {
    tokio::select! {
        biased;
        lost = quic.closed() => if lost != quinn::ConnectionError::LocallyClosed { return },
        () = stop.cancelled() => state.give_up(&quic, &lanes, Lost::Local, Close::Done, ""),
        () = silent(&quic, &state, &lanes, mute_after / TICKS) => {
            state.give_up(&quic, &lanes, Lost::Mute, Close::Done, "no sign of life");
            return;
        }
    }
    close::confirmed(&quic, mute_after).await;
}

/// Waits until the peer has owed an answer and sent nothing for [`TICKS`] ticks.
async fn silent(
    quic: &quinn::Connection,
    state: &ConnectionState,
    lanes: &[Arc<Lane>],
    tick: Duration,
) {
    let owed =
        || state.owed.load(Ordering::Relaxed) > 0 || lanes.iter().any(|lane| lane.open() > 0);
    let received = || quic.stats().udp_rx.datagrams;
    loop {
        while !owed() {
            state.request_started.notified().await;
        }
        let (mut last, mut quiet) = (received(), 0);
        let mut probes = Vec::new();
        while owed() {
            sleep(tick).await;
            let now = received();
            if now != last {
                (last, quiet) = (now, 0);
                probes.retain_mut(|probe: &mut Call| !probe.is_over());
                continue;
            }
            quiet += 1;
            if quiet >= TICKS {
                return;
            }
            if probes.len() < PROBES {
                probes.extend(lanes.first().and_then(Lane::probe));
            }
        }
    }
}
