"""Loads one system, measures the questions of `panels.sh`, and compares the answers of several systems.

Invariants: every system gets the same rows, and no cache of results is used. Processor time is that of all its processes.
"""

import json
import math
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from queries import BATCH_ROWS, DAY, REPORT_S, START, Question, Questions, Server, await_dense_passes, batches, hourly, last, recent, windows
from tables import panel_tables

SHRINK = int(os.environ.get("SHRINK", "1"))
# The hosts of each data set, and their reports. The series of the second one are long enough for blocks of their own.
FLEET, TWO_DAYS = (4_000 // SHRINK, 500), (200 // SHRINK, 2 * DAY // REPORT_S)
END = (START + FLEET[1] * REPORT_S) // 60 * 60
MEASUREMENTS = 2_000 // SHRINK
# Each question is repeated for this long, and at least so many times.
ASK_S, ASK_TIMES = 1, 5
# The flood repeats the rows of so many reports of each host, over so many connections.
FLOOD_S, FLOOD_REPORTS, FLOOD_WRITERS = 6, 100, 4


def by_region(*_: object) -> Question:
    text = f"SELECT mean(usage_user) FROM cpu WHERE time >= {END - 3600}s AND time < {END}s GROUP BY time(1m), region"
    return Question(text, *windows("avg(avg_over_time(cpu_usage_user[1m])) by (region)", END - 3600, END, 60))


def six_hours(tags: str) -> Question:
    start, end = START + 2 * DAY - 6 * 3600, START + 2 * DAY
    text = f"SELECT mean(usage_user) FROM days WHERE time >= {start}s AND time < {end}s GROUP BY time(20s){tags and ', '}{tags}"
    return Question(text, *windows(f"avg(avg_over_time(days_usage_user[20s])) by ({tags})", start, end, 20))


def one_host(dice: random.Random) -> Question:
    """The last hour of a host, with the rows of the flood."""
    host, end = f"host_{dice.randrange(FLEET[0])}", END + FLOOD_REPORTS * REPORT_S // 60 * 60
    text = f"SELECT max(usage_user) FROM cpu WHERE hostname = '{host}' AND time >= {end - 3600}s AND time < {end}s GROUP BY time(1m)"
    return Question(text, *windows(f'max(max_over_time(cpu_usage_user{{hostname="{host}"}}[1m]))', end - 3600, end, 60))


PANELS: Questions = {
    "mean by region and minute, of 4,000 hosts over an hour": by_region,
    "one mean of 200 hosts, over six hours by 20 seconds": lambda *_: six_hours(""),
    "the same for each host": lambda *_: six_hours("hostname"),
    "maximum of five minutes, for each of 4,000 hosts": recent,
    "last values of 4,000 hosts": last,
    "mean by hour and host of ten fields": hourly,
}

MEANS = f"FROM /^sensor/ WHERE time >= {START}s AND time < {START + 600}s GROUP BY time(10m), *"
STATEMENTS = {
    "the mean of each of 2,000 measurements": f"SELECT mean(value) {MEANS}",
    "the same `INTO` another policy": f"SELECT mean(value) AS value INTO long.:MEASUREMENT {MEANS}",
    "the last value of each": "SELECT last(value) FROM /^sensor/",
}


def cpu_ms(pids: list[int]) -> float:
    """Reads the clocks of these processes, which are finer than the ticks in /proc."""
    return 1000 * sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def await_rest(pids: list[int]) -> None:
    """Waits until the processes have used less than a tenth of a core for three seconds, or for a minute at most."""
    quiet = 0
    for _ in range(60):
        before = cpu_ms(pids)
        time.sleep(1)
        quiet = quiet + 1 if cpu_ms(pids) - before < 100 else 0
        if quiet == 3:
            return


def cost(server: Server, pids: list[int], path: str, body: bytes | None = None) -> dict[str, Any]:
    """The values of an answer, and the median processor time that it takes."""
    values, spent, begun = server.values(server.send(path, body)), [], time.monotonic()
    while len(spent) < ASK_TIMES or time.monotonic() - begun < ASK_S:
        before = cpu_ms(pids)
        server.send(path, body)
        spent.append(cpu_ms(pids) - before)
    return {"cpu_ms": statistics.median(spent), "values": values}


def fleet(program: str, hosts: int, reports: int) -> Iterator[bytes]:
    command = [program, str(hosts * reports), "--hosts", str(hosts), "--values", "decimal", "--framed", str(BATCH_ROWS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout
        yield from batches(Path(f"/dev/fd/{process.stdout.fileno()}"))


def measurements(system: str, port: int, pids: list[int]) -> dict[str, Any]:
    """Two points in each of many measurements, as Home Assistant writes them. They get a database of their own."""
    server, copies = Server(system, port), len(pids)

    def path(statement: str) -> str:
        return "/query?" + urlencode({"db": "home", "epoch": "s", "q": statement})

    server.send(path(f"CREATE DATABASE home WITH REPLICATION {copies}; CREATE RETENTION POLICY long ON home DURATION INF REPLICATION {copies}"), b"")
    points = ((at % MEASUREMENTS, at % 977 / 10, START + at * 300 // MEASUREMENTS) for at in range(2 * MEASUREMENTS))
    lines = "".join(f"sensor.e{number},domain=sensor,entity_id=e{number} value={value} {at}\n" for number, value, at in points)
    server.send("/write?db=home&precision=s", lines.encode())
    await_rest(pids)
    return {name: cost(server, pids, path(statement), b"") for name, statement in STATEMENTS.items()}


def flood(system: str, port: int, rows: list[bytes]) -> dict[str, float]:
    """The time for one host at rest, and while writers send as fast as they can."""
    server, dice = Server(system, port), random.Random(1)

    def median_ms(end: float) -> float:
        times = []
        while time.monotonic() < end:
            sent = time.perf_counter()
            server.ask(one_host(dice))
            times.append(1000 * (time.perf_counter() - sent))
            time.sleep(0.05)
        return statistics.median(times)

    def write(share: list[bytes]) -> int:
        writer, written = Server(system, port), 0
        for lines, count in cycle([(lines, lines.count(b"\n")) for lines in share]):
            if time.monotonic() > end:
                break
            writer.write(lines)
            written += count
        return written

    rest_ms, end = median_ms(time.monotonic() + ASK_S), time.monotonic() + FLOOD_S
    with ThreadPoolExecutor(FLOOD_WRITERS) as writers:
        written = writers.map(write, (rows[first::FLOOD_WRITERS] for first in range(FLOOD_WRITERS)))
        return {"rest_ms": rest_ms, "flood_ms": median_ms(end), "rows_per_s": sum(written) / FLOOD_S}


def measure(system: str, port: int, program: str, pids: list[int]) -> dict[str, Any]:
    is_finished, found = system.endswith("finished"), {}
    if not is_finished and system != "vm":
        found["measurements"] = measurements(system, port, pids)
    if system == "influx":
        return found
    server, rows = Server(system, port), fleet(program, FLEET[0], FLEET[1] + FLOOD_REPORTS)
    for lines in fleet(program, *TWO_DAYS):
        server.write((b"\n" + lines).replace(b"\ncpu,", b"\ndays,")[1:])
    for lines in islice(rows, math.prod(FLEET) // BATCH_ROWS):
        server.write(lines)
    later = list(rows)
    if is_finished:
        await_dense_passes(server)
    if system == "vm":
        server.send("/internal/force_flush")
    await_rest(pids)
    server = Server(system, port)
    found["panels"] = {name: cost(server, pids, server.path(make(random.Random(0), END))) for name, make in PANELS.items()}
    if not is_finished:
        found["flood"] = flood(system, port, later)
    return found


def report(work: Path, systems: list[str]) -> int:
    """Prints the tables, saves the figures for `figures.py`, and returns 1 if two systems have answered differently."""
    run = {system: json.loads((work / f"panels-{system}.json").read_text()) for system in systems}
    firsts: dict[str, tuple[str, list[float]]] = {}
    differences = 0
    for system, found in run.items():
        for name, it in (found.get("panels", {}) | found.get("measurements", {})).items():
            values = it.pop("values")
            other, first = firsts.setdefault(name, (system, values))
            if not values or len(values) != len(first) or not all(map(math.isclose, values, first)):
                print(f"{name}: {system} differs: {len(values)} values, and {other} has {len(first)}", file=sys.stderr)
                differences += 1
    (work / "panels.json").write_text(json.dumps(run))
    print("\n\n".join(panel_tables([run], {"vm": "VictoriaMetrics", "influx": "InfluxDB"}).values()))
    return 1 if differences else 0


if __name__ == "__main__":
    if sys.argv[1] == "measure":
        json.dump(measure(sys.argv[2], int(sys.argv[3]), sys.argv[4], [int(pid) for pid in sys.argv[5:]]), sys.stdout)
    else:
        sys.exit(report(Path(sys.argv[2]), sys.argv[3:]))
