"""Generates the shapes of data of the sweep, and names the parts of each that statements refer to.

Invariant: a shape and a scale give the same values to all servers. Times are whole milliseconds, which VictoriaMetrics keeps, and
each value of a shape's `tag` is one series of its main measurement.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from random import Random

from ..harness.gateway import REMOTE_WRITE, Connection
from ..harness.launcher import System
from .questions import DAY, HOUR, between
from .shape_data import START, WEEK, labels_of, lines, remote_writes

MINUTE = 60
# Live data ends a little before the present, because VictoriaMetrics hides the last 30 seconds from queries.
LIVE_END = (int(time.time()) // MINUTE - 2) * MINUTE
REQUEST_LINES = 5_000
POD_METRICS = 40


@dataclass(frozen=True)
class Shape:
    """A kind of data. The scale 1 is its usual size."""

    generate: Callable[["Dataset"], list[bytes]]
    # The values of the placeholders in statements. `sweep_statements` explains them.
    names: dict[str, str]
    # The seconds that the data covers, and those of a window.
    span: int
    step: int
    # Whether a larger scale makes the history longer. Otherwise it makes more series or denser ones.
    grows_in_time: bool = False
    is_live: bool = False
    is_remote_write: bool = False
    # VictoriaMetrics stores no strings, so it gets no shape that consists of them.
    is_text: bool = False
    clause: str = ""


@dataclass(frozen=True)
class Dataset:
    """A shape at one scale. Its times are in seconds, and exclude the end."""

    shape: Shape
    scale: float

    @property
    def end(self) -> int:
        return LIVE_END if self.shape.is_live else START

    @property
    def start(self) -> int:
        if self.shape.grows_in_time:
            return self.end - self.scaled(self.shape.span // WEEK) * WEEK
        return self.end - self.shape.span

    def scaled(self, usual: int) -> int:
        return max(1, round(usual * self.scale))

    @cached_property
    def bodies(self) -> list[bytes]:
        return self.shape.generate(self)

    @cached_property
    def names(self) -> dict[str, str]:
        times = {
            "range": between(self.start, self.end),
            "span": f"{self.end - self.start}s",
            "step": f"{self.shape.step}s",
            "first_half": between(self.start, (self.start + self.end) // 2),
            "last_step": between(self.end - self.shape.step, self.end),
        }
        return {"metric": f"{self.shape.names['m']}_{self.shape.names['f']}", **times, **self.shape.names}

    def write(self, system: System, database: str = "bench") -> None:
        if self.shape.is_remote_write:
            send(system, self.bodies, system.remote_write.replace("db=bench", f"db={database}"), REMOTE_WRITE)
        else:
            send(system, self.bodies, f"/write?db={database}&precision=ms")


def send(system: System, bodies: list[bytes], target: str, headers: dict[str, str] | None = None) -> None:
    with closing(Connection(system.gateway)) as connection:
        for body in bodies:
            connection.deliver(body, target, headers)


def in_requests(points: Iterator[str]) -> list[bytes]:
    return [request.encode() for request in lines(points, REQUEST_LINES)]


class Walks:
    """Random walks between 1 and 100, with two decimals."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.hundredths: dict[object, int] = {}

    def step(self, *key: object) -> float:
        level = self.hundredths.get(key) or self.random.randrange(3_000, 7_000)
        self.hundredths[key] = min(10_000, max(100, level + self.random.randrange(-150, 151)))
        return self.hundredths[key] / 100


def home(data: Dataset) -> list[bytes]:
    """Home Assistant with 240 entities, which report daily. Sensors share the measurement of their unit, and each switch has its own."""
    random = Random(1)
    walks = Walks(random)
    units = ["W", "kWh", "degC", "percent"]

    def point(entity: int, day: int) -> str:
        at = 1_000 * day + 360_000 * entity + random.randrange(360_000)
        tags = f"area=area{entity % 7},entity_id=entity{entity}"
        if entity < 160:
            return f'{units[entity % 4]},{tags} friendly_name="Sensor {entity}",value={walks.step(entity)} {at}'

        is_on = random.getrandbits(1)
        return f'switch.entity{entity},{tags} state="{"on" if is_on else "off"}",value={is_on} {at}'

    return in_requests(point(entity, day) for day in range(data.start, data.end, DAY) for entity in range(240))


def hosts(data: Dataset) -> list[bytes]:
    """Ten hosts whose CPU and memory have been downsampled to one row in three hours."""
    walks = Walks(Random(2))

    def points() -> Iterator[str]:
        for second in range(data.start, data.end, 3 * HOUR):
            for host in range(10):
                tags, at = f"host=host{host},region=region{host % 3}", 1_000 * (second + host)
                usage = ",".join(f"usage_{mode}={walks.step(host, mode)}" for mode in ("idle", "system", "user"))
                yield f"cpu,{tags} {usage} {at}"

                percent = walks.step(host, "memory")
                yield f"mem,{tags} used={round(percent * 100) * 4_096}i,used_percent={percent} {at}"

    return in_requests(points())


def devices(data: Dataset) -> list[bytes]:
    """2,000 devices. Each sends 20 reports within ten days of the eight weeks, and is never heard of again."""
    random = Random(3)
    walks = Walks(random)
    interval_ms = 1_000 * DAY // 2

    reports = []
    for device in range(data.scaled(2_000)):
        first = random.randrange(1_000 * data.start, 1_000 * data.end - 19 * interval_ms)
        for report in range(20):
            at = first + report * interval_ms
            fields = f"battery={100 - 4 * report - random.randrange(4)}i,temperature={walks.step(device)}"
            reports.append((at, f"sensor,device=device{device},site=site{device % 20} {fields} {at}"))

    return in_requests(line for _, line in sorted(reports))


def spread_times(random: Random, data: Dataset, count: int) -> Iterator[int]:
    """Distinct and irregular milliseconds in ascending order."""
    span = 1_000 * (data.end - data.start)
    return (1_000 * data.start + number * span // count + random.randrange(span // count) for number in range(count))


def logs(data: Dataset) -> list[bytes]:
    """30,000 lines from the web servers of twelve applications."""
    random = Random(4)
    paths = ["/cart", "/login", "/search", "/api/orders", "/api/users", "/static/app.js"]
    outcomes = {200: "served", 304: "not modified", 404: "no such page", 504: "upstream timeout"}

    def point(at: int) -> str:
        status = random.choices(list(outcomes), [80, 12, 5, 3])[0]
        tags = f"app=app{random.randrange(12)},severity={'error' if status >= 400 else 'info'}"
        text = f"GET {random.choice(paths)} from 192.0.2.{random.randrange(250)}: {outcomes[status]}, trace {random.getrandbits(48):x}"
        return f'log,{tags} message="{text}",status={status}i,took={random.randrange(1, 90_000) / 100} {at}'

    return in_requests(map(point, spread_times(random, data, data.scaled(30_000))))


def trades(data: Dataset) -> list[bytes]:
    """50,000 trades of 20 symbols in one day."""
    random = Random(5)
    walks = Walks(random)

    def point(at: int) -> str:
        symbol = random.randrange(20)
        return f"trade,symbol=symbol{symbol},venue=venue{symbol % 4} price={walks.step(symbol)},volume={random.randrange(1, 900)}i {at}"

    return in_requests(map(point, spread_times(random, data, data.scaled(50_000))))


def pods(data: Dataset) -> list[bytes]:
    """100 pods with 40 metrics each, as Prometheus sends them. Each lives for 20 scrapes, and a fifth live at the end."""
    random = Random(6)
    walks = Walks(random)

    samples = []
    for pod in range(data.scaled(100)):
        latest_birth = data.end - 20 * MINUTE
        birth = latest_birth if pod % 5 == 0 else random.randrange(data.start, latest_birth)
        own = {"job": "kubelet", "namespace": f"namespace{pod % 8}", "node": f"worker{pod % 11}", "pod": f"pod{pod}"}
        for metric in range(POD_METRICS):
            labels = labels_of({"__name__": f"container_metric{metric}", **own})
            samples += [(labels, walks.step(pod, metric), 1_000 * (birth + scrape * MINUTE) + 1 + pod % 900) for scrape in range(20)]

    return remote_writes(sorted(samples, key=lambda sample: sample[2]))


def agents(data: Dataset) -> list[bytes]:
    """30 agents, each of which has sent its own request every ten seconds for the last five minutes."""
    walks = Walks(Random(7))

    def request(host: int, second: int) -> bytes:
        tags, at = f"host=host{host},region=region{host % 3}", 1_000 * second + 7 * host
        usage = ",".join(f"usage_{mode}={walks.step(host, mode)}" for mode in ("idle", "iowait", "system", "user"))
        points = [f"cpu,{tags} {usage} {at}", f"mem,{tags} used_percent={walks.step(host, 'memory')} {at}"]
        for number in range(4):
            points.append(f"disk,{tags},volume=volume{number} used_percent={walks.step(host, number)} {at}")
            points.append(f"net,{tags},wire=eth{number} bytes_sent={(second - data.start) * (host + 977 * number)}i {at}")
        return "\n".join(points).encode()

    return [request(host, second) for second in range(data.start, data.end, 10) for host in range(data.scaled(30))]


def names(measurement: str, field: str, tag: str, coarse: str, **others: str) -> dict[str, str]:
    return {"m": measurement, "f": field, "tag": tag, "coarse": coarse, "one": f"{tag}1", "part": f"{coarse}1", **others}


HOST_NAMES = names("cpu", "usage_user", "host", "region", g="usage_system")
SHAPES = {
    "home": Shape(
        home, names("W", "value", "entity_id", "area", one="entity8"), 26 * WEEK, DAY, grows_in_time=True, clause="SHARD DURATION 7d"
    ),
    "hosts": Shape(hosts, HOST_NAMES, 26 * WEEK, DAY, grows_in_time=True),
    "devices": Shape(devices, names("sensor", "temperature", "device", "site", g="battery"), 8 * WEEK, DAY),
    "logs": Shape(logs, names("log", "took", "app", "severity", part="error"), 2 * DAY, HOUR, is_text=True),
    "trades": Shape(trades, names("trade", "price", "symbol", "venue", g="volume"), DAY, 5 * MINUTE),
    "pods": Shape(
        pods, names("container_metric7", "value", "pod", "namespace", metric="container_metric7"), DAY, 10 * MINUTE, is_remote_write=True
    ),
    "agents": Shape(agents, HOST_NAMES, 5 * MINUTE, MINUTE, is_live=True),
}
