//! Detects that this node has founded a second cluster beside an older one that it belongs to.
//!
//! That happens if its data was lost and it reached no member of the older cluster.
//!
//! Invariants: the only evidence is a member of another cluster that dials this very node, because
//! such a member knows it from before. From then on the node refuses writes until it stops, and a
//! notice says how to move its data. A successor or predecessor of this cluster does not count
//! ([`quorate_protocol::succession`]).

use std::{net::SocketAddr, sync::Mutex};

use quorate_certs::Identity;
use quorate_memory::MutexExt;
use quorate_protocol::{
    hello::Hello,
    id::{ClusterId, NodeId},
    map::{ClusterMap, Policy},
    message::Notice,
    placement::default_group_duration,
    shell,
    succession::Kin,
};

use super::ClusterMembership;
use crate::{members::cluster_file::ClusterFile, notice::notice};

/// This node's knowledge of an older cluster.
#[derive(Debug, Default)]
pub(crate) struct SecondCluster {
    /// Whether this node founded its cluster. Only a founder can have made a second one.
    pub(crate) founder: bool,
    /// The cluster file as it was at the start.
    remembered: Option<ClusterFile>,
    /// The address of a member of the older cluster.
    older_member: Mutex<Option<String>>,
}

impl SecondCluster {
    pub(crate) fn new(founder: bool, remembered: Option<ClusterFile>) -> Self {
        Self { founder, remembered, older_member: Mutex::default() }
    }

    /// The addresses of the other members when the node last ran, even if its data directory is
    /// older.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.remembered.iter().flat_map(|file| &file.members).map(|member| &member.addr)
    }

    fn older_member(&self) -> Option<String> {
        self.older_member.locked().clone()
    }

    fn set_older_member(&self, addr: String) {
        *self.older_member.locked() = Some(addr);
    }

    /// Whether `cluster` counts as older than `than`. For a founder it does, unless the cluster
    /// file shows that it came later.
    fn is_older(&self, cluster: ClusterId, than: ClusterId) -> bool {
        self.founder && !self.remembered.as_ref().is_some_and(|file| file.is_later(cluster, than))
    }
}

impl ClusterMembership {
    /// Notes that a member of another cluster has dialled this node, if that shows an older
    /// cluster.
    pub(crate) fn note_foreign_dial(&self, who: &Identity, hello: &Hello, addr: SocketAddr) {
        let is_member = who.is_node() && hello.cluster != ClusterId(0) && hello.node != NodeId(0);
        let knows_us = hello.expect == self.cx.node;
        if is_member
            && knows_us
            && self.cx.cluster.kin(hello.cluster) == Kin::Stranger
            && self.second_cluster.is_older(hello.cluster, self.cx.cluster)
        {
            self.second_cluster.set_older_member(addr.to_string());
        }
    }

    /// Returns the reason for refusing writes if this node's cluster is a second one.
    pub(crate) fn superseded(&self) -> Option<String> {
        self.second_cluster.older_member().map(|addr| {
            format!(
                "this is a second cluster, created by mistake; help: write to the original one at \
                 {addr}, and see 'quorate status'"
            )
        })
    }

    /// Reports the second cluster, with the commands that move its data.
    pub(crate) fn second_cluster_notice(&self) -> Option<Notice> {
        let addr = self.second_cluster.older_member()?;
        let map = &self.cx.routing.current().map;
        let own = map.node(self.cx.node).map_or("", |node| &node.addr);
        let commands = copy_commands(map, own, &addr);
        let next = if commands.is_empty() {
            "It has no data: stop it, empty its data directory, and start it with --join".to_owned()
        } else {
            let commands = commands.join("; ");
            format!(
                "Copy its data with the following commands, then stop it and empty its data \
                 directory: '{commands}'"
            )
        };
        let detail = format!(
            "this node refuses writes, because it founded a second cluster while its original one \
             is running at {addr}. {next}"
        );
        Some(notice("older_cluster", true, detail))
    }
}

/// The commands that copy all data of a cluster to another one. Data that is already there stays.
fn copy_commands(map: &ClusterMap, from: &str, to: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for database in &map.databases {
        let name = database.name.as_str();
        for policy in database.policies.iter().filter(|policy| !policy.groups.is_empty()) {
            let is_default = policy.id == database.default_policy;
            let options = format!("{} --connect {to}", policy_flags(policy));
            let mut rp = String::new();
            if is_default {
                commands.push(format!("quorate db create {}", shell::arguments(&[name], &options)));
            } else {
                let arguments = shell::arguments(&[name, &policy.name], &options);
                commands.push(format!("quorate rp create {arguments}"));
                rp = shell::option("--rp", &policy.name);
            }
            // With two owners, one of them may be this node, which the other cluster has lost.
            let level = if policy.replication < 3 { " --consistency any" } else { "" };
            let own = shell::option("--rp", &policy.name);
            let export = shell::arguments(&[name], &format!("{own} --connect {from}"));
            let write =
                shell::arguments(&[name], &format!("{rp}{level} --encoding bytes --connect {to}"));
            commands.push(format!("quorate export {export} | quorate write {write}"));
        }
    }
    commands
}

/// The flags that create a policy with the same settings. Default values are left out.
fn policy_flags(policy: &Policy) -> String {
    let mut flags = String::new();
    let mut add = |flag: String| flags.extend([" ", &flag]);
    if policy.replication != 3 {
        add(format!("--replication {}", policy.replication));
    }
    if policy.duration != 0 {
        add(format!("--retention {}ns", policy.duration));
    }
    if policy.group_duration != default_group_duration(policy.duration) {
        add(format!("--shard-duration {}ns", policy.group_duration));
    }
    flags
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{DatabaseId, GroupId, PolicyId},
        map::{Database, Group},
    };

    use super::*;

    #[test]
    fn every_policy_that_has_data_is_copied_and_made_as_it_is() {
        let policy = |id, name: &str, duration, replication, groups: &[u64]| {
            let group = |id: &u64| {
                Group { id: GroupId(*id), start: 0, end: 1, shards: Vec::new(), truncation: None }
                    .into()
            };

            let policy = Policy {
                id: PolicyId(id),
                name: name.to_owned(),
                duration,
                group_duration: default_group_duration(duration),
                replication,
                groups: groups.iter().map(group).collect(),
                deleted: Vec::new(),
            };
            policy.into()
        };

        let database = Database {
            id: DatabaseId(1),
            name: "d".to_owned(),
            default_policy: PolicyId(1),
            policies: vec![
                policy(1, "autogen", 0, 3, &[1]),
                policy(2, "empty", 0, 3, &[]),
                policy(3, "hour", 3_600_000_000_000, 2, &[2]),
            ],
            measurements: Vec::new(),
        };
        let map = ClusterMap { databases: vec![database.into()], ..ClusterMap::default() };

        let wanted = [
            "quorate db create d --connect b:1",
            "quorate export d --rp autogen --connect a:1 | quorate write d --encoding bytes --connect b:1",
            "quorate rp create d hour --replication 2 --retention 3600000000000ns --connect b:1",
            "quorate export d --rp hour --connect a:1 | quorate write d --rp hour --consistency any --encoding bytes --connect b:1",
        ];
        assert_eq!(copy_commands(&map, "a:1", "b:1"), wanted);
    }
}
