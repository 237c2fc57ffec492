//! Reads the UDP socket of a listener.
//!
//! Invariant: a datagram either goes into the queue, or is dropped by the kernel and counted. Only
//! Linux reports that count.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::{net::UdpSocket, sync::watch, time::sleep};

use super::{
    SocketContext,
    losses::{ListenerLossKind, ListenerLosses},
};

/// How often the kernel's count of dropped datagrams is read.
const DROP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least space that a datagram takes in the kernel's buffer in addition to its bytes.
const KERNEL_OVERHEAD_BYTES: usize = 256;
const OVERFLOW: &str = "the kernel dropped datagrams of this or other senders, because its buffer \
    was full. If the cluster is taking writes, raise udp_read_buffer_bytes and the system's \
    net.core.rmem_max";

/// Binds a socket that asks for a receive buffer of `buffer_bytes`. With 0, it keeps the system's
/// default.
pub(super) fn bind(addr: SocketAddr, buffer_bytes: u32) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(addr)?;
    socket.set_nonblocking(true)?;
    let options = SockRef::from(&socket);
    let wanted = buffer_bytes.min(1 << 30) as usize;
    if wanted > 0 {
        // Linux silently caps the size, and reports twice what it has granted. Other systems refuse
        // a large size.
        let _ = options.set_recv_buffer_size(wanted);
        let granted = options.recv_buffer_size()? / if cfg!(target_os = "linux") { 2 } else { 1 };
        if granted < wanted {
            tracing::warn!(%addr, granted, wanted, "the system limits the buffer of this UDP socket, so bursts may be lost; raise net.core.rmem_max");
        }
    }
    UdpSocket::from_std(socket)
}

/// Receives until the gateway stops, and then empties the kernel's buffer.
pub(super) async fn receive(socket: UdpSocket, context: Arc<SocketContext>) {
    let local = socket.local_addr().map_or(IpAddr::from([0; 4]), |addr| addr.ip());
    let latest = watch::Sender::new(local);
    let mut buffer = vec![0; 1 << 16];
    let mut overflows = KernelDropCounter::of(&socket);

    let receiving = async {
        while let Some(got) = context.stop.run_until_cancelled(socket.recv_from(&mut buffer)).await
        {
            if let Ok((length, from)) = got {
                push(&context, &buffer[..length], from, &latest).await;
            }
        }

        // Tokio may not have noticed the latest datagrams, so read the socket directly. The limit
        // keeps busy senders from delaying the shutdown.
        let mut left = SockRef::from(&socket).recv_buffer_size().unwrap_or(0);
        let socket = socket.into_std().ok()?;
        while left > 0
            && let Ok((length, from)) = socket.recv_from(&mut buffer)
        {
            left = left.saturating_sub(length + KERNEL_OVERHEAD_BYTES);
            push(&context, &buffer[..length], from, &latest).await;
        }
        Some(socket)
    };

    let watching = async {
        loop {
            sleep(DROP_POLL_INTERVAL).await;
            let sender = *latest.borrow();
            overflows.count(&context.losses, sender).await;
        }
    };

    // The kernel reports its count only while the socket is open.
    let _open = tokio::select! {
        socket = receiving => socket,
        () = watching => None,
    };
    let sender = *latest.borrow();
    overflows.count(&context.losses, sender).await;
}

async fn push(
    context: &SocketContext,
    datagram: &[u8],
    from: SocketAddr,
    latest: &watch::Sender<IpAddr>,
) {
    let sender = from.ip().to_canonical();
    latest.send_replace(sender);
    context.queue.push(context.queue.reservation(datagram.len()).await, datagram.into(), sender);
}

/// Counts the datagrams that the kernel drops for a socket.
struct KernelDropCounter {
    /// The kernel's table, and the socket's number in it.
    path: &'static str,
    inode: Option<u64>,
    reported_drops: u32,
}

impl KernelDropCounter {
    fn of(socket: &UdpSocket) -> Self {
        let is_ipv6 = socket.local_addr().is_ok_and(|addr| addr.is_ipv6());
        let path = if is_ipv6 { "/proc/net/udp6" } else { "/proc/net/udp" };
        let inode = inode(socket).filter(|_| std::path::Path::new(path).exists());
        if inode.is_none() {
            tracing::warn!(
                "datagrams that the kernel drops are not counted, because there is no {path}"
            );
        }
        Self { path, inode, reported_drops: 0 }
    }

    /// The kernel does not say whose datagrams it has dropped, so `sender` is the sender of the
    /// latest datagram that was received.
    async fn count(&mut self, losses: &ListenerLosses, sender: IpAddr) {
        let Some(inode) = self.inode else { return };
        // A socket can be missing from a table that changes while it is read.
        let table = tokio::fs::read_to_string(self.path).await.unwrap_or_default();
        if let Some(drops) = kernel_drop_count(&table, inode) {
            losses.count(
                ListenerLossKind::Overflow,
                drops.wrapping_sub(self.reported_drops).into(),
                sender,
                OVERFLOW,
            );
            self.reported_drops = drops;
        }
    }
}

/// The number by which the kernel's tables know a socket.
#[cfg(target_os = "linux")]
fn inode(socket: &UdpSocket) -> Option<u64> {
    use std::os::{fd::AsFd, unix::fs::MetadataExt};
    let file = std::fs::File::from(socket.as_fd().try_clone_to_owned().ok()?);
    Some(file.metadata().ok()?.ino())
}

#[cfg(not(target_os = "linux"))]
fn inode(_: &UdpSocket) -> Option<u64> {
    None
}

/// The column `drops` of a socket in the kernel's table. It has 32 bits, and old kernels print it
/// with a sign.
fn kernel_drop_count(table: &str, inode: u64) -> Option<u32> {
    table.lines().find_map(|line| {
        let mut columns = line.split_whitespace();
        let is_own = columns.nth(9)?.parse() == Ok(inode);
        columns.nth(2).filter(|_| is_own)?.parse::<i64>().ok().map(|drops| drops as u32)
    })
}
