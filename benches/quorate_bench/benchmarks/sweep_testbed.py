"""Defines the two kinds of cases of the sweep, and measures them on a set of running systems.

Invariants: only one system at a time gets a measured request. A command's CPU time counts together with that of its servers.
A failure of one system becomes that system's outcome, so the other cases still run.
"""

import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from ..harness.gateway import Connection
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds
from ..harness.peers import VictoriaMetrics
from ..harness.process import FailedError
from ..harness.setup import PEERS, Setup
from ..loads.sweep_answers import Answer
from .import_sources import children_seconds

QUORATE = "quorate"
# A read is repeated so often, unless its repetitions have cost more than the budget.
REPEATS = 5
BUDGET_MS = 150
# A process is quiet while it uses less than this share of a core.
QUIET_SHARE = 0.06
PATIENCE_SECONDS = 180
# Listeners, folds and snapshots begin their work up to this long after a write.
DEFERRAL_SECONDS = 2

Action = Callable[[System], object]


@dataclass(frozen=True)
class Request:
    target: str
    decode: Callable[[bytes], Answer]
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | None = None

    def fetch(self, system: System, connection: Connection) -> bytes:
        return connection.request("GET" if self.body is None else "POST", self.target, self.body, self.headers)

    def answer(self, system: System) -> Answer:
        with closing(Connection(system.gateway)) as connection:
            return self.decode(self.fetch(system, connection))


@dataclass(frozen=True)
class Command:
    words: list[str]
    decode: Callable[[bytes], Answer]

    def fetch(self, system: System, connection: Connection) -> bytes:
        assert isinstance(system, Cluster)
        return system.command(*self.words).encode()


@dataclass(frozen=True, kw_only=True)
class Case:
    # The family and the name.
    title: str
    # The statement or the command.
    text: str
    # For each peer whose answer can be compared only by its size, the reason.
    by_size: dict[str, str] = field(default_factory=dict)
    is_unordered: bool = False


@dataclass(frozen=True, kw_only=True)
class Read(Case):
    """A case that can be repeated. It has a call for `QUORATE`, and for each peer that has a counterpart."""

    calls: dict[str, Request | Command]


@dataclass(frozen=True, kw_only=True)
class Change(Case):
    """A case that runs once, and costs all the work until the servers are quiet again. `read_back` shows what it has done."""

    actions: dict[str, Action]
    read_back: Callable[[System], Answer]
    # This runs on each system before the first action, and is not measured.
    prepare: Action | None = None
    # The database that is dropped afterwards.
    scratch_database: str = ""
    min_nodes: int = 1


@dataclass
class Outcome:
    ms: float = 0
    # The cost of a read before any cache has seen it.
    first_ms: float | None = None
    answer: Answer | None = None
    error: str = ""


def kind_of(name: str) -> str:
    return name if name in PEERS else QUORATE


class Testbed:
    def __init__(self, setup: Setup, systems: dict[str, System], repeats: int | None) -> None:
        """`repeats` sets how often Quorate answers each read."""
        self.setup, self.systems, self.repeats = setup, systems, repeats

    def measure(self, case: Read | Change) -> dict[str, Outcome]:
        """The outcome of each system that takes part. There is none if the case lacks Quorate or a peer."""
        if isinstance(case, Read):
            names = [name for name in self.systems if kind_of(name) in case.calls]
        else:
            names = [name for name in self.systems if kind_of(name) in case.actions]
            names = [name for name in names if name in PEERS or len(self.systems[name].servers) >= case.min_nodes]

        if {name in PEERS for name in names} != {True, False}:
            return {}
        if isinstance(case, Read):
            return {name: self.read(name, case.calls[kind_of(name)]) for name in names}
        return self.change(names, case)

    def read(self, name: str, call: Request | Command) -> Outcome:
        system = self.systems[name]
        connection = Connection(system.gateway)

        def fetch() -> tuple[float, bytes]:
            before = processor_seconds(system.pids) + children_seconds()
            body = call.fetch(system, connection)
            return 1e3 * (processor_seconds(system.pids) + children_seconds() - before), body

        try:
            first_ms, body = fetch()

            if self.repeats and name not in PEERS:
                print(f"  repeating on the processes {','.join(map(str, system.pids))}", file=sys.stderr)
                costs = [fetch()[0] for _ in range(self.repeats)]
            else:
                costs = []
                while len(costs) < self.setup.pick(REPEATS, 0) and sum(costs) < BUDGET_MS:
                    costs.append(fetch()[0])

            return Outcome(statistics.median(costs or [first_ms]), first_ms, call.decode(body))
        except FailedError as failure:
            return Outcome(error=str(failure))
        finally:
            connection.close()

    def change(self, names: list[str], case: Change) -> dict[str, Outcome]:
        outcomes = {name: Outcome() for name in names}

        def on_each(step: Callable[[str, System], object]) -> None:
            for name, outcome in outcomes.items():
                try:
                    if not outcome.error:
                        step(name, self.systems[name])
                except (FailedError, OSError) as failure:
                    outcome.error = str(failure)

        def act(name: str, system: System) -> None:
            before = children_seconds()
            case.actions[kind_of(name)](system)
            outcomes[name].ms = 1e3 * (children_seconds() - before)

        def read_back(name: str, system: System) -> None:
            outcomes[name].answer = case.read_back(system)

        if prepare := case.prepare:
            on_each(lambda _, system: prepare(system))
        idle_before = self.wait_quiet()

        begun, before = time.monotonic(), self.cpu_seconds()
        on_each(act)
        idle_after = self.settle()
        seconds, after = time.monotonic() - begun, self.cpu_seconds()

        # The servers would have used their idle share without the change too. Either sample of it may include some work.
        for name, outcome in outcomes.items():
            idle = min(idle_before[name], idle_after[name]) * seconds
            outcome.ms += max(1e3 * (after[name] - before[name] - idle), 1)

        on_each(read_back)
        if case.scratch_database:
            for name in names:
                with suppress(FailedError):
                    self.systems[name].gateway.query("", f"DROP DATABASE {case.scratch_database}")
        return outcomes

    def cpu_seconds(self) -> dict[str, float]:
        return {name: processor_seconds(system.pids) for name, system in self.systems.items()}

    def settle(self) -> dict[str, float]:
        """Waits for the work that follows a write, and returns what `wait_quiet` does."""
        time.sleep(self.setup.pick(DEFERRAL_SECONDS, 1.2))
        for system in self.systems.values():
            if isinstance(system, VictoriaMetrics):
                system.flush()
        return self.wait_quiet()

    def wait_quiet(self) -> dict[str, float]:
        """Waits for a second in which all systems are quiet, and returns the share of a core that each has used in it."""
        deadline = time.monotonic() + self.setup.pick(PATIENCE_SECONDS, 0)
        while True:
            begun, before = time.monotonic(), self.cpu_seconds()
            time.sleep(self.setup.pick(1, 0.1))
            seconds = time.monotonic() - begun
            shares = {name: (now - before[name]) / seconds for name, now in self.cpu_seconds().items()}

            is_quiet = all(shares[name] < QUIET_SHARE * len(system.servers) for name, system in self.systems.items())
            if is_quiet or time.monotonic() > deadline:
                return shares
