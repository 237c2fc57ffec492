//! Parses decompressed requests of remote read for [`crate::fuzzing`].
//!
//! Invariant: the matchers are compiled, but nothing is read from a cluster.

use quorate_client::Level;
use quorate_influxql::{Governor, Limits};
use tokio_util::sync::CancellationToken;

use super::{ReaderGeneration, WriteDestination, decode};

/// Returns whether a request is accepted.
#[must_use]
pub fn remote_read(body: &[u8]) -> bool {
    let from = WriteDestination {
        database: "db".to_owned(),
        policy: None,
        level: Level::Quorum,
        awaits_live_replicas: false,
        convert_integers: false,
    };
    let held = Governor::new(Limits::default()).budget().hold();
    decode(body, &from, ReaderGeneration::Current, held, &CancellationToken::new()).is_ok()
}
