//! Dials an address that belongs to this node, to find out whether another process answers there as
//! the same node.
//!
//! Invariant: only positive evidence counts, which is a finished handshake with another process
//! that serves under this node's name in its cluster. Silence, an error, another member and this
//! process itself all mean that no duplicate was found.

use std::{net::SocketAddr, pin::pin, time::Duration};

use quorate_protocol::{
    code::Close,
    hello::{Introduction, Welcome},
    id::{ClusterId, NodeId},
    succession::Kin,
};
use quorate_transport::{
    connection::{Dialer, Local},
    env::Env,
};
use tokio::time::timeout;

use super::{WAITING, duplicate_message};
use crate::context::NodeContext;

/// How long a name may take to resolve, and an address to send its first answer.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the advertised address is known to differ from the address that the node listens on.
pub(crate) async fn is_elsewhere(env: &Env, listen: SocketAddr, advertise: &str) -> bool {
    let is_listened_on = |addr: &SocketAddr| {
        let is_wildcard = listen.ip().is_unspecified() && (listen.is_ipv6() || addr.is_ipv4());
        // Binding to an address succeeds only if this host has it.
        let is_own_ip = || env.sockets.bind(SocketAddr::new(addr.ip(), 0), 1 << 16).is_ok();
        addr.port() == listen.port() && (addr.ip() == listen.ip() || (is_wildcard && is_own_ip()))
    };
    if let Ok(addr) = advertise.parse() {
        return !is_listened_on(&addr);
    }
    let resolved = timeout(PROBE_TIMEOUT, env.sockets.resolve(advertise)).await;
    matches!(resolved, Ok(Ok(found)) if !found.iter().any(is_listened_on))
}

/// Another process of this node.
pub(super) struct OtherProcess {
    /// The id under which it serves.
    pub(super) node: NodeId,
    /// The message that names both processes.
    pub(super) why: String,
}

/// Dials `addr` to look for another process of this node. `own` and `ids` are the dialler and the
/// ids of this process.
///
/// The dial comes from a new port, as those of the node's gateway do. The node's own socket may be
/// bound to the loopback address.
pub(super) async fn other_process(own: &Dialer, ids: Local, addr: &str) -> Option<OtherProcess> {
    let endpoint = own.env().client_endpoint(own.config()).ok()?;
    let dialer = Dialer::new(own.env().clone(), endpoint, own.credentials(), own.config().clone());
    let dialer = dialer.ok()?;

    // Dial as a waiting process, which displaces none that serves.
    let mut introduction = Introduction { since_ms: WAITING, ..(*own.introduction()).clone() };
    if introduction.addr == addr {
        introduction.addr = own.endpoint().local_addr().ok()?.to_string();
    }

    let why = duplicate_message(own.identity().name(), addr, &introduction.addr);
    dialer.set_introduction(introduction);
    // Without ids, the dial changes nothing in a node of any cluster.
    dialer.set_local(Local { minor: ids.minor, ..Local::default() });
    let welcome = ask(&dialer, addr).await.filter(|welcome| {
        ids.cluster == ClusterId(0) || ids.cluster.kin(welcome.cluster) != Kin::Stranger
    });

    if let Some(welcome) = &welcome
        && welcome.cluster == ids.cluster
        && welcome.node == ids.node
    {
        // The other process refuses this dial, and reports both in its status.
        dialer.set_local(ids);
        let _ = timeout(PROBE_TIMEOUT, dialer.dial(addr, ids.node)).await;
    }
    dialer.shutdown().await;
    welcome.map(|welcome| OtherProcess { node: welcome.node, why })
}

/// Checks whether another process serves under this node's id at a former address of the node. If
/// so, returns the message that names both processes.
pub(super) async fn at_former_address(cx: &NodeContext, addr: &str) -> Option<String> {
    let dialer = cx.pool.dialer();
    let found = other_process(dialer, dialer.local(), addr).await?;

    // A process with a later id at the old address is handled by `new_id`.
    (found.node == cx.node).then_some(found.why)
}

/// The answer of another process that serves at `addr` under the dialler's name.
async fn ask(dialer: &Dialer, addr: &str) -> Option<Welcome> {
    let identity = dialer.identity();
    let mut dial = pin!(dialer.dial_named(addr, NodeId(0), Some(identity.name())));
    let dialled = match timeout(PROBE_TIMEOUT, &mut dial).await {
        Ok(dialled) => dialled,
        Err(_) if dialer.quickest_answer().is_zero() => return None,
        // A busy host may need longer to finish the handshake.
        Err(_) => dial.await,
    };
    let connection = dialled.ok()?;
    connection.close(Close::Done, "");
    let is_other = |theirs: &Introduction| {
        theirs.start != dialer.introduction().start && theirs.since_ms != WAITING
    };
    let welcome = connection.welcome();
    let serves = welcome.node != NodeId(0) && connection.introduction().is_none_or(is_other);
    serves.then(|| welcome.clone())
}
