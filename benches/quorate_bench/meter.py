"""Measures how long calls take, and how busy the machine is meanwhile.

Invariant: calls begin on a schedule, whether or not earlier ones have ended. A call that hangs therefore hides no later one.
"""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from .sandbox import FailedError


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


def processor_seconds(pid: int) -> float:
    """The processor time of all threads of a process so far."""
    # Linux derives the id of that clock from the process's.
    return time.clock_gettime(~pid << 3 | 2)


class Machine:
    """The use of all processors since this object was made."""

    def __init__(self) -> None:
        self.begun, self.before = time.monotonic(), self.ticks()

    @staticmethod
    def ticks() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]

    def describe(self) -> str:
        spent = [now - before for now, before in zip(self.ticks(), self.before, strict=True)]
        idle = (spent[3] + spent[4]) / max(1, sum(spent))
        return f"The run took {time.monotonic() - self.begun:.0f} s, and the processors were {100 * (1 - idle):.0f} % busy."
