//! The arguments of every command that talks to a cluster: where it is, and which certificate to
//! use.
//!
//! Invariants: the certificate files are checked before anything is dialled, so that a wrong path
//! gets a clear error. A cluster of this machine is used only if no flag and no variable names any
//! part of another cluster. That is the one of `QUORATE_DIR`, or else of a running `quorate dev`,
//! of which the user is always told, or else of `/etc/quorate`. A command for a directory never
//! reaches a twin of that directory's node.

use std::{
    path::PathBuf,
    sync::{Arc, Once},
    time::Duration,
};

use clap::Args;
use quorate_certs::{Credentials, Invitation, UnixTime, invitation};
use quorate_client::{
    Client, ClientBuilder, Env, Error,
    config::{ClientConfig, Translation},
    error::Explanation,
    transport::translation,
};
use quorate_protocol::{
    consistency::Level,
    map::{ClusterMap, Database},
};
use quorate_transport::local_node::LocalNode;
use tokio::time::{Instant, timeout_at};

use crate::{
    dev::directory,
    fail::{Diagnostic, Fail},
    host::HostDirectory,
    tell, tell_with_help,
};

pub(crate) const CONNECT_VARIABLE: &str = "QUORATE_CONNECT";
pub(crate) const CERTS_VARIABLE: &str = "QUORATE_CERTS";
/// Makes a command send with plain CUBIC, as `transport.plain_cubic` does for a node.
const CUBIC_VARIABLE: &str = "QUORATE_PLAIN_CUBIC";

/// The advice for a process that reaches none of the nodes that it was given.
pub(crate) const SEEDS_MAY_BE_GONE: &str =
    "if these nodes have left the cluster, name a current member with --connect HOST:PORT";

/// The advice for an address with the usual port of a gateway, which is easily taken for a node's.
const HTTP_PORT_ADVICE: &str = "8086 is usually the HTTP port, and --connect needs the port of a node, which is 7100 by default";

/// How long a command waits for a database that its map lacks, in case another client has just
/// created it.
const NEW_DATABASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The flags that name a cluster and a client certificate.
#[derive(Args, Clone, Debug)]
pub(crate) struct SeedFlags {
    /// Addresses of nodes; one that answers is enough [default: the cluster of this machine]
    #[arg(long, env = CONNECT_VARIABLE, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub(crate) connect: Vec<String>,
    /// Directory of a client certificate, as created by 'quorate certs client'
    #[arg(long, env = CERTS_VARIABLE, value_name = "DIR")]
    certs: Option<PathBuf>,
    /// File with the output of 'quorate invite --client', in place of --connect and --certs [env:
    /// QUORATE_INVITE_FILE]
    #[arg(long, value_name = "FILE")]
    invite: Option<PathBuf>,
    /// Where to dial nodes that are behind a NAT or published ports; each side is HOST:PORT
    #[arg(long, env = translation::VARIABLE, value_name = "ADVERTISED=REACHABLE,...")]
    #[arg(value_parser = parse_translation)]
    translate: Option<Translation>,
}

fn parse_translation(text: &str) -> Result<Translation, String> {
    text.parse::<Translation>()
        .map_err(|error| Diagnostic::from(Explanation::of(&error)).in_one_line())
}

/// The flags of a command that talks to a cluster and prints a result.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConnectFlags {
    #[command(flatten)]
    pub(crate) seeds: SeedFlags,
    /// Print JSON for scripts
    #[arg(long)]
    pub(crate) json: bool,
}

/// The addresses of a cluster, and the directory of a certificate for it.
#[derive(Default)]
pub(crate) struct ClusterContact {
    /// The node of this host, which is not among the seeds.
    pub(crate) local_node: Option<LocalNode>,
    pub(crate) seeds: Vec<String>,
    pub(crate) certs: PathBuf,
    /// The directory from which the cluster was taken.
    pub(crate) host: Option<HostDirectory>,
}

/// Where the client certificate of a command comes from.
enum CertificateSource {
    Directory(PathBuf),
    /// An invitation without its seeds.
    Invitation(Invitation),
}

/// The cluster that a command uses, with its checked certificate.
struct ConnectTarget {
    host: Option<HostDirectory>,
    local_node: Option<LocalNode>,
    seeds: Vec<String>,
    certificate: CertificateSource,
    credentials: Credentials,
    translation: Translation,
}

impl ConnectTarget {
    fn client(self, env: &Env, mut config: ClientConfig) -> ClientBuilder {
        config.transport.plain_cubic |=
            std::env::var_os(CUBIC_VARIABLE).is_some_and(|value| !value.is_empty() && value != "0");
        let client = Client::builder().seeds(self.seeds).config(config).env(env.clone());
        let mut client = client.translate(self.translation);
        if let Some(node) = self.local_node {
            client = client.local_node(node);
        }
        // A long command can outlive its certificate, so the client watches the directory or the
        // file.
        match self.certificate {
            CertificateSource::Directory(certs) => client.certificates(certs),
            CertificateSource::Invitation(invitation) => client.invitation(invitation),
        }
    }
}

impl ConnectFlags {
    /// Connects with the default configuration.
    pub(crate) async fn open(&self, env: &Env) -> Result<Client, Fail> {
        self.open_with(env, ClientConfig::default()).await
    }

    /// Connects with this configuration, and warns of expiring certificates and foreign seeds.
    pub(crate) async fn open_with(&self, env: &Env, config: ClientConfig) -> Result<Client, Fail> {
        let mut target = self.seeds.target(env)?;
        let host = target.host.take();
        if let Some(soon) =
            target.credentials.expires_soon(env.unix_time(), config.certificates.warn_before)
        {
            tell(&format!("warning: {soon}"));
        }

        let is_invited = matches!(target.certificate, CertificateSource::Invitation(_));
        let has_invited_seeds = is_invited && self.seeds.connect.is_empty();
        let client = match target.client(env, config).connect().await {
            Err(error) if has_invited_seeds => return Err(explain_invitation(error)),
            Err(error) if is_silent_http_port(&error) => {
                return Err(Fail::from(error).help(HTTP_PORT_ADVICE));
            }
            connected => connected?,
        };
        if let Some(host) = host
            && let Err(refusal) = host.check_reached(&client).await
        {
            client.close().await;
            return Err(refusal);
        }
        if let foreign @ [_, ..] = client.admin().foreign_seeds() {
            tell_with_help(
                &format!(
                    "warning: {} belongs to another cluster of the same name and is not used",
                    foreign.join(",")
                ),
                &["'quorate status --connect' with only that address shows details"],
            );
        }
        Ok(client)
    }

    /// Connects for writes to a database. The cluster of `quorate dev` gets the database if it is
    /// missing; in any other cluster it must exist.
    pub(crate) async fn open_for_write(
        &self,
        env: &Env,
        database: &str,
    ) -> Result<(Client, Arc<ClusterMap>), Fail> {
        let creates = match self.seeds.target(env)?.certificate {
            CertificateSource::Directory(certs) => directory::owns_certificates(&certs),
            CertificateSource::Invitation(_) => false,
        };
        self.open_database(env, database, creates).await
    }

    /// Connects for work on a database, which must exist.
    pub(crate) async fn open_for(
        &self,
        env: &Env,
        database: &str,
    ) -> Result<(Client, Arc<ClusterMap>), Fail> {
        self.open_database(env, database, false).await
    }

    async fn open_database(
        &self,
        env: &Env,
        database: &str,
        creates: bool,
    ) -> Result<(Client, Arc<ClusterMap>), Fail> {
        let client = self.open(env).await?;
        let map = async {
            if creates && client.map().database_named(database).is_none() {
                client.admin().create_database(database).await?;
            }
            map_with(&client, database).await
        };
        match map.await {
            Ok(map) => Ok((client, map)),
            Err(fail) => {
                client.close().await;
                Err(fail)
            }
        }
    }

    /// Connects, does the work, and closes the client even if the work fails, so that nodes see a
    /// clean close.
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
}

impl SeedFlags {
    /// Returns a client at once; it keeps connecting in the background.
    pub(crate) fn open_lazy(&self, env: &Env, config: ClientConfig) -> Result<Client, Fail> {
        Ok(self.target(env)?.client(env, config).connect_lazy()?)
    }

    /// Warns a long-running client once all addresses that the user has given are those of former
    /// members. It follows the map and goes on working, so nothing else would show that before its
    /// next start.
    pub(crate) async fn warn_when_outdated(&self, client: &Client, env: &Env) {
        let Ok(ConnectTarget { host: None, seeds, .. }) = self.target(env) else { return };

        let mut watch = client.watch();
        let has_left = |map: &Arc<ClusterMap>| seeds.iter().all(|seed| is_former(map, seed));
        let Ok(map) = watch.wait_for(has_left).await.map(|map| Arc::clone(&map)) else { return };

        let members: Vec<&str> = map.active_nodes().map(|node| node.addr.as_str()).collect();
        tracing::warn!(
            "the nodes at {} have left the cluster, so this process would not find it after a \
             restart. Start it with --connect {} next time",
            seeds.join(","),
            members.join(",")
        );
    }

    /// Whether a flag or a variable names a cluster or a certificate.
    pub(crate) fn are_given(&self) -> bool {
        self.have_addresses() || self.certs.is_some()
    }

    /// Whether the user has named a cluster in any way. A certificate alone names none, and a
    /// cluster that merely runs on this machine is not named.
    pub(crate) fn name_a_cluster(&self) -> bool {
        self.have_addresses()
            || HostDirectory::from_env().is_ok_and(|host| host.is_named && host.is_set_up())
    }

    fn have_addresses(&self) -> bool {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_invited = self.invite.is_some()
            || [invitation::VARIABLE, invitation::FILE_VARIABLE].into_iter().any(is_set);
        !self.connect.is_empty() || is_invited
    }

    /// Checks the flags and the certificate without dialling, and returns the credentials.
    pub(crate) fn check(&self, env: &Env) -> Result<Credentials, Fail> {
        Ok(self.target(env)?.credentials)
    }

    fn target(&self, env: &Env) -> Result<ConnectTarget, Fail> {
        let translation = self.translate.clone().unwrap_or_default();
        let invitation = match (&self.invite, &self.certs) {
            (Some(file), _) => Invitation::read(file).map(Some),
            (None, None) => Invitation::from_env(),
            (None, Some(_)) => Ok(None),
        };

        if let Some(mut invitation) = invitation.map_err(Fail::advised)? {
            let credentials = invitation.credentials(unix_time(env)).map_err(Fail::advised)?;
            let own = std::mem::take(&mut invitation.seeds);
            let seeds = if self.connect.is_empty() { own } else { self.connect.clone() };
            return Ok(ConnectTarget {
                host: None,
                local_node: None,
                seeds,
                certificate: CertificateSource::Invitation(invitation),
                credentials,
                translation,
            });
        }

        let ClusterContact { local_node, seeds, certs, host } =
            if self.are_given() { self.given()? } else { local_cluster()? };
        let credentials = Credentials::load(&certs, unix_time(env))
            .map_err(|error| Fail::advised(error.for_client()))?;
        Ok(ConnectTarget {
            host,
            local_node,
            seeds,
            certificate: CertificateSource::Directory(certs),
            credentials,
            translation,
        })
    }

    fn given(&self) -> Result<ClusterContact, Fail> {
        if self.connect.is_empty() {
            return Err(Fail::usage("no cluster given")
                .help("use --connect HOST:PORT or set QUORATE_CONNECT")
                .help("for the cluster of 'quorate dev', omit --certs and unset QUORATE_CERTS"));
        }
        if let Some(bad) = self.connect.iter().find(|seed| !is_host_port(seed)) {
            return Err(Fail::usage(format!("--connect {bad:?} is not HOST:PORT")));
        }
        let Some(certs) = &self.certs else {
            return Err(Fail::usage("no client certificate given")
                .help("use --certs DIR or set QUORATE_CERTS")
                .help("'quorate certs client' creates a certificate"));
        };
        Ok(ClusterContact {
            seeds: self.connect.clone(),
            certs: certs.clone(),
            ..ClusterContact::default()
        })
    }
}

/// The addresses and the certificate of the cluster of this machine.
fn local_cluster() -> Result<ClusterContact, Fail> {
    static NOTE: Once = Once::new();
    let host = HostDirectory::from_env()?;
    let dev = if host.is_named { None } else { directory::find_running()? };
    let Some(cluster) = dev else {
        return host.cluster()?.ok_or_else(|| {
            Fail::usage(
                "no cluster given, and 'quorate dev' is not running in its default directory",
            )
            .help("start 'quorate dev'")
            .help(
                "or name a cluster with --connect HOST:PORT and --certs DIR (or QUORATE_CONNECT \
                 and QUORATE_CERTS), with --invite FILE, or with QUORATE_DIR",
            )
        });
    };
    NOTE.call_once(|| {
        tell(&format!("note: using the cluster of 'quorate dev' in {}", cluster.dir.display()));
    });
    Ok(ClusterContact { seeds: cluster.seeds, certs: cluster.certs, ..ClusterContact::default() })
}

/// Whether a former member had this address, and no present one has it.
fn is_former(map: &ClusterMap, address: &str) -> bool {
    map.nodes.iter().any(|node| node.addr == address)
        && map.active_nodes().all(|node| node.addr != address)
}

/// The failure of a connection to the nodes that an invitation names. These are the members of the
/// day it was made.
pub(crate) fn explain_invitation(error: Error) -> Fail {
    match error {
        // This includes a lockout, which is also what another cluster at those addresses causes.
        Error::Unreachable { .. } if is_silent_http_port(&error) => {
            Fail::from(error).help(HTTP_PORT_ADVICE).help(SEEDS_MAY_BE_GONE)
        }
        Error::Unreachable { .. } => Fail::from(error).help(SEEDS_MAY_BE_GONE),
        other => other.into(),
    }
}

/// The text of a failure to connect, with advice if an address seems to be that of a gateway.
pub(crate) fn describe(error: &Error) -> String {
    let line = Diagnostic::advised(error, &error.advice()).in_one_line();
    if is_silent_http_port(error) { format!("{line}; {HTTP_PORT_ADVICE}") } else { line }
}

/// Whether no node was reached, and one of the addresses has the usual port of a gateway. A lockout
/// does not count, because it shows that a node does listen there.
fn is_silent_http_port(error: &Error) -> bool {
    let Error::Unreachable { seeds, .. } = error else { return false };
    error.blocked().is_none() && seeds.split([',', ' ']).any(|seed| seed.ends_with(":8086"))
}

/// Parses an address for clap.
pub(crate) fn host_port(text: &str) -> Result<String, &'static str> {
    is_host_port(text).then(|| text.to_owned()).ok_or("give HOST:PORT, such as 10.0.0.2:7100")
}

/// Whether this is a host and a port that can be dialled.
pub(crate) fn is_host_port(text: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':').is_some_and(|(host, p)| !host.is_empty() && port(p))
}

/// The current time, in the type that certificates use.
pub(crate) fn unix_time(env: &Env) -> UnixTime {
    env.unix_time()
}

/// Waits briefly for a map that has this database, because another client may have just created it.
pub(crate) async fn map_with(client: &Client, database: &str) -> Result<Arc<ClusterMap>, Fail> {
    let mut watch = client.watch();
    let there = watch.wait_for(|map| map.database_named(database).is_some());
    if let Ok(Ok(map)) = timeout_at(Instant::now() + NEW_DATABASE_TIMEOUT, there).await {
        return Ok(Arc::clone(&map));
    }
    Err(not_found(database))
}

/// The failure for a database that the map lacks.
fn not_found(database: &str) -> Fail {
    Fail::failed(format!("database {database:?} not found"))
        .help("'quorate db ls' lists databases")
        .help("'quorate db create' makes a database")
}

/// Looks up the names of a read in the map. At quorum and all, a name counts as missing only in a
/// current map.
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
        (Err(Fail::Failed(_)), Err(doubt)) => Err(Fail::from(doubt)
            .map_facts(|doubt| {
                format!("{doubt}, and the known metadata lacks a name in this query")
            })
            .help("--consistency one reads with possibly stale metadata")),
        (found, _) => found,
    }
}

/// Looks up a database that an earlier map had.
pub(crate) fn database<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Database, Fail> {
    map.database_named(name).ok_or_else(|| Fail::failed(format!("database {name:?} was dropped")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silent_port_8086_gets_the_advice_on_ports() {
        let text = |seeds: &str| describe(&Error::unreachable(seeds, "no answer"));
        for seeds in ["db:8086", "[::1]:8086", "n1:7100,n2:8086", "n1:8086 or 127.0.0.1:7100"] {
            assert!(text(seeds).ends_with(&format!("no answer; {HTTP_PORT_ADVICE}")), "{seeds}");
        }
        for seeds in ["db:7100", "db:18086", "host8086:7100", "[::8086]:7100"] {
            assert!(text(seeds).ends_with("no answer"), "{seeds}");
        }
    }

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
