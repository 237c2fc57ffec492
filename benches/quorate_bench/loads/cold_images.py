"""Keeps a disk image for each data set, kind of server and stage, and runs servers on private copies of them.

Invariant: an image gets its name only when it is complete, and never changes afterwards. All builds of Quorate share the images of
the first one, so they read the same bytes at the same places.
"""

import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ..harness.block_device import USUAL_READ_AHEAD_KIB, ModelDisk, format_image, modelled, mounted
from ..harness.cold_server import Contender, serving, wait_quiet
from ..harness.gateway import Connection
from ..harness.launcher import Cluster, Settings, System
from ..harness.peers import InfluxDb
from ..harness.process import execute, wait_until
from ..harness.setup import NEVER_MS, Setup
from .cold_data import WRITE, DataSet
from .stages import PRIORITIES

IMAGE_BYTES = 8 * 2**30
# A node with these settings begins no work by itself that would read the disk.
AT_REST: Settings = {"shard.dense_idle_ms": NEVER_MS, "shard.verify_interval_s": 0}
FINISHING: Settings = {**AT_REST, "shard.dense_idle_ms": 500, "shard.fold_age_ms": 500}
WITHOUT_MERGES: Settings = {"shard.merge_runs": 1_000, "shard.max_runs": 1_000}


class Stage(StrEnum):
    """Peers are measured only when they are finished."""

    UNMERGED = "unmerged"
    OPEN = "open"
    FINISHED = "finished"


@dataclass(frozen=True)
class Running:
    system: System
    disk: ModelDisk

    @property
    def cluster(self) -> Cluster:
        assert isinstance(self.system, Cluster)
        return self.system


@dataclass(frozen=True)
class Images:
    setup: Setup
    directory: Path
    # The server of model disks.
    model: Path
    contenders: list[Contender]

    @property
    def builds(self) -> list[Contender]:
        return [contender for contender in self.contenders if contender.is_quorate]

    def sized(self, data: DataSet) -> DataSet:
        return self.setup.pick(data, data.tiny())

    def image(self, contender: Contender, data: DataSet, stage: Stage) -> Path:
        """Loads the image, unless the directory has it. Its name changes with the shape of the data."""
        image = self.directory / f"{data.name}-{zlib.crc32(repr(data).encode()):08x}-{contender.kind}-{stage}.ext4"
        if image.exists():
            return image

        loader = self.builds[0] if contender.is_quorate else contender
        draft = image.with_suffix(".draft")
        is_continued = contender.is_quorate and stage == Stage.FINISHED
        if is_continued:
            execute("cp", "--sparse=always", self.image(loader, data, Stage.OPEN), draft, seconds=900)
        else:
            format_image(draft, IMAGE_BYTES)

        print(f"  making {image.name}", file=sys.stderr)
        with self.setup.home() as home, mounted(draft, home / "disk") as disk:
            with serving(loader, home, disk, loading_settings(self.setup, loader, stage)) as system:
                if not is_continued:
                    load(system, data, self.setup.pick(5_000, 100))
                compact(system, stage)
                wait_quiet(system, disk, self.setup.pick(3, 0.5) if loader.is_quorate else 12)
                system.servers[0].stop()
            # This frees the blocks of deleted files in the image too.
            execute("sync", "--file-system", disk.point, seconds=900)
            execute("fstrim", disk.point, seconds=900)
        return draft.rename(image)

    @contextmanager
    def running(
        self,
        contender: Contender,
        data: DataSet,
        stage: Stage = Stage.FINISHED,
        settings: Settings | None = None,
        read_ahead_kib: int = USUAL_READ_AHEAD_KIB,
        limit_bytes: int | None = None,
    ) -> Iterator[Running]:
        """A server that has started on a model disk, and has become idle. The settings are for Quorate."""
        image = self.image(contender, data, stage)
        own_settings = {**AT_REST, **(settings or {})} if contender.is_quorate else {}
        with (
            self.setup.home() as home,
            modelled(self.model, image, home, read_ahead_kib) as disk,
            serving(contender, home, disk, own_settings, limit_bytes) as system,
        ):
            wait_quiet(system, disk)
            yield Running(system, disk)


def loading_settings(setup: Setup, loader: Contender, stage: Stage) -> Settings:
    if not loader.is_quorate:
        return {InfluxDb.SNAPSHOT: "5s", InfluxDb.COMPACTION: "10s"}
    by_stage = {Stage.UNMERGED: {**AT_REST, **WITHOUT_MERGES}, Stage.OPEN: AT_REST, Stage.FINISHED: FINISHING}
    # Tiny data would otherwise be a single run, with nothing to merge.
    folds: Settings = setup.pick({}, {"shard.fold_bytes": 1})
    return {**by_stage[stage], **folds, **PRIORITIES}


def load(system: System, data: DataSet, rows_per_request: int) -> None:
    system.create_database("bench", data.clause)
    connection = Connection(system.gateway)
    for body in data.bodies(rows_per_request):
        connection.deliver(body, WRITE + "bench")


def compact(system: System, stage: Stage) -> None:
    if not isinstance(system, Cluster):
        system.flush()
        system.compact()
    elif stage == Stage.FINISHED:
        system.wait_finished()
    else:
        wait_until("the folds", system.is_folded, pause=1)
