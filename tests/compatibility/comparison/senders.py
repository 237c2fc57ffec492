"""Puts seeded data into every protocol that Quorate takes.

Invariant: a load is built once and sent to both programs, so they get the same bytes. Each has a database of its own.
"""

import gzip
import json
import math
import re
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any

from judge import line

from quorate_bench.harness.gateway import REMOTE_WRITE
from quorate_bench.harness.process import FailedError
from quorate_bench.loads import shape_data
from quorate_bench.loads.shape_data import batches, labels_of, remote_writes, varint

from .cluster import Cluster
from .fleet import START, Series, fleet
from .wire import bits_of, fixed, float_of, nested, number, pack

# The shapes of the benchmarks follow the calendar, but a seed must give the same data in every week.
shape_data.START = START
STALE = 0x7FF0_0000_0000_0002
UDP_PORT, GRAPHITE_PORT, COLLECTD_PORT = 18089, 12003, 25826
COLLECTD_TYPES = "gauge value:GAUGE:U:U\noctets rx:DERIVE:0:U, tx:DERIVE:0:U\n"
# A field of another type, a broken line, and a good one that must be stored all the same.
PARTLY_BAD = f'system,host=h0 load="high" {START}000000000\nsystem,host=\nsystem,host=late load=0.5 {START}000000000'


@dataclass(frozen=True)
class Post:
    """A request over HTTP."""

    path: str
    parameters: dict[str, str]
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)

    def send(self, cluster: Cluster, _: str) -> str:
        status, text = cluster.post(self.path, self.parameters, self.body, self.headers)
        return f"{status}, in part" if status == 200 and text.strip() not in (b"", b"{}") else str(status)


@dataclass(frozen=True)
class Packets:
    """What a listener gets. It fits into the kernel's default buffer, so no datagram is lost."""

    kind: socket.SocketKind
    port: int
    packets: list[bytes]
    # The points that the database has afterwards.
    points: int

    def send(self, cluster: Cluster, database: str) -> str:
        with socket.socket(type=self.kind) as link:
            link.connect((cluster.host(), self.port))
            for packet in self.packets:
                link.sendall(packet)
        with suppress(FailedError):
            cluster.wait("the listener", lambda: cluster.insist("export", database).count("\n") >= self.points)
            return "stored"
        return "not all stored"


@dataclass(frozen=True)
class Native:
    """The input of `quorate write`."""

    text: str

    def send(self, cluster: Cluster, database: str) -> str:
        cluster.insist("write", database, text=self.text)
        return "stored"


Load = list[Post | Packets | Native]


def listener_settings(cluster: Cluster) -> dict[str, object]:
    (cluster.home / "types.db").write_text(COLLECTD_TYPES)
    settings: dict[str, object] = {"collectd_typesdb": "types.db", "graphite_templates": ["hosts.* .host.measurement.field*"]}
    for name, port in [("udp", UDP_PORT), ("graphite", GRAPHITE_PORT), ("collectd", COLLECTD_PORT)]:
        settings |= {name: f"{cluster.host()}:{port}", f"{name}_database": name}
    return {f"gateway_settings.{name}": value for name, value in settings.items()}


def lines(random: Random, unit: int = 10**9) -> list[str]:
    """A fleet as line protocol, with the fields of one scrape in one line. Some lines arrive late."""
    points: dict[tuple[int, str, tuple[tuple[str, str], ...]], dict[str, object]] = defaultdict(dict)
    for series in fleet(random):
        for second, value in series.samples:
            points[second, series.metric.measurement, tuple(series.tags.items())][series.metric.field] = value
    found = [line(name, dict(tags), points[second, name, tags], second * unit) for second, name, tags in sorted(points)]
    return sorted(found, key=lambda _: random.random() < 0.05)


def numeric(random: Random) -> list[Series]:
    return [it for it in fleet(random) if it.metric.kind != "text"]


def plain(*words: str) -> str:
    return re.sub("[^a-z0-9]+", "_", "_".join(words).replace("°C", "celsius"))


def write_v1(random: Random) -> Load:
    bodies = [*shape_data.lines(lines(random), 300), PARTLY_BAD, *shape_data.home(random, 0.004).requests]
    return [Post("/write", {"db": "write_v1"}, body.encode()) for body in bodies]


def write_v2(random: Random) -> Load:
    """This load has unsigned integers."""
    bodies = [re.sub(r"(uptime=\d+)i", r"\1u", it) for it in shape_data.lines(lines(random, 1_000), 300)]
    parameters, packed = {"bucket": "write_v2/autogen", "precision": "ms"}, {"Content-Encoding": "gzip"}
    return [Post("/api/v2/write", parameters, gzip.compress(body.encode()), packed) for body in bodies]


def write_v3(random: Random) -> Load:
    bodies = [*shape_data.lines(lines(random, 1), 300), PARTLY_BAD]
    return [Post("/api/v3/write_lp", {"db": "write_v3"}, body.encode()) for body in bodies]


def native(random: Random) -> Load:
    shapes = [*shape_data.signals(random, 0.0003).requests, *shape_data.logs(random, 0.01).requests]
    return [Native("\n".join([*lines(random), *shapes]) + "\n")]


def datagrams(port: int, pieces: list[tuple[bytes, int]]) -> Load:
    """Bursts of datagrams, from pieces with their numbers of points."""
    found: Load = []
    points = 0
    for burst in batches(pieces, 600):
        points += sum(count for _, count in burst)
        found.append(Packets(socket.SOCK_DGRAM, port, [b"".join(piece for piece, _ in it) for it in batches(burst, 15)], points))
    return found


def udp(random: Random) -> Load:
    return datagrams(UDP_PORT, [(f"{it}\n".encode(), 1) for it in lines(random)])


def graphite(random: Random) -> Load:
    """The names of hosts go through a template, and all others become measurements."""
    found, points = [], set()
    for it in numeric(random):
        host, rest = it.tags["host"], plain(it.metric.field, it.tags.get("device", ""), it.tags.get("code", ""))
        is_host = it.metric.measurement != "requests"
        series = f"hosts.{host}.{plain(it.metric.measurement)}" if is_host else f"requests.{host}.{rest}"
        found += [f"{series}{f'.{rest}' * is_host} {float(value)} {second}\n".encode() for second, value in it.samples]
        points |= {(series, second) for second, _ in it.samples}
    return [Packets(socket.SOCK_STREAM, GRAPHITE_PORT, found, len(points))]


def collectd(random: Random) -> Load:
    """A gauge is a list of one value, and a counter a list of two."""

    def part(kind: int, body: bytes) -> bytes:
        return struct.pack(">HH", kind, 4 + len(body)) + body

    pieces = []
    for it in numeric(random):
        count = 2 if it.metric.kind == "counter" else 1
        instance = it.tags.get("device", it.tags.get("code", ""))
        names = {0: it.tags["host"], 2: plain(it.metric.measurement), 3: instance, 4: ["gauge", "octets"][count - 1], 5: it.metric.field}
        head = b"".join(part(kind, name.encode() + b"\0") for kind, name in names.items())
        for second, value in it.samples:
            listed = struct.pack(">HBBqq", 2, 2, 2, value, value // 3) if count == 2 else b"\0\1\1" + struct.pack("<d", value)
            pieces.append((head + part(8, struct.pack(">Q", second << 30)) + part(6, listed), count))
    return datagrams(COLLECTD_PORT, pieces)


def scraped(random: Random) -> Iterator[tuple[dict[str, str], list[tuple[int, int]]]]:
    """Labels with samples, as Prometheus sends them. A series that ends gets a staleness marker, and some gauges are not finite."""
    for it in numeric(random):
        labels = {plain(key): value for key, value in it.tags.items()} | {"__name__": plain(it.metric.measurement, it.metric.field)}
        odd, late = 0.03 * (it.metric.kind == "gauge"), random.randrange(400)
        samples = [
            (1_000 * at + late, bits_of(random.choice([math.inf, math.nan]) if random.random() < odd else v)) for at, v in it.samples
        ]
        escaped = {"time": "noon", "path": "C:\\"} if it.metric.field == "battery" else {}
        yield labels | escaped, samples + [(samples[-1][0] + 15_000, STALE)] * it.has_ended


def remote_write_1(random: Random) -> Load:
    samples = [(labels_of(labels), float_of(bits), at) for labels, own in scraped(random) for at, bits in own]
    bodies = [*remote_writes(sorted(samples, key=lambda it: it[2]), 500), *shape_data.containers(random, 0.02).requests]
    return [Post("/api/v1/write", {"db": "remote_write_1"}, body, REMOTE_WRITE) for body in bodies]


def remote_write_2(random: Random) -> Load:
    headers = REMOTE_WRITE | {"Content-Type": "application/x-protobuf;proto=io.prometheus.write.v2.Request"}
    headers["X-Prometheus-Remote-Write-Version"] = "2.0.0"
    found: Load = []
    for batch in batches(scraped(random), 12):
        symbols, body = {"": 0}, b""
        for labels, samples in batch:
            references = b"".join(varint(symbols.setdefault(text, len(symbols))) for pair in sorted(labels.items()) for text in pair)
            body += nested(5, nested(1, references) + b"".join(nested(2, fixed(1, bits) + number(2, at)) for at, bits in samples))
        found.append(Post("/api/v1/write", {"db": "remote_write_2"}, pack(b"".join(nested(4, it) for it in symbols) + body), headers))
    return found


def otlp_metrics(series: Series) -> Iterator[dict[str, Any]]:
    """A series as several kinds of metric. A name begins with the kind, and has `ending` if points may flag a series as ended."""
    times = [second for second, _ in series.samples]
    totals = [value for _, value in series.samples]
    # As an SDK does, the sender exports no delta for an idle interval.
    steps = [(times[at - 1], times[at], totals[at] - totals[at - 1]) for at in range(1, len(times)) if totals[at] > totals[at - 1]]
    running = [(times[0], second, value) for second, value in series.samples]

    def scalar(value: float) -> dict[str, Any]:
        return {"asDouble": value} if isinstance(value, float) else {"asInt": int(value)}

    def buckets(count: int) -> dict[str, Any]:
        counts = [count // 2, count // 3, count - count // 2 - count // 3]
        return {"count": count, "sum": count * 0.375, "bucketCounts": counts, "explicitBounds": [0.25, 1.0], "min": 0.125, "max": 2.0}

    def quantiles(count: int) -> dict[str, Any]:
        return {
            "count": count,
            "sum": count * 0.375,
            "quantileValues": [{"quantile": 0.5, "value": 0.25}, {"quantile": 0.99, "value": 2.0}],
        }

    kinds = {
        "counter": [("total", "sum", 2, running, scalar), ("delta", "sum", 1, steps, scalar)],
        "read bytes": [("histogram", "histogram", 2, running, buckets), ("delta_histogram", "histogram", 1, steps, buckets)],
        "uptime": [("summary", "summary", 0, running, quantiles), ("updown", "sum", 2, running, scalar)],
    }
    chosen = kinds.get(series.metric.field) or kinds.get(series.metric.kind) or [("gauge", "gauge", 0, running, scalar)]
    attributes = [{"key": key, "value": {"stringValue": value}} for key, value in series.tags.items() if key != "host"]
    can_end = series.metric.measurement != "prometheus"
    for name, kind, temporality, rows, shape in chosen:
        starts = [{"startTimeUnixNano": start * 10**9} if kind != "gauge" else {} for start, _, _ in rows]
        points = [{**start, "timeUnixNano": second * 10**9, **shape(value)} for start, (_, second, value) in zip(starts, rows, strict=True)]
        points += [{"timeUnixNano": (times[-1] + 15) * 10**9, "flags": 1}] * (series.has_ended and can_end)
        data: dict[str, Any] = {"dataPoints": [{"attributes": attributes, **it} for it in points]}
        data |= {"aggregationTemporality": temporality} if temporality else {}
        data |= {"isMonotonic": name != "updown"} if kind == "sum" else {}
        yield {"name": f"{name}{'.ending' * can_end}.{plain(series.metric.field)}", kind: data}


# The numbers of OTLP's fields, by their names in JSON. Within data points and histograms, the later tables win.
OTLP_FIELDS = {"resourceMetrics": 1, "resource": 1, "scopeMetrics": 2, "metrics": 2, "name": 1, "key": 1, "value": 2, "stringValue": 1}
OTLP_FIELDS |= {"attributes": 1, "gauge": 5, "sum": 7, "histogram": 9, "summary": 11}
OTLP_POINTS = {"dataPoints": 1, "aggregationTemporality": 2, "isMonotonic": 3, "startTimeUnixNano": 2, "timeUnixNano": 3}
OTLP_POINTS |= {"attributes": 7, "flags": 8, "asDouble": 4, "asInt": 6, "count": 4, "sum": 5, "quantileValues": 6, "quantile": 1}
OTLP_HISTOGRAMS = {"attributes": 9, "flags": 10, "bucketCounts": 6, "explicitBounds": 7, "min": 11, "max": 12}


def otlp_protobuf(message: dict[str, Any], numbers: dict[str, int] = OTLP_FIELDS) -> bytes:
    body = b""
    for name, value in message.items():
        is_data = isinstance(value, dict) and "dataPoints" in value
        inner = numbers | OTLP_POINTS | (OTLP_HISTOGRAMS if name == "histogram" else {}) if is_data else numbers
        if name in ("bucketCounts", "explicitBounds"):
            body += nested(numbers[name], b"".join(fixed(1, it)[1:] for it in value))
        elif name in ("aggregationTemporality", "isMonotonic", "flags"):
            body += number(numbers[name], value)
        elif isinstance(value, int | float):
            body += fixed(numbers[name], value)
        else:
            items = value if isinstance(value, list) else [value]
            body += b"".join(nested(numbers[name], it if isinstance(it, str) else otlp_protobuf(it, inner)) for it in items)
    return body


def otlp(random: Random) -> Load:
    """Each host sends one request, half of them as protobuf and half as JSON."""
    hosts = defaultdict(list)
    for series in numeric(random):
        hosts[series.tags["host"]] += otlp_metrics(series)
    found: Load = []
    for at, (host, metrics) in enumerate(hosts.items()):
        resource = {"attributes": [{"key": "host.name", "value": {"stringValue": host}}]}
        request = {"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": metrics}]}]}
        body, kind = (json.dumps(request).encode(), "json") if at % 2 else (otlp_protobuf(request), "x-protobuf")
        found.append(Post("/v1/metrics", {"db": "otlp"}, body, {"Content-Type": f"application/{kind}"}))
    return found


# The name of each is that of its database.
LOADS: dict[str, Callable[[Random], Load]] = {
    it.__name__: it for it in (write_v1, write_v2, write_v3, native, udp, graphite, collectd, remote_write_1, remote_write_2, otlp)
}
