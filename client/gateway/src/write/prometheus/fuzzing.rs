//! Parses decompressed requests of remote write for [`crate::fuzzing`].
//!
//! Invariant: the results are those of [`drain`].

use quorate_client::Batch;

use super::{RemoteWriteMapping, RemoteWriteMessage, RemoteWriteVersion};
use crate::{
    store::known_series::{CachedBatch, KnownSeries},
    write::fuzzing::drain,
};

/// Reads a request of version 1.0 or 2.0.
pub fn remote_write(body: &[u8], is_v2: bool, each: &mut dyn FnMut(&Batch)) -> Option<usize> {
    let version = if is_v2 { RemoteWriteVersion::V2 } else { RemoteWriteVersion::V1 };
    let _ = RemoteWriteMessage::memory(version, body);
    drain(
        &mut RemoteWriteMapping::new(
            RemoteWriteMessage::read(version, body),
            CachedBatch::default(),
        ),
        each,
    )
}

/// Reads a request of version 1.0 with the series that an earlier request has left in the cache.
pub fn remote_write_cached(
    earlier: &[u8],
    body: &[u8],
    each: &mut dyn FnMut(&Batch),
) -> Option<usize> {
    let known = KnownSeries::new(1 << 20, 1);
    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V1, earlier),
        known.take(),
    );
    if drain(&mut mapping, &mut |_| {}) == Some(0) {
        known.keep(mapping.intake.take_cached());
    }
    drain(
        &mut RemoteWriteMapping::new(
            RemoteWriteMessage::read(RemoteWriteVersion::V1, body),
            known.take(),
        ),
        each,
    )
}
