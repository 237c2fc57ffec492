"""Sends the data sets of the benchmark `cold`, checks what was stored, and refreshes a dashboard beside other work.

Invariant: a refused write is repeated, as senders do, and its time includes the repetitions.
"""

import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial

from ..harness.gateway import Connection, Gateway
from ..harness.launcher import System
from ..harness.meter import Call, Sample, seconds_of, timed
from ..harness.process import check
from .cold_data import WRITE, DataSet
from .cold_questions import one_host
from .questions import DAY, Reader, between

PANELS = 12
SMALL_WRITE_SECONDS = 0.1


@dataclass
class Writes:
    count: int = 0
    slowest: float = 0
    refused: int = 0


def send(gateway: Gateway, database: str, data: DataSet, writes: Writes, rate: float = math.inf, has_late_sender: bool = True) -> None:
    """Sends one request at a time, with at most `rate` rows a second. It does not catch up after a stall, which would be a higher rate."""
    with closing(Connection(gateway)) as connection:
        due = time.monotonic()
        for body in data.bodies(has_late_sender=has_late_sender):
            time.sleep(max(0, due - time.monotonic()))
            if rate < math.inf:
                due = time.monotonic() + body.count(b"\n") / rate

            seconds = seconds_of(partial(connection.deliver, body, WRITE + database))
            writes.count += 1
            writes.slowest = max(writes.slowest, seconds)
        writes.refused += connection.repetitions


def check_sums(gateway: Gateway, database: str, data: DataSet, late_rows: int, hosts: range | None = None) -> None:
    """Compares the count and the sum of each field on each day with those of the data set, or of some of its hosts."""
    hosts = hosts or range(data.hosts)
    columns = ", ".join(f"count(f{number}), sum(f{number})" for number in range(data.fields))

    for start in range(data.start, data.end, DAY):
        end = min(start + DAY, data.end)
        day = replace(data, span=end - start, end=end)
        # All rows meet the condition. Without it, the node would answer from the statistics of its blocks, and decode no value.
        rows = gateway.query(database, f"SELECT {columns} FROM m WHERE f0 + f1 >= 0 AND {between(start, end)}")
        check(rows, f"{database} has no rows from {start}s on")

        wanted_count = len(hosts) * (day.span // day.step)
        for number in range(data.fields):
            count, total = rows[0][1 + 2 * number : 3 + 2 * number]
            wanted_total = day.total(number, hosts)
            found = f"f{number} of {database} from {start}s on has {count} values with the sum {total}"
            is_right = count == wanted_count and math.isclose(total, wanted_total, rel_tol=1e-11)
            check(is_right, f"{found}, and not {wanted_count} with {wanted_total}")

    counts = [count for _, count in gateway.query(database, "SELECT count(v) FROM late")]
    check(sum(counts) == late_rows, f"{database} has {sum(counts)} rows of the late sender, and not {late_rows}")


@dataclass
class Dashboard:
    """Twelve panels of one host each over all days, and a sender of single rows into the database `live`."""

    system: System
    data: DataSet
    # The seconds between refreshes.
    pause: float
    refreshes: list[Sample] = field(default_factory=list)
    writes: list[Sample] = field(default_factory=list)

    def refresh(self) -> None:
        reader = Reader(self.system)
        with closing(reader.connection):
            for panel in range(PANELS):
                check(b'"values"' in reader.ask(one_host(self.data, panel)), f"panel {panel} has no values")

    def prepare(self) -> None:
        """Brings the panels' pages into the cache. The kernel protects a page only from its second use on."""
        self.system.create_database("live")
        self.write()
        for _ in range(3):
            self.refresh()

    def write(self) -> None:
        self.system.gateway.write("live", "door open=1")

    def beside(self, work: Callable[[], object]) -> float:
        """Replaces the samples by those taken during the work, and returns the work's seconds."""
        with ThreadPoolExecutor(3) as threads:
            working = threads.submit(seconds_of, work)

            def repeat(action: Callable[[], None], pause: float) -> list[Sample]:
                samples: list[Sample] = []
                while not (samples and working.done()):
                    time.sleep(pause)
                    samples.append(timed(Call(action.__name__, action)))
                return samples

            writing = threads.submit(repeat, self.write, SMALL_WRITE_SECONDS)
            self.refreshes = repeat(self.refresh, self.pause)
            self.writes = writing.result()
        return working.result()
