//! The UDP socket of a listener.
//!
//! Invariant: a datagram goes into the queue, or the kernel has dropped it and it is counted. Only Linux tells that count.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use socket2::SockRef;
use tokio::{net::UdpSocket, time::sleep};

use super::{
    losses::{Loss, Losses},
    queue::Queue,
};

/// How often the kernel is asked what it has dropped.
const COUNT_EVERY: Duration = Duration::from_secs(1);
const OVERFLOW: &str = "the kernel had no room for datagrams; if the cluster is taking writes, raise \
                        udp_read_buffer_bytes and the system's net.core.rmem_max";

/// Binds a socket that asks for a receive buffer of `buffer_bytes`. With 0, it keeps the system's default.
pub(super) fn bind(addr: SocketAddr, buffer_bytes: u32) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(addr)?;
    socket.set_nonblocking(true)?;
    let (options, wanted) = (SockRef::from(&socket), buffer_bytes.min(1 << 30) as usize);
    if wanted > 0 {
        // Linux silently caps the size, and reports twice what it has granted. Other systems refuse a large size.
        let _ = options.set_recv_buffer_size(wanted);
        let granted = options.recv_buffer_size()? / if cfg!(target_os = "linux") { 2 } else { 1 };
        if granted < wanted {
            tracing::warn!(%addr, granted, wanted, "the system limits the buffer of this UDP socket, so bursts may be lost; raise net.core.rmem_max");
        }
    }
    UdpSocket::from_std(socket)
}

/// Receives until it is dropped.
pub(super) async fn receive(socket: UdpSocket, queue: Queue) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        if let Ok(length) = socket.recv(&mut buffer).await {
            let room = queue.room(length).await;
            queue.push(room, buffer[..length].into());
        }
    }
}

/// Counts the datagrams that the kernel drops for a socket, until the future is dropped.
pub(super) fn count_overflows(
    socket: &UdpSocket,
    losses: Arc<Losses>,
) -> impl Future<Output = ()> + use<> {
    let is_ipv6 = socket.local_addr().is_ok_and(|addr| addr.is_ipv6());
    let (path, inode) = (if is_ipv6 { "/proc/net/udp6" } else { "/proc/net/udp" }, inode(socket));
    async move {
        let Some(inode) = inode.filter(|_| std::path::Path::new(path).exists()) else {
            tracing::warn!(
                "datagrams that the kernel drops are not counted, because there is no {path}"
            );
            return;
        };
        let mut counted = 0_u32;
        loop {
            sleep(COUNT_EVERY).await;
            // A socket can be missing from a table that changes while it is read.
            let table = tokio::fs::read_to_string(path).await.unwrap_or_default();
            if let Some(drops) = drops(&table, inode) {
                losses.count(Loss::Overflow, drops.wrapping_sub(counted).into(), OVERFLOW);
                counted = drops;
            }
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

/// The column `drops` of a socket in the kernel's table. It has 32 bits, and old kernels print it with a sign.
fn drops(table: &str, inode: u64) -> Option<u32> {
    table.lines().find_map(|line| {
        let mut columns = line.split_whitespace();
        let is_own = columns.nth(9)?.parse() == Ok(inode);
        columns.nth(2).filter(|_| is_own)?.parse::<i64>().ok().map(|drops| drops as u32)
    })
}
