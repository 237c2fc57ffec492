#!/usr/bin/env python3
"""Measures Quorate across links with delay, loss and a limited rate.

    benches/far_link.py [client] [shared] [cluster] [steady]

Needs root, and Debian's curl, iproute2, iperf3, vde-switch and vde-wirefilter. Without arguments all parts run, in about half an hour.
QUORATE_BIN names a directory that has `quorate` and `fleet`; the default is target/release.
Invariant: every host is a network namespace of this script, and no packet leaves the machine.
"""

import contextlib
import gzip
import http.client
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SCRIPT = Path(__file__).resolve()
BIN = Path(os.environ.get("QUORATE_BIN", SCRIPT.parents[1] / "target/release")).resolve()
BATCH = 5_000
METRICS = "127.0.0.1:7180"
STEADY_SECONDS = 600
# These grow with an election, and when a client calls a node down.
TROUBLE = re.compile(r"^quorate_(?:meta_term|hints_accepted_total)\b.*", re.MULTILINE)


class Network:
    """Hosts around a router, which is host 0. Host N has the address 10.77.N.2, and may run the node nN."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack, self.dir = stack, Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        self.env = os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}", "QUORATE_CONNECT": "10.77.1.2:7100", "QUORATE_CERTS": "pki/me"}
        self.add_namespace(0)
        self.run(0, "sysctl -w net.ipv4.ip_forward=1; quorate certs ca --dir pki; quorate certs client --dir pki --name me --role admin")

    def name(self, host: int) -> str:
        return f"far{os.getpid()}-{host}"

    def add_namespace(self, host: int) -> None:
        subprocess.run(["ip", "netns", "add", self.name(host)], check=True)
        self.stack.callback(subprocess.run, ["ip", "netns", "del", self.name(host)], check=True)
        self.run(host, "ip link set lo up")

    def run(self, host: int, script: str) -> str:
        command = ["ip", "netns", "exec", self.name(host), "sh", "-ec", script]
        done = subprocess.run(command, cwd=self.dir, env=self.env, capture_output=True, text=True, timeout=900, check=False)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout

    def wait_until(self, host: int, condition: str) -> None:
        """Waits until a command succeeds, and fails after 20 seconds."""
        self.run(host, f"timeout 20 sh -c 'until {condition}; do sleep 0.05; done'")

    def start(self, host: int, script: str) -> subprocess.Popen[bytes]:
        """Starts a program that ends with the network."""
        command = ["ip", "netns", "exec", self.name(host), "sh", "-c", f"exec >> {host}.log 2>&1; exec {script}"]
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.dir, env=self.env, stdin=subprocess.PIPE))
        self.stack.callback(process.kill)
        return process

    def add_host(self, host: int, one_way_ms: float = 0, loss: float = 0, mbits: int = 0, queue_ms: int = 50) -> None:
        """Links a host to the router. `loss` is in per cent of each direction, and `mbits` limits the rate to the host."""
        self.add_namespace(host)
        if one_way_ms:
            self.start(0, f"vde_switch --hub --tap r{host} --sock {self.dir}/hub{host}")
            self.wait_until(0, f"test -S hub{host}/ctl && ip link show dev r{host}")
            self.start(0, f"wirefilter -v {self.dir}/hub{host}:tap://link -d {one_way_ms} -l {loss}")
            self.wait_until(0, "ip link show dev link")
        else:
            self.run(0, f"ip link add r{host} type veth peer name link")
        self.run(0, f"ip link set dev link netns {self.name(host)}; ip addr add 10.77.{host}.1/24 dev r{host}; ip link set r{host} up")
        self.run(host, f"ip addr add 10.77.{host}.2/24 dev link; ip link set dev link up; ip route add default via 10.77.{host}.1")
        if mbits:
            self.run(0, f"tc qdisc add dev r{host} root tbf rate {mbits}mbit burst {max(3, mbits // 2)}k latency {queue_ms}ms")

    def start_node(self, host: int) -> subprocess.Popen[bytes]:
        self.run(0, f"[ -d pki/n{host} ] || quorate certs node --dir pki --name n{host}")
        cluster = "--bootstrap" if host == 1 else "--join 10.77.1.2:7100"
        return self.start(host, f"quorate node --data n{host} --listen 10.77.{host}.2:7100 --certs pki/n{host} {cluster} --http {METRICS}")

    def start_gateway(self, host: int) -> None:
        self.start(host, "quorate gateway --listen 0.0.0.0:8086 --plain --open")
        self.wait_until(host, "ss -ltn | grep -q :8086")

    def timed(self, host: int, script: str) -> float:
        start = time.monotonic()
        self.run(host, script)
        return time.monotonic() - start

    def tcp_mbits(self, host: int, to: int, seconds: int, control: str = "bbr") -> float:
        """The rate of one TCP flow."""
        server = self.start(to, "iperf3 --server --one-off")
        self.wait_until(to, "ss -ltn | grep -q :5201")
        report = json.loads(self.run(host, f"iperf3 -c 10.77.{to}.2 --congestion {control} --omit 4 --time {seconds} --json"))
        assert "error" not in report, report["error"]
        server.wait()
        return report["end"]["sum_received"]["bits_per_second"] / 1e6

    def sent_to(self, host: int) -> int:
        """Bytes that the router has sent to a host."""
        return int(self.run(0, f"cat /sys/class/net/r{host}/statistics/tx_bytes"))

    def peak_mbits(self, host: int, work: Callable[[], object]) -> float:
        """The rate to a host between the first and the last tenth of the bytes that some work sends there."""
        samples = [(time.monotonic(), self.sent_to(host))]
        with ThreadPoolExecutor() as pool:
            running = pool.submit(work)
            while not running.done():
                time.sleep(0.1)
                samples.append((time.monotonic(), self.sent_to(host)))
            running.result()
        base, total = samples[0][1], samples[-1][1] - samples[0][1]
        (start, first), (end, last) = (next(it for it in samples if it[1] - base >= total * share) for share in (0.1, 0.9))
        return (last - first) * 8e-6 / (end - start)


@contextlib.contextmanager
def far_node(rtt_ms: int, loss: float, mbits: int = 0, queue_ms: int = 50) -> Iterator[Network]:
    """Host 1 is a far node with the database `a`, and host 2 is for clients."""
    with contextlib.ExitStack() as stack:
        net = Network(stack)
        net.add_host(1, rtt_ms / 2, loss, mbits, queue_ms)
        net.add_host(2)
        net.start_node(1)
        net.run(1, "quorate status --wait healthy; quorate db create a")
        yield net


def client() -> None:
    """Loads a file with the native protocol, and as gzipped line protocol on four TCP connections with BBR."""
    for rtt_ms in (50, 150):
        for loss in (0, 1, 3):
            rows = (4_000_000 if rtt_ms == 50 else 2_000_000) // (2 if loss else 1)
            with far_node(rtt_ms, loss) as net:
                net.start_gateway(1)
                net.run(1, f"fleet {rows} --values decimal > rows.lp; quorate db create b")
                native = rows / net.timed(2, "quorate write a rows.lp")
                over_http = float(net.run(2, f"sysctl -qw net.ipv4.tcp_congestion_control=bbr; {SCRIPT} post_file"))
                print(f"{rtt_ms} ms, {loss} % loss: native {native:,.0f} rows/s, HTTP {over_http:,.0f} rows/s", flush=True)


def shared() -> None:
    """Runs a load on a limited link at 50 ms: first beside small writes of another client, and then beside a TCP flow."""
    for mbits, queue_ms in [(1, 500), (10, 250), (10, 50)]:
        with far_node(50, 0, mbits, queue_ms) as net:
            net.start_gateway(2)
            os.mkfifo(net.dir / "rows")
            net.start(2, "fleet 1000000000 --values decimal > rows")
            load = net.start(2, "quorate write a - < rows")
            # The load must fill the link first.
            time.sleep(4)
            small = net.run(2, f"{SCRIPT} post_points").strip()
            shares = [f"{control} {net.tcp_mbits(2, 1, 30, control) / mbits:.0%}" for control in ("cubic", "bbr")]
            assert load.poll() is None, "the load has ended early"
            print(f"{mbits} Mbit/s, queue of {queue_ms} ms: small write {small} ms; share of TCP: {', '.join(shares)}", flush=True)


@contextlib.contextmanager
def far_cluster() -> Iterator[tuple[Network, subprocess.Popen[bytes]]]:
    """Three nodes and host 4, all 50 ms apart with 1 % loss and 50 Mbit/s. Also yields the process of n3."""
    with contextlib.ExitStack() as stack:
        net = Network(stack)
        for host in (1, 2, 3, 4):
            net.add_host(host, 12.5, 0.5, 50)
        for host in (1, 2, 3):
            last = net.start_node(host)
            net.run(1, f"quorate status --wait healthy --members {host}")
        net.run(1, "quorate db create a --replication 3")
        yield net, last


def cluster() -> None:
    """Measures a write at quorum, and the rates at which far nodes and a backup get data."""
    with far_cluster() as (net, n3):
        net.start_gateway(1)
        print(f"write at quorum: {net.run(1, f'{SCRIPT} post_points').strip()} ms; TCP: {net.tcp_mbits(1, 3, 10):.1f} Mbit/s", flush=True)

        def report(what: str, host: int, script: str) -> None:
            print(f"{what}: {net.peak_mbits(host, lambda: net.run(1 if host == 3 else host, script)):.1f} Mbit/s", flush=True)

        n3.kill()
        net.run(1, "fleet 2000000 --values decimal > rows.lp; quorate write a rows.lp")
        n3 = net.start_node(3)
        report("hints", 3, "quorate status --wait drained --timeout 10m; quorate status --wait replicated --timeout 10m")
        report("backup", 4, "quorate backup backup")
        n3.kill()
        n3.wait()
        net.run(3, "rm -r n3")
        net.start_node(3)
        report("repair of an empty disk", 3, "quorate status --wait healthy --members 3 --timeout 10m; quorate status --wait replicated --timeout 10m")
        net.run(1, "quorate db create b --replication 2; quorate write b rows.lp; quorate status --wait drained --timeout 10m")
        net.start_node(4)
        net.run(1, "quorate status --wait healthy --members 4")
        report("move", 4, "quorate rp alter a autogen --replication 4 --existing; quorate status --wait replicated --timeout 10m")


def steady() -> None:
    """Writes at quorum for ten minutes, as fast as the links allow, and fails after an election or if a node was called down."""
    with far_cluster() as (net, _):
        net.run(1, "fleet 2000000 --values decimal > rows.lp")
        logs = {path: path.stat().st_size for path in net.dir.glob("[123].log")}

        def counts() -> set[str]:
            pages = {host: net.run(host, f"curl -sSf --noproxy '*' {METRICS}/metrics") for host in (1, 2, 3)}
            assert all("quorate_meta_term" in page for page in pages.values()), "this version does not show its elections"
            return {f"n{host}: {line}" for host, page in pages.items() for line in TROUBLE.findall(page) if not line.endswith(" 0")}

        before, start, loads = counts(), time.monotonic(), 0
        while time.monotonic() - start < STEADY_SECONDS:
            net.run(4, "quorate write a rows.lp")
            loads += 1
        rate = loads * 2e6 / (time.monotonic() - start)
        lines = [f"n{path.stem}: {line}" for path, size in logs.items() for line in path.read_bytes()[size:].decode().splitlines()]
        trouble = [line for line in lines if "connection lost" in line] + sorted(counts() - before)
        if trouble:
            sys.exit("\n".join(["the cluster was not steady:", *trouble]))
        print(f"steady: {rate:,.0f} rows/s, no election, and no node was called down", flush=True)


def post(connection: http.client.HTTPConnection, database: str, body: bytes) -> None:
    connection.request("POST", f"/write?db={database}&consistency=quorum", body, {"Content-Encoding": "gzip"})
    answer = connection.getresponse()
    assert answer.status == 204, answer.read()
    answer.read()


def post_file() -> None:
    """Runs on a host. Sends rows.lp to the gateway of host 1, and prints the rows per second."""
    lines = Path("rows.lp").read_bytes().splitlines(keepends=True)[:1_000_000]
    own = threading.local()

    def send(body: bytes) -> None:
        own.connection = getattr(own, "connection", None) or http.client.HTTPConnection("10.77.1.2", 8086, timeout=120)
        post(own.connection, "b", body)

    with ThreadPoolExecutor(4) as pool:
        bodies = list(pool.map(lambda at: gzip.compress(b"".join(lines[at : at + BATCH]), 1), range(0, len(lines), BATCH)))
        # The first fifth brings the connections up to speed, and does not count.
        list(pool.map(send, bodies[: len(bodies) // 5]))
        start = time.monotonic()
        sent = len(list(pool.map(send, bodies[len(bodies) // 5 :])))
    print(sent * BATCH / (time.monotonic() - start))


def post_points() -> None:
    """Runs on a host. Writes single points through its own gateway, and prints the median in milliseconds."""
    connection, times = http.client.HTTPConnection("127.0.0.1", 8086, timeout=60), []
    for _ in range(51):
        start = time.monotonic()
        post(connection, "a", gzip.compress(b"small v=1"))
        times.append(time.monotonic() - start)
        time.sleep(0.1)
    print(f"{statistics.median(times) * 1000:.0f}")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (client, shared, cluster, steady, post_file, post_points)}
    for name in sys.argv[1:] or list(parts)[:4]:
        parts.get(name, lambda: sys.exit(__doc__))()
