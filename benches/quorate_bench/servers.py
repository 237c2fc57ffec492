"""Starts one node or one of its peers, loads a shape of data into it, and lets it compact.

A server is *open* once it has moved all writes from its log or memory into its files, and *finished* after its last compaction.
Invariant: every server listens on the loopback address, and is stopped before the next one starts.
"""

import argparse
import http.client
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .meter import processor_seconds
from .sandbox import FailedError
from .shape_data import Shape


@dataclass(frozen=True)
class Cost:
    """The bytes on disk after a stage, and the processor time that the stage took."""

    bytes: int
    seconds: float


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def wait_until(what: str, is_done: Callable[[], bool], seconds: float = 900) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise FailedError(f"waited {seconds} s for {what}")
        time.sleep(0.2)


def ask(port: int, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> tuple[int, str]:
    """The status and the text of an answer. The status is 503 if the server does not listen."""
    link = http.client.HTTPConnection("127.0.0.1", port, timeout=150)
    try:
        link.request("GET" if body is None else "POST", path, body, headers or {})
        reply = link.getresponse()
        return reply.status, reply.read().decode()
    except ConnectionError as error:
        return 503, str(error)
    finally:
        link.close()


class Server:
    """A server in a directory of its own, which starts without its last compaction."""

    ready = "/query?q=SHOW+DATABASES"
    remote_write = "/api/v1/prom/write?db=d"
    # The directories that count.
    stores: tuple[str, ...] = ()

    def __init__(self, program: Path, home: Path) -> None:
        self.program, self.home, self.port, self.other_port = program, home, free_port(), free_port()

    def command(self, finishes: bool) -> list[str]:
        raise NotImplementedError

    def settle(self, finishes: bool) -> None:
        """Waits until the size has not changed for twelve seconds, which is longer than the peers keep rows in memory."""
        sizes: list[int] = []

        def is_steady() -> bool:
            sizes.append(self.size())
            return len(sizes) > 60 and len(set(sizes[-60:])) == 1

        wait_until("the last compaction" if finishes else "the writes to be stored", is_steady)

    def size(self) -> int:
        listed = subprocess.run(["du", "-scB1", *self.stores], cwd=self.home, capture_output=True, text=True, check=False)
        return int(listed.stdout.split()[-2])

    def write(self, request: str | bytes) -> bool:
        """Returns false if the request must be sent again."""
        if isinstance(request, str):
            status, text = ask(self.port, "/write?db=d", request.encode())
        else:
            headers = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf"}
            status, text = ask(self.port, self.remote_write, request, headers)
        if status not in (204, 429, 503):
            raise FailedError(f"{self.program.name} answered a write with {status}: {text[:300]}")
        return status == 204

    def measure(self, shape: Shape, finishes: bool) -> Cost:
        """Loads the shape, or else finishes what was loaded."""
        with (self.home / "log").open("ab") as log:
            process = subprocess.Popen(self.command(finishes), cwd=self.home, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            wait_until(f"{self.program.name} to start", lambda: ask(self.port, self.ready)[0] == 200, 90)
            begun = processor_seconds(process.pid)
            if not finishes:
                ask(self.port, "/query?q=CREATE+DATABASE+d", b"")
                for request in shape.requests:
                    wait_until("a write", partial(self.write, request), 90)
            self.settle(finishes)
            return Cost(self.size(), processor_seconds(process.pid) - begun)
        finally:
            process.terminate()
            process.wait()


class Quorate(Server):
    stores = ("data/shards",)

    def command(self, finishes: bool) -> list[str]:
        if not finishes:
            for words in ("ca", "node --name n1 --san 127.0.0.1"):
                subprocess.run([self.program, "certs", *words.split(), "--dir", "pki"], cwd=self.home, check=True, capture_output=True)
        # With normal priorities, a busy machine does not starve compaction.
        idle = "dense_idle_ms = 500\nfold_age_ms = 500" if finishes else "dense_idle_ms = 86400000\nfold_age_ms = 1500"
        (self.home / "node.toml").write_text(f"[shard]\nfold_nice = 0\nmerge_nice = 0\n{idle}\n")
        flags = f"--config node.toml --data data --certs pki/n1 --bootstrap --listen 127.0.0.1:{self.other_port}"
        flags += f" --gateway 127.0.0.1:{self.port} --http 127.0.0.1:{self.other_port}"
        return [str(self.program), "node", *flags.split()]

    def metric(self, name: str) -> float:
        return sum(map(float, re.findall(rf"^quorate_{name}(?:{{.*}})? (\S+)", ask(self.other_port, "/metrics")[1], re.MULTILINE)))

    def settle(self, finishes: bool) -> None:
        # The gauges are renewed at intervals, so the files say when the work is over.
        def has_rested() -> bool:
            before = self.size()
            time.sleep(2)
            return self.metric("shard_fresh_bytes") == 0 and 0 < before == self.size()

        shards = len(list(self.home.glob("data/shards/*/data.mdb"))) if finishes else 0
        wait_until("the dense passes", lambda: self.metric("shard_dense_passes_total") >= shards)
        wait_until("the folds and merges", has_rested)


class VictoriaMetrics(Server):
    ready, remote_write, stores = "/health", "/api/v1/write", ("data/data", "data/indexdb")

    def command(self, finishes: bool) -> list[str]:
        return [str(self.program), "-storageDataPath=data", f"-httpListenAddr=127.0.0.1:{self.port}", "-retentionPeriod=30y"]

    def settle(self, finishes: bool) -> None:
        ask(self.port, "/internal/force_merge" if finishes else "/internal/force_flush")
        super().settle(finishes)


class InfluxDb(Server):
    stores = ("data/data", "data/wal")

    def command(self, finishes: bool) -> list[str]:
        settings = f"""
            reporting-enabled = false
            reporting-disabled = true
            bind-address = "127.0.0.1:{self.other_port}"
            [meta]
            dir = "{self.home}/data/meta"
            [monitor]
            store-enabled = false
            [http]
            bind-address = "127.0.0.1:{self.port}"
            [data]
            dir = "{self.home}/data/data"
            wal-dir = "{self.home}/data/wal"
            max-series-per-database = 0
            max-values-per-tag = 0
            cache-snapshot-write-cold-duration = "8s"
            compact-full-write-cold-duration = "{"3s" if finishes else "24h"}"
        """
        (self.home / "influxdb.conf").write_text(settings)
        return [str(self.program), "-config", "influxdb.conf"]


def add_peers(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--victoria-metrics", type=Path, metavar="FILE", help="also measure this VictoriaMetrics")
    parser.add_argument("--influxd", type=Path, metavar="FILE", help="also measure this InfluxDB 1.x")


def chosen(arguments: argparse.Namespace) -> dict[type[Server], Path]:
    given = {Quorate: arguments.quorate, VictoriaMetrics: arguments.victoria_metrics, InfluxDb: arguments.influxd}
    return {kind: program.resolve() for kind, program in given.items() if program}


def load_and_finish(kind: type[Server], program: Path, shape: Shape) -> list[Cost]:
    """The costs of a new server until it is open, and from then until it is finished."""
    with tempfile.TemporaryDirectory() as home:
        server = kind(program, Path(home))
        return [server.measure(shape, finishes) for finishes in (False, True)]
