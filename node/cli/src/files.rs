//! The limit on open files of this process.
//!
//! Most shells set a soft limit of 1,024, far below the hard limit, and each connection takes one
//! file descriptor.
//! Invariant: a gateway leaves descriptors for the rest of its process, because a node without any
//! can store nothing.

use quorate_gateway::GatewayConfig;
pub(crate) use quorate_node::platform::raise_open_file_limit as raise;
use quorate_node_shard::further_shard_files;
use rustix::process::{Resource, getrlimit};

/// Descriptors that are reserved for the process itself: sockets, segments, and the files of the
/// first 256 shards.
const RESERVED_DESCRIPTORS: u64 = 1_024;

/// Reduces the connections of a gateway to what the limit allows, with a warning for those of HTTP.
pub(crate) fn limit_connections(config: &mut GatewayConfig) {
    let limit = getrlimit(Resource::Nofile).current;
    let wanted = config.max_connections;
    let (allowed, for_graphite) =
        split_descriptors(descriptors_for_connections(limit), wanted, config.graphite.is_some());
    config.max_connections = allowed;
    config.graphite_files = Some(for_graphite);
    if allowed < wanted {
        let limit = limit.unwrap_or_default();
        tracing::warn!(
            "this process may open {limit} files, so the gateway accepts {allowed} connections \
             and not {wanted} (max_connections). Raise 'ulimit -n', or systemd's LimitNOFILE="
        );
    }
}

/// The descriptors of HTTP and of Graphite. HTTP comes first, but leaves Graphite half.
fn split_descriptors(room: u32, for_http: u32, has_graphite: bool) -> (u32, u32) {
    let for_http = for_http.min(if has_graphite { room / 2 } else { room });
    (for_http, room - for_http)
}

/// The descriptors that all connections may take.
fn descriptors_for_connections(limit: Option<u64>) -> u32 {
    let own = RESERVED_DESCRIPTORS + further_shard_files(limit);
    let room = limit.map(|limit| limit.saturating_sub(own).max(limit / 2));
    room.and_then(|room| u32::try_from(room).ok()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use rustix::process::{Rlimit, setrlimit};

    use super::*;

    #[test]
    fn connections_leave_files_for_everything_else() {
        for (limit, wanted, allowed) in [
            (None, 4_096, 4_096),
            (Some(1 << 40), 4_096, 4_096),
            (Some(5_120), 4_096, 4_096),
            (Some(4_096), 4_096, 3_072),
            (Some(1_024), 4_096, 512),
            (Some(1_024), 100, 100),
        ] {
            assert_eq!(
                split_descriptors(descriptors_for_connections(limit), wanted, false).0,
                allowed,
                "{limit:?}"
            );
        }
        assert_eq!(
            split_descriptors(descriptors_for_connections(Some(16_384)), 4_096, true),
            (4_096, 9_856)
        );
        assert_eq!(descriptors_for_connections(Some(1 << 20)), (1 << 20) - 1_024 - 8_192);
        assert_eq!(
            split_descriptors(descriptors_for_connections(Some(4_096)), 4_096, true),
            (1_536, 1_536)
        );
    }

    #[test]
    fn a_process_takes_all_files_that_it_may_have() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        // The soft limit starts below the hard limit, as in a shell.
        let lower = Rlimit { current: maximum.map(|most| most - 1), maximum };
        setrlimit(Resource::Nofile, lower).unwrap();
        raise();
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
