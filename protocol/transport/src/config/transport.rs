//! Settings of QUIC and of the layers above it, for both sides of a connection.
//!
//! Invariants: all receive windows derive from one byte budget, so unread streams can never use up
//! the window that lanes need. 0-RTT and datagrams are off, because every message needs an answer
//! and none may be replayed. Clients use these settings to dial; nodes use them to dial and to
//! listen.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::duration;

/// Largest path MTU at which segmentation offload works. The system sends ten segments at once, and
/// loses all of them if they exceed 65,535 bytes together.
const MAX_OFFLOAD_MTU: u16 = 6_500;
/// Minimum stream limit of each side, regardless of the budget. It covers the lanes and a few more
/// streams.
const MIN_STREAMS: u32 = 8;
/// Minimum window before `Welcome`. The opening messages fit into it, with room for future fields.
const MIN_STRANGER_WINDOW: u32 = 4 << 10;
/// Minimum window of a stream.
const MIN_STREAM_WINDOW: u32 = 64 << 10;
/// Longer than any process runs; unlike [`Duration::MAX`], it can be multiplied and added to a
/// time.
const FOREVER: Duration = Duration::from_hours(30 * 365 * 24);
/// The shortest interval of a timer that repeats.
const MIN_TIMER_INTERVAL: Duration = Duration::from_millis(1);
/// QUIC multiplies the round trip time by large factors when it backs off.
const MAX_INITIAL_RTT: Duration = Duration::from_secs(60);
/// A semaphore of a 32-bit machine can count this many requests.
const MAX_REQUESTS: u32 = 1 << 24;
/// With more peers than this, a node sends as many periodic messages in all, such as keep-alives,
/// as it would to this many. Otherwise their cost would grow with the square of the cluster's size.
#[doc(hidden)]
pub const FEW_PEERS: u32 = 6;
/// The longest pause between the keep-alives of a client. Linux forgets a UDP flow through a NAT
/// after 30 s.
const MAX_QUIET_PAUSE: Duration = Duration::from_secs(25);
/// The least idle timeout that a node offers on a quiet connection. The client's is usually
/// shorter, and then applies.
const QUIET_IDLE_OFFER: Duration = Duration::from_secs(60);
/// How often a connection looks whether its path carries larger packets by now. Each search costs
/// tens of kilobytes.
const MTU_SEARCH_EVERY: Duration = Duration::from_mins(10);
const QUIET_MTU_SEARCH_EVERY: Duration = Duration::from_hours(24);

/// Settings of connections. The two sides may have different ones. The longest duration means no
/// limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "documented", derive(documented::Documented, documented::DocumentedFields))]
#[serde(deny_unknown_fields, default)]
pub struct TransportConfig {
    /// How long a dial may take. Default 2 s. A node that answers after more than 100 ms gets up to
    /// ten times as long. Keep it shorter than `idle_timeout`.
    #[serde(with = "duration")]
    pub connect_timeout: Duration,
    /// A connection is lost if nothing arrives for this long. Default 5 s. Less detects dead peers
    /// sooner. More survives longer network gaps, and saves an idle client's traffic, up to 25 s.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// How long a node waits on an idle connection to another node before it sends a sign of life.
    /// Default 300 ms. It waits at most a third of `mute_after`. With more than six other nodes, it
    /// waits longer in proportion, up to a third of `idle_timeout`.
    #[serde(with = "duration")]
    pub keep_alive: Duration,
    /// A connection is closed if its peer owes answers, and sends no packet at all for this long.
    /// Default 1 s. Above a round trip of 100 ms, this time grows in proportion, up to
    /// `idle_timeout`.
    #[serde(with = "duration")]
    pub mute_after: Duration,
    /// First pause before a lost peer is dialled again. Default 50 ms; each failure doubles it.
    #[serde(with = "duration")]
    pub backoff_min: Duration,
    /// Longest pause between dials of a peer that is down. Default 5 s.
    #[serde(with = "duration")]
    pub backoff_max: Duration,
    /// After this many answers in a row that it cannot store, a node gets no writes that other
    /// nodes can take. Default 5.
    pub breaker_failures: u32,
    /// Most writes at a time for a node on trial, which is one that has just failed or lost its
    /// connection. Default 16. It gets one write, then two, four and so on, and its other writes
    /// are hinted. More makes trials longer.
    pub breaker_trials: u32,
    /// A trial ends in any case when the node's connection has held for this long. Default 10 s. A
    /// node that fails again before that gets one write at a time until then.
    #[serde(with = "duration")]
    pub breaker_hold: Duration,
    /// After its certificate was renewed, this side replaces its connections one by one within this
    /// time. Default 5 s.
    #[serde(with = "duration")]
    pub renew_spread: Duration,
    /// Assumed round trip time until one is measured. Default 50 ms. Less sends lost handshakes
    /// again sooner.
    #[serde(with = "duration")]
    pub initial_rtt: Duration,
    /// Payload bytes that a dialler may have unanswered on one connection; the listening side
    /// grants them. Default 16 MiB, or less in a node with little `memory`; at least the largest
    /// frame. This bounds a node's memory per peer.
    pub credit: u32,
    /// Requests that may be unanswered on one connection. Default 1,024. Further ones are answered
    /// with "busy".
    pub max_requests: u32,
    /// Payload bytes of one request or answer in several frames. Default 256 MiB. Only metadata is
    /// that large.
    pub max_message: u32,
    /// Bytes that all streams of a connection together may have received and not yet read. Default
    /// 64 MiB.
    pub receive_budget: u32,
    /// Bytes that one stream may have received and not yet read. Default 1 MiB. It must exceed
    /// bandwidth times round trip time; more adds queueing.
    pub stream_window: u32,
    /// The QUIC window that a node gives a peer that has not yet identified itself, in bytes.
    /// Default 64 KiB, at least 4 KiB.
    pub stranger_window: u32,
    /// Bytes sent and not yet acknowledged per connection. Default 8 MiB.
    pub send_window: u32,
    /// Whether this side sends with plain CUBIC, as TCP usually does. Default false. With true it
    /// shares a link with a short queue evenly with TCP, but is much slower on a long link that
    /// loses packets.
    pub plain_cubic: bool,
    /// Largest UDP payload that is probed for, in bytes, 1,200 to 65,000. Default 6,000. More than
    /// 6,500 turns segmentation offload off, and pays only if the network carries such packets.
    pub max_mtu: u16,
    /// Whether the operating system may cut large sends into packets. Default true; this is 3.5
    /// times faster.
    pub segmentation_offload: bool,
    /// Whether a node keeps a connection whose peer changes its address, as behind a NAT. Default
    /// true. With false, such a peer dials again after `mute_after`.
    pub migration: bool,
    /// UDP socket buffers in bytes, as far as the system allows. Default 4 MiB. With less than 1
    /// MiB, bursts may be lost.
    pub socket_buffer: u32,
    /// Connections that a node keeps open at once. Default 4,096. It refuses further ones, except
    /// those of members and admins.
    pub max_connections: u32,
    /// Handshakes that a node has in progress at once. Default 256. It refuses further ones.
    pub max_handshakes: u32,
    /// Bytes of a dialler's packets that a node keeps until it decides whether to let it in.
    /// Default 16 KiB. A handshake needs 2 to 4 KiB.
    pub handshake_buffer: u32,
    /// How long a stopping side lets requests in progress finish. Default 5 s.
    #[serde(with = "duration")]
    pub drain_timeout: Duration,
}

impl Default for TransportConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            idle_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_millis(300),
            mute_after: Duration::from_secs(1),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(5),
            breaker_failures: 5,
            breaker_trials: 16,
            breaker_hold: Duration::from_secs(10),
            renew_spread: Duration::from_secs(5),
            initial_rtt: Duration::from_millis(50),
            credit: 16 << 20,
            max_requests: 1024,
            max_message: 256 << 20,
            receive_budget: 64 << 20,
            stream_window: 1 << 20,
            stranger_window: 64 << 10,
            send_window: 8 << 20,
            plain_cubic: false,
            max_mtu: 6_000,
            segmentation_offload: true,
            migration: true,
            socket_buffer: 4 << 20,
            max_connections: 4096,
            max_handshakes: 256,
            handshake_buffer: 16 << 10,
            drain_timeout: Duration::from_secs(5),
        }
    }
}

#[doc(hidden)]
impl TransportConfig {
    /// The same settings, with extreme values replaced by ones that mean the same and are safe to
    /// compute with.
    #[must_use]
    pub fn bounded(&self) -> Self {
        // For QUIC, an idle timeout of 0 means none.
        let idle = if self.idle_timeout < MIN_TIMER_INTERVAL { FOREVER } else { self.idle_timeout };
        Self {
            connect_timeout: self.connect_timeout.min(FOREVER),
            idle_timeout: idle.min(FOREVER),
            keep_alive: self.keep_alive.min(FOREVER),
            mute_after: self.mute_after.min(FOREVER),
            backoff_min: self.backoff_min.min(FOREVER),
            backoff_max: self.backoff_max.min(FOREVER),
            breaker_hold: self.breaker_hold.clamp(MIN_TIMER_INTERVAL, FOREVER),
            renew_spread: self.renew_spread.min(FOREVER),
            initial_rtt: self.initial_rtt.clamp(MIN_TIMER_INTERVAL, MAX_INITIAL_RTT),
            max_requests: self.max_requests.min(MAX_REQUESTS),
            send_window: self.send_window.max(MIN_STRANGER_WINDOW),
            drain_timeout: self.drain_timeout.min(FOREVER),
            ..self.clone()
        }
    }

    /// How long a client waits on a quiet connection before it sends a sign of life. The rest of
    /// `idle_timeout` is for the answer.
    pub(crate) fn quiet_pause(&self) -> Duration {
        (self.bounded().idle_timeout * 17 / 20).clamp(MIN_TIMER_INTERVAL, MAX_QUIET_PAUSE)
    }

    /// Number of streams for requests: half of the stream windows that fit into `receive_budget`.
    /// The other half is for answers that have no end.
    #[must_use]
    pub(crate) fn max_streams(&self) -> u32 {
        (self.receive_budget / self.stream_window.max(MIN_STREAM_WINDOW) / 2).max(MIN_STREAMS)
    }

    /// Payload bytes that this side grants to a dialler. The credit always covers one frame of
    /// maximum size.
    #[must_use]
    pub fn granted_credit(&self) -> u32 {
        self.credit.max(quorate_protocol::frame::MAX_FRAME)
    }

    /// Bytes that all streams of a connection together may have received and not yet read.
    #[must_use]
    pub fn receive_window(&self) -> u64 {
        let window = u64::from(self.stream_window.max(MIN_STREAM_WINDOW));
        // Both kinds of streams fill this window; see `max_streams`.
        u64::from(self.receive_budget)
            .max(window * u64::from(self.max_streams()) * 2)
            .min((1 << 62) - 1)
    }

    /// Bytes that one stream may have received and not yet read.
    pub(crate) fn window_of_stream(&self) -> usize {
        self.stream_window.max(MIN_STREAM_WINDOW) as usize
    }

    fn mtu(&self) -> u16 {
        self.max_mtu.clamp(1200, 65_000)
    }

    /// The settings of a UDP endpoint.
    #[must_use]
    pub fn endpoint(&self) -> quinn::EndpointConfig {
        let mut endpoint = quinn::EndpointConfig::default();
        // `mtu` is within the range that the setter accepts (1,200 to 65,527), so the call cannot
        // fail.
        let _ = endpoint.max_udp_payload_size(self.mtu().max(1472));
        endpoint
    }

    /// The settings of a connection that a node dials.
    #[must_use]
    pub fn quic(&self) -> Arc<quinn::TransportConfig> {
        Arc::new(self.bounded().settings(MTU_SEARCH_EVERY))
    }

    /// The settings of a connection that a node dials if it has so many peers that it must space
    /// its keep-alives out. The connection must be [quiet](crate::quiet), or the peer would send
    /// them instead.
    pub(crate) fn quic_among(&self, peers: usize) -> Option<Arc<quinn::TransportConfig>> {
        let config = self.bounded();
        let usual = config.keep_alive_pause();
        let spaced = usual.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX)) / FEW_PEERS;
        let pause = spaced.min(config.idle_timeout / 3);

        (pause > usual).then(|| {
            let mut quic = config.settings(MTU_SEARCH_EVERY);
            quic.keep_alive_interval(Some(pause));
            Arc::new(quic)
        })
    }

    fn keep_alive_pause(&self) -> Duration {
        self.keep_alive.min(self.mute_after / 3).max(MIN_TIMER_INTERVAL)
    }

    /// The settings of a [quiet](crate::quiet) connection that a client dials.
    pub(crate) fn quiet_quic(&self) -> Arc<quinn::TransportConfig> {
        let config = self.bounded();
        let mut quic = config.settings(QUIET_MTU_SEARCH_EVERY);
        // The node has this timeout too, and hears the client only once in a pause. The client
        // gives up earlier by itself.
        quic.max_idle_timeout((config.idle_timeout * 2).try_into().ok())
            .keep_alive_interval(Some(config.quiet_pause()));
        Arc::new(quic)
    }

    /// The settings of an incoming connection. Its windows stay small until the peer is
    /// authenticated.
    #[must_use]
    pub fn quic_for_strangers(&self) -> Arc<quinn::TransportConfig> {
        self.for_strangers(self.bounded().settings(MTU_SEARCH_EVERY))
    }

    /// Like [`Self::quic_for_strangers`], for a [quiet](crate::quiet) connection.
    #[must_use]
    pub fn quiet_quic_for_strangers(&self) -> Arc<quinn::TransportConfig> {
        let config = self.bounded();
        let mut quic = config.settings(QUIET_MTU_SEARCH_EVERY);
        quic.max_idle_timeout((config.idle_timeout * 2).max(QUIET_IDLE_OFFER).try_into().ok())
            .keep_alive_interval(None);
        self.for_strangers(quic)
    }

    fn for_strangers(&self, mut quic: quinn::TransportConfig) -> Arc<quinn::TransportConfig> {
        let window = self.stranger_window.max(MIN_STRANGER_WINDOW);
        quic.receive_window(window.into()).send_window(window.into());
        Arc::new(quic)
    }

    fn settings(&self, mtu_search_every: Duration) -> quinn::TransportConfig {
        let window = self.stream_window.max(MIN_STREAM_WINDOW);
        let streams = self.max_streams().saturating_mul(2);
        let connection = self.receive_window();
        let mut mtu = quinn::MtuDiscoveryConfig::default();
        mtu.upper_bound(self.mtu()).interval(mtu_search_every);
        let idle = quinn::IdleTimeout::try_from(self.idle_timeout).ok();
        let mut quic = quinn::TransportConfig::default();
        quic.max_idle_timeout(idle)
            .keep_alive_interval(Some(self.keep_alive_pause()))
            .initial_rtt(self.initial_rtt)
            .max_concurrent_bidi_streams(streams.into())
            .max_concurrent_uni_streams(0u32.into())
            .stream_receive_window(window.into())
            .receive_window(quinn::VarInt::from_u64(connection).unwrap_or(quinn::VarInt::MAX))
            .send_window(self.send_window.into())
            .mtu_discovery_config(Some(mtu))
            .enable_segmentation_offload(self.segmentation_offload && self.mtu() <= MAX_OFFLOAD_MTU)
            .datagram_receive_buffer_size(None);
        if self.plain_cubic {
            quic.congestion_controller_factory(Arc::new(quinn::congestion::CubicConfig::default()));
        } else {
            quic.congestion_controller_factory(Arc::new(crate::congestion::BoundedCubicFactory));
        }
        quic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alives_are_spaced_out_from_seven_peers_on_but_three_fit_into_the_idle_timeout() {
        let config = TransportConfig::default();
        assert!(config.quic_among(6).is_none());

        // quinn has no getters, so only the debug text shows the pause.
        for (peers, pause) in [(7, "350ms"), (12, "600ms"), (usize::MAX, "1.666666666s")] {
            let settings = format!("{:?}", config.quic_among(peers).unwrap());
            assert!(
                settings.contains(&format!("keep_alive_interval: Some({pause})")),
                "{settings}"
            );
        }
    }

    #[test]
    fn the_connection_window_covers_every_stream_window() {
        let config = TransportConfig::default();
        assert!(config.max_streams() * 2 * config.stream_window <= config.receive_budget);
        assert!(config.connect_timeout < config.idle_timeout);
        assert!(config.mute_after < config.idle_timeout);
        // quinn has no getters to assert on, so this only checks that extreme values do not panic.
        for (budget, window, mtu) in [(0, 0, 0), (u32::MAX, 1, u16::MAX), (1, u32::MAX, 1200)] {
            let odd = TransportConfig {
                receive_budget: budget,
                stream_window: window,
                max_mtu: mtu,
                ..config.clone()
            };
            drop((odd.quic(), odd.endpoint()));
        }
    }
}
