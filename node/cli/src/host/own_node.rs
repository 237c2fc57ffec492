//! Makes sure that a command for a directory does not reach another process of that directory's
//! node.
//!
//! A copy has the addresses and the certificates of its original, so both lead to the original and
//! its cluster. One check looks at this machine before a command dials, and one at the process that
//! has answered. Neither replaces the other: a twin may run on another machine, and a copy may
//! reach other members while its original is down.
//!
//! Invariant: only evidence refuses a command. A directory at its place whose node is down still
//! reaches the other members.

use std::time::Duration;

use quorate_client::Client;
use quorate_node::tools::copies;
use tokio::time::timeout;

use super::{DIR_VARIABLE, HostDirectory};
use crate::fail::Fail;

/// How long a command waits for its own node, once another member has answered.
const OWN_NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// What a command wants with the node of a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeUsePurpose {
    /// The command starts the node, which finds out for itself whether it is a copy.
    Start,
    /// The command acts on the node's cluster.
    Use,
}

impl HostDirectory {
    /// Refuses a directory whose commands would reach a twin of its node, as far as this machine's
    /// files and processes show.
    pub(super) fn check_directory(&self, purpose: NodeUsePurpose) -> Result<(), Fail> {
        let own = self.dir.display();
        if let Some(other) = self.stand_in() {
            let other = other.display();
            return self.refuse(
                Fail::failed(format!(
                    "the node of {own} is not running, and this command would reach that of \
                     {other}, which has the same address and other data"
                ))
                .help(format!("stop that node and start this one, or set {DIR_VARIABLE}={other}")),
            );
        }
        if purpose == NodeUsePurpose::Start {
            return Ok(());
        }

        self.check_namespace()?;
        let data = self.data();
        if let Some(why) = copies::held_back(&data) {
            return self.refuse(Fail::failed(why));
        }

        match copies::copied_from(&data).or_else(|| self.original()) {
            Some(original) => self.refuse(
                Fail::failed(format!(
                    "{own} is a copy of {original}, and its node has not served here, so this \
                     command could reach the original's cluster"
                ))
                .help("start the node of this directory, and see its log"),
            ),
            None => Ok(()),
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
        if both.is_none_or(|(theirs, own)| theirs.start == own.start) {
            return Ok(());
        }

        let facts = format!(
            "the process at {} is not that of {}, but has the same identity, so one directory is \
             a copy of the other, and nothing was changed",
            peer.addr(),
            self.dir.display()
        );
        self.refuse(Fail::failed(facts).help("stop one of the two nodes, and start the other"))
    }

    /// Refuses the command, unless the node runs with other data than that which has given the
    /// reason.
    fn refuse(&self, refusal: Fail) -> Result<(), Fail> {
        if self.runs_without(&self.data()) {
            return Ok(());
        }

        Err(refusal.help("to reach that cluster on purpose, name it with --connect and --certs"))
    }
}
