//! The limit on open files of this process.
//!
//! Most shells set a soft limit of 1,024, far below the hard limit, and each HTTP connection takes one file descriptor.
//! Invariant: a gateway leaves descriptors for the rest of its process, because a node without any can store nothing.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors that are reserved for the process itself: sockets, segments, and the files of shards.
const OWN: u64 = 1_024;

/// Raises the soft limit to the hard limit.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = Rlimit { current: maximum, maximum };
    if current != maximum
        && let Err(error) = setrlimit(Resource::Nofile, highest)
    {
        tracing::warn!(%error, "the limit on open files cannot be raised");
    }
}

/// Reduces the wanted number of gateway connections to what the limit allows, with a warning.
pub(crate) fn connections(wanted: u32) -> u32 {
    let limit = getrlimit(Resource::Nofile).current;
    let allowed = within(limit, wanted);
    if allowed < wanted {
        let limit = limit.unwrap_or_default();
        tracing::warn!(
            "this process may open {limit} files, so the gateway takes {allowed} connections and not {wanted} \
             (max_connections); raise the limit with 'ulimit -n', or LimitNOFILE= of systemd"
        );
    }
    allowed
}

fn within(limit: Option<u64>, wanted: u32) -> u32 {
    let Some(limit) = limit else { return wanted };
    let room = limit.saturating_sub(OWN).max(limit / 2);
    u32::try_from(room).map_or(wanted, |room| wanted.min(room))
}

#[cfg(test)]
mod tests {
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
            assert_eq!(within(limit, wanted), allowed, "{limit:?}");
        }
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
