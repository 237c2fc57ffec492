//! The TCP connections of Graphite's senders.
//!
//! Invariants: only whole lines go into the queue, because a line that was cut short may still parse, with a wrong value.
//! A connection is read only when the queue has room, and keeps no more than one unfinished line. An idle connection stays
//! open, because its sender would lose the first lines that it writes after a close.

use std::{io::ErrorKind, mem::take, sync::Arc, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    losses::{Loss, Losses, is_time_to_warn},
    queue::{Queue, reserve},
};
use crate::{refusal::Refusal, server::accept};

/// The longest line, and the most bytes that are read at once.
pub(super) const LINE_BYTES: usize = 4 << 10;
pub(super) const TOO_LONG: &str = "a line is longer than 4 KiB";
const READ_BYTES: usize = 16 << 10;
/// What the task of a connection takes.
const TASK_BYTES: usize = 2 << 10;
/// After this much silence, the kernel asks whether a sender still exists.
const PROBE_AFTER: Duration = Duration::from_secs(60);

/// Serves a quarter of `max_connections` at a time, until it is dropped. They take no places from HTTP.
pub(super) async fn serve(
    listener: TcpListener,
    max_connections: u32,
    queue: Queue,
    losses: Arc<Losses>,
) {
    // Connections that took all of `buffer_bytes` would leave no room to read them.
    let affordable = queue.memory_budget.total() / (TASK_BYTES + LINE_BYTES);
    let most = (affordable.min(max_connections as usize) / 4).max(1);
    let (mut open, mut warned) = (JoinSet::new(), None);
    loop {
        let Some((stream, _)) = accept(&listener).await else { continue };
        while open.try_join_next().is_some() {}
        if open.len() >= most {
            let why =
                Refusal::busy("too many connections of Graphite (a quarter of max_connections)");
            if is_time_to_warn(&mut warned) {
                tracing::warn!(most, %why, "further senders wait until a connection is closed");
            }
            open.join_next().await;
        }
        let _ =
            SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_AFTER));
        let share = reserve(&queue.memory_budget, TASK_BYTES + LINE_BYTES).await;
        let (queue, losses) = (queue.clone(), Arc::clone(&losses));
        open.spawn(async move {
            read(&stream, &queue, &losses).await;
            drop(share);
        });
    }
}

async fn read(stream: &TcpStream, queue: &Queue, losses: &Losses) {
    let mut lines = Lines::default();
    while stream.readable().await.is_ok() {
        let room = queue.room(LINE_BYTES + READ_BYTES).await;
        let mut buffer = vec![0; READ_BYTES];
        let length = match stream.try_read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Ok(0) | Err(_) => break,
            Ok(length) => length,
        };
        let (whole, is_too_long) = lines.add(&buffer[..length]);
        losses.count(Loss::Malformed, is_too_long.into(), TOO_LONG);
        if !whole.is_empty() {
            queue.push(room, whole.into());
        }
    }
    let is_cut = !lines.unfinished.trim_ascii().is_empty();
    losses.count(Loss::Malformed, is_cut.into(), "a connection has ended without a final newline");
}

/// Cuts a stream behind its newlines.
#[derive(Default)]
pub(super) struct Lines {
    unfinished: Vec<u8>,
    /// Whether the stream is within a line that is too long.
    is_skipping: bool,
}

impl Lines {
    /// Returns the lines that these bytes complete, and whether an unfinished line has become too long with them.
    pub(super) fn add(&mut self, mut bytes: &[u8]) -> (Vec<u8>, bool) {
        let is_newline = |byte: &u8| *byte == b'\n';
        if self.is_skipping {
            let Some(end) = bytes.iter().position(is_newline) else { return (Vec::new(), false) };
            bytes = &bytes[end + 1..];
        }
        let (mut whole, rest) =
            (Vec::new(), bytes.iter().rposition(is_newline).map_or(0, |at| at + 1));
        if rest > 0 {
            whole = [&take(&mut self.unfinished)[..], &bytes[..rest]].concat();
        }
        self.is_skipping = self.unfinished.len() + bytes.len() - rest > LINE_BYTES;
        self.unfinished = if self.is_skipping {
            Vec::new()
        } else {
            [&self.unfinished[..], &bytes[rest..]].concat()
        };
        (whole, self.is_skipping)
    }
}
