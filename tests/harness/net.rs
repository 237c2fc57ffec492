//! An in-memory UDP network for quinn: latency, jitter, loss, duplication, partitions, and the
//! firewalls and changing addresses of `gates`.
//!
//! Invariants: what happens to a datagram depends on the seed and on the datagram alone (when, from
//! where, to where, how long, and which of its like), not on what else is sent in the same instant:
//! tokio wakes the tasks of one instant in an order that no seed decides. So under a paused
//! single-threaded runtime the same seed gives the same trace. Nothing runs in the background: a
//! datagram waits in its receiver's inbox until its time has come. Used through [`SimNet::env`],
//! which is an [`Env`] for one host.

mod faults;
mod gates;
mod uplink;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};
use quorate_client::transport::env::{BoxFuture, Clock, Entropy, Env, Sockets};
use quorate_memory::MutexExt;
use quorate_transport::direct::Neighbours;
use tokio::time::{Instant, Sleep};

use self::{faults::Faults, gates::Gates, uplink::Uplinks};
pub use self::{
    faults::LinkFault,
    uplink::{Meter, Uplink},
};
use super::seams::Seeded;

/// How the network treats datagrams.
#[derive(Clone, Debug)]
pub struct Link {
    /// One way, at least.
    pub latency: Duration,
    /// Up to this much more, so that datagrams overtake each other.
    pub jitter: Duration,
    /// Share of datagrams lost, 0 to 1.
    pub loss: f64,
    /// Share of datagrams delivered twice, 0 to 1.
    pub duplicate: f64,
    /// Largest UDP payload that gets through, in bytes.
    pub mtu: usize,
    /// Bits per second from one host to another; 0 for any number. Datagrams wait for each other
    /// then, the later ones of an instant for the earlier ones, and are lost if that takes more
    /// than [`Link::QUEUE`].
    pub bits_per_s: u64,
}

impl Link {
    /// The longest queue of a link with a limited rate.
    pub const QUEUE: Duration = Duration::from_millis(100);
}

impl Default for Link {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(5),
            jitter: Duration::ZERO,
            loss: 0.0,
            duplicate: 0.0,
            mtu: 1472,
            bits_per_s: 0,
        }
    }
}

/// What has happened so far, in datagrams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Given to the network.
    pub sent: u64,
    /// Put into an inbox, duplicates included.
    pub delivered: u64,
    /// Bytes of those.
    pub delivered_bytes: u64,
    /// Lost by chance.
    pub lost: u64,
    /// Delivered a second time.
    pub duplicated: u64,
    /// Stopped by a partition or a firewall.
    pub blocked: u64,
    /// Larger than the link's MTU.
    pub oversized: u64,
    /// Sent to where nobody listens.
    pub unreachable: u64,
}

/// The network remembers only this many datagrams, because long simulations send millions.
const REMEMBERED: usize = 20_000;

/// A datagram that was given to the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sent {
    /// Microseconds since the network was made.
    pub at_us: u64,
    /// Its sender.
    pub from: SocketAddr,
    /// Its destination.
    pub to: SocketAddr,
    /// Its length.
    pub bytes: usize,
}

/// A network; clones are the same one.
#[derive(Clone, Debug)]
pub struct SimNet(Arc<Net>);

#[derive(Debug)]
struct Net {
    start: Instant,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    seed: u64,
    clock_rate: u32,
    link: Link,
    inboxes: BTreeMap<SocketAddr, Arc<Mutex<Inbox>>>,
    /// One-way: (from, to).
    blocked: BTreeSet<(IpAddr, IpAddr)>,
    faults: Faults,
    gates: Gates,
    uplinks: Uplinks,
    names: BTreeMap<String, IpAddr>,
    /// The hosts whose programs share a process, and so connect directly.
    processes: BTreeMap<IpAddr, Arc<Neighbours>>,
    counters: Counters,
    trace: u64,
    first: Vec<Sent>,
    /// Microseconds since the start that `alike` is about.
    instant: u64,
    /// Until when the link from one host to another is busy.
    busy: BTreeMap<(IpAddr, IpAddr), Instant>,
    /// How many datagrams of one (from, to, length) were sent in that instant.
    alike: BTreeMap<(SocketAddr, SocketAddr, usize), u64>,
    next_port: u16,
    order: u64,
}

fn chance(random: &Seeded, share: f64) -> bool {
    // Always drawn, so that a change of one setting does not shift everything behind it.
    let drawn = (random.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
    drawn < share
}

impl SimNet {
    /// An empty network. Must be called within the runtime whose clock it follows.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Net {
            start: Instant::now(),
            state: Mutex::new(State {
                seed,
                clock_rate: 1,
                link: Link::default(),
                inboxes: BTreeMap::new(),
                blocked: BTreeSet::new(),
                faults: Faults::default(),
                gates: Gates::default(),
                uplinks: Uplinks::default(),
                names: BTreeMap::new(),
                processes: BTreeMap::new(),
                counters: Counters::default(),
                trace: 0,
                first: Vec::new(),
                instant: 0,
                busy: BTreeMap::new(),
                alike: BTreeMap::new(),
                next_port: 40_000,
                order: 0,
            }),
        }))
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.0.state.locked())
    }

    /// The world as the host with this address sees it: sockets on this network, randomness from
    /// the network's seed and the address, a wall clock that follows the runtime's.
    #[must_use]
    pub fn env(&self, host: Ipv4Addr) -> Env {
        let (seed, rate) = self.with(|state| (state.seed, state.clock_rate));
        let mixed = Seeded::new(seed ^ u64::from(u32::from(host)));
        Env {
            clock: Arc::new(SimClock { start: self.0.start, rate }),
            entropy: Arc::new(Seeded::new(mixed.next_u64())),
            sockets: Arc::new(SimHost { net: self.clone(), host: host.into() }),
        }
    }

    /// Lets so many seconds pass on the wall clocks of hosts that are made from now on for each one
    /// of the runtime's. All hosts need the same rate.
    pub fn set_clock_rate(&self, rate: u32) {
        self.with(|state| state.clock_rate = rate);
    }

    /// Treats datagrams that are sent from now on like this.
    pub fn set_link(&self, link: Link) {
        self.with(|state| state.link = link);
    }

    /// Puts the programs of these hosts into one process. Their later connections to each other
    /// carry requests in memory.
    pub fn share_process(&self, hosts: &[Ipv4Addr]) {
        let neighbours = Arc::new(Neighbours::default());
        let shared = hosts.iter().map(|host| (IpAddr::from(*host), Arc::clone(&neighbours)));
        self.with(|state| state.processes.extend(shared));
    }

    /// Makes a name known to every host.
    pub fn set_name(&self, name: &str, host: Ipv4Addr) {
        self.with(|state| state.names.insert(name.to_owned(), host.into()));
    }

    /// Lets nothing through from one host to another; what is under way still arrives.
    pub fn block(&self, from: Ipv4Addr, to: Ipv4Addr) {
        self.with(|state| state.blocked.insert((from.into(), to.into())));
    }

    /// Lets nothing through between two hosts.
    pub fn partition(&self, a: Ipv4Addr, b: Ipv4Addr) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Ends a partition of two hosts, in both directions.
    pub fn heal(&self, a: Ipv4Addr, b: Ipv4Addr) {
        let a = IpAddr::from(a);
        let b = IpAddr::from(b);
        self.with(|state| {
            state.blocked.remove(&(a, b));
            state.blocked.remove(&(b, a));
        });
    }

    /// Ends all partitions, removes all firewalls, and gives every host its first address back.
    pub fn heal_all(&self) {
        self.with(|state| (state.blocked, state.gates) = Default::default());
    }

    /// What has happened so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.with(|state| state.counters)
    }

    /// A hash over every datagram sent so far: when, from where, to where, how long, what became
    /// of it. The order within an instant does not count.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.with(|state| state.trace)
    }

    /// The first datagrams, sorted, so that the order within an instant does not count. They show
    /// where two traces part.
    #[must_use]
    pub fn first_datagrams(&self) -> Vec<Sent> {
        let mut first = self.with(|state| state.first.clone());
        first.sort_unstable();
        first
    }

    /// Takes a datagram, or several of equal size in one.
    fn send(&self, from: SocketAddr, transmit: &Transmit<'_>) {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for datagram in transmit.contents.chunks(size) {
            self.send_one(from, transmit.destination, datagram, transmit.ecn);
        }
    }

    fn send_one(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        datagram: &[u8],
        ecn: Option<EcnCodepoint>,
    ) {
        let now = Instant::now();
        let mut state = self.0.state.locked();
        let state = &mut *state;
        state.counters.sent += 1;
        let at = u64::try_from(now.duration_since(self.0.start).as_micros()).unwrap_or(u64::MAX);
        if at != state.instant {
            state.instant = at;
            state.alike.clear();
        }

        if state.first.len() < REMEMBERED {
            state.first.push(Sent { at_us: at, from, to, bytes: datagram.len() });
        }

        // The random draws depend on the time, addresses and size, and on the number of such
        // datagrams at this instant.
        let which = state.alike.entry((from, to, datagram.len())).or_default();
        *which += 1;
        let mut parts = [at, address(from), address(to), datagram.len() as u64, *which, 0];
        let random = Seeded::new(hash(state.seed, &parts));
        let lost = chance(&random, state.link.loss);
        let queued = state.queue(from.ip(), to.ip(), datagram.len(), now);

        // A datagram that is too large does not leave its host.
        let fits = datagram.len() <= state.link.mtu;
        let passed =
            if fits { state.uplinks.pass([from.ip(), to.ip()], datagram.len(), ecn) } else { None };
        let held = state.faults.pass([from.ip(), to.ip()], datagram.len(), &random);
        let passed = passed.zip(held).map(|((delay, ecn), held)| (delay + held, ecn));
        let lost = lost || queued > Link::QUEUE || passed.is_none();
        let (delay, ecn) = passed.unwrap_or_default();
        let twice = chance(&random, state.link.duplicate);

        let way = state.gates.pass(from, to, datagram);
        let is_stopped = way.is_none();
        let (source, to) = way.unwrap_or((from, to));
        let fate = if is_stopped || state.blocked.contains(&(from.ip(), to.ip())) {
            state.counters.blocked += 1;
            1
        } else if datagram.len() > state.link.mtu {
            state.counters.oversized += 1;
            2
        } else if lost {
            state.counters.lost += 1;
            3
        } else if twice {
            state.counters.duplicated += 1;
            4
        } else {
            0
        };

        parts[5] = fate;
        state.trace = state.trace.wrapping_add(hash(0, &parts));
        let copies = match fate {
            0 => 1,
            4 => 2,
            _ => return,
        };

        let Some(inbox) = state.inboxes.get(&to).cloned() else {
            state.counters.unreachable += 1;
            return;
        };

        for _ in 0..copies {
            let jitter = u64::try_from(state.link.jitter.as_nanos()).unwrap_or(u64::MAX);
            let more = Duration::from_nanos(random.next_u64() % jitter.saturating_add(1).max(1));
            state.order += 1;
            state.counters.delivered += 1;
            state.counters.delivered_bytes += datagram.len() as u64;
            let due = (now + queued + delay + state.link.latency + more, from, state.order);
            let mut inbox = inbox.locked();
            inbox.waiting.insert(due, (source, datagram.to_vec(), ecn));
            // Wakes the receiver to look at its new earliest datagram.
            if inbox.waiting.keys().next() == Some(&due)
                && let Some(waker) = inbox.waker.take()
            {
                waker.wake();
            }
        }
    }
}

impl State {
    /// How long a datagram takes to leave; one that is too late takes no part of the link.
    fn queue(&mut self, from: IpAddr, to: IpAddr, bytes: usize, now: Instant) -> Duration {
        let Some(ns) = (bytes as u64 * 8_000_000_000).checked_div(self.link.bits_per_s) else {
            return Duration::ZERO;
        };
        let busy = self.busy.entry((from, to)).or_insert(now);
        let queued = busy.saturating_duration_since(now) + Duration::from_nanos(ns);
        if queued <= Link::QUEUE {
            *busy = now + queued;
        }
        queued
    }
}

/// FNV-1a.
fn hash(seed: u64, parts: &[u64]) -> u64 {
    // Plain loops, because this runs for every datagram and the harness is not optimised.
    let mut hash = seed ^ 0xcbf2_9ce4_8422_2325;
    for part in parts {
        let mut shift = 0;
        while shift < 64 {
            hash = (hash ^ ((*part >> shift) & 0xff)).wrapping_mul(0x100_0000_01b3);
            shift += 8;
        }
    }
    hash
}

fn address(addr: SocketAddr) -> u64 {
    let host = match addr.ip() {
        IpAddr::V4(ip) => u32::from(ip),
        IpAddr::V6(_) => 0,
    };
    u64::from(host) << 16 | u64::from(addr.port())
}

/// Microseconds are enough for a clock that starts on a round day.
struct SimClock {
    start: Instant,
    rate: u32,
}

impl Clock for SimClock {
    fn wall_ns(&self) -> u64 {
        const START: u64 = 1_700_000_000_000_000_000;
        let passed = self.start.elapsed() * self.rate;
        START + u64::try_from(passed.as_nanos()).unwrap_or(0)
    }

    fn steady_ns(&self) -> u64 {
        u64::try_from((self.start.elapsed() * self.rate).as_nanos()).unwrap_or(0)
    }
}

struct SimHost {
    net: SimNet,
    host: IpAddr,
}

impl Sockets for SimHost {
    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        self.net.with(|state| state.processes.get(&self.host).cloned())
    }

    fn bind(&self, addr: SocketAddr, _buffer: usize) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Hosts have one IPv4 address each.
        if addr.is_ipv6() || !(addr.ip().is_unspecified() || addr.ip() == self.host) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        self.net.with(|state| {
            let port = match addr.port() {
                0 => {
                    state.next_port += 1;
                    state.next_port
                }
                port => port,
            };
            let local = SocketAddr::new(self.host, port);
            if state.inboxes.contains_key(&local) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let inbox = Arc::<Mutex<Inbox>>::default();
            state.inboxes.insert(local, Arc::clone(&inbox));
            let socket: Arc<dyn AsyncUdpSocket> =
                Arc::new(Socket { local, net: self.net.clone(), inbox });
            Ok(socket)
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            if let Ok(addr) = address.parse() {
                return Ok(vec![addr]);
            }
            let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
            let (name, port) = address.rsplit_once(':').ok_or_else(invalid)?;
            let port: u16 = port.parse().map_err(|_| invalid())?;
            let host = self.net.with(|state| state.names.get(name).copied());
            let host = host.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            Ok(vec![SocketAddr::new(host, port)])
        })
    }
}

/// The source, the content and the ECN bits.
type Datagram = (SocketAddr, Vec<u8>, Option<EcnCodepoint>);

#[derive(Default)]
struct Inbox {
    /// By time of arrival, then sender, then order of sending.
    waiting: BTreeMap<(Instant, SocketAddr, u64), Datagram>,
    waker: Option<Waker>,
    /// Fires when the earliest of `waiting` arrives.
    timer: Option<Pin<Box<Sleep>>>,
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("waiting", &self.waiting.len()).finish()
    }
}

#[derive(Debug)]
struct Socket {
    local: SocketAddr,
    net: SimNet,
    inbox: Arc<Mutex<Inbox>>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.net.send(self.local, transmit);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some(buffer) = buffers.first_mut() else { return Poll::Ready(Ok(0)) };
        let Some(meta) = metas.first_mut() else { return Poll::Ready(Ok(0)) };

        let mut inbox = self.inbox.locked();
        let inbox = &mut *inbox;
        loop {
            let Some(next) = inbox.waiting.first_entry() else {
                inbox.timer = None;
                inbox.waker = Some(cx.waker().clone());
                return Poll::Pending;
            };

            let due = next.key().0;
            if due <= Instant::now() {
                let (from, datagram, ecn) = next.remove();
                let length = datagram.len().min(buffer.len());
                buffer[..length].copy_from_slice(&datagram[..length]);
                *meta = RecvMeta::default();
                meta.addr = from;
                meta.ecn = ecn;
                meta.len = length;
                meta.stride = length;
                meta.dst_ip = Some(self.local.ip());
                return Poll::Ready(Ok(1));
            }

            let timer = inbox.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
            if timer.deadline() != due {
                timer.as_mut().reset(due);
            }
            if timer.as_mut().poll(cx).is_pending() {
                inbox.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            // Spent; the next datagram needs a new one.
            inbox.timer = None;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.net.with(|state| state.inboxes.remove(&self.local));
    }
}
