"""Measures a dashboard and its variables beside live writes, all at their real pace.

Invariant: all servers of a case get identical requests, one at a time and in turn. They keep their default caches, and the total
CPU time includes folds, merges and standing idle.
"""

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from random import Random

from ..harness.gateway import REMOTE_WRITE, Connection
from ..harness.launcher import Settings, System
from ..harness.meter import processor_seconds
from ..harness.process import check
from ..harness.setup import Setup, positive
from ..loads import live_scrapes
from ..loads.live_scrapes import Targets, TimedRequest
from ..loads.questions import HOUR, Question, Reader
from ..loads.stages import PRIORITIES
from ..tables import TITLES, number, print_table
from .dashboard import GZIP, ask_at_once, cost_ms

SUMMARY = "the CPU time of a dashboard and of its variables beside Prometheus and Telegraf, at their real pace"
SCRAPE_SECONDS, REPORT_SECONDS, REFRESH_SECONDS = 15, 10, 10
# No divisor of a node's pause between folds, so that the views of a variable meet all ages of the unfolded rows.
VARIABLE_SECONDS = 7
# The first scrapes teach the servers their series, and are not counted.
WARM_UP_SECONDS = 45
# A tiny run is this many times as fast as real time.
TINY_SPEED = 50
# The number of each panel's metric, whether it shows one target, and the tag of its lines.
PANELS = [
    *((metric, True, "device") for metric in (0, 5, 200)),
    *((metric, True, "") for metric in (51, 102, 153)),
    (31, False, "site"),
    (204, False, ""),
]
# The title of each column, with its system and the settings that differ from the defaults.
NODE_COLUMNS: dict[str, tuple[str, Settings]] = {
    "one node": ("http", {}),
    "one node with 256 MiB": ("http", {"memory": "256MiB"}),
    "three nodes": ("three", {}),
}


@dataclass(frozen=True)
class Case:
    sender: str
    reader: str
    questions: Callable[[], list[Question]]
    view_seconds: int = VARIABLE_SECONDS


@dataclass
class Server:
    system: System
    writer: Connection
    readers: list[Reader]
    view_ms: list[float] = field(default_factory=list)
    warm_up_cpu_seconds: float = 0


def scrapes(setup: Setup, seconds: int) -> Iterator[TimedRequest]:
    targets = Targets(count=10, names=setup.pick(1_000, 250))
    interval = SCRAPE_SECONDS / setup.pick(1, TINY_SPEED)
    return live_scrapes.requests(targets, int(1_000 * time.time()), interval, seconds // SCRAPE_SECONDS)


def reports(setup: Setup, seconds: int) -> Iterator[TimedRequest]:
    """Each agent sends 50 series of 20 measurements in a request of its own."""
    random, agents = Random(1), setup.pick(300, 2)
    interval = REPORT_SECONDS / setup.pick(1, TINY_SPEED)
    keys = [f"m{kind},part=p{part}" for kind in range(20) for part in range(4 if kind % 2 else 1)]

    for report in range(agents * seconds // REPORT_SECONDS):
        now = time.time_ns()
        values = (",".join(f"f{place}={random.randrange(999)}" for place in range(6)) for _ in keys)
        lines = (f"{key},instance=server{report % agents} {fields} {now}\n" for key, fields in zip(keys, values, strict=True))
        yield TimedRequest(report * interval / agents, "".join(lines).encode())


def panels() -> list[Question]:
    """Eight panels of the last hour."""
    end = int(time.time()) // SCRAPE_SECONDS * SCRAPE_SECONDS
    questions = []
    for metric, is_one_target, tag in PANELS:
        name = f"node_component_{metric}_bytes_total"
        only = "instance='host00001.example.org:9100'" if is_one_target else ""
        where = " AND ".join(filter(None, [only, f"time >= {end - HOUR}s"]))
        influxql = f"SELECT mean(value) FROM {name} WHERE {where} GROUP BY time({SCRAPE_SECONDS}s){tag and ', '}{tag}"
        metricsql = f"avg(avg_over_time({name}{{{only}}}[{SCRAPE_SECONDS}s])) by ({tag})"
        parameters: dict[str, str | float] = {"query": metricsql, "start": end - HOUR, "end": end, "step": SCRAPE_SECONDS}
        questions.append(Question(influxql, "/api/v1/query_range", parameters))
    return questions


def variable(measurement: str = "") -> list[Question]:
    source = measurement and f" FROM {measurement}"
    match: dict[str, str | float] = {"match[]": f"{measurement}_f0"} if measurement else {}
    return [Question(f"SHOW TAG VALUES{source} WITH KEY = instance", "/api/v1/label/instance/values", match)]


CASES = {
    "panels": Case("Prometheus", "eight panels", panels, REFRESH_SECONDS),
    "prometheus-variable": Case("Prometheus", "a variable without `FROM`", variable),
    "telegraf-variable": Case("Telegraf", "a variable without `FROM`", variable),
    "telegraf-variable-from": Case("Telegraf", "a variable with `FROM`", partial(variable, "m0")),
}


def write(case: Case, server: Server, body: bytes) -> None:
    if case.sender == "Prometheus":
        server.writer.deliver(body, server.system.remote_write, REMOTE_WRITE)
    else:
        server.writer.deliver(body)


def check_answers(case: Case, servers: list[Server]) -> None:
    """An empty answer would be cheap. The servers' last windows differ, so only lists are compared."""
    for question in case.questions():
        if question.influxql.startswith("SHOW"):
            lists = [Reader(server.system).tag_values(question) for server in servers]
            check(lists[0] and all(names == lists[0] for names in lists), f"the answers to {question.influxql} are empty or differ")
        else:
            for server in servers:
                Reader(server.system).values(question)


def play(setup: Setup, case: Case, servers: list[Server], seconds: int) -> list[list[str]]:
    speed = setup.pick(1, TINY_SPEED)
    warm_up = WARM_UP_SECONDS / speed
    requests = scrapes if case.sender == "Prometheus" else reports

    begun = time.monotonic()
    next_view = warm_up
    for request in requests(setup, WARM_UP_SECONDS + seconds):
        time.sleep(max(0, begun + request.at - time.monotonic()))
        for server in servers:
            write(case, server, request.body)
        if request.at < next_view:
            continue

        next_view += case.view_seconds / speed
        questions = case.questions()
        for server in servers:
            if not server.view_ms:
                server.warm_up_cpu_seconds = processor_seconds(server.system.pids)
            server.view_ms.append(cost_ms(server.system, partial(ask_at_once, server.readers, questions)))

    totals = [processor_seconds(server.system.pids) - server.warm_up_cpu_seconds for server in servers]
    # A tiny run ends before VictoriaMetrics shows its first samples.
    check_answers(case, setup.pick(servers, servers[:1]))
    return [
        [case.sender, case.reader, "a view", *(number(statistics.median(server.view_ms)) for server in servers)],
        [case.sender, case.reader, "all work in a second", *(number(1_000 * total / seconds) for total in totals)],
    ]


def measure(setup: Setup, columns: dict[str, tuple[str, Settings]], seconds: int, case: Case) -> list[list[str]]:
    with ExitStack() as running:
        servers = []
        for name, settings in columns.values():
            system = running.enter_context(setup.system(name, {**PRIORITIES, **settings}))
            readers = [Reader(system, GZIP, may_cache=True) for _ in case.questions()]
            servers.append(Server(system, Connection(system.gateway), readers))
        return play(setup, case, servers, seconds)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=CASES, default=list(CASES), help="measure only these cases")
    parser.add_argument("--seconds", type=positive, default=660, help="the measured time (default: 660, which includes a fold by age)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    peers: dict[str, tuple[str, Settings]] = {TITLES[peer]: (peer, {}) for peer in setup.peers}
    columns = setup.pick(NODE_COLUMNS, {"one node": NODE_COLUMNS["one node"]}) | peers
    seconds = setup.pick(arguments.seconds, 2 * SCRAPE_SECONDS)

    # The cases run at once, each into its own servers, because all of them mostly wait.
    with ThreadPoolExecutor(len(arguments.parts)) as threads:
        tables = threads.map(partial(measure, setup, columns, seconds), (CASES[part] for part in arguments.parts))
        print("The cells are milliseconds of CPU time.\n")
        print_table(["sender", "reader", "cost of", *columns], (row for table in tables for row in table))
