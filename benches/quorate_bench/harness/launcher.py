"""Starts nodes, on the loopback interface or on the hosts of a sandbox.

Invariant: a node has its default settings, apart from those that the benchmark names. A system has its files, or links, in one directory.
"""

import itertools
import json
import random
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Self

from .gateway import PORT, Gateway
from .meter import disk_bytes
from .process import Process, Word, execute, retry, wait_until

Settings = Mapping[str, str | int | list[str]]
# The kernel gives outgoing connections higher ports than these, so none takes the port of a server that restarts.
PORTS = itertools.cycle(random.sample(range(20_000, 32_000), 2_000))
# The largest queries of the benchmarks take minutes on a busy machine.
ANSWER_SECONDS = 300


def free_port() -> int:
    while True:
        port = next(PORTS)
        with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return port


@dataclass(frozen=True)
class Host:
    address: str = "127.0.0.1"
    # The words before a command that shall run on this host.
    enter: tuple[str, ...] = ()

    def port(self, usual: int) -> int:
        return usual if self.enter else free_port()


HERE = Host()


class System:
    """A cluster or one of its peers. The end of a `with` block kills its processes."""

    gateway: Gateway
    remote_write = "/api/v1/prom/write?db=bench"
    # The directories with data and indexes.
    stores: tuple[str, ...]

    def __init__(self, program: Path, home: Path) -> None:
        self.program, self.home = program, home
        self.servers: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for server in self.servers:
            server.kill()

    @property
    def pids(self) -> list[int]:
        return [server.pid for server in self.servers]

    def size(self) -> int:
        return disk_bytes(self.home / store for store in self.stores)

    def length(self) -> int:
        """The lengths of the files behind `size`, without what the file system adds."""
        return sum(file.stat().st_size for store in self.stores for file in (self.home / store).rglob("*") if file.is_file())

    def create_database(self, name: str, clause: str = "") -> None:
        """Every server gets a copy of it."""
        retry(partial(self.gateway.query, "", f"CREATE DATABASE {name} WITH REPLICATION {len(self.servers)} {clause}"), pause=0.1)

    def flush(self) -> None:
        """Makes a peer move all writes from its memory into its files. A node folds them by itself."""

    def compact(self) -> None:
        """Begins the last compaction, in a system that needs to be told."""


class Node(Process):
    def __init__(self, cluster: "Cluster", host: Host, has_gateway: bool, data: Path | None) -> None:
        self.name, self.host = f"n{len(cluster.nodes) + 1}", host
        self.seed = f"{host.address}:{host.port(7100)}"
        self.gateway = Gateway(host.address, seconds=ANSWER_SECONDS, port=host.port(PORT))
        self.monitoring = Gateway(HERE.address, seconds=ANSWER_SECONDS, port=host.port(7180))
        self.home, certificate = cluster.home / self.name, cluster.pki / self.name
        self.home.mkdir()
        if data:
            (self.home / "data").symlink_to(data)
        execute(cluster.program, "certs", "node", "--dir", cluster.pki, "--name", self.name, "--san", host.address)
        # A gateway that other hosts can reach needs TLS.
        self.configure({**cluster.settings, **({"gateway_settings.tls_cert": str(certificate)} if has_gateway and host.enter else {})})
        flags = f"--config node.toml --data data --listen {self.seed} --http {HERE.address}:{self.monitoring.port}"
        flags += f" --join {cluster.nodes[0].seed}" if cluster.nodes else " --bootstrap"
        flags += f" --gateway {host.address}:{self.gateway.port}" if has_gateway else ""
        words: list[Word] = [*host.enter, *cluster.wrapper, cluster.program, "node", "--certs", certificate, *flags.split()]
        super().__init__(words, self.home, cluster.home / "logs" / f"{self.name}.log")

    def configure(self, settings: Settings) -> None:
        """Sets the settings of the next start."""
        (self.home / "node.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))

    def wait_ready(self) -> None:
        wait_until(f"{self.name} to start", lambda: self.output.stat().st_size or not self.is_running(), ANSWER_SECONDS, pause=0.02)
        self.check(self.is_running(), "did not start")

    def monitor(self, path: str) -> tuple[int, str]:
        """The status and the body of a page of the node's own monitoring, which only its host can reach."""
        url = f"{HERE.address}:{self.monitoring.port}{path}"
        answer = execute(*self.host.enter, "curl", "-sS", "--noproxy", "*", "-m", "5", "-w", "%{http_code}", url)
        return int(answer[-3:]), answer[:-3]

    def metric(self, name: str) -> float:
        """The sum over all labels."""
        page = self.monitor("/metrics")[1] if self.host.enter else self.monitoring.request("GET", "/metrics")
        return sum(map(float, re.findall(rf"^quorate_{name}(?:{{.*}})? (\S+)", page, re.MULTILINE)))

    def is_finished(self) -> bool:
        """Whether the node has run as many dense passes as it has shards."""
        return self.metric("shard_dense_passes_total") >= len(list(self.home.glob("data/shards/*/data.mdb")))


class Cluster(System):
    """A cluster that begins without nodes. `wrapper` has the words before the command of each node."""

    stores = ("n1/data/shards",)

    def __init__(self, program: Path, home: Path, settings: Settings, wrapper: Sequence[Word] = ()) -> None:
        super().__init__(program, home)
        self.settings, self.wrapper, self.pki = settings, wrapper, home / "pki"
        self.nodes: list[Node] = []
        execute(program, "certs", "ca", "--dir", self.pki)
        execute(program, "certs", "client", "--dir", self.pki, "--name", "admin", "--role", "admin")

    def add(self, host: Host = HERE, has_gateway: bool = False, data: Path | None = None) -> Node:
        """`data` is a data directory on another disk."""
        node = Node(self, host, has_gateway, data)
        self.nodes.append(node)
        self.servers.append(node)
        self.gateway = self.nodes[0].gateway
        node.wait_ready()
        return node

    def restart(self, changed: Settings, kills: bool = False) -> None:
        """Restarts the nodes with other settings, and waits until the gateway answers."""
        self.settings = {**self.settings, **changed}
        for node in self.nodes:
            node.kill() if kills else node.stop()
            node.configure(self.settings)
            node.start()
            node.wait_ready()
        retry(partial(self.gateway.query, "", "SHOW DATABASES"), pause=0.1)

    def client(self, *words: Word, host: Host = HERE) -> list[Word]:
        """The command of a new client that knows all addresses, with that of n1 first."""
        return [*host.enter, self.program, *words, "--connect", ",".join(node.seed for node in self.nodes), "--certs", self.pki / "admin"]

    def command(self, *words: Word, text: str = "", seconds: float = 900, host: Host = HERE) -> str:
        return execute(*self.client(*words, host=host), text=text, seconds=seconds)

    def spawn(self, name: str, words: Sequence[Word]) -> Process:
        """Starts a further program, whose log lies beside those of the nodes."""
        return Process(words, self.home, self.home / "logs" / f"{name}.log")

    def shards(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.command("shard", "ls", "--json").splitlines()]

    def is_folded(self) -> bool:
        """Whether there are shards, and all their rows are in their files."""
        return {replica["fresh_bytes"] for shard in self.shards() for replica in shard["replicas"]} == {0}

    def wait_healthy(self, host: Host = HERE, timeout: str = "90s") -> None:
        self.command("status", "--wait", "healthy", "--members", len(self.nodes), "--timeout", timeout, host=host)

    def wait_finished(self) -> None:
        # A shard has no file before its first fold, so a node would count as finished until then.
        wait_until("the folds", self.is_folded, pause=0.5)
        wait_until("the dense passes", lambda: all(node.is_finished() for node in self.nodes))
