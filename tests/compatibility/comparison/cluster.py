"""Runs the nodes of one program, each with a gateway.

Invariants: a cluster has loopback addresses of its own, so nothing takes its ports while it is stopped. Its processes end with
the thread that has started them, however that ends.
"""

import http.client
import json
import re
import secrets
import subprocess
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode

from quorate_bench.harness.gateway import Gateway
from quorate_bench.harness.process import ENVIRONMENT, FailedError, Process, check, retry, wait_until

# The longest wait for something that must happen, in seconds. Only a failure takes that long.
PATIENCE = 180
# These ports lie below those that the kernel hands out.
NODE_PORT, HTTP_PORT = 17100, 18086
# Files are small, and nothing depends on the machine's free space or load, or on how long a step takes.
SETTINGS = {
    "low_space_bytes": 1_000_000,
    "join_timeout_s": PATIENCE,
    "journal.segment_bytes": 1 << 20,
    "journal.idle_trim_ms": 86_400_000,
    "meta.reserve_bytes": 1 << 20,
    "shard.fold_age_ms": 86_400_000,
    "shard.dense_idle_ms": 86_400_000,
    "shard.fold_nice": 0,
    "shard.merge_nice": 0,
    "shard.repair_nice": 0,
    "gateway_settings.timeout_ms": 60_000,
    "gateway_settings.query.timeout_ms": 86_400_000,
}


class Cluster:
    """The nodes are numbered from 1. Requests go to the gateway of the first. The end of a `with` block kills all nodes."""

    def __init__(self, program: Path, home: Path, size: int) -> None:
        self.program, self.home, self.nodes = program, home, range(1, size + 1)
        self.network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(256)}"
        self.running: dict[int, Process] = {}
        home.mkdir(parents=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def host(self, node: int = 1) -> str:
        return f"{self.network}.{node}"

    def data(self, node: int) -> Path:
        return self.home / f"data/n{node}"

    def configure(self, settings: dict[str, object]) -> None:
        """Writes the settings for the next start. Those of listeners apply only to the first node."""
        for node in self.nodes:
            own = SETTINGS | {name: value for name, value in settings.items() if node == 1 or not name.startswith("gateway_settings.")}
            (self.home / f"n{node}.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in own.items()))

    def found(self, settings: dict[str, object]) -> None:
        self.configure(settings)
        self.run("certs", "ca", "--dir", "pki")
        self.run("certs", "client", "--dir", "pki", "--name", "admin", "--role", "admin")
        for node in self.nodes:
            self.run("certs", "node", "--dir", "pki", "--name", f"n{node}")
            check(self.start([node], "--bootstrap" if node == 1 else f"--join={self.host()}:{NODE_PORT}"), f"n{node} has not started")
        self.wait_healthy()

    def start(self, nodes: Iterable[int], *flags: str) -> bool:
        """Starts nodes, and returns whether all of them have become ready."""
        for node in nodes:
            words = ["setpriv", "--pdeathsig", "KILL", self.program, "node", "--config", f"n{node}.toml", "--data", self.data(node)]
            words += [
                "--certs",
                f"pki/n{node}",
                "--listen",
                f"{self.host(node)}:{NODE_PORT}",
                "--gateway",
                f"{self.host(node)}:{HTTP_PORT}",
            ]
            self.running[node] = Process([*words, *flags], self.home, self.home / f"n{node}.log")
        self.wait("the nodes to start", lambda: all(it.output.stat().st_size for it in self.running.values()) or not self.is_running())
        return self.is_running()

    def is_running(self) -> bool:
        """Whether no node has ended by itself."""
        return all(it.is_running() for it in self.running.values())

    def stop(self, nodes: Iterable[int]) -> None:
        """Stops nodes as systemd does."""
        stopping = [self.running.pop(node) for node in nodes]
        for it in stopping:
            it.process.terminate()
        for it in stopping:
            it.result(PATIENCE)

    def kill(self) -> None:
        while self.running:
            self.running.popitem()[1].kill()

    def wait(self, what: str, is_done: Callable[[], object]) -> None:
        wait_until(what, is_done, PATIENCE)

    def wait_healthy(self) -> None:
        self.run("status", "--wait", "healthy", "--members", str(len(self.nodes)), "--timeout", f"{PATIENCE}s")

    def attempt(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command of this cluster's program."""
        seeds = ",".join(f"{self.host(node)}:{NODE_PORT}" for node in self.running)
        env = ENVIRONMENT | {"HOME": str(self.home), "QUORATE_CONNECT": seeds, "QUORATE_CERTS": "pki/admin"}
        return subprocess.run(
            [self.program, *words], cwd=self.home, env=env, input=text, capture_output=True, text=True, timeout=2 * PATIENCE
        )

    def run(self, *words: str, text: str = "") -> str:
        """The output of a command that must succeed."""
        ended = self.attempt(*words, text=text)
        check(ended.returncode == 0, f"{self.program.name} {' '.join(words)}: {ended.stderr.strip()}")
        return ended.stdout

    def insist(self, *words: str, text: str = "") -> str:
        """The same for a command that may be repeated."""
        return retry(lambda: self.run(*words, text=text), PATIENCE)

    def status(self) -> dict[str, Any]:
        return json.loads(self.insist("status", "--json"))

    def metric(self, name: str) -> float:
        """The sum of a metric of the first node."""
        page = retry(lambda: Gateway(self.host(), port=HTTP_PORT).request("GET", "/metrics"), PATIENCE)
        return sum(map(float, re.findall(rf"^quorate_{name}(?:{{.*}})? (\S+)", page, re.MULTILINE)))

    def post(self, path: str, parameters: dict[str, str], body: bytes, headers: dict[str, str] | None = None) -> tuple[int, bytes]:
        """The status and the body of the answer. The request is repeated after a passing failure, as senders do."""

        def attempt() -> tuple[int, bytes]:
            try:
                with closing(http.client.HTTPConnection(self.host(), HTTP_PORT, timeout=PATIENCE)) as link:
                    link.request("POST", f"{path}?{urlencode(parameters)}", body, headers or {})
                    answer = link.getresponse()
                    content = answer.read()
            except (OSError, http.client.HTTPException) as error:
                raise FailedError(f"{self.program.name} does not answer {path}: {error!r}") from None
            check(answer.status != 503, f"{self.program.name} answers {path} with 503: {content[:300]!r}")
            return answer.status, content

        return retry(attempt, PATIENCE)

    def create(self, database: str) -> None:
        """Creates a database with daily groups. The length of groups that grow would depend on the moment of the first write."""
        self.insist("ql", f"CREATE DATABASE {database} WITH DURATION INF SHARD DURATION 1d NAME autogen")
