//! Receives points over the protocols that send no response: line protocol over UDP, Graphite, and
//! collectd.
//!
//! Each listener reads its sockets with `datagrams`, and for Graphite also with `connections`.
//! These put the raw bytes into the listener's `queue`. `delivery` takes them out, parses them in
//! the listener's [`ListenerFormat`], and writes the points in batches.
//!
//! Invariants: a listener is off unless its address is set, and it logs that it has no
//! authentication. Invalid settings keep the gateway from starting. All data that reaches a socket
//! before the gateway stops is stored, or counted in `losses`.

use std::{net::SocketAddr, sync::Arc};

use futures_util::FutureExt;
use quorate_client::{
    Batch, Point,
    write::line::{self, Options, Precision},
};
use quorate_protocol::name;
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    collectd::CollectdParser,
    delivery::ListenerDelivery,
    graphite::GraphiteParser,
    losses::{DroppedInput, ListenerLosses},
    queue::InputQueueSender,
};
use crate::{
    address::ListenAddress,
    config::GatewayConfig,
    error::GatewayError,
    shared::SharedGatewayState,
    sockets::{bind_all, listen},
    store::{WriteDestination, quoted},
};

mod backlog;
mod collectd;
mod connections;
mod datagrams;
mod delivery;
pub(crate) mod fuzzing;
mod graphite;
mod losses;
mod queue;

/// Receives each point that a parser finds, or the reason why some input is not a point.
type ParsedPointSink<'a> = &'a mut dyn FnMut(Result<Point, DroppedInput>);

/// The protocol of a listener.
enum ListenerFormat {
    Lines(Precision),
    Graphite(GraphiteParser),
    Collectd(CollectdParser),
}

impl ListenerFormat {
    /// The setting with the listener's address.
    const fn setting(&self) -> &'static str {
        match self {
            Self::Lines(_) => "udp",
            Self::Graphite(_) => "graphite",
            Self::Collectd(_) => "collectd",
        }
    }

    /// Parses a datagram or some whole lines, which have arrived at the time `now`.
    fn parse(&self, bytes: &[u8], now: i64, sink: ParsedPointSink<'_>) {
        match self {
            Self::Lines(precision) => {
                let mut batch = Batch::new();
                let options = Options { precision: *precision, default_time: now };
                for error in line::parse_into(&mut batch, bytes, options).errors {
                    let line = quoted(bytes.get(error.range).unwrap_or_default());
                    sink(Err(DroppedInput::malformed(format!("{}: {line}", error.reason))));
                }
                for point in batch.points() {
                    sink(Ok(point));
                }
            }
            Self::Graphite(graphite) => graphite.parse(bytes, now, sink),
            Self::Collectd(collectd) => collectd.parse(bytes, now, sink),
        }
    }
}

/// A listener whose settings have been checked.
pub(crate) struct ConfiguredListener {
    address: ListenAddress,
    addrs: Vec<SocketAddr>,
    format: ListenerFormat,
    to: WriteDestination,
}

/// A listener with its sockets.
pub(crate) struct BoundListener {
    listener: ConfiguredListener,
    /// The first of its addresses.
    addr: SocketAddr,
    sockets: Vec<(UdpSocket, Option<TcpListener>)>,
}

/// The state that the sockets of a listener share. The queue ends when the last socket has dropped
/// it.
struct SocketContext {
    queue: InputQueueSender,
    losses: Arc<ListenerLosses>,
    /// Once this is cancelled, each socket reads the data that the kernel has buffered for it, and
    /// closes.
    stop: CancellationToken,
}

/// The error of a setting that cannot be used.
fn invalid_setting(name: &'static str, why: impl ToString) -> GatewayError {
    GatewayError::Setting { name, why: why.to_string() }
}

impl ConfiguredListener {
    /// The listeners that are turned on.
    pub(crate) fn all(config: &GatewayConfig) -> Result<Vec<Self>, GatewayError> {
        let mut all = Vec::new();
        let mut add =
            |address: ListenAddress, format, database: &String, policy: &Option<String>| {
                // InfluxDB's files have an empty name for the default policy.
                let policy = policy.clone().filter(|name| !name.is_empty());
                let to = WriteDestination {
                    database: database.clone(),
                    policy,
                    level: config.consistency,
                    awaits_live_replicas: false,
                    convert_integers: matches!(format, ListenerFormat::Lines(_)),
                };
                all.push(Self { addrs: address.resolve()?, address, format, to });
                Ok::<_, GatewayError>(())
            };

        let GatewayConfig { udp, graphite, collectd, .. } = config.clone();
        match (udp, &config.udp_database) {
            (Some(addr), Some(database)) => {
                let precision = match config.udp_precision.as_str() {
                    "" => Precision::Nanoseconds,
                    name => name.parse().map_err(|why| invalid_setting("udp_precision", why))?,
                };
                add(
                    addr,
                    ListenerFormat::Lines(precision),
                    database,
                    &config.udp_retention_policy,
                )?;
            }
            (None, None) => {}
            _ => {
                return Err(GatewayError::Contradiction(
                    "udp and udp_database must be used together; set both, or neither",
                ));
            }
        }

        if let Some(addr) = graphite {
            let format = ListenerFormat::Graphite(GraphiteParser::new(config)?);
            add(addr, format, &config.graphite_database, &config.graphite_retention_policy)?;
        }
        if let Some(addr) = collectd {
            let format = ListenerFormat::Collectd(CollectdParser::new(config)?);
            add(addr, format, &config.collectd_database, &config.collectd_retention_policy)?;
        }

        all.iter().try_for_each(Self::check_names)?;
        Ok(all)
    }

    fn check_names(&self) -> Result<(), GatewayError> {
        let mut names = self.to.policy.iter().chain([&self.to.database]);
        names.find(|name| !name::is_valid(name)).map_or(Ok(()), |name| {
            let why = format!("no database or retention policy can have the name {name:?}");
            Err(invalid_setting(self.format.setting(), why))
        })
    }

    pub(crate) fn bind(mut self, config: &GatewayConfig) -> Result<BoundListener, GatewayError> {
        let has_tcp = matches!(self.format, ListenerFormat::Graphite(_));
        let (sockets, addr) = bind_all(&self.addrs, |addr| {
            let udp = datagrams::bind(addr, config.udp_read_buffer_bytes)?;
            let addr = udp.local_addr()?;
            let tcp =
                has_tcp.then(|| listen(addr, connections::max_connections(config))).transpose()?;
            Ok(((udp, tcp.map(|(tcp, _)| tcp)), addr))
        })?;
        self.address.set_port(addr.port());
        Ok(BoundListener { listener: self, addr, sockets })
    }
}

impl BoundListener {
    /// Receives until `stop`, and then writes the queued points until `end`.
    pub(crate) fn spawn(
        self,
        shared: &Arc<SharedGatewayState>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
        end: &CancellationToken,
    ) {
        let ConfiguredListener { address, format, to, .. } = self.listener;
        let listener = format.setting();
        let database = &to.database;
        tracing::warn!(listener, addr = %address, database, "accepting points without authentication: anyone who can reach the address can write");

        let losses =
            Arc::new(ListenerLosses::new(listener, address, shared.store.client().clone()));
        let (queue, chunks) = InputQueueSender::new(&shared.memory_budget);
        let context =
            Arc::new(SocketContext { queue, losses: Arc::clone(&losses), stop: stop.clone() });

        let mut listeners = Vec::new();
        for (udp, tcp) in self.sockets {
            tasks.spawn(datagrams::receive(udp, Arc::clone(&context)).boxed());
            listeners.extend(tcp);
        }
        if !listeners.is_empty() {
            tasks.spawn(
                connections::serve(
                    listeners,
                    connections::max_connections(&shared.config),
                    context,
                )
                .boxed(),
            );
        }

        let delivery =
            ListenerDelivery { shared: Arc::clone(shared), addr: self.addr, format, to, losses };
        tasks.spawn(delivery.run(chunks, end.clone()).boxed());
    }
}
