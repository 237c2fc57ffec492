"""File systems on loop devices of their own, whose counters see no other program, and the model disk.

Invariant: a loop device uses direct I/O, so only the page cache of its own file system holds its data. A model disk never changes its
image. The end of a `with` block removes the mounts and the device.
"""

import mmap
import os
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Self

from .process import Process, execute, retry, wait_until

SECTOR_BYTES = 512
USUAL_READ_AHEAD_KIB = 128


@dataclass(frozen=True)
class Speed:
    """A limit of 0 is none."""

    latency_ns: int = 0
    requests_per_s: int = 0
    bytes_per_s: int = 0


UNLIMITED = Speed()
CLOUD_VOLUME = Speed(1_000_000, 3_000, 125_000_000)
# With this latency and no limits, the reads that a server can overlap do overlap, on a slow machine too.
COUNTING_WAITS = Speed(5_000_000)
# The two halves of `struct control` in `model_disk.c`.
SPEED_FIELDS, COUNTER_FIELDS = struct.Struct("3q"), struct.Struct("2q")


@dataclass(frozen=True)
class Traffic:
    """What a device has served. Only a model disk counts the last two."""

    reads: int
    read_bytes: int
    written_bytes: int
    waits: int = 0
    busy_ns: int = 0

    def __sub__(self, earlier: Self) -> "Traffic":
        return Traffic(*(now - before for now, before in zip(astuple(self), astuple(earlier), strict=True)))


class Disk:
    def __init__(self, device: Path, point: Path) -> None:
        self.point, self.attributes = point, Path("/sys/block", device.name)

    def traffic(self) -> Traffic:
        """The counters include earlier users of the device."""
        reads, _, read_sectors, _, _, _, written_sectors, *_ = map(int, (self.attributes / "stat").read_text().split())
        return Traffic(reads, read_sectors * SECTOR_BYTES, written_sectors * SECTOR_BYTES)

    def drain(self) -> None:
        """Waits for the reads that nobody waits for, such as those of a read-ahead."""
        wait_until("the disk's reads", lambda: (self.attributes / "inflight").read_text().split()[0] == "0", pause=0.002)

    def evict(self) -> None:
        """Takes all pages that no process has mapped out of the page cache."""
        execute("sync", "--file-system", self.point, seconds=900)
        for parent, _, names in os.walk(self.point):
            for name in names:
                # A file may vanish meanwhile, or be a socket.
                with suppress(OSError), Path(parent, name).open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class ModelDisk(Disk):
    """It has no latency and no limits, except within `at`."""

    def __init__(self, disk: Disk, control: mmap.mmap) -> None:
        super().__init__(disk.attributes, disk.point)
        self.control = control

    def traffic(self) -> Traffic:
        counted = super().traffic()
        waits, busy_ns = COUNTER_FIELDS.unpack_from(self.control, SPEED_FIELDS.size)
        return Traffic(counted.reads, counted.read_bytes, counted.written_bytes, waits, busy_ns)

    @contextmanager
    def at(self, speed: Speed) -> Iterator[None]:
        SPEED_FIELDS.pack_into(self.control, 0, *astuple(speed))
        try:
            yield
        finally:
            SPEED_FIELDS.pack_into(self.control, 0, *astuple(UNLIMITED))


def format_image(image: Path, size: int) -> None:
    """Makes a sparse file with an empty ext4, which leaves no initialisation to the background."""
    with image.open("wb") as file:
        file.truncate(size - size % mmap.PAGESIZE)
    execute("mkfs.ext4", "-q", "-b", 4096, "-m", 0, "-i", 2**18, "-E", "lazy_itable_init=0,lazy_journal_init=0", image)


@contextmanager
def mounted(image: Path, point: Path, read_ahead_kib: int = USUAL_READ_AHEAD_KIB) -> Iterator[Disk]:
    with ExitStack() as undo:
        device = Path(execute("losetup", "--find", "--show", "--direct-io=on", image).strip())
        undo.callback(execute, "losetup", "--detach", device)

        # The setting outlasts this use of the device.
        disk = Disk(device, point)
        read_ahead = disk.attributes / "queue/read_ahead_kb"
        undo.callback(read_ahead.write_text, read_ahead.read_text())
        read_ahead.write_text(str(read_ahead_kib))

        point.mkdir()
        execute("mount", "-o", "noatime", device, point)
        undo.callback(retry, lambda: execute("umount", point), 30)
        yield disk


def build_model(directory: Path) -> Path:
    """Compiles the server of model disks."""
    program = directory / "model_disk"
    execute("cc", "-O2", "-o", program, Path(__file__).with_name("model_disk.c"))
    return program


@contextmanager
def modelled(program: Path, image: Path, home: Path, read_ahead_kib: int = USUAL_READ_AHEAD_KIB) -> Iterator[ModelDisk]:
    """Mounts a private copy of the image, on a model disk, at `disk` in the home."""
    served, control_path = home / "served", home / "control"
    served.touch()
    control_path.write_bytes(bytes(SPEED_FIELDS.size + COUNTER_FIELDS.size))

    with ExitStack() as undo:
        server = undo.enter_context(Process([program, image, served, control_path], home, home / "logs/model-disk.log"))
        wait_until("the model disk", lambda: server.output.stat().st_size or not server.is_running(), pause=0.02)
        server.check(server.is_running(), "did not start")
        undo.callback(execute, "umount", "--lazy", served)

        with control_path.open("r+b") as file:
            control = undo.enter_context(mmap.mmap(file.fileno(), 0))
        yield ModelDisk(undo.enter_context(mounted(served, home / "disk", read_ahead_kib)), control)
