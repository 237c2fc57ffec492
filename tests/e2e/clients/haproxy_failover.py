"""Runs the shipped configuration of HAProxy before three gateways, while one node is killed, frozen, cut off or sick.

Invariant: HAProxy reads the file unchanged, and no check depends on the speed of the machine. QUORATE names the command, and
PYTHONPATH must include benches/.
"""

import contextlib
import http.server
import os
import socketserver
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

from quorate_bench.harness import faults, sandbox
from quorate_bench.harness.deployment import Deployment
from quorate_bench.harness.gateway import PORT, Connection, Gateway
from quorate_bench.harness.process import FailedError, execute, retry
from quorate_bench.loads.workload import Workload

PKI = sandbox.WORK / "pki"
CONFIGURATION = Path(__file__).resolve().parents[3] / "node/deploy/haproxy.cfg"
FAULTS = {"sick": faults.hanging_syncs, "killed": faults.killed, "frozen": faults.frozen, "cut off": faults.black_hole}
# Each statement, with whether HAProxy may send it twice.
STATEMENTS = {
    "SELECT mean(drop_in) FROM net; SHOW TAG KEYS": True,
    "SELECT v + 1 AS v\ninto m FROM m": False,
    "SHOW DATABASES;DROP DATABASE d": False,
    "DELETE FROM m": False,
    "SELECT v * 1.5INTO m FROM m": False,
    "/* SELECT */ DELETE FROM m": False,
    "select v FROM m;\n": True,
}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
MULTIPART = '--b\r\nContent-Disposition: form-data; name="q"\r\n\r\nDELETE FROM m\r\n--b--'


@contextlib.contextmanager
def haproxy() -> Iterator[None]:
    """Runs HAProxy with an /etc of its own, which has the cluster's CA."""
    script = 'mount -t tmpfs tmpfs /etc; cp "$1" /etc/quorate-ca.crt; exec haproxy -db -n 100 -f "$2"'
    with subprocess.Popen(["unshare", "--mount", "sh", "-ec", script, "sh", PKI / "ca.crt", CONFIGURATION]) as process:
        try:
            retry(partial(Gateway("127.0.0.1", "").request, "GET", "/health"), 60)
            yield
        finally:
            process.kill()


def every_gateway_in_use_serves(load: Workload) -> None:
    """HAProxy takes the gateways in turn, and does not repeat this sender's writes, so one bad gateway in use fails the series."""
    for call in (load.write, load.new_field, load.read):
        for _ in range(4):
            call()


def requests_go_on_while_a_node_fails(cluster: Deployment) -> None:
    with haproxy():
        load = Workload(cluster, Gateway("127.0.0.1", cluster.token))
    victim = cluster.nodes[0]
    for name, fault in FAULTS.items():
        print(f"{victim.name} is {name}", file=sys.stderr)
        retry(partial(cluster.gateway_of(victim).request, "GET", "/health"))
        # A new HAProxy uses all gateways, whereas the last one may still avoid the victim.
        with haproxy(), fault(cluster, victim):
            retry(partial(every_gateway_in_use_serves, load))
        if not victim.is_running():
            victim.start()
        cluster.wait_healthy()
    retry(load.check_copies)


arrivals: list[str] = []
failed_checks: list[str] = []
disks_are_full = threading.Event()


class Refusing(http.server.BaseHTTPRequestHandler):
    """A gateway that passes its checks until the disks are full, and answers all other requests with 503."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        passes = self.path == "/health" and not disks_are_full.is_set()
        if not passes:
            (failed_checks if self.path == "/health" else arrivals).append(self.connection.getsockname()[0])
        self.send_response(200 if passes else 503)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self) -> None:
        self.do_GET()

    def handle(self) -> None:
        # HAProxy resets the connections that it no longer needs.
        with contextlib.suppress(OSError):
            super().handle()

    def log_message(self, *_: object) -> None:
        pass


def check_repetition(is_safe: bool, method: str, target: str, body: str = "", headers: dict[str, str] = FORM) -> None:
    arrivals.clear()
    with contextlib.suppress(FailedError), contextlib.closing(Connection(Gateway("127.0.0.1", seconds=60))) as connection:
        connection.request(method, target, body.encode() or None, headers)
    said = f"{method} {target} {body!r} with {headers} has reached {arrivals}"
    assert is_safe or len(arrivals) <= 1, said
    # On a busy machine, HAProxy may count gateways as down for a while.
    if len(set(arrivals)) < (2 if is_safe else 1):
        raise FailedError(said)


def check_last_resort(addresses: list[str]) -> None:
    """HAProxy avoids a gateway after two failed checks, and begins the third only then."""
    if any(failed_checks.count(address) < 3 for address in addresses):
        raise FailedError(f"only these checks have failed: {failed_checks}")
    check_repetition(True, "GET", "/query?q=SHOW+DATABASES")
    check_repetition(False, "POST", "/query?q=DROP+DATABASE+d")


def only_safe_requests_are_repeated(cluster: Deployment) -> None:
    for node in cluster.nodes:
        node.kill()
        execute("ip", "addr", "add", f"{node.host.address}/32", "dev", "lo")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(PKI / node.name / "tls.crt", PKI / node.name / "tls.key")
        server = socketserver.ThreadingTCPServer((node.host.address, PORT), Refusing)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    cases = [
        (False, "POST", "/write?db=d", "m v=1"),
        (True, "POST", "/write?db=d", "m v=1 1", {"User-Agent": "KapacitorInfluxDBClient"}),
        (True, "POST", "/api/v2/write?bucket=d", "m v=1 1", {"User-Agent": "Telegraf/1.39.3 Go/1.26"}),
        (True, "POST", "/api/v1/read?db=d", "matchers"),
        (False, "POST", "/query?q=DROP+DATABASE+d", "", {"User-Agent": "KapacitorInfluxDBClient"}),
        (True, "GET", "/query?q=SHOW+DATABASES", "", {}),
        (False, "POST", "/query?q=SHOW+DATABASES;DELETE+FROM+m"),
        (False, "POST", "/query", "q=SELECT v FROM m; SELECT v * 1000 AS v INTO m FROM m"),
        (False, "POST", "/query?q=DELETE+FROM+m", "q=SHOW+DATABASES"),
        (False, "POST", "/query?q=", "%71=DELETE+FROM+m"),
        (False, "POST", "/query", "q=DELETE FROM m WHERE unit = '%'"),
        (False, "POST", "/query", "q=SHOW DATABASES /*\0*/; DELETE FROM m"),
        (False, "POST", "/query?q=SHOW+DATABASES+/*%00*/;DELETE+FROM+m"),
        (False, "POST", "/query", MULTIPART, {"Content-Type": "multipart/form-data; boundary=b"}),
        (False, "POST", "/query", "packed", FORM | {"Content-Encoding": "gzip"}),
    ]
    for statement, is_safe in STATEMENTS.items():
        form = urlencode({"db": "d", "q": statement})
        cases += [(is_safe, "GET", f"/query?{form}", ""), (is_safe, "POST", f"/query?{form}", ""), (is_safe, "POST", "/query", form)]
    with haproxy():
        for case in cases:
            retry(partial(check_repetition, *case), 30)
        disks_are_full.set()
        retry(partial(check_last_resort, [node.host.address for node in cluster.nodes]), 60)


def main() -> None:
    if os.getpid() != 1:
        words = sandbox.unshared(*sys.argv)
        os.execvp(words[0], words)
    sandbox.prepare()
    cluster = Deployment(Path(os.environ["QUORATE"]).resolve(), preload=faults.disk_library())
    requests_go_on_while_a_node_fails(cluster)
    only_safe_requests_are_repeated(cluster)
    print(f"served while a node was {', '.join(FAULTS)}; repeated only safe requests; used the last resort")


if __name__ == "__main__":
    main()
