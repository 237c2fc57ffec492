"""The data sets of the benchmark `cold`, as line protocol, and the sums of their values.

Invariant: all hosts go through the same cycle of prepared rows, each from another place. A row therefore costs the sender one
concatenation, and the sums follow from the cycle alone.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import accumulate
from operator import add

from .questions import DAY, HOUR

WEEK = 7 * DAY
# The first of January 2024 is a Monday, on which weekly shards begin.
END = 1_704_067_200
# Both are prime. The cycle is longer than a block, so no encoding profits from the repetition.
CYCLE_ROWS, HOST_STRIDE = 30_011, 7_919
FULL_PRECISION = 15
LATE_SECONDS = 6 * HOUR
WRITE = "/write?precision=s&db="


@dataclass(frozen=True)
class Cycle:
    # The fields of each row.
    texts: list[bytes]
    # For each field, the sum of its values before each row, and then the sum of all.
    running_sums: list[list[float]]


@cache
def cycle(fields: int, decimals: int) -> Cycle:
    """A random walk between 0 and 100 for each field."""
    chance = random.Random(1)
    walks = []
    for _ in range(fields):
        steps = (chance.uniform(-2, 2) for _ in range(CYCLE_ROWS - 1))
        walk = accumulate(steps, lambda value, step: abs(value + step) % 100, initial=50.0)
        walks.append([round(value, decimals) for value in walk])

    pattern = ",".join(f"f{field}=%.{decimals}f" for field in range(fields)).encode()
    return Cycle([pattern % row for row in zip(*walks, strict=True)], [list(accumulate(walk, initial=0.0)) for walk in walks])


@dataclass(frozen=True)
class DataSet:
    """Each host is a series of the measurement `m`, with the tags `host` and `rack` and the fields `f0`, `f1` and so on."""

    name: str
    hosts: int
    fields: int
    decimals: int
    # The seconds between the rows of a host, those of all rows, and those of a shard.
    step: int
    span: int
    shard_span: int = DAY
    end: int = END

    @property
    def start(self) -> int:
        return self.end - self.span

    @property
    def rows(self) -> int:
        return self.hosts * (self.span // self.step)

    @property
    def clause(self) -> str:
        """The end of the statement that creates its database."""
        return f"SHARD DURATION {self.shard_span}s"

    def tiny(self) -> "DataSet":
        return replace(self, hosts=20, step=max(self.step, 600), span=min(self.span, 2 * self.shard_span))

    def place(self, host: int, time: int) -> int:
        return (host * HOST_STRIDE + time // self.step) % CYCLE_ROWS

    def bodies(self, rows: int = 5_000, has_late_sender: bool = False) -> Iterator[bytes]:
        """Requests of about so many rows, in the order of time. The late sender adds a row of `late` to each."""
        texts = cycle(self.fields, self.decimals).texts
        keys = [b"m,host=h%d,rack=r%d " % (host, host % 100) for host in range(self.hosts)]
        # In this order, the rows that neighbouring hosts send at one time are neighbours too.
        by_host = [texts[index * HOST_STRIDE % CYCLE_ROWS] for index in range(CYCLE_ROWS + rows)]
        inverse_stride = pow(HOST_STRIDE, -1, CYCLE_ROWS)

        pieces, collected = [], 0
        for time in range(self.start, self.end, self.step):
            ending = b" %d\n" % time
            for first in range(0, self.hosts, rows):
                some_keys = keys[first : first + rows]
                offset = self.place(first, time) * inverse_stride % CYCLE_ROWS
                pieces += [ending.join(map(add, some_keys, by_host[offset : offset + len(some_keys)])), ending]
                collected += len(some_keys)

                is_last = time + self.step >= self.end and first + rows >= self.hosts
                if collected >= rows or is_last:
                    if has_late_sender:
                        pieces.append(b"late v=1 %d\n" % (time - LATE_SECONDS))
                    yield b"".join(pieces)
                    pieces, collected = [], 0

    def total(self, field: int, hosts: range) -> float:
        """The sum of all values that these hosts have in a field."""
        sums = cycle(self.fields, self.decimals).running_sums[field]
        total = 0.0
        for host in hosts:
            first = self.place(host, self.start)
            cycles, last = divmod(first + self.span // self.step, CYCLE_ROWS)
            total += cycles * sums[-1] + sums[last] - sums[first]
        return total


MONTH = DataSet("month", hosts=200, fields=8, decimals=2, step=60, span=30 * DAY)
YEAR = DataSet("year", hosts=100, fields=4, decimals=FULL_PRECISION, step=HOUR, span=53 * WEEK, shard_span=WEEK)
SENSORS = DataSet("sensors", hosts=60, fields=2, decimals=1, step=1_800, span=105 * WEEK, shard_span=WEEK)
FLEET = DataSet("fleet", hosts=1_000, fields=10, decimals=FULL_PRECISION, step=60, span=8 * DAY)
SERIES = DataSet("series", hosts=300_000, fields=1, decimals=2, step=2 * HOUR, span=DAY)
# One shard of the fleet.
ONE_DAY = replace(FLEET, name="day", span=DAY)
# About 400 MiB in one shard.
BUSY_DAY = replace(FLEET, name="busy", step=10, span=14 * HOUR)
