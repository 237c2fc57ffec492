"""Generates the skewed series of a small fleet, which `senders` puts into each protocol.

Hosts differ in their metrics, rates and lifetimes. Series of one measurement have different fields and tags, and have gaps, bursts
and resets. The data crosses the end of a shard group.
Invariant: a seed gives the same series, and all numbers are eighths, so that their sums do not depend on the order of adding.
"""

from dataclasses import dataclass
from random import Random

# A Monday at midnight, and the length of the data, in seconds.
START, SPAN = 1_711_929_600, 30 * 3_600


@dataclass(frozen=True)
class Metric:
    measurement: str
    field: str
    # One of gauge, counter, state and text.
    kind: str
    # The share of hosts that have it.
    share: float
    # The series of one host.
    tags: tuple[dict[str, str], ...] = ({},)


DISKS = ({"device": "sda1", "mount point": "/"}, {"device": "sdb1", "mount point": "/var/log"})
METRICS = [
    Metric("system", "load", "gauge", 1),
    Metric("system", "uptime", "counter", 0.7),
    Metric("system", "battery", "gauge", 0.15),
    Metric("system", "online", "state", 0.4),
    Metric("system", "note", "text", 0.3),
    Metric("requests", "value", "counter", 0.6, ({"code": "200"}, {"code": "500", "path": "/a,b=c"})),
    Metric("disk.io", "read bytes", "counter", 0.4, DISKS),
    Metric("°C", "value", "gauge", 0.2, ({"room": "küche"},)),
    # Telegraf keeps all metrics of Prometheus in this one measurement.
    Metric("prometheus", "db_up", "state", 0.1),
    Metric("prometheus", "link_speed", "gauge", 0.5, ({"device": "eth0"},)),
    Metric("prometheus", "free_bytes", "gauge", 0.5, DISKS[:1]),
]


@dataclass(frozen=True)
class Series:
    metric: Metric
    tags: dict[str, str]
    # Times are in seconds.
    samples: list[tuple[int, float | int | bool | str]]
    # Whether the host has gone before the data ends.
    has_ended: bool


def scrape_times(random: Random, rank: int) -> list[int]:
    """The first hosts live all the time, and later ones ever more briefly."""
    life = SPAN // max(1, rank - 2) ** 2
    first = START + random.randrange(SPAN - life + 1)
    times = list(range(first, first + life, max(15, life * (rank + 1) // 150)))
    gap, burst = random.randrange(len(times)), random.choice(times)
    return sorted({*times[:gap], *times[gap + len(times) // 6 :], *range(burst, burst + random.choice([1, 1, 12]))})


def values(random: Random, kind: str, count: int) -> list[float | int | bool | str]:
    if kind == "state":
        return [random.random() < 0.8 for _ in range(count)]
    if kind == "text":
        return random.choices(["ok", 'say "hi"', "", "größe", "long " * 60], [30, 3, 2, 2, 1], k=count)
    if kind == "gauge":
        return [random.randrange(-400, 80_000) / 8 for _ in range(count)]
    totals, activity = [random.randrange(1_000)], random.choice([0.1, 1])
    while len(totals) < count:
        step = random.randrange(1, 500) if random.random() < activity else 0
        totals.append(step if random.random() < 0.02 else totals[-1] + step)
    return list(totals)


def fleet(random: Random, hosts: int = 10) -> list[Series]:
    times = [scrape_times(random, rank) for rank in range(hosts)]
    found = []
    for metric in METRICS:
        for rank in sorted(random.sample(range(hosts), max(1, round(metric.share * hosts)))):
            for tags in metric.tags:
                own = [it for it in times[rank] if random.random() < 0.95] or times[rank]
                samples = list(zip(own, values(random, metric.kind, len(own)), strict=True))
                zone = {"zone": "eu" if rank % 4 else "us"} if rank % 3 else {}
                found.append(Series(metric, {"host": f"h{rank}", **zone, **tags}, samples, has_ended=rank > 3))
    return found
