"""Runs one server on a disk of its own, and takes its files out of the page cache.

Invariant: only the server's data is on that disk. Its logs, its settings and its certificates are not.
"""

import ctypes
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .block_device import Disk
from .cgroup import memory_limit
from .launcher import Cluster, Settings, System
from .meter import Call, mapped_ranges, timed, working_threads
from .peers import Peer
from .process import Process, check, wait_until
from .setup import PEERS

SYS_PROCESS_MADVISE, MADV_PAGEOUT = 440, 21
# One call of process_madvise covers less than 2 GiB.
ADVICE_BYTES = 2**30
POLL_SECONDS = 0.05


@dataclass(frozen=True)
class Contender:
    """A build of Quorate, or a peer."""

    title: str
    program: Path
    # A key of `PEERS`, or "quorate".
    kind: str = "quorate"

    @property
    def is_quorate(self) -> bool:
        return self.kind not in PEERS


@contextmanager
def serving(contender: Contender, home: Path, disk: Disk, settings: Settings, limit_bytes: int | None = None) -> Iterator[System]:
    """Starts a server with the data that the disk has."""
    data = disk.point / "data"
    data.mkdir(exist_ok=True)

    with memory_limit(limit_bytes) as wrapper:
        if contender.is_quorate:
            with Cluster(contender.program, home, settings, wrapper) as cluster:
                cluster.add(has_gateway=True, data=data)
                wait_answering(cluster)
                yield cluster
        else:
            (home / "data").symlink_to(data)
            with PEERS[contender.kind](contender.program, home) as peer:
                peer.wrapper = wrapper
                peer.restart(settings)
                yield peer


def wait_answering(system: System) -> None:
    if isinstance(system, Peer):
        ask = partial(system.gateway.request, "GET", "/ping")
    else:
        ask = partial(system.gateway.request, "GET", "/query?q=SHOW+DATABASES")

    def is_answering() -> bool:
        server = system.servers[0]
        server.check(server.is_running(), "did not start")
        return not timed(Call("the first request", ask)).error

    wait_until("the server to answer", is_answering, pause=POLL_SECONDS)


def start_again(system: System) -> None:
    """Starts the first server, which has ended, with the same settings."""
    system.servers[0].start()
    wait_answering(system)


def evict(server: Process, disk: Disk) -> None:
    """Leaves the running server as a machine with far more data than memory would: with none of its files in the page cache."""
    libc = ctypes.CDLL(None, use_errno=True)
    pid = server.pid
    process = os.pidfd_open(pid)
    try:
        for mapped in mapped_ranges(pid, disk.point):
            for start in mapped[::ADVICE_BYTES]:
                vector = (ctypes.c_size_t * 2)(start, min(ADVICE_BYTES, mapped.stop - start))
                # This fails for a file that the server has unmapped meanwhile, which is then evicted with the others.
                libc.syscall(SYS_PROCESS_MADVISE, process, vector, ctypes.c_size_t(1), MADV_PAGEOUT, 0)
    finally:
        os.close(process)
    disk.evict()

    check(not any(mapped_ranges(pid, disk.point, min_resident_bytes=2**20)), "the kernel has not evicted the server's mapped files")


def wait_quiet(system: System, disk: Disk, seconds: float = 0.5, patience: float = 3_600) -> float:
    """Waits until the first server has neither read nor worked for so long, and returns the monotonic time at which that began.

    CPU time would not show a thread of low priority that waits for a core, so this looks at the states of the threads.
    """
    begun = quiet_since = time.monotonic()
    reads, working = disk.traffic().reads, set[int]()
    while time.monotonic() < quiet_since + seconds:
        check(time.monotonic() < begun + patience, f"waited {patience} s for the server to become idle")
        time.sleep(POLL_SECONDS)

        earlier_reads, earlier_working = reads, working
        reads, working = disk.traffic().reads, working_threads(system.pids[0])
        if reads != earlier_reads or working & earlier_working:
            quiet_since = time.monotonic()
    return quiet_since
