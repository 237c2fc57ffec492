"""Gives two programs the same data by every protocol, and compares what they store and answer.

Invariant: the seed and the older program's data decide every question, so a case has the same name in every run.
"""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import judge

from . import remote_read, statements
from .cluster import Cluster
from .differences import Choice, Result
from .senders import LOADS, listener_settings
from .statements import Asker, Statements, survey

# A single node answers from memory. Three nodes fold most of their data, and answer at quorum.
LAYOUTS = {"one": (1, {}), "three": (3, {"shard.fold_bytes": 20_000})}
# The random statements and remote reads for each database, and the cases of the judge.
STATEMENTS, READS, JUDGED = 40, 34, 200
# The other databases have mostly the same fields as one of these.
SWEPT = {"write_v2", "graphite", "collectd", "remote_write_2", "otlp"}


def compare_exports(old: Cluster, new: Cluster, database: str) -> Iterator[str]:
    before, now = (set(it.insist("export", database).splitlines()) for it in (old, new))
    for verb, lines in [("lacks", before - now), ("adds", now - before)]:
        examples = {line.replace(" ", ",").split(",")[0]: line for line in sorted(lines, reverse=True)}
        yield from (f"{name} {verb} lines, such as {line}" for name, line in sorted(examples.items()))


def compare_database(name: str, database: str, old: Cluster, new: Cluster, seed: str, choice: Choice) -> Iterator[Result]:
    for cluster in (old, new):
        cluster.create(database)
    stored = []
    for at, request in enumerate(LOADS[database](Random(f"data {seed}"))):
        before, now = request.send(old, database), request.send(new, database)
        stored += [(f"write {at}", f"answers {now} instead of {before}")] * (before != now)
    if choice.has(f"{name}/stored"):
        yield Result(f"{name}/stored", stored + [("export", what) for what in compare_exports(old, new, database)])
    if choice.has(f"{name}/influxql"):
        cases = Statements(seed, survey(Asker(old), database)).cases(database, STATEMENTS, database in SWEPT)
        yield from compare_statements(f"{name}/influxql", list(cases), old, new, choice)
    if choice.has(f"{name}/read"):
        everything = remote_read.EVERYTHING.ask(old, database)
        for at, read in enumerate(remote_read.reads(Random(f"reads {seed}"), everything, READS)):
            if choice.has(case := f"{name}/read/{at}"):
                yield Result(case, [(str(read), what) for what in remote_read.compare(read, old, new, database)], str(read))


def compare_statements(name: str, cases: list[judge.Json], old: Cluster, new: Cluster, choice: Choice) -> Iterator[Result]:
    for at, steps in enumerate(cases):
        if choice.has(case := f"{name}/{at}"):
            yield Result(case, list(statements.run(steps, Asker(old), Asker(new))), steps["steps"][-1]["q"])


def compare_judged(name: str, old: Cluster, new: Cluster, seed: str, choice: Choice) -> Iterator[Result]:
    """The judge's own data and cases, which include subqueries, time zones, deletions and copies."""
    batches, generator = judge.dataset(seed), judge.Generator(seed)
    for cluster in (old, new):
        Asker(cluster).load(batches)
    yield from compare_statements(f"{name}/influxql", [generator.case() for _ in range(JUDGED)], old, new, choice)


def run(name: str, programs: list[Path], work: Path, seed: int, choice: Choice) -> Iterator[Result]:
    """Runs the cases below one of `GROUPS`."""
    size, settings = LAYOUTS[name.split("/")[1]]
    with Cluster(programs[0], work / "old", size) as old, Cluster(programs[1], work / "new", size) as new:
        for cluster in (old, new):
            cluster.found(settings | listener_settings(cluster))
        for database in LOADS:
            if choice.has(below := f"{name}/{database}"):
                yield from compare_database(below, database, old, new, f"{below} {seed}", choice)
        if choice.has(below := f"{name}/judge"):
            yield from compare_judged(below, old, new, f"{below} {seed}", choice)


GROUPS = [f"answers/{layout}" for layout in LAYOUTS]
