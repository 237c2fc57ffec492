"""Generates the traffic of each protocol by which points arrive, and sends that of the listeners.

Invariant: each kind of traffic has names of its own, so that its points can be counted afterwards. No datagram is sent while the
receiver's socket has a backlog, so none is lost.
"""

import gzip
import socket
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from ..harness.launcher import HERE
from ..harness.process import wait_until
from .shape_data import batches, labels_of, lines, message, remote_writes
from .sweep_data import LIVE_END, Walks

ROUNDS = 10
INTERVAL = 15
FIRST_SECOND = LIVE_END - ROUNDS * INTERVAL
COLLECTD_TYPES = "gauge value:GAUGE:U:U\n"
GRAPHITE_TEMPLATE = "servers.* .host.measurement*"
# So many full datagrams fit into the smallest default buffer of a socket.
BURST_DATAGRAMS = 40


@dataclass(frozen=True)
class Report:
    """The values of all metrics of one host at one time."""

    host: str
    second: int
    values: list[float]


@dataclass(frozen=True)
class Fleet:
    hosts: int
    metrics: int

    def reports(self) -> Iterator[Report]:
        walks = Walks(Random(8))
        for second in range(FIRST_SECOND, LIVE_END, INTERVAL):
            for host in range(self.hosts):
                yield Report(f"host{host}", second, [walks.step(host, metric) for metric in range(self.metrics)])


def line_points(fleet: Fleet, prefix: str) -> Iterator[str]:
    for report in fleet.reports():
        for metric, value in enumerate(report.values):
            yield f"{prefix}{metric % 10},host={report.host},part=part{metric // 10} value={value} {report.second * 10**9}"


def line_requests(fleet: Fleet, prefix: str, size: int) -> list[bytes]:
    return [f"{request}\n".encode() for request in lines(line_points(fleet, prefix), size)]


def new_field_requests(fleet: Fleet, prefix: str) -> list[bytes]:
    """Each request has one point, with a field that its measurement has not had before."""
    reports = enumerate(fleet.reports())
    return [f"{prefix},host={report.host} value=1,field{number}=1 {report.second * 10**9}".encode() for number, report in reports]


def remote_write_requests(fleet: Fleet, prefix: str) -> list[bytes]:
    return remote_writes(
        (labels_of({"__name__": f"{prefix}{metric}", "instance": report.host, "job": "node"}), value, 1_000 * report.second)
        for report in fleet.reports()
        for metric, value in enumerate(report.values)
    )


def otlp_attribute(number: int, key: str, value: str) -> bytes:
    return message(number, message(1, key.encode()) + message(2, message(1, value.encode())))


def otlp_resource(report: Report, prefix: str) -> bytes:
    """A request with one resource, whose gauges have five points each. Joined requests are a request too."""
    resource = {"host.name": report.host, "service.name": "checkout", "service.instance.id": f"checkout-on-{report.host}"}
    resource |= {"process.runtime.name": "cpython", "telemetry.sdk.language": "python", "telemetry.sdk.version": "1.30.0"}
    attributes = b"".join(otlp_attribute(1, key, value) for key, value in resource.items())

    metrics = []
    for metric, values in enumerate(batches(report.values, 5)):
        # A point has its time in field 3 and its double in field 4.
        points = (
            struct.pack("<BQBd", 3 << 3 | 1, report.second * 10**9, 4 << 3 | 1, value) + otlp_attribute(7, "queue", f"queue{queue}")
            for queue, value in enumerate(values)
        )
        gauge = b"".join(message(1, point) for point in points)
        metrics.append(message(2, message(1, f"{prefix}{metric}".encode()) + message(5, gauge)))

    return message(1, message(1, attributes) + message(2, b"".join(metrics)))


def otlp_programs(fleet: Fleet, prefix: str) -> list[bytes]:
    return [otlp_resource(report, prefix) for report in fleet.reports()]


def otlp_collector(fleet: Fleet, prefix: str) -> list[bytes]:
    """A collector joins about 8,000 points, and compresses them."""
    return [gzip.compress(b"".join(batch), 1) for batch in batches(otlp_programs(fleet, prefix), 8_000 // fleet.metrics)]


def graphite_lines(fleet: Fleet, prefix: str) -> list[bytes]:
    def text(report: Report) -> str:
        return "".join(f"{prefix}.{report.host}.load.kind{metric} {value} {report.second}\n" for metric, value in enumerate(report.values))

    return [text(report).encode() for report in fleet.reports()]


def collectd_part(kind: int, content: bytes) -> bytes:
    return struct.pack(">HH", kind, 4 + len(content)) + content


def collectd_packets(fleet: Fleet, prefix: str) -> list[bytes]:
    """The parts are the host (0), the time (1), the plugin (2), the type (4), its instance (5) and the values (6)."""
    packets = []
    for report in fleet.reports():
        head = collectd_part(0, f"{report.host}\0".encode()) + collectd_part(1, struct.pack(">Q", report.second))
        head += collectd_part(2, f"{prefix}\0".encode()) + collectd_part(4, b"gauge\0")

        # A gauge has the type 1, and is the only number of the protocol in little-endian order.
        parts = (
            collectd_part(5, f"kind{metric}\0".encode()) + collectd_part(6, struct.pack(">HB", 1, 1) + struct.pack("<d", value))
            for metric, value in enumerate(report.values)
        )
        packets += [head + b"".join(batch) for batch in batches(parts, 40)]
    return packets


def wide_lines(fleet: Fleet, measurement: str) -> list[bytes]:
    """Requests of line protocol with a field for each metric."""

    def point(report: Report) -> str:
        fields = ",".join(f"column{metric}={value}" for metric, value in enumerate(report.values))
        return f"{measurement},host={report.host} {fields} {report.second * 10**9}"

    return [f"{request}\n".encode() for request in lines(map(point, fleet.reports()), 5_000)]


def csv_table(fleet: Fleet) -> list[bytes]:
    """The header, and the rows with the points of `wide_lines`."""

    def row(report: Report) -> str:
        date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(report.second))
        return ",".join([date, report.host, *map(str, report.values)]) + "\n"

    header = ",".join(["time", "host", *(f"column{metric}" for metric in range(fleet.metrics))]) + "\n"
    return [header.encode(), "".join(map(row, fleet.reports())).encode()]


def has_backlog(port: int) -> bool:
    """Whether datagrams wait in a socket of this port."""
    sockets = (line.split() for line in Path("/proc/net/udp").read_text().splitlines()[1:])
    return any(columns[1].endswith(f":{port:04X}") and int(columns[4].partition(":")[2], 16) for columns in sockets)


def send_datagrams(port: int, datagrams: list[bytes]) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for burst in batches(datagrams, BURST_DATAGRAMS):
            for datagram in burst:
                sender.sendto(datagram, (HERE.address, port))
            wait_until("a listener to read its datagrams", lambda: not has_backlog(port), 60, pause=0.002)


def send_stream(port: int, pieces: list[bytes]) -> None:
    with socket.create_connection((HERE.address, port), timeout=120) as sender:
        for piece in pieces:
            sender.sendall(piece)
