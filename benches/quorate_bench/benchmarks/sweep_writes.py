"""Makes the cases of the sweep for each way by which points arrive, and the settings of the listeners that they need.

Invariant: all systems of a case get the same points, and the case counts and adds them up afterwards. The benchmark's own sending is
never counted, so `quorate write` is compared with the peers' servers alone.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

from ..harness.gateway import REMOTE_WRITE
from ..harness.launcher import HERE, Settings, System, free_port
from ..harness.peers import VictoriaMetrics
from ..loads import sweep_senders as senders
from ..loads.sweep_data import LIVE_END, send
from ..loads.sweep_senders import Fleet
from .sweep_changes import count_and_sum, quorate
from .sweep_testbed import QUORATE, Action, Change

# Each listener writes into the database of its name.
LISTENERS = ["udp", "graphite", "collectd"]
PROTOBUF = {"Content-Type": "application/x-protobuf"}


class Listeners:
    """The ports of the listeners of each system."""

    def __init__(self, scratch: Path) -> None:
        self.types = scratch / "types.db"
        self.types.write_text(senders.COLLECTD_TYPES)
        self.ports_by_name: dict[str, dict[str, int]] = {}
        self.ports: dict[System, dict[str, int]] = {}

    def settings(self, name: str) -> Settings:
        ports = self.ports_by_name[name] = {listener: free_port() for listener in LISTENERS}
        addresses = {listener: f"{HERE.address}:{port}" for listener, port in ports.items()}
        if name == "vm":
            return {"-influxListenAddr": addresses["udp"], "-graphiteListenAddr": addresses["graphite"]}

        settings: dict[str, str | int | list[str]] = {}
        if name == "influx":
            # The second pair of brackets makes each section an element of an array.
            for listener, address in addresses.items():
                own: Settings = {"enabled": True, "bind-address": address, "database": listener, "batch-timeout": "1s"}
                settings |= {f"[{listener}].{key}": value for key, value in own.items()}
            return settings | {"[graphite].templates": [senders.GRAPHITE_TEMPLATE], "[collectd].typesdb": str(self.types)}

        for listener, address in addresses.items():
            settings |= {listener: address, f"{listener}_database": listener}
        settings |= {"graphite_templates": [senders.GRAPHITE_TEMPLATE], "collectd_typesdb": str(self.types)}
        return {f"gateway_settings.{key}": value for key, value in settings.items()}

    def attach(self, name: str, system: System) -> None:
        """Takes a system that was started with the settings for this name."""
        self.ports[system] = self.ports_by_name[name]
        for listener in LISTENERS:
            system.create_database(listener)


Sender = Callable[[Listeners, System, list[bytes]], None]


def post_lines(_: Listeners, system: System, bodies: list[bytes]) -> None:
    send(system, bodies, "/write?db=bench")


def post_remote_write(_: Listeners, system: System, bodies: list[bytes]) -> None:
    send(system, bodies, system.remote_write, REMOTE_WRITE)


def post_otlp(headers: dict[str, str], _: Listeners, system: System, bodies: list[bytes]) -> None:
    send(system, bodies, "/opentelemetry/v1/metrics" if isinstance(system, VictoriaMetrics) else "/v1/metrics?db=bench", headers)


def send_datagrams(listener: str, listeners: Listeners, system: System, datagrams: list[bytes]) -> None:
    senders.send_datagrams(listeners.ports[system][listener], datagrams)


def send_graphite(listeners: Listeners, system: System, pieces: list[bytes]) -> None:
    senders.send_stream(listeners.ports[system]["graphite"], pieces)


@dataclass(frozen=True)
class Way:
    """Traffic whose names begin with `prefix`. The fleet has its usual size."""

    prefix: str
    fleet: Fleet
    generate: Callable[[Fleet, str], list[bytes]]
    sender: Sender
    peers: list[str] = field(default_factory=lambda: ["influx", "vm"])
    # Where Quorate and InfluxDB store the points. Without a pattern, the names of the measurements begin with the prefix.
    database: str = "bench"
    pattern: str = ""
    stored_field: str = "value"


USUAL = Fleet(hosts=30, metrics=200)
WAYS = {
    "line protocol in batches": Way("batch", USUAL, partial(senders.line_requests, size=5_000), post_lines),
    "line protocol point by point": Way("single", Fleet(10, 5), partial(senders.line_requests, size=1), post_lines),
    "line protocol with new fields": Way("schema", Fleet(5, 1), senders.new_field_requests, post_lines, ["influx"]),
    "line protocol over UDP": Way("udp", USUAL, partial(senders.line_requests, size=20), partial(send_datagrams, "udp"), database="udp"),
    "remote write": Way("scraped", USUAL, senders.remote_write_requests, post_remote_write),
    "OTLP from single programs": Way("program", USUAL, senders.otlp_programs, partial(post_otlp, PROTOBUF), ["vm"], stored_field="gauge"),
    "OTLP from a collector": Way(
        "collector",
        USUAL,
        senders.otlp_collector,
        partial(post_otlp, PROTOBUF | {"Content-Encoding": "gzip"}),
        ["vm"],
        stored_field="gauge",
    ),
    "Graphite with a template": Way("servers", Fleet(50, 20), senders.graphite_lines, send_graphite, database="graphite", pattern="^load"),
    "Graphite without a template": Way("plain", Fleet(50, 20), senders.graphite_lines, send_graphite, database="graphite"),
    "collectd": Way("plugin", USUAL, senders.collectd_packets, partial(send_datagrams, "collectd"), ["influx"], database="collectd"),
}
FILE_FLEET = Fleet(hosts=3_000, metrics=5)


def scaled(fleet: Fleet, scale: float) -> Fleet:
    return Fleet(max(1, round(fleet.hosts * scale)), fleet.metrics)


def way_case(name: str, way: Way, scale: float, listeners: Listeners) -> Change:
    bodies = cache(partial(way.generate, scaled(way.fleet, scale), way.prefix))
    source = f"/{way.pattern or '^' + way.prefix}/"
    selector = f'{{__name__=~"{way.prefix}.*"}}[1h]'
    return Change(
        title=f"input: {name}",
        text=name,
        prepare=lambda _: bodies(),
        actions=dict.fromkeys([QUORATE, *way.peers], lambda system: way.sender(listeners, system, bodies())),
        read_back=lambda system: count_and_sum(system, way.database, source, way.stored_field, selector, LIVE_END),
    )


def file_case(form: str, scale: float, scratch: Path) -> Change:
    """`form` is the suffix of the file. InfluxDB reads no CSV, so it gets line protocol in both cases."""
    fleet, measurement, file = scaled(FILE_FLEET, scale), f"file_{form}", scratch / f"points.{form}"
    requests = cache(partial(senders.wide_lines, fleet, measurement))
    table = cache(partial(senders.csv_table, fleet))
    flags = ["--measurement", measurement, "--tags", "host"] if form == "csv" else []

    def prepare(_: System) -> None:
        file.write_bytes(b"".join(table() if form == "csv" else requests()))

    def post_requests(system: System) -> None:
        send(system, requests(), "/write?db=bench")

    def post_table(system: System) -> None:
        metrics = (f"{3 + metric}:metric:{measurement}_column{metric}" for metric in range(fleet.metrics))
        send(system, table()[1:], "/api/v1/import/csv?format=" + ",".join(["1:time:rfc3339", "2:label:host", *metrics]))

    actions: dict[str, Action] = {
        QUORATE: lambda system: quorate(system, "write", "bench", file, *flags),
        "influx": post_requests,
        "vm": post_table if form == "csv" else post_requests,
    }
    return Change(
        title=f"input: quorate write of {'CSV' if form == 'csv' else 'line protocol'}",
        text=" ".join(["quorate write bench", file.name, *flags]),
        prepare=prepare,
        actions=actions,
        read_back=lambda system: count_and_sum(system, "bench", measurement, "column1", f"{measurement}_column1[1h]", LIVE_END),
    )


def cases(scale: float, listeners: Listeners, scratch: Path) -> Iterator[Change]:
    for name, way in WAYS.items():
        yield way_case(name, way, scale, listeners)

    for form in ("lp", "csv"):
        yield file_case(form, scale, scratch)
