//! `quorate gateway`: HTTP for programs that write to or read from InfluxDB or Prometheus, or that
//! send OTLP.
//!
//! Invariants: standard output has exactly one line, when it listens. It starts while the cluster
//! is down, and says so. The first SIGTERM or SIGINT ends it with exit code 0, after it has
//! answered the requests that it has.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Args;
use quorate_client::{Client, Env, Level};
use quorate_gateway::{Gateway, GatewayConfig, GatewayError, ListenAddress};
use quorate_memory::Machine;
use quorate_node::config::HttpConfig;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use toml::{Table, Value};

use crate::{
    connect::{self, SEEDS_MAY_BE_GONE, SeedFlags},
    fail::Fail,
    files,
    http::{self, HealthSubject, MetricsServer},
    memory::MemoryAllowance,
    node::{hosted::unprotected, notify, print::print_gateway, settings},
    output::{Output, announce},
    serving::ServingFlags,
    stop::StopDeadline,
    time::parse_duration,
};

/// How long the line on standard output waits for a first node, so that it can say whether there is
/// one.
const FIRST_NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for a stop, beside that for requests and their copies.
const STOP_MARGIN: Duration = Duration::from_secs(2);
/// A timeout that stands for waiting without a limit.
const NO_TIME_LIMIT: Duration = Duration::from_hours(365 * 24);

const EXAMPLES: &str = "\
On this machine, for senders on this machine:
  quorate certs client --dir pki --name gateway --role admin
  quorate gateway --connect n1:7100,n2:7100 --certs pki/gateway --create-databases
  curl -i '127.0.0.1:8086/write?db=metrics' --data-binary 'room,floor=2 temperature=21.5'

For senders on other machines, with a certificate such as those of Let's Encrypt:
  quorate gateway --listen 0.0.0.0:8086 --tls-cert fullchain.pem --tls-key privkey.pem ...

Or with one of the cluster's own CA; senders must then trust pki/ca.crt:
  quorate certs node --dir pki --name gw1 --san gw1.example.org
  quorate gateway --listen 0.0.0.0:8086 --tls-cert pki/gw1 ...

Senders send to http://HOST:8086, or https:// with a certificate:
  /write, /api/v2/write       InfluxDB 1 and 2: Telegraf, Home Assistant,
                              Proxmox VE, Icinga and others
  /api/v3/write_lp?db=DB      InfluxDB 3
  /api/v1/write?db=DB         Prometheus remote write
  /v1/metrics?db=DB           OpenTelemetry metrics (OTLP over HTTP)

Readers use the same address:
  /query?db=DB                InfluxQL: Grafana, the influx shell and InfluxDB 1
                              clients
  /api/v1/read?db=DB          Prometheus remote read
  /                           a web page that plots data and shows the cluster

Prometheus scrapes /metrics there, with a token that is admin or may read all databases.

Before the first token, only senders on the gateway's machine are served; --open serves everybody.
A reverse proxy on that machine can make every sender look local, so create a token before you add one.
Any number of gateways may run side by side. --role admin is needed only to manage databases. Writes
need the role write, and queries the role read.

Once the gateway listens, it prints one line to standard output; \"connected\" says whether a node has answered:
  {\"ready\":true,\"addr\":\"127.0.0.1:8086\",\"tls\":false,\"connected\":true}

All limits are settings of a TOML file. Variables such as QUORATE__QUERY__MAX_ROWS override the file,
and flags override both. Print all settings with their meaning:
  quorate gateway --print-config

Changed certificates take effect without a restart: on SIGHUP, or within 30 s.";

/// Run a gateway: HTTP for Telegraf, Grafana, Prometheus, Home Assistant and others
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GatewayArgs {
    #[command(flatten)]
    cluster: SeedFlags,
    /// TCP address to listen on; :PORT means all addresses, and port 0 takes a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8086")]
    listen: ListenAddress,
    /// Certificate for HTTPS: a PEM file with the chain, or a directory made with
    /// 'quorate certs node'
    #[arg(long, value_name = "PATH")]
    tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert, a PEM file; not needed for a directory
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Allow other machines to send without TLS: anyone on the network path can read data and
    /// tokens
    #[arg(long, conflicts_with = "tls_cert")]
    plain: bool,
    /// Require no token: everybody who reaches the address has full access
    #[arg(long)]
    open: bool,
    /// Host name or address under which browsers may use the gateway without a token; may be
    /// repeated
    #[arg(long, value_name = "HOST")]
    allowed_host: Vec<String>,
    /// Database of Prometheus and OTLP requests that name none
    #[arg(long, value_name = "DB")]
    database: Option<String>,
    /// Create a missing database on the first write to it; needs a certificate with --role admin
    #[arg(long)]
    create_databases: bool,
    /// Durable copies to wait for if a request does not say: any, one, quorum or all [default:
    /// quorum]
    #[arg(long, value_name = "L")]
    consistency: Option<Level>,
    /// Loopback address for /metrics (Prometheus) and /health of this process; port 0 takes a free
    /// port
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    #[command(flatten)]
    serving: ServingFlags,
    #[command(flatten)]
    limits: LimitArgs,
}

/// The flags for the table `query` of the settings.
#[derive(Args, Debug)]
#[command(next_help_heading = "Limits of queries")]
struct LimitArgs {
    /// Time limit of one query, such as 30s [default: 2m]
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    query_timeout: Option<u64>,
    /// Maximum number of windows into which GROUP BY time() may split a range [default: 1000000]
    #[arg(long, value_name = "N")]
    query_max_windows: Option<u64>,
    /// Maximum number of series that one query reads from a measurement, or returns [default:
    /// 1000000]
    #[arg(long, value_name = "N")]
    query_max_series: Option<u64>,
    /// Maximum number of rows in one answer [default: 100000000]
    #[arg(long, value_name = "N")]
    query_max_rows: Option<u64>,
    /// Memory for one query [default: derived from --memory]
    #[arg(long, value_name = "N")]
    query_memory_bytes: Option<u64>,
    /// Memory for all queries together [default: derived from --memory]
    #[arg(long, value_name = "N")]
    query_total_memory_bytes: Option<u64>,
    /// Maximum number of queries that run at once [default: 32]
    #[arg(long, value_name = "N")]
    query_max_running: Option<u64>,
    /// Maximum number of queries that wait in the queue [default: 1024]
    #[arg(long, value_name = "N")]
    query_max_waiting: Option<u64>,
}

impl LimitArgs {
    /// The settings that the flags set, by name.
    fn table(&self) -> Table {
        let flags = [
            ("timeout_ms", self.query_timeout.map(|ns| ns.div_ceil(1_000_000))),
            ("max_windows", self.query_max_windows),
            ("max_series", self.query_max_series),
            ("max_rows", self.query_max_rows),
            ("memory_bytes", self.query_memory_bytes),
            ("total_memory_bytes", self.query_total_memory_bytes),
            ("max_running", self.query_max_running),
            ("max_waiting", self.query_max_waiting),
        ];
        let value = |number: u64| Value::Integer(number.try_into().unwrap_or(i64::MAX));
        flags.into_iter().filter_map(|(name, flag)| Some((name.to_owned(), value(flag?)))).collect()
    }
}

impl GatewayArgs {
    /// The settings of the configuration file, overridden by the flags.
    fn settings(&self) -> Result<(GatewayConfig, MemoryAllowance), Fail> {
        let memory = MemoryAllowance::new(self.serving.memory, Machine::read());
        let read = |text: &str| settings::read_gateway(text, memory, self.limits.table());
        let (mut config, memory) = settings::open(self.serving.config.as_deref(), read)?;
        if self.tls_cert.is_some() {
            // A key in the file belongs to the certificate there.
            config.tls_cert = self.tls_cert.clone();
            config.tls_key = self.tls_key.clone();
            config.plain = false;
        }
        if self.plain {
            config.plain = true;
            config.tls_cert = None;
            config.tls_key = None;
        }
        config.open |= self.open;
        config.create_databases |= self.create_databases;
        config.database = self.database.clone().or(config.database);
        config.consistency = self.consistency.unwrap_or(config.consistency);
        config.allowed_hosts.extend_from_slice(&self.allowed_host);
        Ok((config, memory))
    }
}

pub(crate) async fn run(args: GatewayArgs, env: Env) -> Result<(), Fail> {
    let (mut config, memory) = args.settings()?;
    if args.serving.print_config {
        let mut out = Output::new();
        out.line(print_gateway(&config, memory, args.serving.all)?.trim_end())?;
        return out.flush();
    }

    files::raise();
    files::limit_connections(&mut config);
    Gateway::check(&args.listen, &config).map_err(refused)?;
    args.http.map_or(Ok(()), http::check)?;
    memory.install(None, Some(&config));

    let hangups = signal(SignalKind::hangup());
    let mut hangups =
        hangups.map_err(|error| Fail::failed(format!("cannot handle signals: {error}")))?;
    // Subscriptions may take a fifth more than the requests. With the defaults, the sum is 28 s.
    let requests = Duration::from_millis(config.stop_timeout_ms) * 6 / 5;
    let limit = requests + config.client_config().close_timeout + STOP_MARGIN;
    let stop = StopDeadline::within(limit, args.serving.exit_with_stdin)?;

    // The metrics recorder starts before the client, so that it counts from the beginning.
    let http = MetricsServer::start(args.http, HttpConfig::default()).await?;
    http.allow_hosts(&config.allowed_hosts);
    let client = args.cluster.open_lazy(&env, config.client_config())?;
    http.watch(HealthSubject::Gateway(client.clone(), config.consistency));
    let is_tls = config.tls_cert.is_some();
    let gateway =
        Gateway::start(client.clone(), args.listen.clone(), config).await.map_err(refused)?;
    http.share_with(&gateway);

    let mut ready = json!({ "ready": true, "addr": gateway.addr().to_string(), "tls": is_tls });
    if let Some(addr) = http.addr() {
        ready["http"] = json!(addr.to_string());
    }

    let outdated = async {
        args.cluster.warn_when_outdated(&client, &env).await;
        std::future::pending().await
    };
    let ended = tokio::select! {
        biased;
        () = stop.requested() => Ok(()),
        () = outdated => Ok(()),
        Err(why) = serve(&gateway, &client, ready, &mut hangups) => Err(why),
    };

    notify::tell(notify::ServiceState::Stopping);
    tracing::info!("stopping");
    stop.waits_for("the gateway");
    gateway.close().await;
    ended
}

/// Prints the ready line, logs when the cluster first answers, and reloads certificates on SIGHUP.
/// Returns only if the ready line cannot be written.
async fn serve(
    gateway: &Gateway,
    client: &Client,
    mut ready: serde_json::Value,
    hangups: &mut Signal,
) -> Result<(), Fail> {
    let reached = client.connected(FIRST_NODE_TIMEOUT).await;
    ready["connected"] = json!(reached.is_ok());
    announce(&ready)?;
    notify::tell(notify::ServiceState::Ready);

    let found = async {
        if let Err(error) = reached {
            let error = connect::describe(&error);
            tracing::warn!(
                "until a node answers, senders are told to retry later: {error}; {SEEDS_MAY_BE_GONE}"
            );
            if client.connected(NO_TIME_LIMIT).await.is_ok() {
                tracing::info!("a node of the cluster answers");
            }
        }
        std::future::pending::<()>().await;
    };

    let renewed = async {
        while hangups.recv().await.is_some() {
            gateway.reload_certificates();
        }
        std::future::pending::<()>().await;
    };

    tokio::join!(found, renewed);
    Ok(())
}

fn refused(error: GatewayError) -> Fail {
    match error {
        GatewayError::Unprotected(addr) => unprotected("--listen", addr)
            .help("add --tls-cert FILE --tls-key FILE")
            .help("or add --plain to allow connections without TLS"),
        GatewayError::Contradiction(_) | GatewayError::Setting { .. } => Fail::usage(error),
        _ => Fail::failed(error),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use quorate_gateway::Limits;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: GatewayArgs,
    }

    fn args(words: &[&str]) -> Result<GatewayArgs, clap::Error> {
        Line::try_parse_from(["gateway"].iter().chain(words)).map(|line| line.args)
    }

    #[test]
    fn flags_that_exclude_each_other_are_refused() {
        for wrong in [&["--plain", "--tls-cert", "a"][..], &["--tls-key", "a"]] {
            assert!(args(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn flags_win_over_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gateway.toml");
        let text = "tls_cert = \"a\"\ntls_key = \"b\"\ntimeout = \"2s\"\nconsistency = \"one\"\ndatabase = \"m\"\n\
                    [query]\ntimeout = \"9s\"\nmax_rows = 7\n";
        std::fs::write(&file, text).unwrap();
        let config = |words: &[&str]| {
            let all = [&["--config", file.to_str().unwrap()], words].concat();
            args(&all).unwrap().settings().unwrap().0
        };
        let kept = config(&[]);
        assert_eq!((kept.timeout_ms, kept.consistency), (2_000, Level::One));
        assert_eq!((kept.tls_key, kept.database.as_deref()), (Some("b".into()), Some("m")));
        let other =
            config(&["--tls-cert", "c", "--consistency", "all", "--database", "n", "--open"]);
        assert_eq!((other.tls_cert, other.tls_key), (Some("c".into()), None));
        assert_eq!((other.consistency, other.open), (Level::All, true));
        assert_eq!(other.database.as_deref(), Some("n"));
        assert_eq!((other.query.timeout_ms, other.query.max_rows), (9_000, 7));
        let limited = config(&["--query-timeout", "1m", "--query-max-series", "3"]).query;
        assert_eq!(limited, Limits { timeout_ms: 60_000, max_series: 3, ..other.query });
        let plain = config(&["--plain"]);
        assert_eq!((plain.plain, plain.tls_cert, plain.tls_key), (true, None, None));
    }

    #[test]
    fn an_address_that_others_reach_needs_tls_or_a_word() {
        let check = |words: &[&str]| {
            let args = args(&[&["--listen", "0.0.0.0:8086"], words].concat()).unwrap();
            Gateway::check(&args.listen, &args.settings().unwrap().0).map_err(refused)
        };
        let Err(Fail::Usage(why)) = check(&[]) else { panic!("it was taken") };
        let why = why.to_string();
        assert!(why.contains("--tls-cert") && why.contains("--plain"), "{why}");
        assert!(check(&["--plain"]).is_ok());
    }
}
