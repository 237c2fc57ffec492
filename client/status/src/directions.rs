//! Describes connectivity failures: which nodes cannot be reached, and from where. A *direction* is
//! a connection to a node from a *dialler*, which is another node, a node's gateway, or this
//! client.
//!
//! Invariants: each sentence names the unreachable node and its address. If nothing answered at
//! all, it also names the UDP port to open. All callers that fail for the same reason share one
//! sentence.

use std::{collections::BTreeMap, time::Duration};

use quorate_client::{Client, admin::Dialler};
use quorate_protocol::{boxed, id::NodeId};

use crate::Survey;

/// The sentence for `diallers` that cannot reach the node `name` at `addr`. Without a `reason`,
/// nothing has answered.
pub fn cannot_reach(diallers: &[String], name: &str, addr: &str, reason: Option<&str>) -> String {
    let who = match diallers {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        one => one.concat(),
    };
    let port = addr.rsplit_once(':').map_or(addr, |(_, port)| port);
    match reason {
        Some(reason) => format!("{who} cannot reach {name} on UDP port {port}: {reason}"),
        None => format!(
            "{who} cannot reach {name} at {addr}: check that address, and open UDP port {port} on \
             that host for every source port"
        ),
    }
}

impl Survey {
    /// Tries all directions between the nodes that have answered, and records those that fail.
    #[boxed]
    pub async fn try_directions(&mut self, client: &Client, timeout: Duration) {
        let living: Vec<_> = self.answers().map(|answer| answer.node).collect();
        let admin = client.admin();
        self.failing = admin.failing_directions(&living, timeout).await;
        let has_answered =
            |node: &NodeId| admin.peer(*node).is_some_and(|peer| peer.has_answered());
        self.once_reached = living.into_iter().filter(has_answered).collect();
    }

    /// The name of a dialler in a sentence.
    pub(crate) fn dialler(&self, dialler: Dialler) -> String {
        match dialler {
            Dialler::Node(node) => self.name(node),
            Dialler::Gateway(node) => format!("the gateway of {}", self.name(node)),
            _ => "this client".to_owned(),
        }
    }

    /// The sentences for the directions that fail.
    pub fn unreached(&self) -> Vec<String> {
        let mut all: BTreeMap<(NodeId, Option<&str>), Vec<Dialler>> = BTreeMap::new();
        for direction in &self.failing {
            all.entry((direction.to, direction.reason.as_deref()))
                .or_default()
                .push(direction.from);
        }
        let sentences = all.into_iter().map(|((node, reason), mut diallers)| {
            diallers.sort_unstable();
            let is_only_this_client = diallers == [Dialler::Client] && reason.is_none();
            let diallers: Vec<_> =
                diallers.into_iter().map(|dialler| self.dialler(dialler)).collect();
            let addr = self.map.node(node).map_or("", |node| &node.addr);
            let sentence = cannot_reach(&diallers, &self.name(node), addr, reason);
            if is_only_this_client && !self.once_reached.contains(&node) {
                format!("{sentence}; behind a NAT, give --translate {addr}=HOST:PORT")
            } else {
                sentence
            }
        });
        sentences.collect()
    }
}
