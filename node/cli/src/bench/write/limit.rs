//! Measures what the machine can do at best, just before the load, like `bench limits` but shorter.

use std::{path::Path, time::Duration};

use quorate_client::Env;

use crate::{
    bench::{append, quic::BenchPeerConnection},
    fail::Fail,
};

const MEASURING_TIME: Duration = Duration::from_secs(1);
/// About an encoded batch.
const APPEND_BYTES: usize = 256 << 10;
/// About what a lane writes at once.
const MESSAGE_BYTES: usize = 64 << 10;
/// About how many such messages are under way.
const MESSAGES_IN_FLIGHT: usize = 32;

/// Bytes per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct BaselineThroughput {
    /// Appended and synced.
    pub(super) append: f64,
    /// Over QUIC, to another process of this machine.
    pub(super) quic: f64,
}

pub(super) async fn measure(dir: &Path, env: &Env) -> Result<BaselineThroughput, Fail> {
    let disk = dir.join("limit");
    std::fs::create_dir(&disk).map_err(Fail::failed)?;
    let append =
        append::measure(&disk, append::FileState::Preallocated, APPEND_BYTES, MEASURING_TIME);
    let append = append.map_err(Fail::failed)?.bytes_per_second();
    std::fs::remove_dir_all(&disk).map_err(Fail::failed)?;
    let connection = BenchPeerConnection::open(&dir.join("limit-pki"), env).await?;
    let quic = connection
        .measure(MESSAGE_BYTES, MESSAGES_IN_FLIGHT, MEASURING_TIME)
        .await?
        .bytes_per_second();
    connection.close().await?;
    Ok(BaselineThroughput { append, quic })
}
