"""The parts `queries` and `start` of the benchmark `cold`.

Invariant: none of a server's files is in the page cache when a measurement begins. The servers take turns at each question, and
their answers must agree.
"""

import argparse
import itertools
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from statistics import median

from ..harness.block_device import CLOUD_VOLUME, COUNTING_WAITS, Speed, Traffic
from ..harness.cold_server import Contender, evict, start_again, wait_quiet
from ..harness.meter import MIB, seconds_of
from ..loads.cold_data import DataSet
from ..loads.cold_images import Images, Running, Stage
from ..loads.cold_questions import CASES, Case, one_host
from ..loads.questions import Answers, Question, Reader
from ..tables import number, print_table


@dataclass(frozen=True)
class Cost:
    seconds: float
    traffic: Traffic


def ask_cold(server: Running, question: Question, speed: Speed) -> Cost:
    reader = Reader(server.system)
    evict(server.system.servers[0], server.disk)

    with closing(reader.connection), server.disk.at(speed):
        before = server.disk.traffic()
        seconds = seconds_of(lambda: reader.ask(question))
        server.disk.drain()
        return Cost(seconds, server.disk.traffic() - before)


def restart(server: Running) -> None:
    server.system.servers[0].stop()
    start_again(server.system)
    wait_quiet(server.system, server.disk, 0.3)


def describe(costs: list[Cost]) -> str:
    """The last turn has counted the waits, and the others were on the model disk."""
    *timed, counted = costs
    reads = median(cost.traffic.reads for cost in timed)
    kib = median(cost.traffic.read_bytes for cost in timed) / 1024
    ms = median(cost.seconds for cost in timed) * 1e3
    busy_ms = median(cost.traffic.busy_ns for cost in timed) / 1e6
    return f"{reads:,.0f}/{kib:,.0f}/{counted.traffic.waits:,}, {number(ms)} ms ({number(busy_ms)})"


def measure(servers: dict[Contender, Running], data: DataSet, cases: list[Case], runs: int) -> dict[tuple[Case, Contender], list[Cost]]:
    costs = defaultdict(list)
    for turn, speed in enumerate([CLOUD_VOLUME] * runs + [COUNTING_WAITS]):
        for server in servers.values():
            if turn > 0 and any(case.is_remembered for case in cases):
                restart(server)
            # A server that has run for a while has opened its files.
            Reader(server.system).ask(one_host(data, -1 - turn))

        for case, (contender, server) in itertools.product(cases, servers.items()):
            costs[case, contender].append(ask_cold(server, case.question(data, turn), speed))
    return costs


def query_rows(images: Images, arguments: argparse.Namespace, full: DataSet, answers: Answers) -> Iterator[list[str]]:
    data, cases = images.sized(full), CASES[full]
    for stage, read_ahead in itertools.product(map(Stage, arguments.stages), arguments.read_ahead):
        contenders = images.contenders if stage == Stage.FINISHED else images.builds
        with ExitStack() as running:
            servers = {one: running.enter_context(images.running(one, data, stage, read_ahead_kib=read_ahead)) for one in contenders}
            costs = measure(servers, data, cases, arguments.runs)
            for case, (contender, server) in itertools.product(cases, servers.items()):
                content = case.content(Reader(server.system), case.question(data, 0))
                answers.add(f"{data.name}, {case.title}", contender.title, content)

        for case in cases:
            cells = [describe(costs[case, contender]) if contender in servers else "-" for contender in images.contenders]
            yield [data.name, stage, str(read_ahead), case.title, *cells]


def queries(images: Images, arguments: argparse.Namespace) -> None:
    print("A cell has requests/KiB/waits, the time on the model disk, and in brackets the ms for which that disk was busy.\n")
    answers = Answers()
    rows = (row for data in CASES if data.name in arguments.data for row in query_rows(images, arguments, data, answers))
    print_table(["data", "shards", "read-ahead, KiB", "question", *(contender.title for contender in images.contenders)], rows)
    answers.check()


def start_cold(images: Images, contender: Contender, data: DataSet, stage: Stage) -> list[str]:
    """The measured start is the second one with these files, so it has nothing to recover or to convert."""
    with images.running(contender, data, stage) as server:
        system, disk = server.system, server.disk
        size = system.size()
        system.servers[0].stop()
        disk.evict()

        with disk.at(CLOUD_VOLUME):
            before, begun = disk.traffic(), time.monotonic()
            start_again(system)
            ready = time.monotonic()
            Reader(system).values(one_host(data, 0))
            answered = time.monotonic()
            idle = wait_quiet(system, disk, 2)
            traffic = disk.traffic() - before

    counts = [number(size / MIB), f"{traffic.reads:,}", f"{traffic.read_bytes // 1024:,}", f"{traffic.waits:,}"]
    return [data.name, stage, contender.title, *counts, *(number(moment - begun) for moment in (ready, answered, idle))]


def start(images: Images, arguments: argparse.Namespace) -> None:
    print("The counts are those of a start and a panel of one host, until the server is idle. The times are from the start.\n")
    rows = (
        start_cold(images, contender, images.sized(data), stage)
        for data in CASES
        if data.name in arguments.data
        for stage in map(Stage, arguments.stages)
        for contender in (images.contenders if stage == Stage.FINISHED else images.builds)
    )
    print_table(["data", "shards", "server", "stored, MiB", "requests", "KiB", "waits", "ready, s", "first panel, s", "idle, s"], rows)
