"""Times eight questions at rest and beside a steady load, on Quorate and its peers.

Invariant: every system gets the same rows and the same sequence of random hosts, and the answers must agree. A time runs from sending
a request until the last byte of its answer. Each system is loaded once, and all rounds at rest come before those that add rows.
"""

import argparse
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice, product
from random import Random

from .. import tables
from ..harness.gateway import Connection
from ..harness.launcher import System
from ..harness.meter import MIB, memory_bytes, processor_seconds, rest, seconds_of
from ..harness.setup import NEVER_MS, NODES, PEERS, Setup, positive
from ..harness.turns import loaded
from ..loads import fleet
from ..loads.fleet import BATCH_ROWS, REPORT_SECONDS, START
from ..loads.questions import DAY, HOUR, Answers, Question, Reader, between, hourly, last, recent, some_hosts, windows
from ..tables import Run

SUMMARY = "the time and the cost of eight questions, at rest and beside a load"
REPORTS, YEAR = 500, START - 400 * DAY
Questions = dict[str, Callable[[Random], Question]]


def year(random: Random) -> Question:
    host, end = random.randrange(20), YEAR + 365 * DAY
    text = f"SELECT mean(v) FROM year WHERE host = 'h{host}' AND {between(YEAR, end)} GROUP BY time(1d)"
    return windows(text, f'avg_over_time(year_v{{host="h{host}"}}[1d])', YEAR, end, DAY)


def raw(random: Random) -> Question:
    pattern = f"host_[1-3]?[0-9]?[0-9]?{random.randrange(10)}"
    text = f"SELECT usage_user FROM cpu WHERE hostname =~ /^{pattern}$/ AND time < {START + 5000}s GROUP BY hostname"
    return Question(text, "/api/v1/export", {"match[]": f'cpu_usage_user{{hostname=~"{pattern}"}}', "start": START, "end": START + 4999})


def tag_values(_: Random) -> Question:
    text = f"SHOW TAG VALUES FROM wide WITH KEY = shelf WHERE time >= {START}s AND time <= {START + 60}s"
    return Question(text, "/api/v1/label/shelf/values", {"start": START, "end": START + 60})


def questions(hosts: int, now: Callable[[], int]) -> Questions:
    return {
        "one host, maximum by minute over an hour": lambda random: some_hosts(random.sample(range(hosts), 1), now()),
        "eight hosts, the same": lambda random: some_hosts(random.sample(range(hosts), 8), now()),
        "all hosts, maximum of five minutes": lambda _: recent(now()),
        "the last value of every host": lambda _: last(now()),
        "one host by day over a year": year,
        "mean by hour and host of ten fields": lambda _: hourly(),
        "200,000 raw values": raw,
        "1,000 values of a tag among 100,000 series": tag_values,
    }


def other_rows(days: int, series: int) -> Iterator[str]:
    """Hourly values of 20 hosts, and many series with one value each."""
    random, end = Random(1), YEAR + days * DAY
    for week in range(YEAR, end, 7 * DAY):
        hours = range(week, min(week + 7 * DAY, end), HOUR)
        yield "".join(f"year,host=h{host} v={random.randrange(10_000) / 100} {at}000000000\n" for at in hours for host in range(20))
    for first in range(0, series, BATCH_ROWS):
        yield "".join(f"wide,id={it},shelf={it % 1000} v=1 {START}000000000\n" for it in range(first, min(first + BATCH_ROWS, series)))


def medians(system: System, asked: Questions, seconds: float) -> Run:
    """For each question: the median time, the mean CPU time of the system, and its memory after the last answer.

    A question is repeated for so many seconds, and for up to twice as long while it has had fewer than five answers.
    """
    reader, found = Reader(system), {}
    for name, make in asked.items():
        times: list[float] = []
        random, end, before = Random(name), time.monotonic() + seconds, processor_seconds(system.pids)
        while not times or time.monotonic() < end + seconds * (len(times) < 5):
            times.append(1000 * seconds_of(partial(reader.ask, make(random))))
        cpu_ms = 1000 * (processor_seconds(system.pids) - before) / len(times)
        found[name] = {"ms": statistics.median(times), "cpu_ms": cpu_ms, "anon_mib": sum(map(memory_bytes, system.pids)) // MIB}
    return found


class Fleet:
    """The rows that one system has got, and the questions about them."""

    def __init__(self, setup: Setup, system: System) -> None:
        self.hosts, self.size, self.rate, self.seconds = setup.pick((4_000, BATCH_ROWS, 25_000, 1), (10, 500, 500, 0))
        # The fleet has more reports than the steady load can send.
        self.system, self.rows, self.written = system, fleet.batches(setup, self.hosts, 10**6, self.size), 0
        self.asked, writer = questions(self.hosts, self.now), Connection(system.gateway)
        for text in other_rows(*setup.pick((365, 100_000), (1, 100))):
            writer.deliver(text.encode())
        for lines in islice(self.rows, REPORTS * self.hosts // self.size):
            writer.deliver(lines)

    def now(self) -> int:
        """The last whole minute that has all its rows."""
        return (START + (REPORTS + self.written // self.hosts) * REPORT_SECONDS) // 60 * 60

    def at_rest(self) -> Run:
        return medians(self.system, self.asked, self.seconds)

    def beside_load(self) -> Run:
        is_over = threading.Event()

        def load() -> None:
            writer, begun, before = Connection(self.system.gateway), time.monotonic(), self.written
            while not is_over.wait(max(0, begun + (self.written - before) / self.rate - time.monotonic())):
                writer.deliver(next(self.rows))
                self.written += self.size

        with ThreadPoolExecutor(1) as thread:
            loading = thread.submit(load)
            try:
                found = medians(self.system, self.asked, self.seconds)
            finally:
                is_over.set()
            loading.result()
        return found


def measure(setup: Setup, names: list[str], rounds: int) -> list[Run]:
    def start(name: str) -> AbstractContextManager[System]:
        return setup.system(name, setup.compaction(4_000, 2_000) if name.endswith("finished") else setup.compaction(NEVER_MS))

    runs: list[Run] = [{} for _ in range(rounds)]
    with loaded(names, start, partial(Fleet, setup)) as systems:
        # The servers may compact for this long before they count as being at rest.
        time.sleep(setup.pick(15, 6 * any(name in PEERS for name in names)))
        answers = Answers()
        for name, (system, rows) in systems.items():
            reader = Reader(system)
            for title, make in rows.asked.items():
                answers.add(title, name, reader.values(make(Random(0))))
        answers.check()
        for found, (name, (_, rows)) in product(runs, systems.items()):
            print(f"  at rest: {name}", file=sys.stderr)
            found[name] = {"rest": rows.at_rest()}
        for found, (name, (system, rows)) in product(runs, systems.items()):
            print(f"  beside a load: {name}", file=sys.stderr)
            found[name]["live"] = rows.beside_load()
            # The compaction of the new rows must not fall into the turn of the next system. A dense pass begins within six idle seconds.
            rest(system.pids, setup.pick(7 if name.endswith("finished") else 1, 0), share=0.1, patience=30)
    return runs


def add_arguments(parser: argparse.ArgumentParser) -> None:
    kinds = "http and three are one and three nodes with open shards, and the others have finished ones (default: http finished)"
    parser.add_argument("--systems", nargs="+", choices=NODES, help=f"beside the peers, measure these: {kinds}")
    parser.add_argument("--runs", type=positive, default=1, help="the rounds of questions, whose median counts (default: 1)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems = [*(arguments.systems or setup.pick(["http", "finished"], ["finished"])), *setup.peers]
    runs = measure(setup, systems, arguments.runs)
    print("\n\n".join(tables.queries(runs, tables.TITLES).values()))
