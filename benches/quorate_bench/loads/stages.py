"""Loads a shape of data into one system, lets it compact, and measures both stages.

A server is *open* once it has moved all writes from its log or memory into its files, and *finished* after its last compaction.
Invariant: a server starts without its last compaction, and is restarted for it, so the two stages never overlap.
"""

import time
from dataclasses import dataclass

from ..harness.gateway import REMOTE_WRITE, Connection
from ..harness.launcher import Cluster, Settings, System
from ..harness.meter import disk_bytes, processor_seconds
from ..harness.peers import InfluxDb, Peer
from ..harness.process import wait_until
from ..harness.setup import NEVER_MS, Setup
from ..harness.turns import HandOver
from .shape_data import Shape

# With normal priorities, a busy machine does not starve compaction.
PRIORITIES = {"shard.fold_nice": 0, "shard.merge_nice": 0}
OPEN_INFLUX = {InfluxDb.SNAPSHOT: "8s", InfluxDb.COMPACTION: "24h"}


@dataclass(frozen=True)
class Cost:
    """The bytes on disk after a stage, and the CPU time that the stage took."""

    bytes: int
    seconds: float


def size(system: System) -> int:
    """InfluxDB's log counts too, so that rows which have not reached its files are not missed."""
    return system.size() + (disk_bytes([system.home / "data/wal"]) if isinstance(system, InfluxDb) else 0)


def settle(setup: Setup, system: System) -> int:
    """Waits until the size no longer changes, and returns it."""
    sizes: list[int] = []

    # A peer keeps rows in memory for less than twelve seconds.
    def is_steady() -> bool:
        sizes.append(size(system))
        return len(sizes) > 60 and len(set(sizes[-60:])) == 1

    # The gauges of a node are renewed at intervals, so the files say when the work is over.
    def has_rested(cluster: Cluster) -> bool:
        before = size(cluster)
        time.sleep(setup.pick(2, 0.1))
        return cluster.nodes[0].metric("shard_fresh_bytes") == 0 and 0 < before == size(cluster)

    wait_until("the compaction", lambda: has_rested(system) if isinstance(system, Cluster) else is_steady())
    return size(system)


def open_settings(setup: Setup) -> Settings:
    """The settings of a node that folds soon, and runs no dense pass."""
    return {**setup.compaction(NEVER_MS, 1_500), **PRIORITIES}


def finish(setup: Setup, system: System) -> Cost:
    """Restarts an open server for its last compaction, and waits for that."""
    if isinstance(system, Cluster):
        system.restart(setup.compaction(500, 500))
    elif isinstance(system, Peer):
        system.restart(OPEN_INFLUX | {InfluxDb.COMPACTION: "3s"})
    begun = processor_seconds(system.pids)
    system.compact()
    if isinstance(system, Cluster):
        system.wait_finished()
    return Cost(settle(setup, system), processor_seconds(system.pids) - begun)


def load_and_finish(setup: Setup, name: str, shape: Shape, hand_over: HandOver | None = None) -> list[Cost]:
    """The costs of a new server until it is open, and from then until it is finished."""
    with setup.system(name, open_settings(setup), OPEN_INFLUX) as system:
        begun = processor_seconds(system.pids)
        for request in shape.requests:
            # Each request has a connection of its own, as those of separate senders have.
            if isinstance(request, str):
                Connection(system.gateway).deliver(request.encode())
            else:
                Connection(system.gateway).deliver(request, system.remote_write, REMOTE_WRITE)
        system.flush()
        if hand_over:
            hand_over()
        opened = Cost(settle(setup, system), processor_seconds(system.pids) - begun)
        return [opened, finish(setup, system)]
