//! A failure detector that closes the connection to a silent peer. A silent peer that owes answers
//! is *mute*, and is disconnected soon. Any other silent peer is disconnected after `idle_timeout`.
//!
//! Invariants: any packet from the peer counts as a sign of life, and a silent peer is probed, so a
//! peer that is only slow to answer is never mute. A peer that owes nothing is never mute. Silence
//! is counted in timer ticks instead of wall time, so a pause of this process does not make all
//! peers look mute. [`super::Connection`] starts one such task per connection.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quinn::VarInt;
use quorate_protocol::code::Close;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{ConnectionState, Lost, close};
use crate::{config::TransportConfig, lane::MultiplexedLane, patience::stretch};

/// The time after which a peer is mute is divided into this many ticks.
const TICKS_UNTIL_MUTE: u32 = 8;
/// The pause between the keep-alives of a quiet connection is divided into this many ticks.
const QUIET_TICKS: u32 = 32;
/// A peer may always take this many round trips to answer.
const ROUND_TRIPS: u32 = 3;

/// Runs until the connection ends, and closes it when the peer is silent or `stop` is cancelled.
/// After any other close from this side, the task waits for the peer's confirmation.
pub(super) async fn watch<const N: usize>(
    quic: quinn::Connection,
    state: Arc<ConnectionState>,
    lanes: [Arc<MultiplexedLane>; N],
    config: TransportConfig,
    is_quiet: bool,
    stop: CancellationToken,
) {
    let silent = |why| state.give_up(&quic, &lanes, why, Close::Done, "no sign of life");
    tokio::select! {
        biased;
        lost = quic.closed() => if lost != quinn::ConnectionError::LocallyClosed { return },
        () = stop.cancelled() => state.give_up(&quic, &lanes, Lost::Local, Close::Done, ""),
        () = wait_until_mute(&quic, &state, &lanes, &config) => return silent(Lost::Mute),
        // QUIC itself times the other connections out.
        () = timed_out(&quic, &config), if is_quiet => return silent(Lost::TimedOut),
    }
    close::confirmed(&quic, config.mute_after).await;
}

/// How long the peer may take to acknowledge a packet, on this link.
fn ack_timeout(quic: &quinn::Connection, config: &TransportConfig) -> Duration {
    let rtt = quic.rtt();
    let most = config.idle_timeout.max(config.mute_after).max(rtt * ROUND_TRIPS);
    stretch(config.mute_after, rtt).min(most)
}

fn received(quic: &quinn::Connection) -> u64 {
    quic.stats().udp_rx.datagrams
}

/// Makes QUIC send a packet that the peer must acknowledge. quinn has no call for that, but it
/// announces a window that has grown. Unlike a request, this needs no credit, and works while the
/// peer reads no stream.
fn probe(quic: &quinn::Connection, config: &TransportConfig) {
    let window = config.receive_window();
    for bytes in [window - 1, window] {
        quic.set_receive_window(VarInt::from_u64(bytes).unwrap_or(VarInt::MAX));
    }
}

/// Waits until the peer has owed an answer and sent nothing for [`TICKS_UNTIL_MUTE`] ticks.
async fn wait_until_mute(
    quic: &quinn::Connection,
    state: &ConnectionState,
    lanes: &[Arc<MultiplexedLane>],
    config: &TransportConfig,
) {
    let owed = || {
        state.streams_awaiting_frame.load(Ordering::Relaxed) > 0
            || lanes.iter().any(|lane| lane.open() > 0)
    };
    let heard = || received(quic) + state.byte_counts.received();

    loop {
        while !owed() {
            state.request_started.notified().await;
        }

        let mut last = heard();
        let mut silent = 0;
        while owed() {
            sleep(ack_timeout(quic, config) / TICKS_UNTIL_MUTE).await;
            let now = heard();
            if now != last {
                last = now;
                silent = 0;
                continue;
            }

            silent += 1;
            if silent >= TICKS_UNTIL_MUTE {
                return;
            }
            // QUIC retransmits at growing intervals, which would make a short outage look like a
            // long one.
            probe(quic, config);
        }
    }
}

/// Waits until the peer of a quiet connection has left its keep-alives unanswered.
async fn timed_out(quic: &quinn::Connection, config: &TransportConfig) {
    let pause = config.quiet_pause();
    let tick = (pause / QUIET_TICKS).max(Duration::from_millis(1));
    let mut last = received(quic);
    let mut silent = Duration::ZERO;
    while silent < config.idle_timeout || silent < pause + ack_timeout(quic, config) {
        sleep(tick).await;
        let now = received(quic);
        silent = if now == last { silent + tick } else { Duration::ZERO };
        last = now;
    }
}
