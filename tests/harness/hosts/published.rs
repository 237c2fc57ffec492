//! A client's host outside the cluster's network, which reaches the nodes only through forwarded
//! UDP ports.
//!
//! Invariant: the router rewrites both the destination and the source, as a container's published
//! port does.

use quorate_client::transport::env::Env;
use tokio::process::Command;

use super::{CLIENT, Hosts, PORT, run, sockets};
use crate::harness::process::isolated;

impl Hosts {
    /// Forwards a port of the router to each node, and drops everything else from the client's
    /// host. Returns the addresses of these ports, in the order of the nodes. [`Self::rules`] ends
    /// it.
    #[must_use]
    pub fn publish_ports(&self) -> Vec<String> {
        let mut forwards = String::new();
        let mut published = Vec::new();
        for id in self.ids() {
            let router = format!("10.77.{CLIENT}.1");
            let port = u64::from(PORT) + id.0;
            forwards += &format!("ip daddr {router} udp dport {port} dnat to {}\n", self.addr(id));
            published.push(format!("{router}:{port}"));
        }
        let text = format!(
            "table ip published {{\n\
             chain arrive {{ type nat hook prerouting priority -100;\n{forwards}}}\n\
             chain leave {{ type nat hook postrouting priority 100;\nct status dnat masquerade\n}}\n\
             chain forward {{ type filter hook forward priority 0;\nct status dnat accept\niifname h{CLIENT} drop\n}}\n}}\n"
        );
        run(&["ip", "netns", "exec", &self.router(), "nft", "-f", "-"], &text);
        published
    }

    /// The environment of a client whose sockets are on the client's host.
    #[must_use]
    pub fn client_env(&self) -> Env {
        sockets::env_on(&self.host(CLIENT))
    }

    /// The command under test, on the client's host.
    #[must_use]
    pub fn client_command(&self) -> Command {
        let mut command = isolated("ip");
        command.args(["netns", "exec", &self.host(CLIENT)]).arg(&self.binary);
        command
    }
}
