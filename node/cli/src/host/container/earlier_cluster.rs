//! Finds out whether a container with an empty volume has been the first node of a cluster that
//! still exists.
//!
//! The volume had the CA and the record of the other members, so the node itself cannot ask them.
//! Two signs outlive it: the invitations that it has made, and the members, which keep dialling its
//! address.
//!
//! Invariant: a container that sees either sign founds no cluster, and leaves no file that would
//! let its next start found one.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use quorate_client::Env;
use tokio::{net::UdpSocket, time::timeout};

use crate::{
    fail::Fail,
    host::{
        addresses::AdvertisedAddress, join::InvitedNode, pods::invitations::in_directory, write,
    },
    tell, tell_with_help,
};

/// The failure of a node without data that must not found a cluster, with its ways back.
fn refusal(facts: &str) -> Fail {
    Fail::failed(facts)
        .help("if the node's volume exists but is not mounted, mount it")
        .help(
            "if the volume is lost, make an invitation for this node on another one, and start \
             this container with 'container --join FILE --replace'",
        )
        .help("see \"A lost volume\" in the manual's page on containers")
}

/// The invitation with which the node at this address returns. It is `None` if the directory has
/// invited no other node.
pub(super) fn invitation(
    dir: &Path,
    advertised: &AdvertisedAddress,
    env: &Env,
) -> Result<Option<InvitedNode>, Fail> {
    let mut own = None;
    let mut others = Vec::new();
    for invitation in in_directory(dir)? {
        match invitation.advertise.clone() {
            Some(address) if address == advertised.address() => own = Some(invitation),
            address => others.extend(address),
        }
    }
    if others.is_empty() {
        return Ok(None);
    }
    let found = format!(
        "this node has no data, but the invitations in {} belong to a cluster with {}, so it does \
         not create a second one",
        dir.display(),
        others.join(", ")
    );
    let anew = "to create a new cluster, delete the invitations and the volumes of those nodes";
    let Some(mut own) = own else { return Err(refusal(&found).help(anew)) };
    tell_with_help(
        &format!("warning: {found}, and returns to that cluster"),
        &["more than half of that cluster's nodes must be up", anew],
    );
    own.seeds = others;
    InvitedNode::of(own, env).map(Some)
}

/// Whether [`invitation`] would keep the node at this address from founding a cluster.
pub(super) fn has_invited_others(dir: &Path, advertised: &AdvertisedAddress) -> bool {
    let invitations = in_directory(dir).unwrap_or_default();
    let mut addresses =
        invitations.into_iter().filter_map(|invitation| invitation.advertise.clone());
    addresses.any(|address| address != advertised.address())
}

/// Listens for as long as members take to dial a lost node, and refuses if anybody does.
///
/// With `memory`, the refusal outlasts the members: the engine starts the container again and
/// again, also while they are stopped.
pub(super) async fn listen(
    listen: SocketAddr,
    time: Duration,
    memory: Option<&Path>,
) -> Result<(), Fail> {
    if time.is_zero() {
        return Ok(());
    }
    let heard = match memory.and_then(|file| fs::read_to_string(file).ok()) {
        Some(sender) => format!("{sender} has dialled it"),
        None => {
            let Some(sender) = first_sender(listen, time).await? else { return Ok(()) };
            memory.map_or(Ok(()), |file| write(file, &sender))?;
            format!("{sender} is dialling it")
        }
    };
    let anew = match memory {
        Some(_) => "delete the volumes of all nodes",
        None => "stop the nodes and clients of the old one",
    };
    let facts = format!(
        "this node has no data, but {heard} as a member of an existing cluster, so it does not \
         create a second one"
    );
    Err(refusal(&facts)
        .help(format!("to create a new cluster, {anew}, or set QUORATE__FOUND_AFTER_S=0")))
}

/// The IP address from which the first packet arrives within this time.
async fn first_sender(listen: SocketAddr, time: Duration) -> Result<Option<String>, Fail> {
    let socket = UdpSocket::bind(listen).await;
    let socket =
        socket.map_err(|error| Fail::failed(format!("cannot listen on {listen}: {error}")))?;
    tell(&format!("note: listening for {time:?} for an earlier cluster before creating one"));
    let Ok(Ok((_, sender))) = timeout(time, socket.recv_from(&mut [0; 1])).await else {
        return Ok(None);
    };
    Ok(Some(sender.ip().to_canonical().to_string()))
}
