//! Clients and credentials of a cluster in one process.
//!
//! Invariant: [`Cluster::finish`] closes every client that [`Cluster::client`] or
//! [`Cluster::client_with`] has made.

use std::net::Ipv4Addr;

use quorate_certs::{Authority, Config as CertsConfig, Credentials, Role};
use quorate_client::{Client, Env, Error, config::ClientConfig};
use quorate_protocol::id::NodeId;

use super::{Cluster, World, client_host, now};

impl Cluster {
    /// A client with every role.
    pub async fn client(&mut self) -> Client {
        let config = self.plan.client.clone();
        self.client_with(config).await
    }

    /// A client with these settings.
    pub async fn client_with(&mut self, config: ClientConfig) -> Client {
        let credentials = self.client_credentials("tester");
        let client = self.client_as(credentials, config).await.unwrap();
        self.clients.push(client.clone());
        client
    }

    /// The client of a gateway in the process of a simulated node: it has the node's host and
    /// certificate, and the node reports on it until the node stops. It calls a node with an odd id
    /// directly, so that both kinds of connection run.
    pub fn gateway(&mut self, id: NodeId) -> Client {
        if let (World::Simulated { net, .. }, 1) = (&self.world, id.0 % 2) {
            net.share_process(&[self.home(id)]);
        }
        let env = self.env(self.home(id), 0);
        let client = Client::builder().seeds(self.seeds()).config(self.plan.client.clone());
        let client = client.credentials(self.members[&id].credentials.clone()).env(env);
        let client = client.connect_lazy().unwrap();
        let watched = client.clone();
        self.node(id).host_gateway(move |node| watched.admin().peer(node));
        let ranking = client.clone();
        self.node(id).report_slow_nodes(move || ranking.admin().slow_nodes());
        self.clients.push(client.clone());
        client
    }

    /// Credentials of a client of this cluster with every role.
    #[must_use]
    pub fn client_credentials(&self, name: &str) -> Credentials {
        let roles = [Role::Admin, Role::Write, Role::Read].into_iter().collect();
        self.authority.issue_client_in_memory(name, roles, now()).unwrap()
    }

    /// Credentials of a client that may write and read, and is no admin.
    #[must_use]
    pub fn application_credentials(&self, name: &str) -> Credentials {
        let roles = [Role::Write, Role::Read].into_iter().collect();
        self.authority.issue_client_in_memory(name, roles, now()).unwrap()
    }

    /// Credentials of a node of this cluster, also of one that is no member yet.
    #[must_use]
    pub fn node_credentials(&self, name: &str) -> Credentials {
        self.authority.issue_node_in_memory(name, &["127.0.0.1".to_owned()], now()).unwrap()
    }

    /// Connects with a certificate of a foreign authority for a cluster named `cluster`.
    ///
    /// # Errors
    /// The nodes refuse the client, which is the expected result.
    pub async fn client_of_other_ca(&mut self, cluster: &str) -> Result<Client, Error> {
        let other = Authority::ephemeral(cluster, CertsConfig::default(), now()).unwrap();
        let roles = [Role::Admin].into_iter().collect();
        let credentials = other.issue_client_in_memory("stranger", roles, now()).unwrap();
        let config = self.plan.client.clone();
        self.client_as(credentials, config).await
    }

    /// A client with these credentials.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect`](quorate_client::ClientBuilder::connect).
    pub async fn client_as(
        &mut self,
        credentials: Credentials,
        config: ClientConfig,
    ) -> Result<Client, Error> {
        let env = self.client_env();
        let client = Client::builder().seeds(self.seeds()).credentials(credentials);
        client.config(config).env(env).connect().await
    }

    /// The clock, entropy and sockets for one more client.
    pub fn client_env(&mut self) -> Env {
        let number = self.clients.len() + 1;
        self.clocks.remove(&client_host(number));
        self.env(client_host(number), self.plan.client_skew_ms)
    }

    /// Where the newest simulated client lives.
    #[must_use]
    pub fn last_client_host(&self) -> Ipv4Addr {
        client_host(self.clients.len())
    }

    /// Sets the wall clock of the simulated client on this host `skew_ms` ahead.
    pub fn set_client_clock(&self, host: Ipv4Addr, skew_ms: i64) {
        self.clocks[&host].set(skew_ms);
    }

    /// A client whose clock is `skew_ms` ahead; simulated clusters only.
    pub async fn client_ahead(&mut self, skew_ms: i64) -> Client {
        let usual = std::mem::replace(&mut self.plan.client_skew_ms, skew_ms);
        let client = self.client().await;
        self.plan.client_skew_ms = usual;
        client
    }
}
