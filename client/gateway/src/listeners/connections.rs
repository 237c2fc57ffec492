//! Serves the TCP connections of Graphite's senders.
//!
//! Invariants:
//!
//! - Only whole lines go into the queue, because a truncated line may still parse, with a wrong
//!   value.
//! - A connection is read only when the queue has capacity, and buffers at most one unfinished
//!   line.
//! - An idle connection stays open, because its sender would lose the first lines that it writes
//!   after a close.
//! - A connection beyond the limit is closed and counted, because senders never disconnect to free
//!   a slot.

use std::{
    io::{ErrorKind, Read},
    mem::take,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{SocketContext, losses::ListenerLossKind, queue::reserve};
use crate::{
    config::GatewayConfig,
    http::memory_budget::{MemoryBudget, MemoryBudgetShare},
    sockets::accept,
};

/// The longest line, and the most bytes that are read at once.
pub(super) const LINE_BYTES: usize = 4 << 10;
pub(super) const TOO_LONG: &str = "a line is longer than 4 KiB";
const READ_BYTES: usize = 16 << 10;
/// The memory of an idle connection.
const TASK_BYTES: u32 = 2 << 10;
/// After this much silence, the kernel sends TCP keepalive probes.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

/// The most connections. They take at most a quarter of `buffer_bytes`, and do not count towards
/// HTTP's `max_connections`.
pub(super) fn max_connections(config: &GatewayConfig) -> u32 {
    (config.buffer_bytes / 4 / TASK_BYTES).min(config.graphite_files.unwrap_or(u32::MAX)).max(1)
}

/// Serves connections until the gateway stops, and then reads the data that they have already sent.
pub(super) async fn serve(
    mut listeners: Vec<TcpListener>,
    max_connections: u32,
    context: Arc<SocketContext>,
) {
    let budget = &context.queue.memory_budget;
    // If unfinished lines could take all of `buffer_bytes`, no memory would be left to read their
    // ends.
    let for_lines = MemoryBudget::new((budget.total() / 8).max(LINE_BYTES) as u32);
    let advice = if max_connections < budget.total() as u32 / 4 / TASK_BYTES {
        "raise the limit on open files with 'ulimit -n', or LimitNOFILE= of systemd"
    } else {
        "raise `memory`"
    };
    let full = format!(
        "the listener is at its limit of {max_connections} connections, and has closed a \
            further one; {advice}"
    );

    let mut open = JoinSet::new();
    let mut waiting = Vec::new();
    loop {
        let (stream, sender) = match context.stop.run_until_cancelled(accept(&mut listeners)).await
        {
            Some(Some((stream, peer))) => (stream, peer.ip()),
            Some(None) => continue,
            // The gateway is stopping. Serve the connections that the kernel has already accepted.
            None => {
                waiting.extend(
                    listeners
                        .drain(..)
                        .filter_map(|listener| Some((listener.into_std().ok()?, max_connections))),
                );
                let Some(next) = next_waiting(&mut waiting) else { break };
                next
            }
        };

        while open.try_join_next().is_some() {}
        if open.len() >= max_connections as usize {
            context.losses.count(ListenerLossKind::Connection, 1, sender, &full);
            continue;
        }

        let _ = SockRef::from(&stream)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER));
        let share = reserve(budget, TASK_BYTES as usize).await;
        let context = Arc::clone(&context);
        let for_lines = for_lines.clone();
        open.spawn(async move {
            read(&stream, sender, &context, &for_lines).await;
            drop(share);
        });
    }

    while open.join_next().await.is_some() {}
}

/// Returns the next connection that the kernel accepted before the stop. Each socket is paired with
/// the number of connections that it may still return.
fn next_waiting(sockets: &mut Vec<(std::net::TcpListener, u32)>) -> Option<(TcpStream, IpAddr)> {
    loop {
        let (socket, left) = sockets.last_mut()?;
        if *left > 0
            && let Ok((stream, peer)) = socket.accept()
            && let Ok(stream) =
                stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream))
        {
            *left -= 1;
            return Some((stream, peer.ip().to_canonical()));
        }
        sockets.pop();
    }
}

/// Reads one connection, and queues its whole lines. `for_lines` is the budget for the unfinished
/// lines of all connections.
async fn read(
    stream: &TcpStream,
    sender: IpAddr,
    context: &SocketContext,
    for_lines: &MemoryBudget,
) {
    let SocketContext { queue, losses, stop } = context;
    let mut lines = TcpLineSplitter::default();
    let mut held = Vec::<MemoryBudgetShare>::new();

    // After a stop, read only as much as the kernel can have buffered, so that a busy sender cannot
    // delay the shutdown.
    let mut left = None;
    while left != Some(0) {
        if left.is_none() && stop.run_until_cancelled(stream.readable()).await.is_none() {
            left = Some(SockRef::from(stream).recv_buffer_size().unwrap_or(0));
        }

        let reservation = queue.reservation(LINE_BYTES + READ_BYTES).await;
        let mut buffer = vec![0; READ_BYTES];
        let mut receive = || (&*SockRef::from(stream)).read(&mut buffer);
        // Tokio may not have noticed data that arrived before the stop, so read the socket directly
        // then.
        let got =
            if left.is_some() { receive() } else { stream.try_io(Interest::READABLE, receive) };
        let length = match got {
            Err(error) if error.kind() == ErrorKind::WouldBlock && left.is_none() => continue,
            Ok(0) | Err(_) => break,
            Ok(length) => length,
        };
        left = left.map(|left: usize| left.saturating_sub(length));

        let (whole, is_too_long) = lines.add(&buffer[..length]);
        losses.count(ListenerLossKind::Malformed, is_too_long.into(), sender, TOO_LONG);

        // Reserve memory for the unfinished line. Without memory, that line is skipped.
        held.clear();
        if let bytes @ 1.. = lines.partial_line.len() {
            if let Some(share) = for_lines.take_within(bytes, for_lines.total()) {
                held = vec![share, reserve(&queue.memory_budget, bytes).await];
            } else {
                lines = TcpLineSplitter { partial_line: Vec::new(), is_skipping: true };
                losses.count(
                    ListenerLossKind::Busy,
                    1,
                    sender,
                    "there is no memory left to buffer unfinished lines; raise `memory`",
                );
            }
        }

        if !whole.is_empty() {
            queue.push(reservation, whole.into(), sender);
        }
    }

    let is_cut = !lines.partial_line.trim_ascii().is_empty();
    losses.count(
        ListenerLossKind::Malformed,
        is_cut.into(),
        sender,
        "a connection has ended without a final newline",
    );
}

/// Splits a byte stream into whole lines.
#[derive(Default)]
pub(super) struct TcpLineSplitter {
    partial_line: Vec<u8>,
    /// Whether the stream is within a line that is too long.
    is_skipping: bool,
}

impl TcpLineSplitter {
    /// Returns the lines that these bytes complete, and whether an unfinished line has become too
    /// long with them.
    pub(super) fn add(&mut self, mut bytes: &[u8]) -> (Vec<u8>, bool) {
        let is_newline = |byte: &u8| *byte == b'\n';
        if self.is_skipping {
            let Some(end) = bytes.iter().position(is_newline) else { return (Vec::new(), false) };
            bytes = &bytes[end + 1..];
        }
        let mut whole = Vec::new();
        let rest = bytes.iter().rposition(is_newline).map_or(0, |at| at + 1);
        if rest > 0 {
            whole = [&take(&mut self.partial_line)[..], &bytes[..rest]].concat();
        }
        self.is_skipping = self.partial_line.len() + bytes.len() - rest > LINE_BYTES;
        self.partial_line = if self.is_skipping {
            Vec::new()
        } else {
            [&self.partial_line[..], &bytes[rest..]].concat()
        };
        (whole, self.is_skipping)
    }
}
