"""Measures how long calls take, and what processes cost in CPU time, memory and disk.

Invariant: memory is anonymous memory, which leaves out the page cache. The calls of `play` begin on a schedule, whether or not
earlier ones have ended, so a call that hangs hides no later one.
"""

import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from .process import FailedError, Process

MIB = 2**20


@dataclass(frozen=True)
class Call:
    name: str
    action: Callable[[], object]
    # Seconds after the beginning of the schedule.
    at: float = 0


@dataclass(frozen=True)
class Sample:
    name: str
    at: float
    seconds: float
    error: str | None


def timed(call: Call) -> Sample:
    begun, error = time.monotonic(), None
    try:
        call.action()
    except FailedError as failure:
        error = str(failure)
    return Sample(call.name, call.at, time.monotonic() - begun, error)


def every(period: float, begin: float, end: float) -> list[float]:
    """The times of a schedule, including both ends."""
    return [begin + step * period for step in range(int((end - begin) // period) + 1)]


def play(calls: list[Call]) -> list[Sample]:
    """Makes each call at its time, and waits for all of them."""
    begun, running = time.monotonic(), []
    with ThreadPoolExecutor(len(calls)) as threads:
        for call in sorted(calls, key=lambda call: call.at):
            time.sleep(max(0, begun + call.at - time.monotonic()))
            running.append(threads.submit(timed, call))
    return [future.result() for future in running]


def longest(samples: Iterable[Sample]) -> str:
    """The longest time in seconds, with the number of failures if there are any."""
    taken = list(samples)
    if not taken:
        return "-"
    failed = sum(sample.error is not None for sample in taken)
    return f"{max(sample.seconds for sample in taken):.1f}" + (f" ({failed} of {len(taken)})" if failed else "")


def seconds_of(action: Callable[[], object]) -> float:
    begun = time.perf_counter()
    action()
    return time.perf_counter() - begun


def processor_seconds(pids: Iterable[int]) -> float:
    """The CPU time of all threads of these processes so far."""
    # Linux derives the id of that clock from the process's. It is finer than the ticks in /proc.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def child_processes(parents: list[int]) -> list[int]:
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(stat.read_text().rpartition(") ")[2].split()[1])
            if parent in parents:
                children.append(int(stat.parent.name))
    return children


def rest(pids: list[int], seconds: int, share: float = 0.05, patience: int = 3_600, tell: Callable[[int], None] | None = None) -> float:
    """Waits until the processes have used less than a share of a core in each of so many seconds, or until the patience ends.

    Returns their CPU time before those seconds. After each second, `tell` learns how many have been quiet.
    """
    readings = [processor_seconds(pids)]
    for _ in range(patience):
        if len(readings) > seconds:
            break
        time.sleep(1)
        now = processor_seconds(pids)
        readings = [*readings, now] if now - readings[-1] < share else [now]
        if tell:
            tell(len(readings) - 1)
    return readings[0]


def memory_bytes(pid: int) -> int:
    """The memory of a process, which is 0 once it has ended."""
    with suppress(OSError):
        if found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return 1024 * int(found[1])
    return 0


def mapped_ranges(pid: int, directory: Path, min_resident_bytes: int = 0) -> list[range]:
    """The addresses at which a process has mapped files below a directory."""
    pattern = rf"^(\w+)-(\w+) .* {re.escape(str(directory))}/.*\n(?:.*\n)*?Rss: +(\d+)"
    maps = re.findall(pattern, Path(f"/proc/{pid}/smaps").read_text(), re.MULTILINE)
    return [range(int(start, 16), int(end, 16)) for start, end, kib in maps if 1024 * int(kib) >= min_resident_bytes]


def working_threads(pid: int) -> set[int]:
    """The threads of a process that run, wait for a core, or wait for a disk."""
    working = set()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            if (thread / "stat").read_text().rpartition(") ")[2].startswith(("R", "D")):
                working.add(int(thread.name))
    return working


class Usage:
    """The time of a `with` block, and the CPU time and the most memory of a program in it.

    If the program is restarted, both are those of its last process.
    """

    def __init__(self, process: Process, period: float = 0.1) -> None:
        self.process, self.period, self.bytes = process, period, 0
        self.peaks: dict[int, int] = {}
        self.seconds = self.processor_seconds = 0.0
        self.over, self.thread = threading.Event(), threading.Thread(target=self.watch)

    def __enter__(self) -> Self:
        self.begun, self.before = time.monotonic(), {self.process.pid: processor_seconds([self.process.pid])}
        self.sample()
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.over.set()
        self.thread.join()
        self.sample()
        self.seconds = time.monotonic() - self.begun
        if self.process.is_running():
            self.processor_seconds = processor_seconds([self.process.pid]) - self.before.get(self.process.pid, 0)

    def sample(self) -> None:
        pid = self.process.pid
        self.bytes = self.peaks[pid] = max(self.peaks.get(pid, 0), memory_bytes(pid))

    def watch(self) -> None:
        while not self.over.wait(self.period):
            self.sample()


def disk_bytes(directories: Iterable[Path]) -> int:
    """The allocated bytes, as `du` counts them. Files may vanish meanwhile."""
    blocks: dict[int, int] = {}
    for directory in directories:
        for parent, _, names in os.walk(directory):
            for name in [".", *names]:
                with suppress(FileNotFoundError):
                    found = Path(parent, name).lstat()
                    blocks[found.st_ino] = found.st_blocks
    return 512 * sum(blocks.values())


def hardware() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    gib = round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30)
    return f"{os.cpu_count()} cores of an {model[1] if model else 'unknown processor'} with {gib} GiB"


class Machine:
    """The use of all cores since this object was made."""

    def __init__(self) -> None:
        self.begun, self.before = time.monotonic(), self.ticks()

    @staticmethod
    def ticks() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]

    def describe(self) -> str:
        spent = [now - before for now, before in zip(self.ticks(), self.before, strict=True)]
        idle = (spent[3] + spent[4]) / max(1, sum(spent))
        return f"The run took {time.monotonic() - self.begun:.0f} s, and the cores were {100 * (1 - idle):.0f} % busy."
