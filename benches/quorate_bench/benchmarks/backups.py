"""Backs one node up and restores it, and measures what repeated backups cost a steady load.

Invariant: each backup goes into an empty directory, so it copies everything.
"""

import argparse
import json
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ..harness.launcher import Cluster
from ..harness.process import FailedError, Process
from ..harness.setup import Setup, positive
from ..loads import transfers
from ..tables import number, print_table

SUMMARY = "the rates of backups and restores, and what backups cost a steady load"


def copy(setup: Setup, cluster: Cluster, backup: Path, kind: str, rows: int) -> list[str]:
    transfers.fill(setup, cluster, kind, rows)
    saved = json.loads(cluster.command("backup", backup, "--database", kind, "--json"))
    restored = json.loads(cluster.command("restore", backup, "--database", kind, "--as", "copy", "--json"))
    cluster.command("db", "drop", "copy", "--yes")
    shutil.rmtree(backup)
    rates = (report[key] / 1e6 / report["seconds"] for report, key in [(saved, "copied_bytes"), (restored, "sent_bytes")])
    return [f"{kind}, {number(saved['copied_bytes'] / 1e6)} MB", *map(number, rates)]


def steady_load(setup: Setup, cluster: Cluster) -> Process:
    rows = setup.pick(1_000_000, 1_000)
    return cluster.spawn("load", cluster.client(*f"bench write --replication 1 --rate 100000 --batch 1000 --rows {rows} --json".split()))


def describe(load: Process) -> str:
    report = json.loads(load.result())
    return f"{number(report['rows_per_s'])} rows/s, with a p99 of {report['ack_p99_ms']:.1f} ms"


def back_up_beside(cluster: Cluster, load: Process, backup: Path) -> int:
    count = 0
    while load.is_running():
        try:
            cluster.command("backup", backup)
            count += 1
        except FailedError:
            # The load drops its database when it ends, which may fail the last backup.
            with suppress(FailedError):
                load.result(seconds=5)
            if load.is_running():
                raise
        shutil.rmtree(backup, ignore_errors=True)
    return count


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=positive, default=3_000_000, help="the rows of the finished shards, of 66 bytes each")
    parser.add_argument("--backup-dir", type=Path, default="/dev/shm", metavar="DIR", help="where the backups go (default: /dev/shm)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    with setup.cluster(transfers.settings(setup)) as cluster, replace(setup, directory=arguments.backup_dir).home() as home:
        backup, kinds = home / "backup", {"finished": arguments.rows, "unfinished": arguments.rows // 4}
        print_table(["shards", "backup, MB/s", "restore, MB/s"], (copy(setup, cluster, backup, *it) for it in kinds.items()))
        with steady_load(setup, cluster) as load:
            print(f"\nA load alone has {describe(load)}.")
        with steady_load(setup, cluster) as load:
            backups = back_up_beside(cluster, load, backup)
            print(f"Beside {backups} backups it has {describe(load)}.")
