"""What the panels of dashboards cost: many series and windows, many measurements, long ranges, and a flood of writes.

Invariant: each part gives a new server of every system the same rows, and the answers must agree. Processor time is that of all
processes of a system.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from random import Random

from .. import tables
from ..harness.gateway import Connection
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds, rest, seconds_of
from ..harness.peers import InfluxDb
from ..harness.setup import NEVER_MS, NODES, PEERS, Setup, positive
from ..loads import fleet, shape_data
from ..loads.fleet import REPORT_SECONDS, START
from ..loads.questions import DAY, HOUR, Answers, Question, Reader, between, some_hosts, windows
from ..tables import Run

SUMMARY = "the processor time of panels over many series, many measurements and long ranges, and a panel beside a flood"
# The reports of each host that are loaded, and the further ones that the flood repeats.
REPORTS, FLOOD_REPORTS, FLOOD_WRITERS = 500, 100, 4
END = (START + REPORTS * REPORT_SECONDS) // 60 * 60


@dataclass(frozen=True)
class Trial:
    """One system in one part."""

    setup: Setup
    name: str
    system: System
    answers: Answers

    def costs(self, questions: dict[str, Question], flushes: bool = True) -> Run:
        """Lets the system come to rest, and returns the median processor time of each question."""
        if isinstance(self.system, Cluster) and self.name.endswith("finished"):
            self.system.wait_finished()
        if flushes:
            self.system.flush()
        rest(self.system.pids, self.setup.pick(3, 2 * (self.name in PEERS)), share=0.1, patience=60)
        reader, found = Reader(self.system), {}
        for title, question in questions.items():
            self.answers.add(title, self.name, reader.values(question))
            spent: list[float] = []
            end = time.monotonic() + self.setup.pick(1, 0)
            while len(spent) < self.setup.pick(5, 1) or time.monotonic() < end:
                before = processor_seconds(self.system.pids)
                reader.ask(question)
                spent.append(1000 * (processor_seconds(self.system.pids) - before))
            found[title] = {"cpu_ms": statistics.median(spent)}
        return found


def many_series(trial: Trial) -> Run:
    setup, writer = trial.setup, Connection(trial.system.gateway)
    # The series of `days` are long enough for blocks of their own.
    hosts, long_hosts, seconds = setup.pick((4_000, 200, 2 * DAY), (4, 1, 6 * HOUR))
    for lines in fleet.batches(setup, long_hosts, seconds // REPORT_SECONDS):
        writer.deliver((b"\n" + lines).replace(b"\ncpu,", b"\ndays,")[1:])
    size = setup.pick(fleet.BATCH_ROWS, 100)
    rows = fleet.batches(setup, hosts, REPORTS + FLOOD_REPORTS, size)
    for lines in islice(rows, hosts * REPORTS // size):
        writer.deliver(lines)
    later = list(rows)

    def six_hours(tag: str) -> Question:
        start, end = START + seconds - 6 * HOUR, START + seconds
        text = f"SELECT mean(usage_user) FROM days WHERE {between(start, end)} GROUP BY time(20s){tag and ', '}{tag}"
        return windows(text, f"avg(avg_over_time(days_usage_user[20s])) by ({tag})", start, end, 20)

    text = f"SELECT mean(usage_user) FROM cpu WHERE {between(END - HOUR, END)} GROUP BY time(1m), region"
    by_region = windows(text, "avg(avg_over_time(cpu_usage_user[1m])) by (region)", END - HOUR, END, 60)
    # These minutes lie deep within a block, whose values a finished shard must unpack up to there.
    moment = START + seconds * 7 // 8
    text = f"SELECT max(usage_user) FROM days WHERE {between(moment - 300, moment)} GROUP BY hostname"
    short = windows(text, "max(max_over_time(days_usage_user[5m])) by (hostname)", moment - 300, moment, 300)
    questions = {
        "mean by region and minute, of 4,000 hosts over an hour": by_region,
        "one mean of 200 hosts, over six hours by 20 seconds": six_hours(""),
        "the same for each host": six_hours("hostname"),
        "maximum of five minutes, for each of those hosts": short,
    }
    return {"panels": trial.costs(questions)} | ({} if trial.name.endswith("finished") else {"flood": flood(trial, hosts, later)})


def flood(trial: Trial, hosts: int, rows: list[bytes]) -> Run:
    """The time for the last hour of one host at rest, and while writers send as fast as they can."""
    reader, random, (rest_seconds, seconds) = Reader(trial.system), Random(1), trial.setup.pick((1, 6), (0.1, 0.3))

    def median_ms(end: float) -> float:
        times: list[float] = []
        while not times or time.monotonic() < end:
            question = some_hosts([random.randrange(hosts)], END + FLOOD_REPORTS * REPORT_SECONDS // 60 * 60)
            times.append(1000 * seconds_of(partial(reader.ask, question)))
            time.sleep(0.05)
        return statistics.median(times)

    def write(share: list[bytes]) -> int:
        writer, written = Connection(trial.system.gateway), 0
        for lines, count in cycle([(lines, lines.count(b"\n")) for lines in share]):
            if time.monotonic() > end:
                break
            writer.deliver(lines)
            written += count
        return written

    rest_ms, end = median_ms(time.monotonic() + rest_seconds), time.monotonic() + seconds
    with ThreadPoolExecutor(FLOOD_WRITERS) as writers:
        written = writers.map(write, (rows[first::FLOOD_WRITERS] for first in range(FLOOD_WRITERS)))
        return {"rest_ms": rest_ms, "flood_ms": median_ms(end), "rows_per_s": sum(written) / seconds}


def measurements(trial: Trial) -> Run:
    """Two points in each of many measurements, as Home Assistant writes them."""
    system, count = trial.system, trial.setup.pick(2_000, 20)
    system.gateway.query("", f"CREATE RETENTION POLICY long ON bench DURATION INF REPLICATION {len(system.servers)}")
    points = ((at % count, at % 977 / 10, START + at * 300 // count) for at in range(2 * count))
    lines = "".join(f"sensor.e{number},domain=sensor,entity_id=e{number} value={value} {at}000000000\n" for number, value, at in points)
    Connection(system.gateway).deliver(lines.encode())
    means = f"FROM /^sensor/ WHERE {between(START, START + 600)} GROUP BY time(10m), *"
    questions = {
        "the mean of each of 2,000 measurements": Question(f"SELECT mean(value) {means}"),
        "the same `INTO` another policy": Question(f"SELECT mean(value) AS value INTO long.:MEASUREMENT {means}"),
        "the last value of each": Question("SELECT last(value) FROM /^sensor/"),
    }
    return {"measurements": trial.costs(questions, flushes=False)}


def long_ranges(trial: Trial) -> Run:
    """Hourly values of 200 hosts in 90 daily shards, and the shape `home` in 104 weekly ones."""
    (days, hosts, share), random, writer = trial.setup.pick((90, 200, 1), (2, 5, 0.01)), Random(1), Connection(trial.system.gateway)
    trial.system.create_database("daily", "SHARD DURATION 1d")
    end = shape_data.START + shape_data.WEEK
    first_day, first_week = end - days * DAY, end - int(104 * share) * shape_data.WEEK
    for day in range(first_day, end, DAY):
        hours = range(day, day + DAY, HOUR)
        lines = "".join(f"load,host=h{host} v={random.randrange(1_000) / 10} {at}000000000\n" for at in hours for host in range(hosts))
        writer.deliver(lines.encode(), "/write?db=daily")
    for request in shape_data.home(random, share).requests:
        writer.deliver(str(request).encode())
    by_hour = f"SELECT mean(v) FROM load WHERE {between(first_day, end)} GROUP BY time(1h)"
    # The offset lets the first window begin with the range, as it does in MetricsQL.
    step, sensor = trial.setup.pick(4 * DAY, DAY), "room_6_sensor"
    one = f"SELECT mean(value) FROM W WHERE entity_id = '{sensor}' AND {between(first_week, end)}"
    one += f" GROUP BY time({step}s, {first_week % step}s)"
    questions = {
        "90 days": windows(by_hour, "avg(avg_over_time(load_v[1h]))", first_day, end, HOUR, "daily"),
        "two years of one sensor": windows(one, f'avg_over_time(W_value{{entity_id="{sensor}"}}[{step}s])', first_week, end, step),
    }
    return {"long ranges": trial.costs(questions)}


# Each part, with the systems that its tables have.
PARTS: dict[str, tuple[Callable[[Trial], Run], list[str]]] = {
    "many-series": (many_series, [*NODES, "vm"]),
    "measurements": (measurements, ["http", "three", "influx"]),
    "long-ranges": (long_ranges, [*NODES, *PEERS]),
}


def measure(setup: Setup, parts: list[str], systems: list[str], answers: Answers) -> Run:
    found: Run = {}
    for part in parts:
        load_and_ask, members = PARTS[part]
        for name in (name for name in members if name in systems):
            print(f"{part}: {name}", file=sys.stderr)
            settings = setup.compaction(4_000 if name.endswith("finished") else NEVER_MS, 2_000)
            # In real life, the rows of old shards are in the files of InfluxDB, and not in its cache.
            with setup.system(name, settings, {InfluxDb.SNAPSHOT: "3s"} if part == "long-ranges" else {}) as system:
                found.setdefault(name, {}).update(load_and_ask(Trial(setup, name, system, answers)))
    return found


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="measure only these parts")
    kinds = "http and three are one and three nodes with open shards, and the others have finished ones"
    parser.add_argument("--systems", nargs="+", choices=NODES, help=f"beside the peers, measure only these: {kinds}")
    parser.add_argument("--runs", type=positive, default=1, help="the runs, whose median counts (default: 1)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems, answers = [*(arguments.systems or setup.pick(list(NODES), ["http"])), *setup.peers], Answers()
    runs = [measure(setup, arguments.parts, systems, answers) for _ in range(arguments.runs)]
    print("\n\n".join(tables.panels(runs, tables.TITLES).values()))
    answers.check()
