//! How a [`Client`] comes about: where the cluster is, who is asking, what it may use.
//!
//! Invariant: everything that can be known to be wrong without a network is told before anything is
//! dialled. Called by applications and commands through [`Client::builder`], the only way to a client.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use quorate_certs::{Credentials, Folder, LoadError};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Client, StopOnDrop, certificates, cluster,
    config::{ClientConfig, TransportConfig, WriteOptions},
    connection::Dialer,
    core::Core,
    env::Env,
    error::Error,
    pool::Pool,
    topology::{self, Topology},
    versions::Versions,
    writable::Refusals,
    write::{backlog::Backlog, metadata_requests::Asking},
    writer::Writers,
};

/// Why a client cannot be created.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// No seed was given.
    #[error("no node to begin with; give at least one seed, HOST:PORT")]
    NoSeeds,
    /// A seed is not `HOST:PORT`.
    #[error("seed {0:?} is not HOST:PORT, such as 'n1.example:7100' or '[::1]:7100'")]
    BadSeed(String),
    /// Neither a directory of certificates nor credentials were given.
    #[error("no certificate; give the directory that 'quorate certs client' makes")]
    NoCertificates,
    /// The certificates cannot be used.
    #[error(transparent)]
    Certificates(#[from] LoadError),
    /// The budget is 0 bytes.
    #[error("budget_bytes is 0; nothing could be written, 64 MiB is the default")]
    NoBudget,
    /// There is no Tokio runtime.
    #[error(
        "a client lives in a Tokio runtime; connect within one, such as in a function under #[tokio::main]"
    )]
    NoRuntime,
    /// An environment variable is missing or cannot be used.
    #[error("{name} {fault}; set it to {wanted}")]
    Variable {
        /// Which.
        name: &'static str,
        /// What is wrong with it.
        fault: &'static str,
        /// What it should say.
        wanted: &'static str,
    },
}

/// Where the credentials come from.
#[derive(Clone, Debug)]
enum Identity {
    Directory(PathBuf),
    Loaded(Box<Credentials>),
}

/// Collects the settings of a client; [`Self::connect`] creates it, or [`Self::connect_lazy`].
///
/// ```no_run
/// use quorate_client::{Client, Level, WriteOptions};
///
/// # async fn example() -> Result<(), quorate_client::Error> {
/// let client = Client::builder()
///     .seeds(["n1.example:7100", "n2.example:7100"])
///     .certificates("/etc/quorate/certs")
///     .budget_bytes(32 << 20)
///     .write_options(WriteOptions::at(Level::One))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens before connect"]
pub struct ClientBuilder {
    seeds: Vec<String>,
    identity: Option<Identity>,
    config: ClientConfig,
    env: Option<Env>,
}

impl ClientBuilder {
    pub(crate) fn new() -> Self {
        Self { seeds: Vec::new(), identity: None, config: ClientConfig::default(), env: None }
    }

    /// Adds a node to dial first, `HOST:PORT`. One that answers is enough; it names the others.
    pub fn seed(mut self, seed: impl Into<String>) -> Self {
        self.seeds.push(seed.into());
        self
    }

    /// Adds several nodes, as [`Self::seed`] does.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds.extend(seeds.into_iter().map(Into::into));
        self
    }

    /// Sets the directory of the client certificate (`ca.crt`, `tls.crt`, `tls.key`, and `ca.crl` if any
    /// certificate was revoked). [`Self::connect`] reads it; from then on the client uses renewed files
    /// without a restart. See [`CertificatesConfig`](crate::config::CertificatesConfig).
    pub fn certificates(mut self, directory: impl Into<PathBuf>) -> Self {
        self.identity = Some(Identity::Directory(directory.into()));
        self
    }

    /// Sets credentials that were loaded already, in place of [`Self::certificates`]. They stay until
    /// [`Client::set_credentials`].
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.identity = Some(Identity::Loaded(Box::new(credentials)));
        self
    }

    /// Sets all settings at once; the methods below change single ones.
    pub fn config(mut self, config: ClientConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets [`ClientConfig::budget_bytes`].
    pub fn budget_bytes(mut self, bytes: usize) -> Self {
        self.config.budget_bytes = bytes;
        self
    }

    /// Sets [`ClientConfig::query_bytes`].
    pub fn query_bytes(mut self, bytes: usize) -> Self {
        self.config.query_bytes = bytes;
        self
    }

    /// Sets [`ClientConfig::connect_timeout`].
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = timeout;
        self
    }

    /// Sets [`ClientConfig::meta_timeout`].
    pub fn meta_timeout(mut self, timeout: Duration) -> Self {
        self.config.meta_timeout = timeout;
        self
    }

    /// Sets [`ClientConfig::transport`].
    pub fn transport(mut self, transport: TransportConfig) -> Self {
        self.config.transport = transport;
        self
    }

    /// Sets what [`Client::options`] returns. Default: [`WriteOptions::default`].
    pub fn write_options(mut self, options: WriteOptions) -> Self {
        self.config.write = options;
        self
    }

    /// Sets the clock, randomness and sockets. Default: the system's.
    pub fn env(mut self, env: Env) -> Self {
        self.env = Some(env);
        self
    }

    /// Connects to the cluster through any of its nodes. If the certificates are given as a directory, this
    /// reads them first: a few small files.
    ///
    /// # Errors
    /// [`Error::Setup`] if a setting is wrong; nothing is dialled then. [`Error::Unreachable`] if no seed has
    /// sent a map within [`ClientConfig::connect_timeout`], with the reason of the last seed that failed.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.connect_lazy()?;
        let deadline = Instant::now() + client.core.config.connect_timeout;
        if let Err(unreached) = client.core.reached(deadline).await {
            client.close().await;
            return Err(unreached);
        }
        Ok(client)
    }

    /// Returns at once and connects in the background, for as long as that takes, so that an application can start
    /// while its cluster is down. Until a node has been reached, each call that needs one waits for it until its own
    /// timeout. Then it fails with [`Error::Unreachable`]; a write fails with the same text. [`Client::connected`]
    /// waits only for a node. Must be called within a Tokio runtime.
    ///
    /// ```no_run
    /// # async fn example(batch: quorate_client::Batch) -> Result<(), Box<dyn std::error::Error>> {
    /// use quorate_client::Client;
    ///
    /// let client = Client::builder().seed("n1.example:7100").certificates("pki/app").connect_lazy()?;
    /// client.write("metrics", &batch, client.options()).await?; // waits up to `timeout`, 10 s
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Setup`] if a setting is wrong, or the certificates cannot be used. [`Error::Unreachable`] if no socket
    /// can be opened.
    pub fn connect_lazy(self) -> Result<Client, Error> {
        let Self { seeds, identity, config, env } = self;
        let env = env.unwrap_or_else(Env::system);
        if seeds.is_empty() {
            return Err(SetupError::NoSeeds.into());
        }
        if let Some(bad) = seeds.iter().find(|seed| !is_host_port(seed)) {
            return Err(SetupError::BadSeed(bad.clone()).into());
        }
        if config.budget_bytes == 0 {
            return Err(SetupError::NoBudget.into());
        }
        let (credentials, folder) = match identity {
            None => return Err(SetupError::NoCertificates.into()),
            Some(Identity::Loaded(credentials)) => (*credentials, None),
            Some(Identity::Directory(directory)) => {
                let time = Some(env.certificate_time());
                let folder = Folder::open(&directory, env.unix_time(), time)
                    .map_err(SetupError::Certificates)?;
                (folder.credentials().clone(), Some(folder))
            }
        };
        if Handle::try_current().is_err() {
            return Err(SetupError::NoRuntime.into());
        }
        let client = open(seeds, credentials, config, env)?;
        if let Some(folder) = folder {
            certificates::start(&client.core, folder);
        }
        Ok(client)
    }
}

/// Whether this is a host and a port that can be dialled.
fn is_host_port(text: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':').is_some_and(|(host, p)| !host.is_empty() && port(p))
}

/// Returns a client that looks for its cluster.
fn open(
    seeds: Vec<String>,
    credentials: Credentials,
    config: ClientConfig,
    env: Env,
) -> Result<Client, Error> {
    let unreachable = |reason: String| Error::Unreachable { seeds: seeds.join(","), reason };
    let endpoint = env.client_endpoint(&config.transport);
    let endpoint = endpoint.map_err(|error| unreachable(error.to_string()))?;
    let dialer = Dialer::new(env.clone(), endpoint, credentials, config.transport.clone());
    let dialer = dialer.map_err(|error| unreachable(error.to_string()))?;
    let versions = Arc::new(Versions::new(Arc::clone(&env.clock), config.max_clock_skew));
    let dialer = dialer.with_greeter(Arc::<Versions>::clone(&versions)).redialling_after_pauses();
    let pool = Pool::new(Arc::new(dialer));
    pool.seed(seeds.iter().cloned());
    let core = Arc::new(Core {
        budget: Arc::new(Semaphore::new(config.budget_bytes)),
        backlog: Arc::new(Backlog::new(&config)),
        env,
        pool,
        topology: Topology::new(),
        seeds,
        foreign_seeds: OnceLock::new(),
        asking: Asking::default(),
        refusals: Refusals::default(),
        versions,
        writers: Writers::default(),
        gave_up: AtomicBool::new(false),
        certificates: Notify::new(),
        tasks: TaskTracker::new(),
        cancel: CancellationToken::new(),
        config,
    });
    core.tasks.spawn(follow(Arc::clone(&core)));
    let _last = Arc::new(StopOnDrop(core.cancel.clone()));
    Ok(Client { core, _last })
}

/// Finds the cluster, however long that takes, and follows its map.
async fn follow(core: Arc<Core>) {
    tokio::select! {
        biased;
        () = core.cancel.cancelled() => return,
        () = cluster::find(&core) => {}
    }
    topology::follow(core).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refusal(builder: ClientBuilder) -> String {
        match builder.connect().await {
            Err(Error::Setup(why)) => why.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn what_is_missing_is_told_before_anything_is_dialled() {
        let some = || Client::builder().seed("n1:7101");
        assert!(refusal(Client::builder()).await.contains("HOST:PORT"));
        for bad in ["", "n1", "n1:", ":7101", "n1:0", "n1:70000", "n1:http"] {
            assert!(refusal(some().seed(bad)).await.contains("is not HOST:PORT"), "{bad}");
        }
        assert!(refusal(some()).await.contains("quorate certs client"));
        assert!(refusal(some().budget_bytes(0)).await.contains("budget_bytes"));
        let nowhere = some().certificates("/nowhere/at/all");
        assert!(refusal(nowhere).await.contains("/nowhere/at/all"));
    }

    #[cfg(feature = "authority")]
    fn at(seed: &str) -> ClientBuilder {
        use quorate_certs::{Authority, Config, Role, UnixTime};
        let now = UnixTime::now();
        let authority = Authority::ephemeral("test", Config::default(), now).unwrap();
        let credentials = authority.issue_client_in_memory("app", Role::Admin.into(), now);
        Client::builder().seed(seed).credentials(credentials.unwrap())
    }

    #[cfg(feature = "authority")]
    #[test]
    fn without_a_runtime_it_is_told_that_one_is_needed() {
        let error = at("n1:7101").connect_lazy().unwrap_err();
        assert!(matches!(error, Error::Setup(SetupError::NoRuntime)), "{error}");
    }

    #[cfg(feature = "authority")]
    #[tokio::test]
    async fn calls_of_a_client_without_a_cluster_end_in_time_and_say_whom_they_missed() {
        use quorate_protocol::{batch::Batch, code::Code, point::Point};
        // Takes packets and answers none.
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let seed = silent.local_addr().unwrap().to_string();
        let short = Duration::from_millis(50);
        let builder = at(&seed).connect_timeout(short).meta_timeout(short);
        let client = builder.connect_lazy().unwrap();
        assert_eq!(client.map().index.0, 0);

        let mut batch = Batch::new();
        batch.push(&Point::builder("m").field("f", 1.0).at(0).unwrap());
        let options = WriteOptions { timeout: short, ..WriteOptions::default() };
        let error = client.write("db", &batch, &options).await.unwrap_err();
        assert_eq!((error.code(), error.retryable()), (Code::DeadlineExceeded, true));
        assert!(error.to_string().contains(&seed), "{error}");
        for error in [
            client.connected(short).await.unwrap_err(),
            client.create_database("db").await.unwrap_err(),
            client.query(crate::Query::all("db")).await.unwrap_err(),
            client.node_status(1.into(), short).await.unwrap_err(),
        ] {
            assert!(
                matches!(&error, Error::Unreachable { seeds, .. } if *seeds == seed),
                "{error}"
            );
        }
        client.close().await;
        assert!(matches!(client.connected(short).await, Err(Error::Closed)));
    }
}
