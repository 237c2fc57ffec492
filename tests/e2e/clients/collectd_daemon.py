"""Lets collectd send to gateways and to a real InfluxDB, in its own protocol and in Graphite's, and compares what they store.

Invariant: both servers get the same values from one collectd, and have the same settings. All listen only on 127.0.0.1.
"""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from influxd import PATIENCE_S, Influxd, influxd

TYPES = "/usr/share/collectd/types.db"
TEMPLATES = [
    "collectd.* .host.measurement.field* source=graphite",
    "collectd.*.cpu .host.measurement.cpu.type.field",
    "collectd.*.interface .host.measurement.device.measurement.field",
    "collectd.*.df .host.measurement*",
]
# The first pair has the defaults, and Graphite over TCP. The second has templates, joined values, and Graphite over UDP.
PAIRS = {
    "plain": ("tcp", {}, {"parse-multivalue-plugin": "split"}),
    "shaped": (
        "udp",
        {"templates": TEMPLATES, "tags": ["source=other", "site=lab"], "separator": "_"},
        {"parse-multivalue-plugin": "join"},
    ),
}
COLLECTD = """
Hostname "a host.example"
BaseDir "{directory}"
PIDFile "{directory}/pid"
TypesDB "{types}"
Interval 0.5
AutoLoadPlugin true
LoadPlugin cpu
LoadPlugin df
LoadPlugin interface
LoadPlugin load
LoadPlugin memory
LoadPlugin processes
LoadPlugin uptime
<Plugin network>
{servers}
</Plugin>
<Plugin write_graphite>
{nodes}
</Plugin>
"""
SIGNED = 'SecurityLevel "Sign"\nUsername "user"\nPassword "secret"\n'

Rows = dict[str, list[list[object]]]


def free_ports(count: int) -> list[int]:
    """Different ports that are free for TCP and for UDP."""
    ports: list[int] = []
    with contextlib.ExitStack() as held:
        while len(ports) < count:
            tcp = held.enter_context(socket.create_server(("127.0.0.1", 0)))
            with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as udp:
                udp.bind(tcp.getsockname())
                ports.append(tcp.getsockname()[1])
    return ports


def toml(settings: dict[str, object]) -> str:
    """Settings as the lines of a file."""
    return "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen]:
    """Runs a program, and lets it end properly."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.terminate()


def rows(server: Influxd, database: str) -> Rows:
    """All values of a database, by series and field."""
    answer = server.post("/query", b"", q="SELECT * FROM /./ GROUP BY *", db=database, epoch="ns", chunked="true")
    found: Rows = {}
    for line in answer.splitlines():
        for series in json.loads(line)["results"][0].get("series", []):
            tags = sorted((key, value) for key, value in series.get("tags", {}).items() if value)
            for moment, *values in series["values"]:
                for field, value in zip(series["columns"][1:], values):
                    if value is not None:
                        found.setdefault(f"{series['name']} {tags} {field}", []).append([moment, float(value)])
    return found


def wait_for(problem: Callable[[], object]) -> None:
    """Waits until there is no problem."""
    deadline = time.monotonic() + PATIENCE_S
    while found := problem():
        assert time.monotonic() < deadline, found
        time.sleep(0.5)


def main(directory: Path, stack: contextlib.ExitStack) -> None:
    """Runs collectd until each database has some rounds of values."""
    ports, theirs, servers, nodes = iter(free_ports(8)), "", "", ""
    for name, (protocol, *pair) in PAIRS.items():
        ours: dict[str, object] = {"open": True, "create_databases": True}
        for listener, settings in zip(["graphite", "collectd"], pair):
            their_port, our_port, settings = next(ports), next(ports), settings | {"database": f"{listener}_{name}"}
            ours |= {f"{listener}_{key.replace('-', '_')}": value for key, value in settings.items()}
            ours[listener] = f"127.0.0.1:{our_port}"
            settings |= {"enabled": True, "bind-address": f"127.0.0.1:{their_port}", "batch-timeout": "100ms"}
            if listener == "graphite":
                settings |= {"protocol": protocol, "udp-read-buffer": 4 << 20}
                for port in their_port, our_port:
                    nodes += f'<Node "{port}">\nHost "127.0.0.1"\nPort "{port}"\nProtocol "{protocol}"\n'
                    nodes += f'Prefix "collectd."\nSeparateInstances {json.dumps(name == "shaped")}\n</Node>\n'
            else:
                settings |= {"typesdb": TYPES, "read-buffer": 4 << 20, "security-level": "none"}
                servers += f'Server "127.0.0.1" "{their_port}"\n'
                servers += f'<Server "127.0.0.1" "{our_port}">\n{SIGNED if name == "shaped" else ""}</Server>\n'
            theirs += f"[[{listener}]]\n{toml(settings)}"
        (directory / name).write_text(toml(ours))
        command = [os.environ["QUORATE"], "gateway", "--listen", "127.0.0.1:0", "--config", directory / name]
        ready = json.loads(stack.enter_context(running(*command)).stdout.readline())
        gateway = Influxd(int(ready["addr"].rpartition(":")[2]), directory)
    reference = stack.enter_context(influxd(directory, auth=False, more=theirs))
    databases = [f"{listener}_{name}" for listener in ["graphite", "collectd"] for name in PAIRS]

    def is_short(database: str) -> bool:
        return max(map(len, rows(reference, database).values()), default=0) < 4

    def differences(database: str) -> list[object]:
        got, wanted = rows(gateway, database), rows(reference, database)
        return [(database, key, got.get(key), wanted.get(key)) for key in got | wanted if got.get(key) != wanted.get(key)][:5]

    config = directory / "collectd.conf"
    config.write_text(COLLECTD.format(directory=directory, types=TYPES, servers=servers, nodes=nodes))
    with running("collectd", "-f", "-C", config):
        wait_for(lambda: list(filter(is_short, databases)))
    wait_for(lambda: sum(map(differences, databases), []))
    print(", ".join(f"{len(rows(gateway, database))} equal series and fields in {database}" for database in databases))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work, contextlib.ExitStack() as processes:
        main(Path(work), processes)
