//! Creates a [`Client`] from its seeds, its certificates and its settings.
//!
//! Invariant: every mistake that can be found without a network is reported before anything is
//! dialled.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_certs::{Credentials, Folder, Invitation};
use quorate_protocol::boxed;
use quorate_transport::{certificates, connection::Dialer, env::Env, local_node::LocalNode};
use tokio::{runtime::Handle, time::Instant};

use super::{
    Client,
    early_clock::{self, LoadedAt},
};
use crate::{
    config::{ClientConfig, Translation, TransportConfig, WriteOptions},
    core::{ClientCore, cluster},
    error::{Error, SetupError},
};

/// Where the credentials come from.
#[derive(Clone, Debug)]
enum CredentialSource {
    Directory(PathBuf),
    Loaded(Box<Credentials>),
    Invited(Invitation),
}

/// Collects the settings of a client. [`Self::connect`] or [`Self::connect_lazy`] then creates the
/// client.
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
///
/// # Beside other users of rustls
///
/// A client always uses the cryptography provider aws-lc. If the crates of your application bring
/// several providers, rustls panics in those crates that leave the choice to it. In that case,
/// choose one at the start of `main`:
///
/// ```
/// let provider = quorate_client::rustls::crypto::aws_lc_rs::default_provider();
/// provider.install_default().expect("no provider was installed before");
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens before connect"]
pub struct ClientBuilder {
    seeds: Vec<String>,
    identity: Option<CredentialSource>,
    config: ClientConfig,
    translation: Translation,
    local_node: Option<LocalNode>,
    env: Option<Env>,
}

impl ClientBuilder {
    pub(crate) fn new() -> Self {
        Self {
            seeds: Vec::new(),
            identity: None,
            config: ClientConfig::default(),
            translation: Translation::default(),
            local_node: None,
            env: None,
        }
    }

    /// Adds a seed: the address of a node, as `HOST:PORT`. One seed that answers is enough, because
    /// it names the other nodes.
    pub fn seed(mut self, seed: impl Into<String>) -> Self {
        self.seeds.push(seed.into());
        self
    }

    /// Adds several seeds, as [`Self::seed`] does.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds.extend(seeds.into_iter().map(Into::into));
        self
    }

    /// Sets the directory of the client certificate (`ca.crt`, `tls.crt`, `tls.key`, and `ca.crl`
    /// if any certificate was revoked). [`Self::connect`] reads it; from then on the client uses
    /// renewed files without a restart. See
    /// [`CertificatesConfig`](crate::config::CertificatesConfig).
    pub fn certificates(mut self, directory: impl Into<PathBuf>) -> Self {
        self.identity = Some(CredentialSource::Directory(directory.into()));
        self
    }

    /// Sets credentials that were loaded already, in place of [`Self::certificates`]. They stay
    /// until [`Client::set_credentials`].
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.identity = Some(CredentialSource::Loaded(Box::new(credentials)));
        self
    }

    /// Takes the seeds and the credentials from the output of `quorate invite --client`, in place
    /// of [`Self::seeds`] and [`Self::certificates`]. If the invitation was read from a file, the
    /// client watches that file. When it is replaced by a new invitation for the same name, the
    /// client switches to the new credentials without a restart.
    ///
    /// ```no_run
    /// use quorate_client::{Client, certs::Invitation};
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder().invitation(Invitation::read("app.invite".as_ref())?).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn invitation(mut self, invitation: Invitation) -> Self {
        self.seeds.extend_from_slice(&invitation.seeds);
        self.identity = Some(CredentialSource::Invited(invitation));
        self
    }

    /// Sets the address translation, for nodes that the client cannot reach at their advertised
    /// addresses. That happens behind a NAT, or with a container's published ports. This call
    /// replaces an earlier translation, also that of [`Self::from_env`].
    ///
    /// ```
    /// use quorate_client::{Client, config::Translation};
    ///
    /// let table = Translation::table([("10.0.0.1:7100", "localhost:7101"), ("10.0.0.2:7100", "localhost:7102")])?;
    /// let builder = Client::builder().seed("localhost:7101").translate(table);
    ///
    /// let public = Translation::function(|addr| Some(addr.replace(".internal:", ".example.org:")));
    /// let builder = Client::builder().seed("n1.example.org:7100").translate(public);
    /// # Ok::<(), quorate_client::Error>(())
    /// ```
    pub fn translate(mut self, translation: Translation) -> Self {
        self.translation = translation;
        self
    }

    /// Makes the node in this process or on this host the first seed. The client also dials it
    /// locally, in case its advertised address is unreachable.
    #[doc(hidden)]
    pub fn local_node(mut self, node: LocalNode) -> Self {
        self.seeds.insert(0, node.seed());
        self.local_node = Some(node);
        self
    }

    /// Replaces all settings. The methods below change single settings.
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

    /// Sets the default write options, which [`Client::options`] returns.
    pub fn write_options(mut self, options: WriteOptions) -> Self {
        self.config.write = options;
        self
    }

    /// Sets the clock, randomness and sockets. Default: the system's.
    #[doc(hidden)]
    pub fn env(mut self, env: Env) -> Self {
        self.env = Some(env);
        self
    }

    /// Connects to the cluster through any of its nodes. If the certificates are given as a
    /// directory, this reads them first: a few small files.
    ///
    /// # Errors
    /// [`Error::Setup`] if a setting is wrong; nothing is dialled then. [`Error::Unreachable`] if
    /// no seed has sent a map within [`ClientConfig::connect_timeout`], with the reason of the last
    /// seed that failed.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call drops the unfinished client.
    #[boxed]
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.start(false)?;
        let deadline = Instant::now() + client.core.config.connect_timeout;
        if let Err(unreached) = client.core.first_reached(deadline).await {
            client.close().await;
            return Err(unreached);
        }
        Ok(client)
    }

    /// Returns a client at once and connects in the background, so that an application can start
    /// while its cluster is down. Until a node has been reached, each call that needs a node waits
    /// for its own timeout, and then fails with [`Error::Unreachable`]; a write fails with the same
    /// text. [`Client::connected`] waits for the first connection. Must be called within a Tokio
    /// runtime.
    ///
    /// The certificate may have expired, or may not be valid yet by this machine's clock. The
    /// client then logs a warning, and connects once the certificate has been renewed or the clock
    /// corrected. A [spool](crate::spool) takes points meanwhile.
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
    /// [`Error::Setup`] if a setting is wrong, or the certificates cannot be used.
    /// [`Error::Unreachable`] if no socket can be opened.
    pub fn connect_lazy(self) -> Result<Client, Error> {
        self.start(true)
    }

    /// Creates the client. With `may_wait`, certificates that have expired or are not valid yet are
    /// accepted.
    fn start(self, may_wait: bool) -> Result<Client, Error> {
        let Self { seeds, identity, config, translation, local_node, env } = self;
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

        let (credentials, loaded) = match identity {
            None => return Err(SetupError::NoCertificates.into()),
            Some(CredentialSource::Loaded(credentials)) => (*credentials, None),
            Some(CredentialSource::Invited(invitation)) => {
                let load = |now| invitation.credentials(now);
                let (credentials, _) = early_clock::load(env.unix_time(), may_wait, load)
                    .map_err(SetupError::Invitation)?;
                let credentials = credentials.with_time(env.certificate_time());
                // The credentials may be out of date. The task that reloads the invitation file
                // needs no time for that case, so pass `None`. It simply polls the file until the
                // credentials are valid.
                let follow = |file| (Folder::of_invitation(file, credentials.clone()), None);
                let followed = invitation.file().map(follow);
                (credentials, followed)
            }
            Some(CredentialSource::Directory(directory)) => {
                let load = |now| Folder::open(&directory, now, Some(env.certificate_time()));
                let loaded = early_clock::load(env.unix_time(), may_wait, load)
                    .map_err(SetupError::of_directory)?;
                (loaded.0.credentials().clone(), Some(loaded))
            }
        };

        if Handle::try_current().is_err() {
            return Err(SetupError::NoRuntime.into());
        }
        let client = open(seeds, credentials, config.bounded(), translation, local_node, env)?;
        if let Some((directory, loaded_at)) = loaded {
            let core = Arc::clone(&client.core);
            client.core.spawn_cold(reload_certificates(core, directory, loaded_at));
        }
        Ok(client)
    }
}

/// Whether this is a host and a port that can be dialled.
fn is_host_port(text: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    text.rsplit_once(':').is_some_and(|(host, p)| !host.is_empty() && port(p))
}

/// Creates the client, and starts the task that looks for its cluster.
fn open(
    seeds: Vec<String>,
    credentials: Credentials,
    config: ClientConfig,
    translation: Translation,
    local_node: Option<LocalNode>,
    env: Env,
) -> Result<Client, Error> {
    let unreachable = |reason: String| Error::unreachable(seeds.join(","), reason);
    let endpoint = env.client_endpoint(&config.transport);
    let endpoint = endpoint.map_err(|error| unreachable(error.to_string()))?;
    let dialer = Dialer::new(env, endpoint, credentials, config.transport.clone());
    let dialer = dialer.map_err(|error| unreachable(error.to_string()))?;
    let config = config.transport(dialer.config().clone());
    let core = ClientCore::new(
        dialer.with_translation(translation).with_local_node(local_node),
        seeds,
        config,
    );
    core.watch_runtime();
    core.spawn_cold(cluster::run(Arc::clone(&core)));
    Ok(Client::new(core))
}

/// Reloads the certificates from their directory until the client is closed. Invalid files never
/// stop the client. `loaded_at` is set if the certificates were out of date at the start.
async fn reload_certificates(
    core: Arc<ClientCore>,
    mut directory: Folder,
    loaded_at: Option<LoadedAt>,
) {
    let apply = |new| core.pool.dialer().set_credentials(new);
    let config = &core.config.certificates;
    let follow =
        |folder| certificates::follow(folder, config, &core.env, &core.reload_certificates, apply);

    let reload = async {
        if let Some(loaded_at) = loaded_at {
            // Either a renewal or a correction of the clock may come first.
            let path = directory.dir().to_owned();
            directory = tokio::select! {
                biased;
                Some(reopened) = early_clock::reopen(&core, &path, loaded_at) => reopened,
                () = follow(directory) => return,
            };
        }
        follow(directory).await;
    };
    core.cancel.run_until_cancelled(reload).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refusal(builder: ClientBuilder) -> String {
        match builder.connect().await {
            Err(Error::Setup(why)) => format!("{why:#}"),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_wrong_setting_is_reported_before_anything_is_dialled() {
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
    fn a_missing_runtime_is_reported() {
        let error = at("n1:7101").connect_lazy().unwrap_err();
        assert!(matches!(error, Error::Setup(SetupError::NoRuntime)), "{error}");
    }

    #[cfg(feature = "authority")]
    #[tokio::test]
    async fn calls_of_a_client_without_a_cluster_end_in_time_and_name_the_seeds() {
        use quorate_protocol::{batch::Batch, code::Code, point::Point};
        // This socket receives packets and never answers.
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
            client.admin().create_database("db").await.unwrap_err(),
            client.query(crate::Query::all("db")).await.unwrap_err(),
            client.admin().node_status(1.into(), short).await.unwrap_err(),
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
