"""The shards that the benchmark of backups copies.

Invariant: their values do not compress, so the bytes of a transfer do not depend on the encodings.
"""

from ..harness.launcher import Cluster, Settings
from ..harness.meter import rest
from ..harness.process import wait_until
from ..harness.setup import Setup
from . import fleet

# The rows are from 2016, and the unfinished shard lasts until the end of the century.
DURATIONS = {"finished": "1h", "unfinished": "100y"}


def settings(setup: Setup) -> Settings:
    """With these, a node finishes its shards and removes dropped ones within seconds."""
    return {**setup.compaction(2_000, 1_000), "shard.dense_after_ms": 0, "housekeeping_s": 1}


def fill(setup: Setup, cluster: Cluster, kind: str, rows: int) -> None:
    """Writes rows into a new database with the name of their kind, and waits until the nodes have compacted them."""
    cluster.command("db", "create", kind, "--replication", 1, "--shard-duration", DURATIONS[kind])
    fleet.pipe(setup, setup.pick(rows, 1_000), "full", cluster.client("write", kind))
    wait_until("the folds", cluster.is_folded)
    if kind == "finished":
        cluster.wait_finished()
    rest(cluster.pids, setup.pick(4, 0))
