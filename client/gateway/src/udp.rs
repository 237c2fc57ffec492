//! Takes line protocol over UDP into one database.
//!
//! Invariants: a datagram never waits for the cluster, so the system's buffer stays empty. Every line that the gateway has
//! received is stored or counted as dropped.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use quorate_client::{
    Batch, Writer,
    line::{self, Options},
    writer::{WriterConfig, WriterStats},
};
use tokio::{net::UdpSocket, time::interval};
use tokio_util::sync::CancellationToken;

use crate::{lines::now, shared::Shared, store::Destination};

/// The points that may wait for the cluster, in bytes.
const WAITING_BYTES: usize = 4 << 20;
/// How often lost points are counted, and how often at most the log tells of them.
const COUNT_EVERY: Duration = Duration::from_secs(1);
const WARN_EVERY: u32 = 60;

pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(addr)?;
    socket.set_nonblocking(true)?;
    let addr = socket.local_addr()?;
    tracing::warn!(%addr, "taking line protocol over UDP, without authentication: everybody who reaches it can write");
    UdpSocket::from_std(socket)
}

/// Receives until the gateway stops, and then writes the points that it has.
pub(crate) fn serve(
    shared: Arc<Shared>,
    socket: UdpSocket,
    database: String,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let to = Destination { database, policy: None, level: shared.config.consistency };
        let options = to.options(shared.config.timeout());
        let config =
            WriterConfig { options, budget_bytes: WAITING_BYTES, ..WriterConfig::default() };
        let writer = shared.store.client().writer(&to.database, config);
        let (mut datagram, mut timer) = (vec![0; 1 << 16], interval(COUNT_EVERY));
        let (mut counted, mut dropped, mut quiet) = (WriterStats::default(), 0, 0_u32);
        loop {
            tokio::select! {
                () = stop.cancelled() => return writer.close().await,
                Ok(length) = socket.recv(&mut datagram) => dropped += push(&writer, &datagram[..length]),
                _ = timer.tick() => {
                    let (stats, lost) = (writer.stats(), |it: &WriterStats| it.failed + it.dropped);
                    shared.senders.count(None, (stats.written - counted.written) as usize);
                    dropped += count("refused", lost(&stats) - lost(&counted));
                    (counted, quiet) = (stats, quiet.saturating_sub(1));
                    if dropped > 0 && quiet == 0 {
                        let database = &to.database;
                        tracing::warn!(dropped, database, "lines that came over UDP were dropped; check that the database exists, and the lines");
                        (dropped, quiet) = (0, WARN_EVERY);
                    }
                }
            }
        }
    })
}

/// Hands the lines of a datagram to the writer, and returns how many were dropped.
fn push(writer: &Writer, datagram: &[u8]) -> u64 {
    let mut batch = Batch::new();
    let read = line::parse_into(
        &mut batch,
        datagram,
        Options { default_time: now(), ..Options::default() },
    );
    let refused = batch.points().filter(|point| writer.try_push(point).is_err()).count();
    count("malformed", read.errors.len() as u64) + count("busy", refused as u64)
}

fn count(reason: &'static str, lines: u64) -> u64 {
    if lines > 0 {
        metrics::counter!("quorate_gateway_udp_dropped_total", "reason" => reason).increment(lines);
    }
    lines
}
