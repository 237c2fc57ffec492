"""Measures the question "What is the latest state of each device?" after a week and after a year of weekly shards.

One device in twenty has been silent for at least half of the time, so the question can have no time range.
Invariant: all systems give the same answers.
"""

import argparse
import statistics
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from random import Random

from ..harness.gateway import Connection
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds, rest
from ..harness.peers import VictoriaMetrics
from ..harness.setup import Setup
from ..harness.turns import loaded
from ..loads import stages
from ..loads.questions import DAY, Answers, Question, Reader
from ..loads.shape_data import WEEK, lines
from ..tables import TITLES, number, print_table

SUMMARY = "the CPU time for the latest state of many devices, after a week and after a year"
# A Monday, on which weekly shard groups begin.
END = 1_704_067_200
NS = 10**9
CUSTOMERS = 200


@dataclass(frozen=True)
class Fleet:
    devices: int
    weeks: int

    def reports(self) -> Iterator[str]:
        """Two reports of each device in each week, in the order of time."""
        dice = Random(1)
        silent_weeks = [dice.randrange(self.weeks // 2, self.weeks) if device % 20 == 0 else 0 for device in range(self.devices)]
        for weeks_ago in range(self.weeks, 0, -1):
            for day in (1, 5):
                start = END - weeks_ago * WEEK + day * DAY
                for device in range(self.devices):
                    if weeks_ago > silent_weeks[device]:
                        fields = f"wh={dice.randrange(10**6)},watts={dice.randrange(22_000)}"
                        yield f"meter,customer=c{device % CUSTOMERS},device=d{device} {fields} {(start + device) * NS}"


def instant(influxql: str, metricsql: str) -> Question:
    return Question(influxql, "/api/v1/query", {"query": metricsql, "time": END})


QUESTIONS = {
    "the last value of each device": instant(
        "SELECT last(wh) FROM meter GROUP BY device",
        "max(last_over_time(meter_wh[400d])) by (device)",
    ),
    "the newest row of each device": instant(
        "SELECT wh, watts FROM meter GROUP BY device ORDER BY time DESC LIMIT 1",
        'last_over_time({__name__=~"meter_.*"}[400d]) keep_metric_names',
    ),
    "the last value of one customer's devices": instant(
        "SELECT last(wh) FROM meter WHERE customer = 'c7' GROUP BY device",
        'max(last_over_time(meter_wh{customer="c7"}[400d])) by (device)',
    ),
}


def load(setup: Setup, fleet: Fleet, system: System) -> None:
    if not isinstance(system, VictoriaMetrics):
        system.gateway.query("", "DROP DATABASE bench")
        system.create_database("bench", "SHARD DURATION 7d")
    with closing(Connection(system.gateway)) as connection:
        for request in lines(fleet.reports(), 5_000):
            connection.deliver(request.encode())
    system.flush()
    if isinstance(system, Cluster) or not setup.is_tiny:
        stages.settle(setup, system)


def cpu_ms(system: System, reader: Reader, question: Question, repeats: int) -> float:
    before = processor_seconds(system.pids)
    for _ in range(repeats):
        reader.ask(question)
    return 1e3 * (processor_seconds(system.pids) - before) / repeats


def measure(setup: Setup, fleet: Fleet, names: list[str]) -> Iterator[list[str]]:
    """For each question, the median CPU time of each system, over rounds in which they take turns."""
    start = partial(setup.system, quorate=stages.open_settings(setup), influx=stages.OPEN_INFLUX)
    with loaded(names, start, partial(load, setup, fleet)) as running:
        systems = {name: system for name, (system, _) in running.items()}
        rest([pid for system in systems.values() for pid in system.pids], setup.pick(2, 0), share=0.1, patience=120)

        for title, question in QUESTIONS.items():
            answers = Answers()
            costs: dict[str, list[float]] = {name: [] for name in systems}
            for _ in range(setup.pick(3, 1)):
                for name, system in systems.items():
                    reader = Reader(system)
                    with closing(reader.connection):
                        answers.add(title, name, reader.values(question))
                        costs[name].append(cpu_ms(system, reader, question, 1 if name == "influx" else setup.pick(5, 1)))
            answers.check()
            yield [title, str(fleet.weeks), *(number(statistics.median(rounds)) for rounds in costs.values())]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--devices", type=int, default=20_000, metavar="N", help="the number of devices [default: 20000]")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    names = ["http", *setup.peers]
    fleets = [Fleet(setup.pick(arguments.devices, 40), weeks) for weeks in setup.pick([1, 52], [6])]
    print("The cells are milliseconds of CPU time for a repeated question.\n")
    head = ["question", "weeks", *(TITLES[name] for name in names)]
    print_table(head, (row for fleet in fleets for row in measure(setup, fleet, names)))
