"""Measures clients and nodes across links with delay, loss and a limited rate.

Invariant: each case has a sandbox of its own, and its data lies on a real disk. The links of a tiny run have no delay and no loss, so
that it needs no emulator.
"""

import argparse
import gzip
import shutil
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path

from ..harness.gateway import PORT, Connection, Gateway
from ..harness.launcher import Cluster, Host
from ..harness.links import Link, Network
from ..harness.meter import seconds_of
from ..harness.process import T, check, execute, retry
from ..harness.sandbox import isolated, on_host
from ..harness.setup import Setup
from ..loads import fleet
from ..loads.shape_data import batches
from ..tables import number, print_table

SUMMARY = "the rates of distant clients and nodes, and how a load shares a narrow link"
PARTS = ["client", "shared", "nodes", "steady"]
EMULATION = {"vde_switch": "vde-switch", "wirefilter": "vde-wirefilter", "iperf3": "iperf3"}
STEADY_SECONDS, ROWS = 600, 2_000_000


def post(connection: Connection, database: str, body: bytes) -> None:
    connection.request("POST", f"/write?db={database}&consistency=quorum", body, {"Content-Encoding": "gzip"})


def post_file(gateway: Gateway, file: Path) -> float:
    """Sends a million lines at most over four connections, and returns the rows per second."""
    own = threading.local()

    def send(body: bytes) -> None:
        own.connection = getattr(own, "connection", None) or Connection(gateway)
        post(own.connection, "b", body)

    with file.open("rb") as lines, ThreadPoolExecutor(4) as pool:
        bodies = [gzip.compress(b"".join(batch), 1) for batch in batches(islice(lines, 1_000_000), fleet.BATCH_ROWS)]
        # The first fifth brings the connections up to speed, and does not count.
        first, others = bodies[: len(bodies) // 5], bodies[len(bodies) // 5 :]
        list(pool.map(send, first))
        return len(others) * fleet.BATCH_ROWS / seconds_of(lambda: list(pool.map(send, others)))


def post_points(gateway: Gateway) -> str:
    """The median time for a single point."""
    connection, times = Connection(gateway), []
    for _ in range(51):
        times.append(seconds_of(partial(post, connection, "a", gzip.compress(b"small v=1"))))
        time.sleep(0.1)
    return f"{1000 * statistics.median(times):.0f} ms"


class Site:
    """Hosts, of which the first ones run the nodes. Commands run beside n1, and the database `a` has a copy on each node."""

    def __init__(self, setup: Setup, home: Path, links: list[Link], size: int) -> None:
        self.setup, self.cluster = setup, Cluster(setup.quorate, home, {})
        self.network = Network(self.cluster)
        self.hosts = [self.network.add(setup.pick(link, Link(mbits=link.mbits))) for link in links]
        for host in self.hosts[:size]:
            self.add_node(host)
        self.command(f"db create a --replication {size}")

    def add_node(self, host: Host) -> None:
        self.cluster.add(host)
        self.cluster.wait_healthy(self.hosts[0])

    def command(self, *commands: str, host: int = 0) -> None:
        for command in commands:
            self.cluster.command(*command.split(), host=self.hosts[host])

    def write(self, database: str, file: Path, host: int = 0) -> None:
        self.cluster.command("write", database, file, host=self.hosts[host])

    def rows(self, count: int) -> Path:
        return fleet.save(self.setup, self.cluster.home / "rows.lp", count, "--values", "decimal")

    def start_gateway(self, host: int) -> Gateway:
        gateway = Gateway(self.hosts[host].address, seconds=120)
        words = self.cluster.client("gateway", "--listen", f"{gateway.address}:{PORT}", "--plain", "--open", host=self.hosts[host])
        self.cluster.spawn("gateway", words)
        retry(partial(gateway.query, "", "SHOW DATABASES"), pause=0.1)
        return gateway


def client(rtt_ms: int, loss: int, setup: Setup, home: Path) -> list[str]:
    """Loads a file with the native protocol, and as gzipped line protocol over TCP with BBR."""
    site = Site(setup, home, [Link(rtt_ms / 2, loss), Link()], 1)
    count = setup.pick((2 * ROWS if rtt_ms == 50 else ROWS) // (2 if loss else 1), fleet.BATCH_ROWS)
    gateway, file = site.start_gateway(0), site.rows(count)
    site.command("db create b")
    native = count / seconds_of(partial(site.write, "a", file, host=1))
    if not setup.is_tiny:
        execute(*site.hosts[1].enter, "sysctl", "-w", "net.ipv4.tcp_congestion_control=bbr")
    return [f"{rtt_ms} ms", f"{loss} %", number(native), number(on_host(site.hosts[1], partial(post_file, gateway, file)))]


def shared(mbits: int, queue_ms: int, setup: Setup, home: Path) -> list[str]:
    """Runs a load at 50 ms: first beside small writes of another client, and then beside a TCP flow."""
    site = Site(setup, home, [Link(25, 0, mbits, queue_ms), Link()], 1)
    gateway, (far, near) = site.start_gateway(1), site.hosts
    words = ["sh", "-c", '"$0" 1000000000 --values decimal | "$@"', setup.tool("fleet"), *site.cluster.client("write", "a", host=near)]
    load = site.cluster.spawn("load", words)
    # The load must fill the link first.
    time.sleep(4)
    small = on_host(near, partial(post_points, gateway))
    shares = [f"{100 * site.network.tcp_mbits(near, far, setup.pick(30, 1), control) / mbits:.0f} %" for control in ("cubic", "bbr")]
    load.check(load.is_running(), "has ended early")
    return [f"{mbits} Mbit/s", f"{queue_ms} ms", small, *shares]


def far_nodes(setup: Setup, home: Path) -> tuple[Site, Path]:
    """Three nodes and a fourth host, all 50 ms apart with 1 % loss and 50 Mbit/s, and a file of rows."""
    site = Site(setup, home, 4 * [Link(12.5, 0.5, 50)], 3)
    return site, site.rows(setup.pick(ROWS, 20_000))


def nodes(setup: Setup, home: Path) -> list[list[str]]:
    """Measures a write at quorum, and the rates at which far nodes and a backup get data."""
    site, file = far_nodes(setup, home)
    drained, replicated = (f"status --wait {state} --timeout 10m" for state in ("drained", "replicated"))
    (first, _, third, fourth), n3, peak = site.hosts, site.cluster.nodes[2], site.network.peak_mbits
    small = on_host(first, partial(post_points, site.start_gateway(0)))
    rates = {"one TCP flow with BBR, without its headers": site.network.tcp_mbits(first, third, setup.pick(10, 1))}
    n3.kill()
    site.write("a", file)
    n3.start()
    rates["hints for a node that returns"] = peak(third, partial(site.command, drained, replicated))
    rates["a backup to a fourth host"] = peak(fourth, partial(site.cluster.command, "backup", home / "backup", host=fourth))
    n3.kill()
    shutil.rmtree(n3.home / "data")
    n3.start()
    healthy = "status --wait healthy --members 3 --timeout 10m"
    rates["repair of a node with an empty disk"] = peak(third, partial(site.command, healthy, replicated))
    site.command("db create b --replication 2")
    site.write("b", file)
    site.command(drained)
    site.add_node(fourth)
    rates["copies for a new node"] = peak(fourth, partial(site.command, "rp alter a autogen --replication 4 --existing", replicated))
    return [["a write at quorum", small], *([name, f"{rate:.0f} Mbit/s"] for name, rate in rates.items())]


def steady(setup: Setup, home: Path) -> str:
    """Writes at quorum as fast as the links allow, and fails after an election, a hint or a lost connection."""
    site, file = far_nodes(setup, home)

    def trouble() -> dict[str, list[float]]:
        names = ("meta_term", "hints_accepted_total")
        return {node.name: [*map(node.metric, names), node.log.read_text().count("connection lost")] for node in site.cluster.nodes}

    before, end = trouble(), time.monotonic() + setup.pick(STEADY_SECONDS, 1)
    check(all(term for term, _, _ in before.values()), "this version does not show its elections")
    while time.monotonic() < end:
        site.write("a", file, host=3)
    check(trouble() == before, f"the terms, hints and lost connections have gone from {before} to {trouble()}")
    return "Continuous loading has caused no election and no hint, and no node was called down."


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = f"This benchmark needs root, and Debian's curl, iproute2, procps, {', '.join(EMULATION.values())}."
    parser.add_argument("--parts", nargs="+", choices=PARTS, help="measure only these parts")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    missing = [package for program, package in EMULATION.items() if not shutil.which(program)]
    check(setup.is_tiny or not missing, f"install {', '.join(missing)}")

    def apart(case: Callable[[Setup, Path], T]) -> T:
        with setup.home() as home:
            return isolated(partial(case, setup, home))

    parts = arguments.parts or setup.pick(PARTS, PARTS[:1])
    if "client" in parts:
        cases = setup.pick([(rtt_ms, loss) for rtt_ms in (50, 150) for loss in (0, 1, 3)], [(0, 0)])
        print_table(["round trip", "loss", "native", "HTTP"], (apart(partial(client, *case)) for case in cases))
    if "shared" in parts:
        head = ["link", "its queue", "a small write of another client, median", "share of one TCP flow with CUBIC", "with BBR"]
        print_table(head, (apart(partial(shared, *case)) for case in setup.pick([(1, 500), (10, 250), (10, 50)], [(10, 50)])))
    if "nodes" in parts:
        print_table(["between distant nodes", "time or rate on the wire"], apart(nodes))
    if "steady" in parts:
        print(apart(steady))
