"""Loads shapes of data into one node and into its peers, and measures the disk that each takes.

Invariant: all servers get identical requests.
"""

import argparse
from random import Random

from ..harness.setup import Setup
from ..loads.shape_data import SHAPES, Shape
from ..loads.stages import load_and_finish
from ..tables import TITLES, print_table

SUMMARY = "the bytes on disk for a fleet, Prometheus, containers, logs, sparse signals, float32 and a home"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--shape", action="append", choices=list(SHAPES), help="measure only this shape; may repeat")
    parser.add_argument("--size", type=float, default=1, help="a factor for the amount of data, such as 10")
    parser.add_argument("--seed", type=int, default=1)


def cell(setup: Setup, system: str, shape: Shape) -> str:
    if shape.has_text and system == "vm":
        return "keeps no text"
    return "; ".join(f"{cost.bytes / shape.count:.3g}" for cost in load_and_finish(setup, system, shape))


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems = [system for system in TITLES if system in ("http", *setup.peers)]

    def row(name: str) -> list[str]:
        shape = SHAPES[name](Random(arguments.seed), setup.pick(arguments.size, 0.01))
        return [name, *(cell(setup, system, shape) for system in systems)]

    names = arguments.shape or setup.pick(list(SHAPES), ["containers"])
    print_table(["bytes, open; finished", *(TITLES[system] for system in systems)], map(row, names))
