"""Generates the remote write of a Prometheus that scrapes its targets at even intervals, each at its own moment.

Invariant: a request leaves when it is full, as in Prometheus, so its pace follows from the number of series.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from .shape_data import labels_of, snappy_literal, varint

REQUEST_SAMPLES = 2_000
# The bytes of a sample as a field of its series: two keys and a length, the value, and a key and six bytes for the time.
SAMPLE_BYTES = 18


@dataclass(frozen=True)
class TimedRequest:
    # The seconds after the first scrape.
    at: float
    body: bytes


@dataclass(frozen=True)
class Targets:
    """Targets with the same metric names. A fifth of the names have eight series, and a third of the series change."""

    count: int
    names: int

    def metrics(self) -> list[dict[str, str]]:
        """The labels of the series of one target, without those of the target itself."""
        devices = [{"device": f"dev{number}"} for number in range(8)]
        return [
            {"__name__": f"node_component_{number}_bytes_total", **labels}
            for number in range(self.names)
            for labels in ([{}] if number % 5 else devices)
        ]

    def series(self) -> int:
        return self.count * len(self.metrics())

    def heads(self, target: int) -> list[bytes]:
        """The bytes of each series of a target up to the value of its sample."""
        own = {"instance": f"host{target:05}.example.org:9100", "job": "node", "site": f"site{target % 4}"}
        encoded = (labels_of(labels | own) for labels in self.metrics())
        return [b"\x0a" + varint(len(labels) + SAMPLE_BYTES) + labels + b"\x12\x10\x09" for labels in encoded]


def requests(targets: Targets, first_ms: int, interval: float, rounds: int) -> Iterator[TimedRequest]:
    """The full requests of so many scrapes of each target, `interval` seconds apart."""
    random = Random(1)
    heads = [targets.heads(target) for target in range(targets.count)]
    values = [struct.pack("<d", 4_096 * random.randrange(10**6) * (number % 2)) for number in range(len(heads[0]))]
    counters = [struct.pack("<d", 977 * number + random.randrange(977)) for number in range(60_000)]
    changing = len(values[::3])

    waiting: list[bytes] = []
    for scrape in range(rounds * targets.count):
        step, target = divmod(scrape, targets.count)
        at = scrape * interval / targets.count
        first = (331 * target + step) % 40_000
        values[::3] = counters[first : first + 13 * changing : 13]

        ending = b"\x10" + varint(first_ms + round(1_000 * at))
        waiting += [head + value + ending for head, value in zip(heads[target], values, strict=True)]
        while len(waiting) >= REQUEST_SAMPLES:
            yield TimedRequest(at, snappy_literal(b"".join(waiting[:REQUEST_SAMPLES])))
            del waiting[:REQUEST_SAMPLES]
