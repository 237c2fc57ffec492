//! Settings for the limits on peers.

use std::time::Duration;

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

/// Limits on the resources that peers may use on a node: for each address until its peer has shown
/// a certificate, for each certificate afterwards, and for all peers together. `[transport]` has
/// the limits of a single connection. For nodes of the cluster, only `peer_connections` and the
/// limits on handshakes apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsConfig {
    /// Connections from one address at once. Default 512. The node refuses further ones, except
    /// those of members and admins. The addresses of an IPv6 /64 network count as one. Raise this
    /// where many clients share an address (NAT).
    pub address_connections: u32,
    /// Handshakes from one address at once. Default 64. The node refuses further ones.
    pub address_handshakes: u32,
    /// Handshakes that one address may begin per second. Default 50; 0 for no limit.
    pub address_handshakes_per_s: u32,
    /// How many times `address_handshakes_per_s` one address may begin at once. Default 4, at
    /// least 1. More lets the clients of one address come back sooner after a restart.
    pub address_burst: u32,
    /// Addresses that the node remembers at once, about 100 bytes each. Default 16,384, at least 1.
    /// While all of them are active, it refuses new ones.
    pub addresses: u32,
    /// With this many handshakes in progress, new peers must prove their address (a QUIC Retry, one
    /// more round trip) before they cost anything. Default 64; 0 asks every peer.
    pub retry_handshakes: u32,
    /// Connections with one certificate's name at once. Default 256. The node refuses further ones.
    pub peer_connections: u32,
    /// Streams that clients with one certificate may open per second, and as many at once. Default
    /// 2,000; 0 for no limit. Further ones wait. A page of a query takes a stream, a write takes
    /// none.
    pub peer_streams_per_s: u32,
    /// Requests that clients with one certificate may make per second, and as many at once. Default
    /// 100,000; 0 for no limit. Further ones wait.
    pub peer_requests_per_s: u32,
    /// Unanswered requests of all clients. Default: derived from `memory`. Each takes up to about
    /// 20 KiB while the node works on it. The node answers further ones with "busy".
    pub requests: u32,
    /// The share of `requests` that clients with one certificate may have. Default: derived from
    /// `memory`.
    pub peer_requests: u32,
    /// Bytes of unanswered requests of all clients. Default: derived from `memory`. When they are
    /// used up, the node answers "busy", or stops reading from a client.
    pub request_bytes: u32,
    /// The share of `request_bytes` that clients with one certificate may have; at least the
    /// largest frame. Default: derived from `memory`.
    pub peer_request_bytes: u32,
    /// Bytes of answers to all clients that wait to be sent. Default: derived from `memory`.
    /// Further answers wait.
    pub answer_bytes: u32,
    /// The share of `answer_bytes` that clients with one certificate may have; at least the largest
    /// frame. Default: derived from `memory`.
    pub peer_answer_bytes: u32,
    /// Queries of all clients that the node works on at once. Default 128. Further ones wait. A
    /// read that has turned out to be slow no longer counts here; `query_bytes` limits such reads.
    pub queries: u32,
    /// The share of `queries` that clients with one certificate may have. Default 32.
    pub peer_queries: u32,
    /// Bytes of memory for all reads that the node works on. Default: derived from `memory`. More
    /// lets more reads run at once, and larger ones.
    pub query_bytes: u64,
    /// QUIC windows of all clients together, in bytes for each direction. Default: derived from
    /// `memory`. Each connection gets a sixteenth of what is left, and at least 256 KiB.
    pub window_bytes: u32,
    /// The node closes the connection of a peer that moves less than `stall_bytes` of an unfinished
    /// request or answer within this time, in milliseconds. Default 10,000. More tolerates longer
    /// pauses of networks and peers.
    pub stall_ms: u64,
    /// Bytes that a peer must move within `stall_ms`. Default 16 KiB. Less admits slower networks.
    pub stall_bytes: u32,
    /// The node closes the connection of a client that is idle for this long, in seconds. Default
    /// 900; 0 for never. The client reconnects by itself.
    pub idle_s: u64,
    /// Log lines in 10 s about peers that were refused or closed. Default 50; 0 for none.
    pub log_lines: u32,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            address_connections: 512,
            address_handshakes: 64,
            address_handshakes_per_s: 50,
            address_burst: 4,
            addresses: 16_384,
            retry_handshakes: 64,
            peer_connections: 256,
            peer_streams_per_s: 2_000,
            peer_requests_per_s: 100_000,
            requests: 16_384,
            peer_requests: 4_096,
            request_bytes: 256 << 20,
            peer_request_bytes: 64 << 20,
            answer_bytes: 128 << 20,
            peer_answer_bytes: 32 << 20,
            queries: 128,
            peer_queries: 32,
            query_bytes: 256 << 20,
            window_bytes: 512 << 20,
            stall_ms: 10_000,
            stall_bytes: 16 << 10,
            idle_s: 900,
            log_lines: 50,
        }
    }
}

impl LimitsConfig {
    pub(crate) fn stall(&self) -> Duration {
        Duration::from_millis(self.stall_ms.max(1))
    }

    pub(crate) fn idle(&self) -> Option<Duration> {
        (self.idle_s > 0).then(|| Duration::from_secs(self.idle_s))
    }
}
