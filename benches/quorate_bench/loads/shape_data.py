"""Generates data of the shapes that people have.

Invariant: a seed and a size give the same values, so that all servers get identical requests.
"""

import struct
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from random import Random
from typing import TypeVar

T = TypeVar("T")
WEEK = 7 * 86_400
# A Monday whose shard group is over, even if it has grown to 13 weeks. Times are in seconds.
START = (int(time.time()) - 4 * 86_400) // WEEK * WEEK + 4 * 86_400 - 15 * WEEK


@dataclass(frozen=True)
class Shape:
    """Requests in line protocol (text) or remote write (bytes), and how many samples, values or lines they have."""

    requests: list[str] | list[bytes]
    count: int
    has_text: bool = False


def batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


def lines(items: Iterable[str], size: int) -> list[str]:
    return ["\n".join(batch) for batch in batches(items, size)]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def message(number: int, body: bytes) -> bytes:
    return bytes([number << 3 | 2]) + varint(len(body)) + body


def labels_of(labels: dict[str, str]) -> bytes:
    return b"".join(message(1, message(1, key.encode()) + message(2, value.encode())) for key, value in sorted(labels.items()))


def snappy_literal(body: bytes) -> bytes:
    """A Snappy block that is one literal."""
    return varint(len(body)) + b"\xf8" + (len(body) - 1).to_bytes(3, "little") + body


def remote_writes(samples: Iterable[tuple[bytes, float, int]], size: int = 2_000) -> list[bytes]:
    """Requests of `size` samples, each given as its labels, value and milliseconds."""
    requests = []
    for batch in batches(samples, size):
        body = b"".join(message(1, it + message(2, struct.pack("<BdB", 9, value, 16) + varint(at))) for it, value, at in batch)
        requests.append(snappy_literal(body))
    return requests


@dataclass
class Metric:
    name: str
    labels: dict[str, str]
    number: int = 0
    divisor: float = 1
    chance: float = 0
    steps: tuple[int, int] = (0, 0)

    def scrape(self, random: Random) -> float:
        if self.chance and random.random() < self.chance:
            self.number += random.randrange(*self.steps)
        return self.number / self.divisor


def exporter(random: Random) -> list[Metric]:
    """400 series under about 250 names. As in real exporters, most never change."""
    processors = ({"cpu": str(n // 4), "mode": f"mode{n % 4}"} for n in range(8))
    metrics = [Metric("cpu_seconds_total", labels, random.randrange(10**6), 100, 1, (0, 40)) for labels in processors]
    metrics.append(Metric("memory_free_bytes", {}, 10**6, 1 / 4096, 1, (-900, 900)))
    for n in range(72):
        metrics.append(Metric(f"request_{n // 12}_seconds_bucket", {"le": str(2 ** (n % 12) / 100)}, 0, 1, 0.5 * (n < 24), (1, 3)))
    while len(metrics) < 400:
        kinds: list[tuple[int, float, float, tuple[int, int]]] = [
            (0, 1, 0, (0, 0)),
            (random.randrange(10**9), 1, 0, (0, 0)),
            (0, 1, 0.05, (1, 4)),
            (10**7, 1, 1, (0, 4 ** random.randrange(1, 8))),
            (10**6, 1 / 4096, 0.7, (-200, 200)),
            (10**9, 10**9, 1, (0, 10**6)),
        ]
        kind, name = random.choices(kinds, [44, 22, 12, 11, 9, 2])[0], f"system_component_{len(metrics)}_total"
        devices = [{"device": f"dev{n}"} for n in range(3)] if random.random() < 1 / 7 else [{}]
        metrics += [Metric(name, labels, *kind) for labels in devices]
    return metrics[:400]


def scrapes(random: Random, targets: int, count: int, batch: int) -> Shape:
    """Each target is scraped `count` times, every 15 seconds, and a tenth of the scrapes are some milliseconds late."""
    hosts = [exporter(Random(1)) for _ in range(targets)]
    labels = [
        [labels_of({"__name__": it.name, "instance": f"host{n}:9100", "job": "node", **it.labels}) for it in host]
        for n, host in enumerate(hosts)
    ]

    def samples() -> Iterator[tuple[bytes, float, int]]:
        for scrape in range(count):
            for n, host in enumerate(hosts):
                at = (START + 15 * scrape) * 1_000 + 377 * n + (random.randrange(3, 12) if random.random() < 0.1 else 0)
                yield from ((own, metric.scrape(random), at) for own, metric in zip(labels[n], host, strict=True))

    return Shape(remote_writes(samples(), batch), 400 * targets * count)


def prometheus(random: Random, size: float) -> Shape:
    """Two targets over six hours."""
    return scrapes(random, 2, int(1_440 * size), 2_000)


def fleet(random: Random, size: float) -> Shape:
    """Ten hosts report ten random walks with two decimals every 10 seconds. Each sends once a minute, for a week."""
    # A larger size has more hosts, because further weeks would reach the present, whose shard is never finished.
    minutes, hosts = int(10_080 * min(1, size)), int(10 * max(1, size))
    levels = [[random.randrange(10_000) for _ in range(10)] for _ in range(hosts)]

    def line(host: int, second: int) -> str:
        own = levels[host] = [min(10_000, max(0, it + round(random.gauss(0, 100)))) for it in levels[host]]
        return f"cpu,host=h{host} " + ",".join(f"usage_{n}={it / 100}" for n, it in enumerate(own)) + f" {START + second}000000000"

    rows = (line(host, 60 * minute + 10 * step) for minute in range(minutes) for host in range(hosts) for step in range(6))
    return Shape(lines(rows, 6), 60 * hosts * minutes)


def containers(random: Random, size: float) -> Shape:
    """Each container has 40 series with about 450 bytes of labels, and lives for ten scrapes."""
    rounds = max(1, int(50 * size))

    def digits(count: int) -> str:
        return f"{random.getrandbits(4 * count):0{count}x}"

    def container() -> list[bytes]:
        app, node, name = random.randrange(30), random.randrange(20), digits(64)
        labels = {"container": f"service-{app}", "namespace": f"team-{app % 6}", "name": name, "job": "kubelet"}
        labels |= {"pod": f"service-{app}-{digits(9)}-{digits(5)}", "id": f"/kubepods/burstable/pod{digits(32)}/{name}"}
        labels |= {"image": f"images.example/service-{app}:1.{app}.0", "node": f"worker-{node}", "instance": f"worker-{node}:10250"}
        return [labels_of({"__name__": f"container_resource_{n}_total", **labels}) for n in range(40)]

    def samples() -> Iterator[tuple[bytes, float, int]]:
        alive: list[tuple[int, list[bytes]]] = []
        for now in range(rounds + 9):
            alive = [it for it in alive if now - it[0] < 10] + [(now, container()) for _ in range(10 * (now < rounds))]
            for born, series in alive:
                for n, labels in enumerate(series):
                    yield labels, (now - born) * 1_000 + random.getrandbits(9) if n < 12 else 0, (START + 30 * now) * 1_000

    return Shape(remote_writes(samples()), 4_000 * rounds)


def logs(random: Random, size: float) -> Shape:
    """Log lines of 60 patterns, with the tags and fields that Telegraf gives them."""
    count = int(50_000 * size)
    words = ["session", "opened", "closed", "for", "user", "from", "port", "failed", "accepted", "connection", "request"]
    words += ["finished", "started", "service", "timeout", "device", "queue"]
    patterns = [
        " ".join([*random.choices(words, k=6), "192.0.2.{}", *random.choices(words, k=4), "{}", *random.choices(words, k=3)])
        for _ in range(60)
    ]

    def line(second: int) -> str:
        kind = int(60 * random.random() ** 3)
        tags = f"appname=app{kind % 8},host=h{random.randrange(5)},severity={'info' if kind % 7 else 'err'}"
        text = patterns[kind].format(random.randrange(30), random.randrange(60_000))
        fields = f'message="{text}",procid="{kind % 8 + second // 500 % 10**4}",severity_code={6 if kind % 7 else 3}i'
        return f"syslog,{tags} {fields},timestamp={second}000000000i {second * 10**9 + random.randrange(10**9)}"

    return Shape(lines(map(line, range(START, START + count)), 1_000), count, has_text=True)


def signals(random: Random, size: float) -> Shape:
    """Two machines report one of their 500 signals when it changes."""
    count, levels = int(200_000 * size), [random.randrange(5_000) for _ in range(1_000)]

    def line(number: int) -> str:
        own = random.randrange(1_000)
        levels[own] += random.getrandbits(3) - random.getrandbits(3)
        return f"plant,machine=m{own % 2} signal_{own // 2}={levels[own] / 10} {START * 1_000 + 64 * number + random.getrandbits(6)}000000"

    return Shape(lines(map(line, range(count)), 1_000), count)


def float32(random: Random, size: float) -> Shape:
    """Readings with one or two decimals that went through a float of 32 bits, such as 230.10000610351562."""
    rows, levels = int(5_000 * size), [[2_300, 500, 5_000] for _ in range(20)]

    def line(number: int) -> str:
        own = levels[number % 20] = [it + random.getrandbits(2) - random.getrandbits(2) for it in levels[number % 20]]
        volt, ampere, hertz = struct.unpack("3f", struct.pack("3f", own[0] / 10, own[1] / 100, own[2] / 100))
        return f"meter,id=m{number % 20} volt={volt!r},ampere={ampere!r},hertz={hertz!r} {START + number // 20 * 10}000000000"

    return Shape(lines(map(line, range(20 * rows)), 5_000), 60 * rows)


def home(random: Random, size: float) -> Shape:
    """Home Assistant with 150 entities and their text attributes, over 104 weeks."""
    count, weeks = int(200_000 * size), max(1, min(104, int(104 * size)))
    levels, gap = [random.randrange(3_000) for _ in range(150)], weeks * WEEK * 10**6 // count

    def line(number: int) -> str:
        own = int(150 * random.random() ** 3)
        levels[own] += random.randrange(-9, 10)
        unit, level = ["W", "kWh", "V", "lx", "hPa", "state"][own % 6], levels[own]
        value = f'state="{("off", "on")[level % 2]}",value={level % 2}'
        value = value if unit == "state" else f'state_class_str="measurement",value={level / 10}'
        fields = f'device_class_str="class{own % 6}",friendly_name_str="The sensor of room {own}",{value}'
        at = (START + WEEK - weeks * WEEK) * 10**6 + number * gap + random.randrange(gap)
        return f"{unit},domain=sensor,entity_id=room_{own}_sensor {fields} {at}000"

    return Shape(lines(map(line, range(count)), 5_000), count, has_text=True)


SHAPES: dict[str, Callable[[Random, float], Shape]] = {
    it.__name__: it for it in (fleet, prometheus, containers, logs, signals, float32, home)
}
