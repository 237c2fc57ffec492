"""The parts `background` and `dashboard` of the benchmark `cold`, which only Quorate has.

Invariant: each task runs on a new copy of its image, and a metric or an exit code shows that it was done.
"""

import argparse
import itertools
import math
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median

from ..harness.block_device import CLOUD_VOLUME
from ..harness.cold_server import Contender, evict, start_again, wait_quiet
from ..harness.gateway import Connection
from ..harness.launcher import Cluster, Settings
from ..harness.meter import MIB, Usage, longest
from ..harness.process import check, wait_until
from ..loads.cold_data import FLEET, ONE_DAY, SERIES, WRITE, DataSet
from ..loads.cold_images import AT_REST, WITHOUT_MERGES, Images, Stage
from ..loads.cold_traffic import Dashboard
from ..loads.stages import PRIORITIES
from ..tables import number, print_table

# The scheduler looks for work at this interval, which the times therefore include.
PROMPT: Settings = {"shard.fold_age_ms": 100, **PRIORITIES}
DENSE_IDLE_MS = 8_000
# A node lets fewer rows wait for their fold.
FOLDED_ROWS = 20_000
DASHBOARD_LIMIT_BYTES = 256 * MIB


def wait_for(cluster: Cluster, counter: str) -> None:
    wait_until(counter, partial(cluster.nodes[0].metric, counter), pause=0.05)


def fold(cluster: Cluster, data: DataSet) -> None:
    """Each series gets further rows, between those that it has."""
    span = min(data.span, math.ceil(FOLDED_ROWS / data.hosts) * data.step)
    connection = Connection(cluster.gateway)
    for body in replace(data, span=span, end=data.end - 1).bodies():
        connection.deliver(body, WRITE + "bench")
    wait_for(cluster, "shard_folds_total")


def merge(cluster: Cluster, _data: DataSet) -> None:
    """A node merges as soon as its settings allow that, so this task includes a start."""
    cluster.nodes[0].stop()
    cluster.nodes[0].configure({**AT_REST, **PROMPT})
    start_again(cluster)
    wait_for(cluster, "shard_merges_total")


def finish(cluster: Cluster, _data: DataSet) -> None:
    wait_for(cluster, "shard_dense_passes_total")


def purge(cluster: Cluster, _data: DataSet) -> None:
    cluster.command("delete", "bench", "--tag", "host=h7", "--yes")
    wait_for(cluster, "shard_purges_total")


def verify(cluster: Cluster, _data: DataSet) -> None:
    cluster.command("shard", "verify")


def digest(cluster: Cluster, _data: DataSet) -> None:
    cluster.command("shard", "digest", "bench")


def back_up(cluster: Cluster, _data: DataSet) -> None:
    cluster.command("backup", cluster.home / "backup", "--database", "bench")
    shutil.rmtree(cluster.home / "backup")


def add_node(cluster: Cluster, _data: DataSet) -> None:
    """The second node has its data on the machine's own disk."""
    cluster.add()
    cluster.wait_healthy()


def copy(cluster: Cluster, data: DataSet) -> None:
    def is_copied() -> bool:
        replicas = [replica for shard in cluster.shards() for replica in shard["replicas"]]
        return [replica["series"] for replica in replicas] == [data.hosts] * 2

    cluster.command("rp", "alter", "bench", "autogen", "--replication", 2, "--existing")
    wait_until("the copy", is_copied, pause=0.3)
    cluster.wait_healthy(timeout="10m")


def add_replica(cluster: Cluster, data: DataSet) -> None:
    add_node(cluster, data)
    copy(cluster, data)


def repair(cluster: Cluster, _data: DataSet) -> None:
    cluster.command("repair", "bench")


@dataclass(frozen=True)
class Task:
    name: str
    data: DataSet
    stage: Stage
    run: Callable[[Cluster, DataSet], None]
    prepare: Callable[[Cluster, DataSet], None] | None = None
    settings: Settings = field(default_factory=dict)
    # Whether the node begins the task by itself. Its time then counts from its first read.
    is_scheduled: bool = False


TASKS = [
    Task("fold", ONE_DAY, Stage.OPEN, fold),
    Task("fold", SERIES, Stage.OPEN, fold),
    Task("merge", ONE_DAY, Stage.UNMERGED, merge, settings=WITHOUT_MERGES),
    Task("dense", ONE_DAY, Stage.OPEN, finish, settings={"shard.dense_idle_ms": DENSE_IDLE_MS}, is_scheduled=True),
    Task("dense", SERIES, Stage.OPEN, finish, settings={"shard.dense_idle_ms": DENSE_IDLE_MS}, is_scheduled=True),
    Task("purge", ONE_DAY, Stage.FINISHED, purge),
    Task("purge", SERIES, Stage.FINISHED, purge),
    Task("verify", ONE_DAY, Stage.FINISHED, verify),
    Task("verify", ONE_DAY, Stage.OPEN, verify),
    Task("verify", SERIES, Stage.FINISHED, verify),
    Task("digest", ONE_DAY, Stage.FINISHED, digest),
    Task("digest", ONE_DAY, Stage.OPEN, digest),
    Task("digest", SERIES, Stage.FINISHED, digest),
    Task("copy", ONE_DAY, Stage.FINISHED, copy, add_node),
    Task("repair", ONE_DAY, Stage.FINISHED, repair, add_replica),
    Task("backup", ONE_DAY, Stage.FINISHED, back_up),
    Task("backup", ONE_DAY, Stage.OPEN, back_up),
]


def measure(images: Images, build: Contender, task: Task) -> list[str]:
    data = images.sized(task.data)
    with images.running(build, data, task.stage, {**PROMPT, **task.settings}) as server:
        cluster, disk = server.cluster, server.disk
        size = cluster.size()
        if task.prepare:
            task.prepare(cluster, data)
            wait_quiet(cluster, disk)
        check(not cluster.nodes[0].metric("shard_dense_passes_total"), "the dense pass came before the eviction; try a less busy machine")
        evict(cluster.nodes[0], disk)

        with disk.at(CLOUD_VOLUME):
            before = disk.traffic()
            if task.is_scheduled:
                wait_until("the first read", lambda: disk.traffic().reads > before.reads, pause=0.01)

            with Usage(cluster.nodes[0]) as usage:
                task.run(cluster, data)
                seconds = wait_quiet(cluster, disk, 1) - usage.begun
            traffic = disk.traffic() - before

    counts = [f"{traffic.reads:,}", number(traffic.read_bytes / MIB), f"{traffic.waits:,}"]
    times = map(number, [seconds, traffic.busy_ns / 1e9, usage.processor_seconds])
    return [task.name, f"{data.name}, {task.stage}, {number(size / MIB)} MiB", build.title, *counts, *times]


def background(images: Images, arguments: argparse.Namespace) -> None:
    print("Each task begins with no file in the page cache, and counts until the node is idle.\n")
    tasks = [task for task in TASKS if task.name in arguments.tasks]
    rows = (measure(images, build, task) for task, build in itertools.product(tasks, images.builds))
    print_table(["task", "shard", "server", "requests", "MiB read", "waits", "time, s", "disk busy, s", "CPU, s"], rows)


def dashboard_rows(images: Images, build: Contender) -> Iterator[list[str]]:
    data = images.sized(FLEET)
    with images.running(build, data, limit_bytes=DASHBOARD_LIMIT_BYTES) as server:
        cluster, disk = server.cluster, server.disk
        panels = Dashboard(cluster, data, images.setup.pick(3, 0.1))
        works: dict[str, Callable[[], None]] = {
            "nothing": partial(time.sleep, 5 * panels.pause),
            "a backup": partial(back_up, cluster, data),
            "`shard verify`": partial(verify, cluster, data),
            "`shard digest`": partial(digest, cluster, data),
        }

        for name, work in works.items():
            # The page cache must be charged to the node's cgroup, and hold nothing that the last work has left.
            evict(cluster.nodes[0], disk)
            panels.prepare()
            with disk.at(CLOUD_VOLUME):
                before = disk.traffic()
                seconds = panels.beside(work)
                traffic = disk.traffic() - before

            check(not any(sample.error for sample in panels.refreshes), f"a refresh has failed beside {name}")
            refresh_ms = [1e3 * sample.seconds for sample in panels.refreshes]
            figures = [seconds, traffic.read_bytes / MIB, traffic.read_bytes / cluster.size(), median(refresh_ms), max(refresh_ms)]
            yield [build.title, name, *map(number, figures), longest(panels.writes)]


def dashboard(images: Images, _arguments: argparse.Namespace) -> None:
    print(f"The node has {DASHBOARD_LIMIT_BYTES // MIB} MiB, including its page cache. Twelve panels refresh every three seconds.\n")
    head = ["server", "beside", "time, s", "MiB read", "read for a byte stored", "median refresh, ms", "slowest refresh, ms"]
    print_table([*head, "slowest small write, s"], (row for build in images.builds for row in dashboard_rows(images, build)))
