"""The part `large` of the benchmark `cold`: the life of a node with 15 GB in 1 GiB of memory, and then the rebuild of a lost disk.

Invariant: the nodes have their default settings, but for the wait before a dense pass, and their disks have the speed of the
machine's own. The run fails unless the count and the sum of every field on every day are right.
"""

import argparse
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median

from ..harness.block_device import Disk, format_image, mounted
from ..harness.cgroup import memory_limit
from ..harness.cold_server import evict, wait_answering
from ..harness.launcher import Cluster, Node
from ..harness.meter import MIB, Usage, disk_bytes, longest
from ..harness.process import check, wait_until
from ..harness.setup import Setup
from ..loads.cold_data import FLEET, DataSet
from ..loads.cold_images import Images
from ..loads.cold_questions import one_host
from ..loads.cold_traffic import Dashboard, Writes, check_sums, send
from ..loads.questions import DAY, Reader
from ..tables import number, print_table

# At full scale, a day takes about 1 GB.
HOSTS, DAY_BYTES = 1_600, 10**9
DAYS = {"archive": 5, "bench": 10}
LIMIT_BYTES, SMALLEST_LIMIT_BYTES = 2**30, 256 * MIB
# Three disks that are full of open shards.
PEAK_DISK_BYTES = 42 * 10**9
PATIENCE_SECONDS = 4 * 3_600
HEAD = ["phase", "time, s", "CPU, s", "MiB read", "MiB written", "MiB of shards", "highest anonymous memory, MiB", "remarks"]


@dataclass
class Phase:
    name: str
    remarks: str = ""
    cells: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Subject:
    """The node that is measured."""

    node: Node
    disk: Disk

    @contextmanager
    def phase(self, name: str) -> Iterator[Phase]:
        """The phase has its cells when the `with` block has ended."""
        phase, before = Phase(name), self.disk.traffic()
        with Usage(self.node) as usage:
            yield phase
        traffic, stored = self.disk.traffic() - before, disk_bytes([self.disk.point / "data/shards"])

        sizes = [traffic.read_bytes, traffic.written_bytes, stored, max(usage.peaks.values())]
        times = [usage.seconds, usage.processor_seconds]
        phase.cells = [name, *map(number, times), *(number(size / MIB) for size in sizes), phase.remarks]


def data_set(scale: float, database: str) -> DataSet:
    return replace(FLEET, name=database, hosts=max(2, round(HOSTS * scale)), step=10, span=DAYS[database] * DAY)


def add_node(cluster: Cluster, resources: ExitStack, scale: float, days: int) -> Subject:
    """The node gets a disk and a cgroup of its own. An open shard takes twice as much as a finished one."""
    name = f"disk-{len(cluster.nodes) + 1}"
    format_image(cluster.home / f"{name}.ext4", int(scale * DAY_BYTES * (2 * days + 2)) + 2 * 2**30)
    disk = resources.enter_context(mounted(cluster.home / f"{name}.ext4", cluster.home / name))
    cluster.wrapper = resources.enter_context(memory_limit(max(SMALLEST_LIMIT_BYTES, int(scale * LIMIT_BYTES))))

    (disk.point / "data").mkdir()
    node = resources.enter_context(cluster.add(has_gateway=not cluster.nodes, data=disk.point / "data"))
    return Subject(node, disk)


def load(cluster: Cluster, subject: Subject, data: DataSet, late_rows: dict[str, int]) -> list[str]:
    writes = Writes()
    cluster.create_database(data.name, data.clause)
    with subject.phase(f"loading {data.rows * data.fields:,} values into {data.name}") as phase:
        send(cluster.gateway, data.name, data, writes)
        phase.remarks = f"slowest write {number(writes.slowest)} s; {writes.refused} refusals for {writes.count:,} writes"
    late_rows[data.name] = writes.count
    return phase.cells


def describe(panels: Dashboard) -> str:
    refresh_ms = number(1e3 * median(sample.seconds for sample in panels.refreshes))
    errors = sorted({sample.error for sample in [*panels.refreshes, *panels.writes] if sample.error})
    remarks = [f"median refresh {refresh_ms} ms", f"slowest {longest(panels.refreshes)} s", f"slowest write {longest(panels.writes)} s"]
    return "; ".join([*remarks, f"{sum(bool(sample.error) for sample in panels.writes)} failed writes", *errors[:3]])


def finish(cluster: Cluster, subject: Subject) -> None:
    """Waits for the dense pass of the latest shard of the load, which comes after those of the others and leaves one run."""

    def is_one_run() -> bool:
        latest = max((shard for shard in cluster.shards() if shard["database"] == "bench"), key=lambda shard: shard["id"])
        return all(replica["runs"] == 1 and replica["fresh_bytes"] == 0 for replica in latest["replicas"])

    wait_until("a dense pass", partial(subject.node.metric, "shard_dense_passes_total"), PATIENCE_SECONDS, pause=1)
    wait_until("the last dense pass", is_one_run, PATIENCE_SECONDS, pause=2)


def delete_last_host(cluster: Cluster, subject: Subject, data: DataSet) -> None:
    """Each shard of the database has that host, and so needs a purge."""
    cluster.command("delete", data.name, "--tag", f"host=h{data.hosts - 1}", "--yes")
    wait_until("the purges", lambda: subject.node.metric("shard_purges_total") >= DAYS[data.name], PATIENCE_SECONDS, pause=1)


def back_up(cluster: Cluster, backup: Path) -> None:
    cluster.command("backup", backup, "--database", "archive", seconds=PATIENCE_SECONDS)
    shutil.rmtree(backup)


def one_node(setup: Setup, program: Path, scale: float) -> Iterator[list[str]]:
    archive, bench = data_set(scale, "archive"), data_set(scale, "bench")
    late_rows: dict[str, int] = {}

    with setup.home() as home, ExitStack() as resources:
        cluster = Cluster(program, home, {})
        subject = add_node(cluster, resources, scale, sum(DAYS.values()))
        for data in (archive, bench):
            yield load(cluster, subject, data, late_rows)

        subject.node.kill()
        subject.disk.evict()
        # With the usual minute, the dashboard would mostly run beside nothing.
        subject.node.configure({"shard.dense_idle_ms": 10_000})
        begun = time.monotonic()
        subject.node.start()
        with subject.phase("a cold start after a kill, until the first panel") as phase:
            wait_answering(cluster)
            phase.remarks = f"ready after {number(time.monotonic() - begun)} s"
            Reader(cluster).values(one_host(bench, 0))
        yield phase.cells

        # The panels leave out the host that is deleted.
        panels = Dashboard(cluster, replace(bench, hosts=bench.hosts - 1), pause=3)
        panels.prepare()
        works = {
            "the last dense passes": partial(finish, cluster, subject),
            "a deletion and its purges": partial(delete_last_host, cluster, subject, bench),
            "the backup of archive": partial(back_up, cluster, home / "backup"),
            "nothing": partial(time.sleep, 15),
        }
        for name, work in works.items():
            with subject.phase(f"a dashboard beside {name}") as phase:
                panels.beside(work)
                phase.remarks = describe(panels)
            yield phase.cells

        with subject.phase("checking all counts and sums") as phase:
            check_sums(cluster.gateway, "archive", archive, late_rows["archive"])
            check_sums(cluster.gateway, "bench", bench, late_rows["bench"], range(bench.hosts - 1))
        yield phase.cells


def rebuild(cluster: Cluster, sources: list[Subject], lost: Subject) -> list[list[str]]:
    """Gives a node an empty directory, and waits until it has its copies back from cold sources."""
    lost.node.kill()
    shutil.rmtree(lost.disk.point / "data")
    (lost.disk.point / "data").mkdir()
    for source in sources:
        evict(source.node, source.disk)

    lost.node.start()
    with ExitStack() as measuring:
        phases = [measuring.enter_context(one.phase(f"the rebuild of {lost.node.name}, on {one.node.name}")) for one in [lost, *sources]]
        lost.node.wait_ready()
        cluster.command("status", "--wait", "healthy", "--timeout", f"{PATIENCE_SECONDS}s", seconds=PATIENCE_SECONDS)
    return [phase.cells for phase in phases]


def lost_disk(setup: Setup, program: Path, scale: float) -> Iterator[list[str]]:
    data = data_set(scale, "archive")
    late_rows: dict[str, int] = {}

    with setup.home() as home, ExitStack() as resources:
        cluster = Cluster(program, home, {})
        first, second, lost = (add_node(cluster, resources, scale, DAYS[data.name]) for _ in range(3))
        cluster.wait_healthy()
        yield load(cluster, first, data, late_rows)

        with first.phase("the dense passes of three nodes") as phase:
            wait_until("the folds", cluster.is_folded, PATIENCE_SECONDS, pause=2)
            wait_until("the dense passes", lambda: all(node.is_finished() for node in cluster.nodes), PATIENCE_SECONDS, pause=2)
            cluster.wait_healthy(timeout="10m")
        yield phase.cells

        yield from rebuild(cluster, [first, second], lost)

        # A query merges the copies, so only the digests show that the rebuilt one is complete.
        with first.phase("comparing the three copies, and checking all counts and sums") as phase:
            cluster.command("shard", "digest", data.name, seconds=PATIENCE_SECONDS)
            check_sums(cluster.gateway, data.name, data, late_rows[data.name])
        yield phase.cells


def large(images: Images, arguments: argparse.Namespace) -> None:
    scale = images.setup.pick(arguments.scale, 0.001)
    wanted, free = scale * PEAK_DISK_BYTES, shutil.disk_usage(images.setup.directory).free
    check(free > wanted, f"this part may take {wanted / 1e9:.0f} GB, and {free / 1e9:.0f} GB are free; use --dir or --scale")

    for build in images.builds:
        print(f"{build.title}, at {scale:g} of the full size:\n")
        print_table(HEAD, (row for half in (one_node, lost_disk) for row in half(images.setup, build.program, scale)))
