"""A real InfluxDB 1.x for one test, and a proxy that disturbs its answers.

Invariant: both listen only on free ports of 127.0.0.1, and end with the `with` block that started them.
"""

import base64
import contextlib
import json
import os
import re
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

ADMIN, PASSWORD = "admin", "p@ss:w/rd"
PATIENCE_S = 60.0
CONFIG = """
reporting-disabled = true
bind-address = "127.0.0.1:{backup_port}"
[meta]
dir = "{directory}/meta"
[data]
dir = "{directory}/data"
wal-dir = "{directory}/wal"
query-log-enabled = false
[monitor]
store-enabled = false
[http]
bind-address = "127.0.0.1:{port}"
auth-enabled = {auth}
log-enabled = false
max-row-limit = 10
"""


@dataclass
class Influxd:
    """A running server."""

    port: int
    directory: Path
    # The port for backups.
    backup_port: int = 0

    @property
    def url(self) -> str:
        """The address of its HTTP API."""
        return f"http://127.0.0.1:{self.port}"

    def post(self, path: str, body: bytes, **parameters: str) -> bytes:
        """Sends a request as the admin. It must succeed."""
        login = base64.b64encode(f"{ADMIN}:{PASSWORD}".encode()).decode()
        url = f"{self.url}{path}?{urllib.parse.urlencode(parameters)}"
        request = urllib.request.Request(url, body, {"Authorization": f"Basic {login}"})
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
                return answer.read()
        except urllib.error.HTTPError as refusal:
            refusal.add_note(repr(refusal.read()[:500]))
            raise

    def run(self, statements: str, database: str = "") -> None:
        """Runs statements, which must succeed."""
        results = json.loads(self.post("/query", b"", q=statements, db=database))["results"]
        assert not any("error" in result for result in results), results

    def cursors(self, select: str, database: str) -> int:
        """How many cursors InfluxDB opens for a statement."""
        plan = self.post("/query", b"", q=f"EXPLAIN ANALYZE {select}", db=database, chunked="true")
        assert b"execution_time" in plan, plan
        return sum(map(int, re.findall(rb"cursors_\w+: (\d+)", plan)))

    def write(self, database: str, lines: bytes, policy: str = "") -> None:
        """Writes line protocol."""
        self.post("/write", lines, db=database, rp=policy)

    def back_up(self, target: Path, *flags: str) -> None:
        """Runs `influxd backup`, which first writes the caches into TSM files."""
        command = ["influxd", "backup", "-host", f"127.0.0.1:{self.backup_port}", *flags, target]
        done = subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)
        assert done.returncode == 0, done


def is_listening(port: int) -> bool:
    """Whether a port of this machine accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def influxd(directory: Path, auth: bool, more: str = "", **variables: str) -> Iterator[Influxd]:
    """Starts a server that keeps its files in `directory`, and ends it with SIGKILL. `more` has further tables of settings."""
    with socket.create_server(("127.0.0.1", 0)) as free, socket.create_server(("127.0.0.1", 0)) as other:
        server = Influxd(free.getsockname()[1], directory, other.getsockname()[1])
    directory.mkdir(exist_ok=True)
    config, log = directory / "influxd.conf", directory / "influxd.log"
    config.write_text(CONFIG.format(directory=directory, port=server.port, backup_port=server.backup_port, auth=json.dumps(auth)) + more)
    command, env = ["influxd", "run", "-config", config], os.environ | variables
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out, env=env) as child:
        try:
            deadline = time.monotonic() + PATIENCE_S
            while not is_listening(server.port):
                assert child.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.05)
            server.run(f"CREATE USER {ADMIN} WITH PASSWORD '{PASSWORD}' WITH ALL PRIVILEGES")
            yield server
        finally:
            child.kill()


def is_whole(answer: bytes) -> bool:
    """Whether this is a complete HTTP answer. Refusals have a length, and results are chunked."""
    head, _, body = answer.partition(b"\r\n\r\n")
    length = re.search(rb"Content-Length: (\d+)", head)
    return len(body) == int(length[1]) if length else body.endswith(b"\r\n0\r\n\r\n")


@dataclass
class Statement:
    """A statement that the proxy has passed on, with the times between which InfluxDB worked on it."""

    text: str
    began: float
    ended: float


def relay(
    client: socket.socket, port: int, breaks: Callable[[], bool], tls: ssl.SSLContext | None, log: list[Statement]
) -> None:
    """Passes one connection on. Before each answer with points it asks `breaks` whether to cut that answer."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
        with tls.wrap_socket(client, server_side=True) if tls else client as client:
            while request := client.recv(1 << 16):
                while b"chunk_size" not in request and (more := client.recv(1 << 16)):
                    request += more
                began, answer = time.monotonic(), b""
                server.sendall(request)
                while not is_whole(answer) and (more := server.recv(1 << 16)):
                    answer += more
                form = urllib.parse.parse_qs(request.partition(b"\r\n\r\n")[2].decode())
                log.append(Statement(form["q"][0], began, time.monotonic()))
                if b"%3A%3Afield" in request and b"GROUP+BY+*" in request and breaks():
                    return client.sendall(answer[:-20])
                client.sendall(answer)


@contextlib.contextmanager
def proxy(
    server: Influxd, breaks: Callable[[], bool] = bool, tls: ssl.SSLContext | None = None, log: list[Statement] | None = None
) -> Iterator[str]:
    """Starts a proxy for the queries of an import, and yields its URL. It adds each statement to `log`."""

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                arguments = (listener.accept()[0], server.port, breaks, tls, [] if log is None else log)
                threading.Thread(target=relay, args=arguments, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{listener.getsockname()[1]}"
