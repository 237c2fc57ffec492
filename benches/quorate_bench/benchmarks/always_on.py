"""Measures what a small home's server writes to its card, and its CPU time without requests.

Invariant: each measured server has an ext4 file system of its own, whose device also counts that file system's journal. Logs lie elsewhere.
"""

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from random import Random

from .. import tables
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds
from ..harness.process import check, execute, retry
from ..harness.setup import NODES, PEERS, Setup, positive

SUMMARY = "the bytes that a small home writes to its card, and the CPU time of an idle server"
SENSORS = 50
# The steps of ten seconds between two requests. An idle server gets only the first one.
LOADS = {"a request every 10 s": 1, "a request every minute": 6, "no requests": 10**9}
# By default, Linux writes changed pages back after three steps. Some machines wait for minutes, which would hide writes without a sync.
WRITEBACK = 3
ROOT = ["sudo", "-n"] if os.geteuid() else []


@contextmanager
def card(home: Path) -> Iterator[Path]:
    image, mounted = home / "card.img", home / "card"
    mounted.mkdir()
    image.touch()
    options = f"lazy_itable_init=0,lazy_journal_init=0,root_owner={os.geteuid()}:{os.getegid()}"
    execute(*ROOT, "mkfs.ext4", "-q", "-b", 4096, "-N", 20_000, "-J", "size=16", "-E", options, image, "16G")
    execute(*ROOT, "mount", "-o", "loop,noatime", image, mounted)
    try:
        (home / "logs").mkdir()
        (mounted / "logs").symlink_to(home / "logs")
        yield mounted
    finally:
        execute(*ROOT, "umount", "--lazy", mounted)


@contextmanager
def on_card(setup: Setup, name: str) -> Iterator[tuple[System, Path]]:
    """A system with its default settings, and the card of its first server."""
    with setup.home() as home, card(home) as mounted:
        system = Cluster(setup.quorate, mounted, {}) if name in NODES else PEERS[name](setup.peers[name], mounted)
        with system:
            if isinstance(system, Cluster):
                for number in range(NODES[name]):
                    system.add(has_gateway=number == 0)
                    system.home = home
                system.wait_healthy()
            else:
                system.restart({})
            system.create_database("bench")
            yield system, mounted


def spent(system: System, mounted: Path) -> tuple[int, float]:
    """The bytes that the first server's card has got so far, and that server's CPU time."""
    device = mounted.stat().st_dev
    sectors = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]
    return 512 * int(sectors), processor_seconds(system.pids[:1])


def readings(random: Random) -> Iterator[str]:
    series = [f"{('W', 'kWh', 'V', 'lx', 'hPa')[number % 5]},domain=sensor,entity_id=room_{number}" for number in range(SENSORS)]
    levels = [random.randrange(3_000) for _ in series]
    while True:
        levels = [level + random.randrange(-9, 10) for level in levels]
        yield "\n".join(f"{key} value={level / 10} {time.time_ns()}" for key, level in zip(series, levels, strict=True))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=positive, default=40, help="how long to measure, after two minutes of warming up (default: 40)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    titles = tables.columns(
        {"http": "Quorate", "three": "one of three nodes"}, tables.TITLES, ["http", *setup.pick(["three"], []), *setup.peers]
    )
    warm, counted, pause = setup.pick((12, 6 * arguments.minutes, 10.0), (1, 6, 0.1))
    with ExitStack() as stack:
        servers = {(load, name): stack.enter_context(on_card(setup, name)) for load in LOADS for name in titles}
        begun = time.monotonic()
        for step, lines in zip(range(warm + counted), readings(Random(1)), strict=False):
            if step == warm:
                before = {key: spent(*server) for key, server in servers.items()}
            for (load, _), (system, _) in servers.items():
                if step % LOADS[load] == 0:
                    retry(partial(system.gateway.write, "bench", lines))
            time.sleep(max(0, begun + pause * (step + 1) - time.monotonic()))
            if (step + 1) % WRITEBACK == 0:
                execute("sync", "--file-system", *(mounted for _, mounted in servers.values()))
        after = {key: spent(*server) for key, server in servers.items()}
        for at, (head, factor) in enumerate({"MB to the card in an hour": 3_600 / 1e6, "CPU, ms in a second": 1e3}.items()):
            cells = {key: tables.number(factor * (after[key][at] - before[key][at]) / counted / pause) for key in servers}
            print(tables.table([head, *titles.values()], ([load, *(cells[load, name] for name in titles)] for load in LOADS)), end="\n\n")
        for (load, _), (system, _) in servers.items():
            if isinstance(system, Cluster):
                system.restart({}, kills=True)
                found = sum(count for _, count in retry(partial(system.gateway.query, "bench", "SELECT count(value) FROM /.*/")))
                check(
                    found == SENSORS * len(range(0, warm + counted, LOADS[load])), f"with {load}, only {found} points are left after a kill"
                )
