"""Times every family of statements, each way in and out, and the commands that move data, beside InfluxDB and VictoriaMetrics.

Invariant: each shape and size begins with new servers. The report has the results so far even if the run ends early.
"""

import argparse
import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from ..harness.launcher import Cluster, Settings, System
from ..harness.peers import InfluxDb
from ..harness.process import check, wait_until
from ..harness.setup import FLAGS, PEERS, Setup, positive
from ..loads import stages
from ..loads.sweep_data import SHAPES, Dataset
from . import sweep_changes, sweep_reads, sweep_writes
from .sweep_report import Result, print_report, results_of
from .sweep_testbed import Change, Read, Testbed
from .sweep_writes import Listeners

SUMMARY = "the CPU time of every kind of statement, input, output and move, ordered by its excess over the best peer"
SCALES = {"usual": 1, "large": 10}
TINY_SCALE = 0.1
CLUSTERS = {1: "http", 3: "three"}
# This name selects the ways in, which bring their own data.
SENDERS = "senders"


@dataclass(frozen=True)
class Sweep:
    setup: Setup
    nodes: list[int]
    pattern: re.Pattern[str]
    repeats: int | None

    def selects(self, shape: str, case: Read | Change) -> bool:
        return bool(self.pattern.search(f"{shape}: {case.title}"))

    def settings(self, name: str, is_live: bool) -> Settings:
        """Live data stays where the default settings keep it. Other data reaches its final form within seconds."""
        if name == "influx":
            return {"coordinator.write-timeout": "60s", **({} if is_live else {InfluxDb.SNAPSHOT: "1s"})}
        if name == "vm":
            return {}
        return {"gateway_settings.timeout_ms": 60_000, **stages.PRIORITIES, **({} if is_live else self.setup.compaction(1_000, 700))}

    @contextmanager
    def start(self, name: str, settings: Settings, listeners: Listeners | None) -> Iterator[System]:
        own = {**settings, **(listeners.settings(name) if listeners else {})}
        with self.setup.system(name, own, own) as system:
            if listeners:
                listeners.attach(name, system)
            yield system

    @contextmanager
    def testbed(self, peers: list[str], is_live: bool = False, listeners: Listeners | None = None) -> Iterator[Testbed]:
        names = [*(CLUSTERS[count] for count in self.nodes), *peers]
        with ExitStack() as running:
            systems = {name: running.enter_context(self.start(name, self.settings(name, is_live), listeners)) for name in names}
            yield Testbed(self.setup, systems, self.repeats)

    def measure(self, testbed: Testbed, shape: str, size: str, cases: Sequence[Read | Change]) -> Iterator[Result]:
        for case in cases:
            title = f"{shape}: {case.title}"
            print(f"  {title} ({size})", file=sys.stderr)
            yield from results_of(title, size, case, testbed.measure(case))

    def run_shape(self, shape: str, size: str, scale: float, scratch: Path) -> Iterator[Result]:
        data = Dataset(SHAPES[shape], scale)
        peers = [peer for peer in self.setup.peers if not (peer == "vm" and data.shape.is_text)]
        load = sweep_changes.load_case(data)
        cases: list[Read | Change] = [*sweep_reads.cases(shape, data), *sweep_changes.cases(shape, data, scratch)]
        cases = [case for case in cases if self.selects(shape, case)]
        if not peers or not (cases or self.selects(shape, load)):
            return

        with self.testbed(peers, data.shape.is_live) as testbed:
            for name, system in testbed.systems.items():
                if data.shape.clause and name != "vm":
                    system.gateway.query("", "DROP DATABASE bench")
                    system.create_database("bench", data.shape.clause)

            for result in self.measure(testbed, shape, size, [load]):
                check(not result.differences, f"the load of {shape} has failed: {result.differences}")
                if self.selects(shape, load):
                    yield result

            # A shard whose group reaches the present is never finished, so the wait is for the folds and then for quiet.
            for system in testbed.systems.values():
                if isinstance(system, Cluster) and not data.shape.is_live:
                    wait_until("the folds", system.is_folded, pause=0.5)
            testbed.wait_quiet()

            yield from self.measure(testbed, shape, size, cases)

    def run_senders(self, size: str, scale: float, scratch: Path) -> Iterator[Result]:
        listeners = Listeners(scratch)
        cases = [case for case in sweep_writes.cases(scale, listeners, scratch) if self.selects(SENDERS, case)]
        if cases:
            with self.testbed(list(self.setup.peers), listeners=listeners) as testbed:
                yield from self.measure(testbed, SENDERS, size, cases)

    def run(self, shape: str, size: str) -> Iterator[Result]:
        scale = SCALES[size] * self.setup.pick(1, TINY_SCALE)
        with self.setup.home() as scratch:
            yield from self.run_senders(size, scale, scratch) if shape == SENDERS else self.run_shape(shape, size, scale, scratch)


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text} is not a regular expression: {error}") from None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    shapes = [*SHAPES, SENDERS]
    add = parser.add_argument
    add("--shapes", nargs="+", choices=shapes, default=shapes, help=f"the data; {SENDERS} has the ways in (default: all)")
    add("--sizes", nargs="+", choices=list(SCALES), help="large is ten times usual (default: both, or usual with --tiny)")
    add("--nodes", nargs="+", type=int, choices=list(CLUSTERS), default=list(CLUSTERS), help="the sizes of the clusters (default: both)")
    add("--cases", type=pattern, default="", metavar="REGEX", help="measure only the cases whose 'shape: family: name' has a match")
    add("--repeat", type=positive, metavar="N", help="let Quorate answer each read so often, and print its process ids for a profiler")
    add("--json", type=Path, metavar="FILE", help="save the results in this file")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    check(setup.peers, f"name at least one peer with {' or '.join(FLAGS[peer] for peer in PEERS)}")
    sweep = Sweep(setup, sorted(set(arguments.nodes)), arguments.cases, arguments.repeat)

    results: list[Result] = []
    try:
        for size in arguments.sizes or setup.pick(list(SCALES), ["usual"]):
            for shape in arguments.shapes:
                for result in sweep.run(shape, size):
                    results.append(result)
    finally:
        if results:
            print_report(results)
        if results and arguments.json:
            arguments.json.write_text(json.dumps([asdict(result) for result in results], indent=1) + "\n")

    check(results, "no case was measured; check --cases, and name a peer that has a counterpart")
    disagreements = sum(bool(result.differences) for result in results)
    check(not disagreements, f"the answers differ in {disagreements} of {len(results)} cases")
