"""What one run of a benchmark uses: its programs, its directory and its size.

Invariant: each system begins in a new directory. When its `with` block ends, its processes are killed and that directory is removed.
"""

import argparse
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from .launcher import Cluster, Settings, System
from .peers import InfluxDb, Peer, VictoriaMetrics
from .process import T, check

# The systems of comparisons. The saved figures and their plot have these names too.
NODES = {"http": 1, "finished": 1, "three": 3, "three-finished": 3}
PEERS: dict[str, type[Peer]] = {"influx": InfluxDb, "vm": VictoriaMetrics}
FLAGS = {"influx": "--influxd", "vm": "--victoria-metrics"}
NEVER_MS = 86_400_000


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("the number must be at least 1")
    return int(text)


def program(text: str) -> Path:
    if not (found := shutil.which(text)):
        raise argparse.ArgumentTypeError(f"{text} is not a program; build or install it, or name another one")
    return Path(found).absolute()


@dataclass(frozen=True)
class Setup:
    quorate: Path
    # The directory of `fleet` and `http_load`.
    tools: Path
    directory: Path
    peers: dict[str, Path] = field(default_factory=dict)
    is_tiny: bool = False
    logs: Path | None = None

    def pick(self, full: T, tiny: T) -> T:
        return tiny if self.is_tiny else full

    def tool(self, name: str) -> Path:
        check((self.tools / name).is_file(), f"{self.tools / name} is missing; run 'cargo build --release --workspace', or use --tools")
        return self.tools / name

    @contextmanager
    def home(self) -> Iterator[Path]:
        self.directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="quorate-bench-", dir=self.directory) as name:
            try:
                yield Path(name)
            finally:
                if self.logs and Path(name, "logs").exists():
                    shutil.copytree(Path(name, "logs"), self.logs / Path(name).name)

    @contextmanager
    def cluster(self, settings: Settings, size: int = 1) -> Iterator[Cluster]:
        """Healthy nodes on the loopback interface, with the database `bench`. The first node has the gateway."""
        with self.home() as home, Cluster(self.quorate, home, settings) as cluster:
            for number in range(size):
                cluster.add(has_gateway=number == 0)
            cluster.wait_healthy()
            cluster.create_database("bench")
            yield cluster

    @contextmanager
    def peer(self, name: str, settings: Settings) -> Iterator[Peer]:
        check(name in self.peers, f"name the program of the system '{name}' with {FLAGS[name]}")
        with self.home() as home, PEERS[name](self.peers[name], home) as peer:
            peer.restart(settings)
            peer.create_database("bench")
            yield peer

    @contextmanager
    def system(self, name: str, quorate: Settings, influx: Settings | None = None) -> Iterator[System]:
        """One system of a comparison, with the settings for its kind."""
        with self.cluster(quorate, NODES[name]) if name in NODES else self.peer(name, influx or {}) as system:
            yield system

    def compaction(self, dense_idle_ms: int, fold_age_ms: int | None = None) -> Settings:
        """The settings for the times after which a node folds and finishes a shard. A tiny run hardly waits for either."""
        if self.is_tiny:
            dense_idle_ms, fold_age_ms = NEVER_MS if dense_idle_ms == NEVER_MS else 200, 100
        folds = {"shard.fold_age_ms": fold_age_ms} if fold_age_ms else {}
        # With their usual priorities, folds and dense passes would starve beside the other work of CI.
        return {"shard.dense_idle_ms": dense_idle_ms, **folds, **self.pick({}, {"shard.fold_nice": 0, "shard.merge_nice": 0})}
