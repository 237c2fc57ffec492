//! The arguments of every command that talks to a cluster: where it is, and which certificate to use.
//!
//! Invariant: the certificate files are checked before anything is dialled, so that a wrong path gets a clear
//! error.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use quorate_certs::{Credentials, UnixTime};
use quorate_client::{Client, ClientConfig, Env};
use quorate_protocol::{
    consistency::Level,
    map::{ClusterMap, Database},
};
use tokio::time::{Instant, timeout_at};

use super::fail::Fail;

/// How long a name that is not in the map may be on its way here.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Where the cluster is and who is asking.
#[derive(Args, Clone, Debug)]
pub(crate) struct Seeds {
    /// Nodes of the cluster; one that answers is enough: HOST:PORT[,HOST:PORT...]
    #[arg(long, env = "QUORATE_CONNECT", value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub(crate) connect: Vec<String>,
    /// Folder of a client certificate made with 'quorate certs client'
    #[arg(long, env = "QUORATE_CERTS", value_name = "DIR")]
    certs: Option<PathBuf>,
}

/// The same, for a command that prints something.
#[derive(Args, Clone, Debug)]
pub(crate) struct Connect {
    #[command(flatten)]
    pub(crate) seeds: Seeds,
    /// Print JSON for scripts
    #[arg(long)]
    pub(crate) json: bool,
}

impl Connect {
    /// Connects, with the defaults.
    pub(crate) async fn open(&self, env: &Env) -> Result<Client, Fail> {
        self.open_with(env, ClientConfig::default()).await
    }

    /// Connects.
    pub(crate) async fn open_with(&self, env: &Env, config: ClientConfig) -> Result<Client, Fail> {
        let (credentials, folder) = self.seeds.check(env)?;
        if let Some(soon) =
            credentials.expires_soon(env.unix_time(), config.certificates.warn_before)
        {
            eprintln!("warning: {soon}");
        }
        // Long commands outlive certificates: the folder is followed.
        let client = Client::builder().seeds(&self.seeds.connect).certificates(folder);
        let client = client.config(config).env(env.clone()).connect().await?;
        if let foreign @ [_, ..] = client.foreign_seeds() {
            eprintln!(
                "warning: {} belongs to another cluster of the same name and is not used; 'quorate status \
                 --connect' with that address alone tells more",
                foreign.join(",")
            );
        }
        Ok(client)
    }

    /// Connects for work on a database, which must be there.
    pub(crate) async fn open_for(
        &self,
        env: &Env,
        database: &str,
    ) -> Result<(Client, Arc<ClusterMap>), Fail> {
        let client = self.open(env).await?;
        match map_with(&client, database).await {
            Ok(map) => Ok((client, map)),
            Err(unknown) => {
                client.close().await;
                Err(unknown)
            }
        }
    }

    /// Connects, does the work, and closes the client whatever came of it, so that nodes see a proper end.
    pub(crate) async fn with<T>(
        &self,
        env: &Env,
        work: impl AsyncFnOnce(&Client) -> Result<T, Fail>,
    ) -> Result<T, Fail> {
        let client = self.open(env).await?;
        let done = work(&client).await;
        client.close().await;
        done
    }

    /// Reads the certificates; nothing is dialled.
    pub(crate) fn credentials(&self, env: &Env) -> Result<Credentials, Fail> {
        self.seeds.check(env).map(|(credentials, _)| credentials)
    }
}

impl Seeds {
    /// Connects in the background, for as long as that takes.
    pub(crate) fn open_lazy(&self, env: &Env, config: ClientConfig) -> Result<Client, Fail> {
        let (_, folder) = self.check(env)?;
        let client = Client::builder().seeds(&self.connect).certificates(folder);
        Ok(client.config(config).env(env.clone()).connect_lazy()?)
    }

    fn check(&self, env: &Env) -> Result<(Credentials, &Path), Fail> {
        if self.connect.is_empty() {
            return Err(Fail::usage(
                "no cluster given: use --connect HOST:PORT or set QUORATE_CONNECT",
            ));
        }
        if let Some(bad) = self.connect.iter().find(|seed| !is_host_port(seed)) {
            return Err(Fail::usage(format!("--connect {bad:?} is not HOST:PORT")));
        }
        let Some(certs) = &self.certs else {
            return Err(Fail::usage(
                "no client certificate given: use --certs DIR or set QUORATE_CERTS; 'quorate certs \
                 client' creates one",
            ));
        };
        let credentials = Credentials::load(certs, unix_time(env)).map_err(Fail::failed)?;
        Ok((credentials, certs))
    }
}

/// Whether this is a host and a port that can be dialled.
pub(crate) fn is_host_port(text: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':').is_some_and(|(host, p)| !host.is_empty() && port(p))
}

/// The time as certificates want it.
pub(crate) fn unix_time(env: &Env) -> UnixTime {
    env.unix_time()
}

/// The map once it has this database: another client may have just made it.
pub(crate) async fn map_with(client: &Client, database: &str) -> Result<Arc<ClusterMap>, Fail> {
    let mut watch = client.watch();
    let there = watch.wait_for(|map| map.database_named(database).is_some());
    if let Ok(Ok(map)) = timeout_at(Instant::now() + CATCH_UP, there).await {
        return Ok(Arc::clone(&map));
    }
    Err(not_found(database))
}

/// The failure for a database that the map lacks.
fn not_found(database: &str) -> Fail {
    Fail::failed(format!(
        "database {database:?} not found; 'quorate db ls' lists databases, 'quorate db create' \
         makes one"
    ))
}

/// Looks up the names of a read in the map. At quorum and all, a name counts as missing only in a current map.
pub(crate) async fn resolve<T>(
    client: &Client,
    database: &str,
    level: Level,
    look_up: impl Fn(&ClusterMap) -> Result<T, Fail>,
) -> Result<T, Fail> {
    if matches!(level, Level::Any | Level::One) {
        return look_up(&*map_with(client, database).await?);
    }
    let look = || {
        let map = client.map();
        map.database_named(database).ok_or_else(|| not_found(database))?;
        look_up(&map)
    };
    match look() {
        Err(Fail::Failed(_)) => {}
        found => return found,
    }
    let current = client.current_map(ClientConfig::default().connect_timeout).await;
    match (look(), current) {
        (Err(Fail::Failed(_)), Err(doubt)) => Err(Fail::failed(format!(
            "{doubt}, and it lacks a name of this read; --consistency one reads what is known; see 'quorate status'"
        ))),
        (found, _) => found,
    }
}

/// The database in a map that was made sure to have it.
pub(crate) fn database<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Database, Fail> {
    map.database_named(name).ok_or_else(|| Fail::failed(format!("database {name:?} was dropped")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        for good in ["n1:7000", "127.0.0.1:1", "[::1]:7000"] {
            assert!(is_host_port(good), "{good}");
        }
        for bad in ["", "n1", "n1:", ":7000", "n1:0", "n1:70000", "n1:http"] {
            assert!(!is_host_port(bad), "{bad}");
        }
    }
}
