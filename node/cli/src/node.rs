//! `quorate node`: runs a node until it is told to stop.
//!
//! Invariants: standard output has exactly one line, when the node is ready. The first SIGTERM or
//! SIGINT stops the node properly with exit code 0, even while it still waits to join. A stop that
//! misses its deadline ends with 1.

pub(crate) mod directories;
pub(crate) mod hosted;
pub(crate) mod notify;
pub(crate) mod print;
mod reference;
mod sandbox;
pub(crate) mod settings;
mod variables;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use clap::Args;
use quorate_certs::Folder;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{
    connect::{is_host_port, unix_time},
    fail::Fail,
    output::{Output, announce},
    stop::StopDeadline,
};
use crate::{
    files,
    host::container::{first_import, notices, opened_by_file},
    http::{self, HealthSubject, MetricsServer},
    memory::MemoryAllowance,
    serving::ServingFlags,
    writers::Clients,
};
use quorate_gateway::{Gateway, ListenAddress};
use quorate_memory::Machine;
use quorate_node::{
    Node, NodeEnv, StartMode,
    tools::{CLUSTER_FILE, copies},
};
use settings::NodeFileSettings;

/// The time for a stop, beside the two settings that say how long requests may take. Their defaults
/// make it 25 s.
const STOP_TIME: Duration = Duration::from_secs(15);

const EXAMPLES: &str = "\
The first node creates the cluster, the others join it:
  quorate node --data d1 --listen 127.0.0.1:7100 --certs pki/n1 --bootstrap
  quorate node --data d2 --listen 127.0.0.1:7101 --certs pki/n2 --join 127.0.0.1:7100

Use the same command line to start a node again. Once its data directory belongs to a cluster, the node
stays in that cluster and looks for the others at the addresses of --join too. After a lost disk, it also
asks the members that it knew last. When it is ready, it prints one line to standard output:
  {\"ready\":true,\"id\":1,\"name\":\"n1\",\"addr\":\"127.0.0.1:7100\"}

All limits are settings of a TOML file. Variables such as QUORATE__HANDOFF__MAX_BYTES override the file,
and flags override both. Print all settings with their meaning:
  quorate node --print-config

For example:
  data = \"/var/lib/quorate\"
  listen = \"10.0.0.1:7100\"
  http = \"127.0.0.1:7180\"
  memory = \"4GiB\"
  [handoff]
  max_bytes = 10737418240
  [hint_delivery]
  rate_limit = 67108864

With --gateway 127.0.0.1:8086 Telegraf, Prometheus and others write into the cluster over HTTP, through
this process. See 'quorate gateway --help', and the table gateway_settings for TLS and access.

/health answers 200 if the node can do its work, else 503 with \"reasons\". Its \"warnings\" name other
things that need attention. /metrics and /health have no TLS: other machines read /metrics on the
port of --gateway, with a token, or through a proxy with TLS.

On SIGHUP a node reads the file again: changes of [hint_delivery] take effect at once, others after a restart.
A node also loads changed certificates and ca.crl without a restart: on SIGHUP, or within 30 s
(certificates.poll). Only connections of revoked certificates close.";

/// Run a node, which stores and replicates data
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct NodeArgs {
    /// Directory for this node's data; created if missing
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// UDP address to listen on; port 0 takes a free port
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Directory of this node's certificate, as created by 'quorate certs node'
    #[arg(
        long,
        env = "QUORATE_CERTS",
        value_name = "DIR",
        required_unless_present = "print_config"
    )]
    certs: Option<PathBuf>,
    /// Create a new cluster; with --join, only if those nodes are not in a cluster yet
    #[arg(long)]
    bootstrap: bool,
    /// Join the cluster of these nodes; one that answers is enough
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    join: Vec<String>,
    /// Address at which clients and other nodes reach this node [default: --listen; required if
    /// that is a wildcard]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Loopback address for /metrics (Prometheus) and /health over HTTP; port 0 takes a free port
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    /// TCP address of a gateway for HTTP writes in this process; :PORT means all addresses, and
    /// port 0 takes a free port
    #[arg(long, value_name = "HOST:PORT")]
    gateway: Option<ListenAddress>,
    /// Failure domain, such as a rack; the replicas of a shard are spread over zones
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    #[command(flatten)]
    serving: ServingFlags,
}

impl NodeArgs {
    /// The settings of the configuration file, overridden by the flags.
    fn settings_on(&self, machine: Option<Machine>) -> Result<NodeFileSettings, Fail> {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let needed = [
            (self.data.is_some(), "--data DIR", "QUORATE__DATA"),
            (self.listen.is_some(), "--listen IP:PORT", "QUORATE__LISTEN"),
        ];
        if let Some((_, flag, name)) =
            needed.into_iter().find(|(is_given, _, name)| !is_given && !is_set(*name))
            && self.serving.config.is_none()
            && !self.serving.print_config
        {
            return Err(Fail::usage(format!("{flag} is missing"))
                .help(format!("give that flag, or --config FILE, or set {name}")));
        }

        let memory = MemoryAllowance::new(self.serving.memory, machine);
        let read = |text: &str| settings::read(text, memory, self.gateway.is_some());
        let NodeFileSettings { node: mut config, mut hosted, memory } =
            settings::open(self.serving.config.as_deref(), read)?;

        if let Some(data) = &self.data {
            config.data.clone_from(data);
        }
        if let Some(listen) = self.listen {
            config.listen = listen;
        }
        if let Some(advertise) = &self.advertise {
            config.advertise = Some(advertise.clone());
        }
        if let Some(zone) = &self.zone {
            config.zone = Some(zone.clone());
        }

        for address in config.advertise.iter().chain(&self.join) {
            if !is_host_port(address) {
                return Err(Fail::usage(format!("{address:?} is not HOST:PORT")));
            }
        }
        if config.listen.ip().is_unspecified() && config.advertise.is_none() {
            return Err(Fail::usage(format!("--listen {} is a wildcard address", config.listen))
                .help("use --advertise HOST:PORT to say where others reach this node"));
        }

        if self.bootstrap && !self.join.is_empty() {
            config.members = Some(self.join.join(","));
        }
        if let (None, Some(certs), false) =
            (&config.cluster_file, &self.certs, self.serving.print_config)
        {
            config.cluster_file = Some(certs.join(CLUSTER_FILE));
        }
        config.http = self.http.or(config.http);
        config.http.map_or(Ok(()), http::check)?;
        hosted.gateway = self.gateway.clone().or(hosted.gateway);

        Ok(NodeFileSettings { node: config, hosted, memory })
    }

    fn mode(&self) -> StartMode {
        if self.bootstrap {
            StartMode::Bootstrap
        } else if self.join.is_empty() {
            StartMode::Restart
        } else {
            StartMode::Join(self.join.clone())
        }
    }
}

pub(crate) async fn run(args: NodeArgs) -> Result<(), Fail> {
    if !args.serving.print_config {
        crate::host::moved::check_arguments(&std::env::args_os().collect::<Vec<_>>())?;
    }
    // From here on SIGHUP does not end the process. It is handled once the node serves.
    let hangups = signal(SignalKind::hangup());
    let hangups =
        hangups.map_err(|error| Fail::failed(format!("cannot handle signals: {error}")))?;
    if let Some(config) = args.serving.config.as_ref().filter(|_| !args.serving.print_config) {
        crate::host::moved::before_start(config, args.data.as_deref())?;
    }
    let settings = args.settings_on(Machine::read())?;
    if args.serving.print_config {
        let mut out = Output::new();
        out.line(print::print(&settings, args.serving.all)?.trim_end())?;
        return out.flush();
    }
    let _pid_file = crate::host::running::PidFile::claim(args.serving.config.as_deref());
    let advice = sandbox::advice(&settings, args.certs.as_deref());
    serve(&args, settings, hangups).await.map_err(|fail| sandbox::explain(fail, advice))
}

/// Runs the node, and starts it again whenever it asks for that.
async fn serve(
    args: &NodeArgs,
    mut settings: NodeFileSettings,
    mut hangups: Signal,
) -> Result<(), Fail> {
    files::raise();
    settings.hosted.check()?;
    settings.hosted.try_port()?;
    let gateway = settings.hosted.gateway.as_ref().map(|_| &settings.hosted.gateway_settings);
    settings.memory.install(Some(&settings.node), gateway);
    let limit = STOP_TIME + Duration::from_millis(settings.hosted.gateway_settings.stop_timeout_ms);
    let limit = limit.saturating_add(settings.node.transport.drain_timeout);
    let stop = StopDeadline::within(limit, args.serving.exit_with_stdin)?;
    // The metrics recorder starts before the node, so that it counts from the beginning.
    let mut http = None;
    if settings.node.http.is_some() || settings.hosted.gateway.is_some() {
        let limits = settings.node.http_limits.clone();
        let server = MetricsServer::start(settings.node.http, limits).await?;
        server.allow_hosts(&settings.hosted.gateway_settings.allowed_hosts);
        http = Some(server);
    }
    let mut is_first = true;
    while let Some(again) =
        run_once(args, &settings, http.as_ref(), &stop, &mut hangups, is_first).await?
    {
        // A restart keeps the ports that peers and senders know, also if the flags said port 0.
        settings.node.listen = again.node;
        if let (Some(address), Some(bound)) = (&mut settings.hosted.gateway, again.gateway) {
            address.set_port(bound.port());
        }
        is_first = false;
    }
    Ok(())
}

/// The addresses on which the node and its gateway listen.
struct BoundAddresses {
    node: SocketAddr,
    gateway: Option<SocketAddr>,
}

/// Runs the node until it stops. Returns its addresses if it must start again: see
/// [`Node::outlived`].
async fn run_once(
    args: &NodeArgs,
    settings: &NodeFileSettings,
    http: Option<&MetricsServer>,
    stop: &StopDeadline,
    hangups: &mut Signal,
    is_first: bool,
) -> Result<Option<BoundAddresses>, Fail> {
    stop.waits_for("its start");
    let env = settings.hosted.env();
    let plain_cubic = settings.node.transport.plain_cubic;
    let world = NodeEnv { env: env.clone(), writers: Some(Arc::new(Clients)), ..NodeEnv::system() };

    // clap requires --certs unless --print-config is given, which never gets here.
    let certs = args.certs.clone().ok_or_else(|| Fail::usage("--certs DIR is missing"))?;
    let notice = directories::check(&settings.node.data, &certs)?;
    crate::host::extend::before_start(&certs);
    let time = Some(world.env.certificate_time());
    let watched = Folder::open(&certs, unix_time(&world.env), time).map_err(Fail::advised)?;
    let credentials = watched.credentials().clone();

    if let Some(http) = http {
        http.watch(HealthSubject::Starting(world.obstacle.clone()));
    }
    let config = settings.node.clone();
    let start = Node::start(config, credentials, world, args.mode());
    let node = tokio::select! {
        biased;
        () = stop.requested() => return Ok(None),
        started = start => started.map_err(|error| advised(&error, error.advice()))?,
    };

    if let Some(notice) = notice {
        node.report_host(notice);
    }
    if settings.hosted.gateway.is_some() && settings.hosted.gateway_settings.open {
        node.report_open_gateway(opened_by_file::cause(args.serving.config.as_deref()));
    }
    if settings.hosted.gateway.is_some()
        && let Err(why) = first_import::record_gateway(args.serving.config.as_deref())
    {
        node.shutdown().await;
        return Err(why);
    }

    let mut gateway = match settings.hosted.start(&node, &certs, env, plain_cubic).await {
        Ok(gateway) => gateway,
        Err(why) => {
            node.shutdown().await;
            return Err(why);
        }
    };
    // `/ready` must not pass before the gateway listens.
    if let Some(http) = http {
        http.watch(HealthSubject::Node(node.view()));
    }
    if let (Some(http), Some(gateway)) = (http, &gateway) {
        http.share_with(gateway);
    }

    if is_first {
        announce_ready(&node, http, gateway.as_ref())?;
        // Some obstacles do not stop the start. For example, systemd deletes data in the unit's own
        // /tmp at each stop.
        if let Some(advice) = sandbox::advice(settings, args.certs.as_deref()) {
            tracing::warn!("{advice}");
        }
    }

    node.follow_certificates(watched);
    notify::tell(notify::ServiceState::Ready);
    stop.waits_for("its configuration file");

    let mut again = false;
    let mut broken = None;
    let mut is_twin = false;
    tokio::select! {
        biased;
        () = node.superseded(), if gateway.is_some() => is_twin = true,
        () = stop.requested() => {}
        () = node.left() => {}
        () = node.outlived() => again = true,
        why = node.broken() => {
            // The only voter may have no supervisor, and its start repairs the metadata.
            again = node.has_metadata_copy();
            if again {
                tracing::error!("the metadata store of this node has stopped ({why})");
            } else {
                broken = Some(why);
            }
        }
        () = notices::show(&node, args.serving.config.as_deref()) => {}
        () = hosted::show_renewal_errors(&node, gateway.as_ref()) => {}
        () = reload(&node, gateway.as_ref(), args, settings, hangups) => {}
    }
    let addresses =
        BoundAddresses { node: node.addr(), gateway: gateway.as_ref().map(Gateway::addr) };

    if is_twin {
        // The gateway would still act through the other members, so it does not even finish its
        // requests.
        gateway = None;
        tracing::error!("the gateway is closed while another process serves as this node");
        tokio::select! {
            () = stop.requested() => {}
            () = node.outlived() => again = true,
        }
    }

    if again && copies::held_back(&settings.node.data).is_some() {
        tracing::info!("closing storage, because another process serves as this node");
    } else if again {
        tracing::info!("starting again");
    } else {
        stop.begin();
        notify::tell(notify::ServiceState::Stopping);
        tracing::info!("stopping");
    }

    if let Some(gateway) = gateway {
        stop.waits_for("the gateway");
        gateway.close().await;
    }
    stop.waits_for("the node");
    node.shutdown().await;

    broken.map_or(Ok(again.then_some(addresses)), |why| {
        Err(Fail::failed(format!("the metadata store of this node has stopped ({why})"))
            .help("start the node again"))
    })
}

/// The failure for an error of the node's library, with a line of help for each of its remedies.
pub(crate) fn advised(error: &dyn std::error::Error, advice: &[&str]) -> Fail {
    advice.iter().fold(Fail::failed(error), Fail::help)
}

/// Prints the line that says that the node is ready.
fn announce_ready(
    node: &Node,
    http: Option<&MetricsServer>,
    gateway: Option<&Gateway>,
) -> Result<(), Fail> {
    let mut ready = json!({
        "ready": true,
        "id": node.id(),
        "name": node.name(),
        "addr": node.addr().to_string(),
    });
    let others =
        [("http", http.and_then(MetricsServer::addr)), ("gateway", gateway.map(Gateway::addr))];
    for (name, addr) in others {
        if let (Some(addr), Some(ready)) = (addr, ready.as_object_mut()) {
            ready.insert(name.to_owned(), json!(addr.to_string()));
        }
    }
    announce(&ready)
}

/// Reads the configuration file and the certificates again on each SIGHUP. Never returns.
async fn reload(
    node: &Node,
    gateway: Option<&Gateway>,
    args: &NodeArgs,
    settings: &NodeFileSettings,
    hangups: &mut Signal,
) {
    while hangups.recv().await.is_some() {
        node.reload_certificates();
        if let Some(gateway) = gateway {
            gateway.reload_certificates();
        }

        match args.settings_on(settings.memory.machine) {
            Ok(new) => {
                let mut others = node.reload(&new.node);
                others.extend(settings.hosted.differences(&new.hosted));
                if settings.memory.setting != new.memory.setting {
                    others.insert(0, "memory".to_owned());
                }
                if others.is_empty() {
                    tracing::info!("reloaded the configuration");
                } else {
                    let others = others.join(", ");
                    tracing::warn!(
                        others,
                        "reloaded the configuration; these settings need a restart"
                    );
                }
            }
            // The node keeps its current settings.
            Err(Fail::Usage(why) | Fail::Failed(why)) => {
                tracing::error!(
                    why = why.to_string(),
                    "cannot reload the configuration; the current settings stay"
                );
            }
            Err(Fail::Told | Fail::Closed) => {}
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use quorate_node::NodeConfig;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: NodeArgs,
    }

    fn settings(extra: &[&str]) -> Result<NodeFileSettings, Fail> {
        let base = ["node", "--data", "d", "--certs", "c"];
        let line = base.iter().chain(extra);
        Line::try_parse_from(line).map_err(Fail::failed)?.args.settings_on(None)
    }

    fn config(extra: &[&str]) -> Result<NodeConfig, Fail> {
        settings(extra).map(|settings| settings.node)
    }

    #[test]
    fn a_wildcard_address_must_be_advertised() {
        let wildcard = ["--listen", "0.0.0.0:7000"];
        assert!(matches!(config(&wildcard), Err(Fail::Usage(_))));
        let advertised = ["--listen", "[::]:7000", "--advertise", "n1.example.org:7000"];
        assert_eq!(config(&advertised).unwrap().advertise.as_deref(), Some("n1.example.org:7000"));
        assert!(config(&["--listen", "127.0.0.1:0"]).is_ok());
    }

    #[test]
    fn metrics_are_for_this_machine_only() {
        let open = ["--listen", "127.0.0.1:0", "--http", "0.0.0.0:80"];
        let Err(Fail::Usage(why)) = config(&open) else { panic!("refused") };
        let why = why.to_string();
        assert!(why.contains("without TLS") && why.contains("127.0.0.1:80"), "{why}");
        assert!(config(&["--listen", "127.0.0.1:0", "--http", "[::1]:80"]).is_ok());
    }

    #[test]
    fn flags_win_over_the_file_and_unknown_keys_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        let path = file.to_str().unwrap();
        std::fs::write(&file, "listen = \"127.0.0.1:1\"\nzone = \"a\"\nfuture_limit_s = 5\n")
            .unwrap();
        let both = config(&["--config", path, "--listen", "127.0.0.1:2"]).unwrap();
        assert_eq!(both.listen.port(), 2);
        assert_eq!(both.zone.as_deref(), Some("a"));
        assert_eq!(both.future_limit_s, 5);
        std::fs::write(&file, "http = \"127.0.0.1:1\"\n").unwrap();
        let http = |extra: &[&str]| config(&[&["--config", path], extra].concat()).map(|c| c.http);
        assert_eq!(http(&[]).unwrap().unwrap().port(), 1);
        assert_eq!(http(&["--http", "127.0.0.1:2"]).unwrap().unwrap().port(), 2);
        std::fs::write(&file, "gateway = \"127.0.0.1:1\"\n").unwrap();
        let gateway = |extra: &[&str]| {
            let all = settings(&[&["--config", path], extra].concat()).unwrap();
            all.hosted.gateway.unwrap().port()
        };
        assert_eq!((gateway(&[]), gateway(&["--gateway", "127.0.0.1:2"])), (1, 2));
        std::fs::write(&file, "http = \"10.0.0.1:1\"\n").unwrap();
        assert!(matches!(http(&[]), Err(Fail::Usage(_))));
        std::fs::write(&file, "zone = \"a\"\nfuture_limt_s = 5\n").unwrap();
        let Err(Fail::Usage(text)) = config(&["--config", path]) else { panic!("refused") };
        let text = text.to_string();
        assert!(text.contains("line 2") && text.contains("future_limt_s"), "{text}");
    }
}
