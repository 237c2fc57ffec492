//! Makes sure that a command for a directory does not reach another process of that directory's node.
//!
//! A copy has the addresses and the certificates of its original, so both lead to the original and its cluster.
//!
//! Invariant: only evidence refuses a command. A directory at its place whose node is down still reaches the other members.

use std::time::Duration;

use quorate_client::Client;
use quorate_node::tools::copies;
use tokio::time::timeout;

use super::Host;
use crate::fail::Fail;

/// How long a command waits for its own node, once another member has answered.
const OWN_NODE_TIMEOUT: Duration = Duration::from_millis(500);

const NAME_CLUSTER: &str = "To reach that cluster on purpose, name it with --connect and --certs";

impl Host {
    /// Refuses a directory that is a copy, unless its node has served here.
    pub(super) fn check_serves_here(&self) -> Result<(), Fail> {
        self.check_namespace()?;
        let data = self.data();
        let copied = || {
            let original = copies::copied_from(&data).or_else(|| self.original())?;
            Some(format!(
                "{} is a copy of {original}, and its node has not served here, so this command could reach the original's \
                 cluster; start the node of this directory, and see its log. {NAME_CLUSTER}",
                self.dir.display()
            ))
        };
        match copies::held_back(&data).or_else(copied) {
            Some(why) if !self.runs_without(&data) => Err(Fail::failed(why)),
            _ => Ok(()),
        }
    }

    /// Refuses a client for which another process answers as the node of this directory.
    pub(crate) async fn check_reached(&self, client: &Client) -> Result<(), Fail> {
        let data = self.data();
        let peer = copies::last_process(&data).and_then(|own| client.admin().peer(own.node));
        let Some(peer) = peer else { return Ok(()) };
        let Ok(Some(connection)) = timeout(OWN_NODE_TIMEOUT, peer.wait_up()).await else {
            return Ok(());
        };
        // The node may have started meanwhile, so its start id is read again.
        let both = connection.introduction().zip(copies::last_process(&data));
        if both.is_none_or(|(theirs, own)| theirs.start == own.start) || self.runs_without(&data) {
            return Ok(());
        }
        Err(Fail::failed(format!(
            "the process at {} is not that of {}, but has the same identity, so one directory is a copy of the other; nothing \
             was changed. Stop one of the two nodes, and start the other. {NAME_CLUSTER}",
            peer.addr(),
            self.dir.display()
        )))
    }
}
