"""Makes the cases of the sweep that load, copy, move or delete the data of a shape.

Invariant: every case but the load and the deletions leaves the database `bench` as it is, and the deletions come last.
"""

import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from ..harness.launcher import Cluster, System
from ..harness.peers import InfluxDb, VictoriaMetrics
from ..harness.process import execute, wait_until
from ..loads.sweep_answers import Answer, of_values
from ..loads.sweep_data import Dataset
from ..loads.sweep_statements import MODIFICATIONS, REMAINDER, Modification
from .sweep_reads import fill, influxql_request, instant_request
from .sweep_testbed import DEFERRAL_SECONDS, QUORATE, Change

COPY = "copy"
MOVED_SHAPES = ["home", "devices"]


def count_and_sum(system: System, database: str, source: str, field: str, selector: str, end: int) -> Answer:
    """The number and the sum of the values in one field of some measurements, which VictoriaMetrics finds by a selector with a range."""
    if isinstance(system, VictoriaMetrics):
        requests = (instant_request(f"sum({function}_over_time({selector}))", end) for function in ("count", "sum"))
        return of_values(value for request in requests for value in request.answer(system).values)

    rows = system.gateway.query(database, f"SELECT count({field}), sum({field}) FROM {source}")
    return of_values([sum(row[1] for row in rows), sum(row[2] for row in rows)] if rows else [])


def load_case(data: Dataset) -> Change:
    names = data.names
    selector = f"{names['metric']}[{names['span']}]"
    return Change(
        title="load: over HTTP",
        text="remote write" if data.shape.is_remote_write else "line protocol",
        actions=dict.fromkeys([QUORATE, "influx", "vm"], data.write),
        read_back=lambda system: count_and_sum(system, "bench", names["m"], names["f"], selector, data.end),
    )


def modification_case(family: str, modification: Modification, data: Dataset) -> Change:
    text = fill(modification.influxql, data)
    return Change(
        title=f"{family}: {modification.name}",
        text=text,
        prepare=lambda system: system.create_database(COPY, data.shape.clause),
        actions=dict.fromkeys([QUORATE, "influx"], lambda system: system.gateway.query("bench", text)),
        read_back=influxql_request(fill(modification.read_back, data)).answer,
        scratch_database=COPY,
    )


def influxd(system: System, subcommand: str, *words: str | Path) -> None:
    assert isinstance(system, InfluxDb)
    execute(system.program, subcommand, "-portable", "-host", system.backup_address, *words, seconds=900)


def quorate(system: System, *words: str | Path) -> None:
    assert isinstance(system, Cluster)
    system.command(*words)


def remove_backup(system: System) -> None:
    shutil.rmtree(system.home / "backup", ignore_errors=True)


def back_up(system: System) -> None:
    if isinstance(system, Cluster):
        quorate(system, "backup", system.home / "backup", "--database", "bench")
    else:
        influxd(system, "backup", "-database", "bench", system.home / "backup")


def ensure_backup(system: System) -> None:
    if not (system.home / "backup").exists():
        back_up(system)


def restore(system: System) -> None:
    if isinstance(system, Cluster):
        quorate(system, "restore", system.home / "backup", "--database", "bench", "--as", COPY)
    else:
        influxd(system, "restore", "-db", "bench", "-newdb", COPY, system.home / "backup")


def prepare_import(source: Path, system: System) -> None:
    """Gives InfluxDB a backup of `bench` under the name of the copy, because an import keeps the names of databases."""
    if isinstance(system, InfluxDb):
        ensure_backup(system)
        restore(system)
        influxd(system, "backup", "-database", COPY, source)
        system.gateway.query("", f"DROP DATABASE {COPY}")


def prepare_single_copy(data: Dataset, system: System) -> None:
    if isinstance(system, Cluster):
        quorate(system, "db", "create", COPY, "--replication", "1", "--shard-duration", "7d")
        data.write(system, COPY)
        wait_until("the folds", system.is_folded, pause=0.5)
        time.sleep(DEFERRAL_SECONDS)
    else:
        system.create_database(COPY, "SHARD DURATION 7d")


def raise_replication(system: System) -> None:
    quorate(system, "rp", "alter", COPY, "autogen", "--replication", "3", "--existing")
    quorate(system, "status", "--wait", "replicated", "--timeout", "15m")


def move_cases(data: Dataset, scratch: Path) -> Iterator[Change]:
    read_copy = influxql_request(fill(REMAINDER, data), database=COPY).answer
    move = partial(Change, read_back=read_copy, scratch_database=COPY)

    def read_backup(system: System) -> Answer:
        restore(system)
        return read_copy(system)

    yield move(
        title="moves: backup",
        text="quorate backup, against influxd backup",
        prepare=remove_backup,
        actions={QUORATE: back_up, "influx": back_up},
        read_back=read_backup,
    )
    yield move(
        title="moves: restore",
        text="quorate restore, against influxd restore",
        prepare=ensure_backup,
        actions={QUORATE: restore, "influx": restore},
    )

    source = scratch / "influx-backup"
    yield move(
        title="moves: import",
        text="quorate import influx, against influxd restore of the same backup",
        prepare=partial(prepare_import, source),
        actions={
            QUORATE: lambda system: quorate(system, "import", "influx", source, "--state", system.home / "import-state"),
            "influx": lambda system: influxd(system, "restore", "-db", COPY, source),
        },
    )
    yield move(
        title="moves: raising the replication",
        text="quorate rp alter --replication 3 --existing, against writing the points into InfluxDB",
        prepare=partial(prepare_single_copy, data),
        actions={QUORATE: raise_replication, "influx": partial(data.write, database=COPY)},
        min_nodes=3,
    )


def cases(shape: str, data: Dataset, scratch: Path) -> Iterator[Change]:
    if shape in MOVED_SHAPES:
        yield from move_cases(data, scratch)

    for family, modifications in MODIFICATIONS.items():
        for modification in modifications:
            if shape in modification.shapes:
                yield modification_case(family, modification, data)
