//! `quorate dev`: a durable cluster on this machine with a gateway, started by one command.
//!
//! The nodes are ordinary `quorate node` processes, children of this one. The gateway runs in this
//! process, so it keeps serving when a user kills a node to see what happens.
//!
//! Invariants: the same command continues after any kind of stop, also in the middle of the first
//! start. No node outlives this process by more than its shutdown. Nothing is printed to standard
//! output before writes succeed.

mod banner;
mod certificates;
pub(crate) mod directory;
mod nodes;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use quorate_client::{Client, Env, config::ClientConfig};
use quorate_gateway::{Gateway, GatewayConfig, GatewayError};
use quorate_node::config::HttpConfig;
use quorate_status::Survey;
use tokio::time::{Instant, sleep};

use self::{banner::StartupBanner, directory::DevDir};
use crate::{
    children::ChildCluster,
    fail::Fail,
    files,
    http::{HealthSubject, MetricsServer},
    output::announce,
    stop::{StopDeadline, USUAL_LIMIT},
    tell,
};

/// The address at which clients of InfluxDB look for their server.
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8086);
/// How long the nodes may take to elect a leader after they have started.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stop waits for copies that are still on their way to a node.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two checks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two checks of the certificates, for a cluster that runs for months.
const RENEW_INTERVAL: Duration = Duration::from_hours(24);

const EXAMPLES: &str = "\
Examples:
  quorate dev
  quorate dev --nodes 3                 a cluster that survives the loss of a node
  quorate dev --dir ./db --listen 127.0.0.1:9086
  quorate dev & quorate status --wait healthy             in a script

The nodes are real: they sync every write to disk before they acknowledge it. The
first write to a database creates it. Ctrl-C stops everything, and the same command
continues with the same data. To start afresh, delete the directory.

While 'quorate dev' runs in its default directory, other commands use its cluster
unless --connect, --certs, QUORATE_CONNECT or QUORATE_CERTS names another one.

After --nodes has added nodes, the cluster copies existing shards to them until each
has the copies that its policy wants. 'quorate node-ctl moves' shows the progress.

The directory contains:
  pki/          the CA and the certificates, which are renewed automatically
  pki/admin/    the certificate for your own programs, and for --certs
  n1/, n1.log   the data and the log of node n1, and likewise of n2, n3, ...

The nodes listen on 127.0.0.1 only: from port 7100 on, or on free ports if --listen
names another address. They keep their ports unless another program takes them.";

/// Start a node and an HTTP gateway on this machine, without any setup
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DevArgs {
    /// Directory for data, certificates and logs [default: $XDG_DATA_HOME/quorate/dev, or
    /// ~/.local/share/quorate/dev]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// TCP address of the HTTP gateway; port 0 takes a free port
    #[arg(long, value_name = "IP:PORT", default_value_t = DEFAULT_LISTEN)]
    listen: SocketAddr,
    /// Number of nodes; a later start may add nodes [default: as many as last time, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Serve everybody who reaches --listen, without TLS and without tokens
    #[arg(long)]
    open: bool,
    /// Print one line of JSON when the cluster is ready, instead of the text
    #[arg(long)]
    json: bool,
}

impl DevArgs {
    fn gateway_config(&self) -> Result<GatewayConfig, Fail> {
        let mut config = GatewayConfig {
            create_databases: true,
            open: self.open,
            plain: self.open,
            // Grafana's proxy on this machine names the browser's address.
            trusts_local_proxies: true,
            ..GatewayConfig::default()
        };
        files::limit_connections(&mut config);
        Gateway::check(&self.listen.into(), &config).map_err(explain)?;
        Ok(config)
    }
}

pub(crate) async fn run(args: DevArgs, env: Env) -> Result<(), Fail> {
    files::raise();
    let config = args.gateway_config()?;
    let stop = StopDeadline::within(USUAL_LIMIT, false)?;
    let dir = DevDir::lock(args.dir.as_deref())?;
    let addresses = nodes::plan(&dir, args.nodes, args.listen == DEFAULT_LISTEN)?;

    // The port is reserved before the nodes start, so that a conflict is reported at once.
    let port = TcpListener::bind(args.listen)
        .map_err(|source| explain(GatewayError::Bind { addr: args.listen, source }))?;

    let mut cluster = ChildCluster::new(dir.path())?;
    let start = async {
        certificates::ensure(&dir.pki(), addresses.len(), env.unix_time())?;
        nodes::start(&mut cluster, &dir, addresses.clone()).await?;
        start_gateway(&cluster, &dir, port, config, &env).await
    };
    let started = tokio::select! {
        biased;
        () = stop.requested() => Ok(None),
        started = start => started.map(Some),
    };

    let ended = match started {
        Ok(Some((gateway, client, _metrics))) => {
            stop.waits_for("its directory");
            let serve = async {
                report_ready(&args, &dir, &cluster, &gateway, &client).await?;
                supervise(&mut cluster, &dir, addresses.len(), &env).await
            };
            let ended = tokio::select! {
                () = stop.requested() => Ok(()),
                ended = serve => ended,
            };
            stop.waits_for("the gateway");
            gateway.close().await;
            ended
        }
        other => other.map(drop),
    };

    stop.waits_for("its nodes");
    ended.and(cluster.stop().await)
}

/// Starts the gateway on the reserved port, once the nodes have a leader.
async fn start_gateway(
    cluster: &ChildCluster,
    dir: &DevDir,
    port: TcpListener,
    config: GatewayConfig,
    env: &Env,
) -> Result<(Gateway, Client, MetricsServer), Fail> {
    // The recorder comes before the client, so that it counts from the beginning.
    let metrics = MetricsServer::start(None, HttpConfig::default()).await?;
    let client_config = ClientConfig { close_timeout: CLOSE_TIMEOUT, ..config.client_config() };
    let client = Client::builder().seeds(cluster.seeds()).certificates(dir.admin_certs());
    let client = client.config(client_config).env(env.clone()).connect().await?;
    wait_for_leader(&client, cluster.members.len()).await.map_err(|why| {
        let dir = dir.path().display();
        Fail::failed(format!("the cluster is not ready: {why}"))
            .help(format!("see the nodes' logs in {dir}"))
    })?;
    metrics.watch(HealthSubject::Gateway(client.clone(), config.consistency));
    let listen = port.local_addr().map_err(Fail::failed)?;
    drop(port);
    let gateway = Gateway::start(client.clone(), listen.into(), config).await.map_err(explain)?;
    metrics.share_with(&gateway);
    Ok((gateway, client, metrics))
}

/// Waits until the running nodes are members under one leader. The error says what was still
/// missing.
async fn wait_for_leader(client: &Client, running: usize) -> Result<(), String> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let survey = Survey::take(client).await;
        let led = survey.answers().filter(|node| node.leader.is_some()).count();
        let is_settled = led >= running && client.admin().connected_nodes().len() >= running;
        if survey.leader().is_some() && is_settled && survey.joining.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            // With a leader the cluster is usable, and 'quorate status' explains the rest.
            return survey.leader().map(drop).ok_or_else(|| survey.complaints().join(", "));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Tells other commands and the user that the cluster is ready.
async fn report_ready(
    args: &DevArgs,
    dir: &DevDir,
    cluster: &ChildCluster,
    gateway: &Gateway,
    client: &Client,
) -> Result<(), Fail> {
    dir.publish(&cluster.seeds())?;
    let tokens = client.admin().tokens_if_changed(0, LEADER_TIMEOUT).await?;
    let needs_token = !args.open && tokens.any;
    let banner = StartupBanner { dir, cluster, gateway: gateway.addr(), needs_token };
    if args.json { announce(&banner.json()) } else { banner.print() }
}

/// Reports nodes that end, and renews certificates. Returns only when no node is left.
async fn supervise(
    cluster: &mut ChildCluster,
    dir: &DevDir,
    nodes: usize,
    env: &Env,
) -> Result<(), Fail> {
    let mut renew_at = Instant::now() + RENEW_INTERVAL;
    loop {
        sleep(POLL_INTERVAL).await;
        while let Some(ended) = cluster.reap() {
            let ended = format!("{ended}; restart 'quorate dev' to start it again");
            if cluster.members.iter().all(|member| member.pid().is_none()) {
                return Err(Fail::failed(ended));
            }
            tell(&format!("warning: {ended}"));
        }
        if Instant::now() >= renew_at {
            renew_at += RENEW_INTERVAL;
            if let Err(Fail::Failed(why)) = certificates::ensure(&dir.pki(), nodes, env.unix_time())
            {
                tell(&format!("warning: {why}"));
            }
        }
    }
}

/// Explains an error of the gateway in terms of this command's flags.
fn explain(error: GatewayError) -> Fail {
    match error {
        GatewayError::Bind { addr, source } => {
            Fail::failed(format!("cannot listen on {addr}: {source}")).help(format!(
                "choose another address with --listen, such as --listen 127.0.0.1:{}",
                addr.port().checked_add(1).filter(|port| *port > 1024).unwrap_or(8086)
            ))
        }
        GatewayError::Unprotected(addr) => {
            Fail::usage(format!("other machines can reach --listen {addr}"))
                .help(
                    "add --open to let all other machines read and write without TLS and without \
                     tokens",
                )
                .help("or keep 127.0.0.1 and run 'quorate gateway --tls-cert' beside it")
        }
        other => Fail::failed(other),
    }
}
