//! Decides which nodes `quorate dev` runs and on which ports, and starts them.
//!
//! Invariants: the number of nodes never shrinks, because every node may hold the only copy of some
//! data. Nodes with data start before empty ones, so that a node whose directory was deleted
//! rejoins instead of founding a second cluster.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    sync::Arc,
    time::Duration,
};

use quorate_node::tools::{CLUSTER_FILE, DataDir, DataError};
use quorate_segment::disk::SystemDisk;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, directory::DevDir};
use crate::{
    children::{ChildCluster, node_name},
    fail::Fail,
    host::members_in,
    node::directories::has_identity,
    tell,
};

/// The port of n1 beside a gateway on its default address. Examples can then name the node's
/// address.
const FIRST_PORT: u16 = 7100;
/// How long the nodes of a killed `quorate dev` may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The preferred address of each node. New nodes get the usual ports, or port 0.
pub(super) fn plan(
    dir: &DevDir,
    wanted: Option<u16>,
    usual_ports: bool,
) -> Result<Vec<SocketAddr>, Fail> {
    let mut addresses = dir.saved_nodes()?;
    // Data directories count too, in case the file of addresses is lost.
    let with_data = (0..).take_while(|index| has_identity(&dir.path().join(node_name(*index))));
    let existing = addresses.len().max(with_data.count());
    let count = wanted.map_or(existing.max(1), usize::from);
    if count < existing {
        return Err(Fail::usage(format!(
            "the cluster in {} has {existing} nodes, and --nodes {count} would leave out some of \
             its data",
            dir.path().display()
        ))
        .help("omit --nodes, or start a new cluster with another --dir"));
    }
    let ports = (FIRST_PORT..).take(count).skip(addresses.len());
    addresses.extend(ports.map(|port| loopback(if usual_ports { port } else { 0 })));
    Ok(addresses)
}

/// Starts the nodes one after the other. If only some of them fail, the others go on, as in any
/// cluster.
pub(super) async fn start(
    cluster: &mut ChildCluster,
    dir: &DevDir,
    mut addresses: Vec<SocketAddr>,
) -> Result<(), Fail> {
    let data = |index: usize| dir.path().join(node_name(index));
    let mut order: Vec<usize> = (0..addresses.len()).collect();
    for index in &order {
        wait_until_unlocked(&data(*index)).await?;
    }
    dir.save_nodes(&addresses)?;
    order.sort_by_key(|index| !has_identity(&data(*index)));

    // If all members have lost their data, n1 would wait for those that start only after it.
    let remembered = dir.pki().join(node_name(0)).join(CLUSTER_FILE);
    let is_ours = |member: &String| {
        member.parse::<SocketAddr>().is_ok_and(|address| addresses.contains(&address))
    };
    let others = members_in(&remembered);
    // A user who wants to begin afresh deletes the directory, but a missing disk leaves it empty.
    let may_be_unmounted = others.is_empty() && data(0).symlink_metadata().is_ok();
    if !order.iter().any(|index| has_identity(&data(*index)))
        && others.iter().all(is_ours)
        && !may_be_unmounted
    {
        let _ = std::fs::remove_file(remembered);
    }

    let mut failures = Vec::new();
    for index in order {
        let name = node_name(index);
        let preferred = addresses[index];
        let is_free = UdpSocket::bind(preferred).is_ok();
        let listen = if is_free { preferred } else { loopback(0) };
        let running = cluster.seeds().join(",");
        let mode: &[&str] = match (running.is_empty(), index) {
            (true, 0) => &["--bootstrap"],
            (true, _) => &[],
            (false, _) => &["--join", &running],
        };

        match cluster.add(&name, &listen.to_string(), mode).await {
            Ok(member) => {
                if !is_free {
                    tell(&format!("note: {preferred} is in use, so {name} uses {}", member.addr));
                }
                addresses[index] = member.addr.parse().map_err(Fail::failed)?;
                dir.save_nodes(&addresses)?;
            }
            Err(Fail::Failed(why)) => failures.push(why),
            Err(other) => return Err(other),
        }
    }

    if cluster.members.is_empty() {
        return Err(Fail::Failed(failures.into_iter().next().unwrap_or_default()));
    }
    for why in &failures {
        tell(&format!("warning: {why}"));
    }
    Ok(())
}

/// Waits for a node of the previous run: after `kill -9` of its parent, it needs a moment to shut
/// down.
async fn wait_until_unlocked(data: &Path) -> Result<(), Fail> {
    // The check would create the directory and its lock.
    if !data.join("LOCK").exists() {
        return Ok(());
    }

    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    // The node itself reports every other error.
    while matches!(DataDir::open(data, Arc::new(SystemDisk)), Err(DataError::Locked(_))) {
        if Instant::now() >= deadline {
            let data = data.display();
            return Err(Fail::failed(format!("another process uses {data}"))
                .help(format!("stop that process (its id is in {data}/LOCK) and try again")));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
