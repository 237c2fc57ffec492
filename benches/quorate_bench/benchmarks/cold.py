"""Measures servers whose data is not in the page cache, on the model of a cloud volume.

Invariant: each server has a loop device of its own. This module only selects the servers and the parts, which are in `cold_*`.
"""

import argparse
import os
import shutil
from pathlib import Path

from ..harness.block_device import USUAL_READ_AHEAD_KIB, build_model
from ..harness.cold_server import Contender
from ..harness.process import check
from ..harness.setup import Setup, positive
from ..loads.cold_images import Images, Stage
from ..loads.cold_questions import CASES
from ..tables import TITLES
from . import cold_large, cold_load, cold_reads, cold_work

SUMMARY = "queries, starts, loads and background work whose data is not in the page cache; needs root"
PARTS = {
    "queries": cold_reads.queries,
    "start": cold_reads.start,
    "late": cold_load.late,
    "background": cold_work.background,
    "dashboard": cold_work.dashboard,
    "large": cold_large.large,
}


def fraction(text: str) -> float:
    if not 0 < float(text) <= 1:
        raise argparse.ArgumentTypeError("the scale must be above 0, and at most 1")
    return float(text)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=[part for part in PARTS if part != "large"], help="default: all but large")
    add("--also", action="append", default=[], metavar="FILE", help="a further build of Quorate, which reads the data of the first one")
    add("--images", type=Path, metavar="DIR", help="keep the loaded disks here, and use those of earlier runs")

    add = parser.add_argument_group("options of the parts queries and start").add_argument
    names, stages = [data.name for data in CASES], [Stage.FINISHED.value, Stage.OPEN.value]
    add("--data", nargs="+", choices=names, default=names, help="the data sets (default: all)")
    add("--stages", nargs="+", choices=stages, default=stages, help="the state of Quorate's shards (default: both)")
    add("--read-ahead", nargs="+", type=positive, default=[USUAL_READ_AHEAD_KIB, 4096], metavar="KIB", help="default: 128 and 4096")
    add("--runs", type=positive, default=3, help="how often each question is timed (default: 3)")

    add = parser.add_argument_group("options of the other parts").add_argument
    tasks = list(dict.fromkeys(task.name for task in cold_work.TASKS))
    add("--tasks", nargs="+", choices=tasks, default=tasks, help="the tasks of the part background (default: all)")
    add("--rate", type=positive, default=60_000, help="the rows a second of the part late (default: 60,000)")
    add("--on-time", action="store_true", help="leave the late sender out of the part late")
    add(
        "--scale", type=fraction, default=1.0, help="the share of the hosts in the part large (default: 1, which takes up to 42 GB of disk)"
    )


def contenders(setup: Setup, further_builds: list[str]) -> list[Contender]:
    programs = [setup.quorate]
    for name in further_builds:
        found = shutil.which(name)
        check(found, f"{name} is not a program")
        programs.append(Path(str(found)).absolute())

    # Builds are told apart by the names of their files, or else by their paths.
    titles = [program.name for program in programs] if further_builds else [TITLES["http"]]
    if len(set(titles)) < len(titles):
        titles = [f"{number}: {program}" for number, program in enumerate(programs, 1)]

    builds = [Contender(title, program) for title, program in zip(titles, programs, strict=True)]
    return builds + [Contender(TITLES[kind], setup.peers[kind], kind) for kind in TITLES if kind in setup.peers]


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    check(os.geteuid() == 0, "this benchmark needs root, for loop devices, FUSE and cgroups")
    with setup.home() as home:
        directory = (arguments.images or home).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        images = Images(setup, directory, build_model(home), contenders(setup, arguments.also))

        for part in arguments.parts:
            print(f"\n## {part}\n", flush=True)
            PARTS[part](images, arguments)
