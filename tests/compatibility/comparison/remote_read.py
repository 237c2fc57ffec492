"""Generates remote reads with each kind of hint, and compares the answers.

Invariant: a difference says which metric it concerns, and whether Prometheus would use the series or samples in question. So an
entry of the list can allow an answer to leave out what nobody uses, and nothing else.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import dropwhile
from random import Random

from quorate_bench.harness.process import FailedError

from .cluster import Cluster
from .senders import STALE
from .wire import Sample, chunk_samples, fields, float_of, frames, nested, number, pack, unpack

Labels = tuple[tuple[str, str], ...]
Answer = dict[Labels, list[Sample]]
OPERATORS = ["=", "!=", "=~", "!~"]
MINUTE = 60_000
# The functions that Prometheus names in its hints. `series` asks only for labels, and None sends no hints.
PLAIN = [None, "", "series", "timestamp"]
OVER_RANGES = ["rate", "increase", "irate", "delta", "resets", "last_over_time", "count_over_time", "max_over_time"]
GROUPING = ["sum", "count", "max"]


@dataclass(frozen=True)
class Read:
    """Times are in milliseconds, and ranges include both ends."""

    matchers: list[tuple[str, str, str]]
    start: int
    end: int
    function: str | None = None
    # The range that the hints name. With `offset` or `@`, it is only a part of the request's.
    hinted: tuple[int, int] = (0, 0)
    step: int = 0
    window: int = 0
    grouping: tuple[bool, str] | None = None
    is_streamed: bool = False
    agent: str = "Prometheus/3.5.0"

    def __str__(self) -> str:
        selector = ",".join(f'{name}{operator}"{value}"' for name, operator, value in self.matchers)
        hints = f"func={self.function} hinted={self.hinted} step={self.step} range={self.window} grouping={self.grouping}"
        form = "streamed" if self.is_streamed else "whole"
        return (
            f"read {{{selector}}} from {self.start} to {self.end}, {'no hints' if self.function is None else hints}, {form}, {self.agent}"
        )

    def encode(self) -> bytes:
        query = number(1, self.start) + number(2, self.end)
        query += b"".join(nested(3, number(1, OPERATORS.index(op)) + nested(2, name) + nested(3, text)) for name, op, text in self.matchers)
        if self.function is not None:
            hints = number(1, self.step) + nested(2, self.function) + number(3, self.hinted[0]) + number(4, self.hinted[1])
            grouping = nested(5, self.grouping[1]) + number(6, self.grouping[0]) if self.grouping else b""
            query += nested(4, hints + grouping + number(7, self.window))
        return pack(nested(1, query) + number(2, self.is_streamed))

    def send(self, cluster: Cluster, database: str) -> tuple[int, bytes]:
        headers = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf", "User-Agent": self.agent}
        return cluster.post("/api/v1/read", {"db": database}, self.encode(), headers)

    def decode(self, body: bytes) -> Answer:
        messages = frames(body) if self.is_streamed else fields(unpack(body))[1]
        answer: Answer = {}
        for series in (fields(it) for message in messages for it in fields(message)[1]):
            labels = tuple((b"".join(it[1]).decode(), b"".join(it[2]).decode()) for it in map(fields, series[1]))
            samples = answer.setdefault(labels, [])
            for it in map(fields, series[2]):
                samples += chunk_samples(it[4][0]) if self.is_streamed else [(sum(it[2]), sum(it[1]))]
        return answer

    def ask(self, cluster: Cluster, database: str) -> Answer:
        status, body = self.send(cluster, database)
        if status != 200:
            raise FailedError(f"{self}: {status} {body[:300]!r}")
        return self.decode(body)


EVERYTHING = Read([("__name__", "=~", ".+")], 0, 2**42)


def matchers(random: Random, labels: dict[str, str]) -> list[tuple[str, str, str]]:
    """A selector around one series."""
    name = labels["__name__"]
    found = [random.choice([("__name__", "=", name)] * 3 + [("__name__", "=~", f"{re.escape(name[:-2])}.*")])]
    for key in random.sample(sorted(labels), min(len(labels), random.choice([0, 0, 1, 2]))):
        value, escaped = labels[key], re.escape(labels[key])
        found.append((key, *random.choice([("=", value), ("=", ""), ("!=", value), ("=~", f"{escaped}|h[0-3]"), ("!~", f"{escaped}.+")])))
    return found[1:] if len(found) > 1 and found[1][1:] == ("=", labels[found[1][0]]) else found


def reads(random: Random, everything: Answer, count: int) -> Iterator[Read]:
    """The whole database in both forms and as a list, and then each kind of hint in turn."""
    whole = (EVERYTHING.start, EVERYTHING.end)
    yield from (EVERYTHING, replace(EVERYTHING, is_streamed=True), replace(EVERYTHING, function="series", hinted=whole))
    # Each metric is as likely as any other, but those of one shape count as one.
    shapes = defaultdict(list)
    for labels in everything:
        shapes[re.sub(r"\d+", "", dict(labels)["__name__"])].append(labels)
    functions = [*PLAIN, *OVER_RANGES, *GROUPING, "series", "series"]
    for index in range(count):
        labels, function = random.choice(random.choice(list(shapes.values()))), functions[index % len(functions)]
        width = random.choice([0, 5, 60, 600]) * MINUTE
        start = random.choice(everything[labels])[0] - random.choice([0, width, random.randint(0, width)])
        before, after = random.choice([(0, 0), (0, 0), (7 * 1_440 * MINUTE, 0), (0, 120 * MINUTE)]) if function != "series" else (0, 0)
        yield Read(
            matchers(random, dict(labels)),
            start - before,
            start + width + after,
            function,
            hinted=(start, start + width),
            step=random.choice([0, 15_000, 10 * MINUTE]) * (function != "series"),
            window=min(width, 5 * MINUTE) * (function in OVER_RANGES),
            grouping=(random.random() < 0.5, random.choice(labels)[0]) if function in GROUPING else None,
            is_streamed=random.random() < 0.5,
            agent=random.choice(["Prometheus/2.42.0", "Prometheus/3.5.0"]),
        )


def is_same(one: int, other: int) -> bool:
    return one == other or math.isclose(float_of(one), float_of(other), rel_tol=1e-9)


def compare_series(read: Read, old: list[Sample], new: list[Sample]) -> Iterator[str]:
    before, now = dict(old), dict(new)
    first, last = (read.start, read.end) if read.function is None else read.hinted
    # A staleness marker that comes first in the range ends only samples outside it.
    used = set(dropwhile(lambda it: before[it] == STALE, (it for it in before if first <= it <= last)))
    yield from {f"lacks samples {'within' if it in used else 'outside'} the range that is used" for it in before.keys() - now.keys()}
    yield from {
        f"adds samples {'within' if first <= it <= last else 'outside'} the range that is used" for it in now.keys() - before.keys()
    }
    if not all(is_same(before[it], now[it]) for it in before.keys() & now.keys()):
        yield "has other values"
    if list(now) != sorted(now) or len(now) != len(new):
        yield "has samples out of order"


def compare(read: Read, old: Cluster, new: Cluster, database: str) -> list[str]:
    """The ways in which the answers differ."""
    (old_status, old_body), (status, body) = read.send(old, database), read.send(new, database)
    if status != old_status:
        return [f"has the status {status} instead of {old_status}: {(body if status != 200 else old_body)[:200]!r}"]
    if body == old_body or status != 200:
        return []
    before, now = read.decode(old_body), read.decode(body)
    found: dict[str, Labels] = {}
    sampled = replace(read, function=None).ask(old, database) if read.function == "series" else {}
    for labels in sorted(before.keys() | now.keys()):
        if read.function != "series":
            ways = list(compare_series(read, before.get(labels, []), now.get(labels, [])))
        elif (labels in before) != (labels in now):
            ways = [f"{'adds' if labels in now else 'lacks'} series {'with' if labels in sampled else 'without'} samples in the range"]
        else:
            ways = []
        for way in ways:
            found.setdefault(f"{dict(labels)['__name__']} {way}", labels)
    differences = [f"{what}, such as {dict(labels)}" for what, labels in sorted(found.items())]
    if [it for it in before if it in now] != [it for it in now if it in before]:
        differences.append("has its series in another order")
    return differences
