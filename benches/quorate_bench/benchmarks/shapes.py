"""Loads shapes of data into one node and into its peers, and measures the disk that each takes.

Invariant: all servers get identical requests.
"""

import argparse
from random import Random

from ..harness.setup import Setup
from ..loads.shape_data import SHAPES, Shape
from ..loads.stages import load_and_finish
from ..tables import TITLES, number, print_table

SUMMARY = "the bytes on disk for a fleet, Prometheus, containers, logs, sparse signals, float32 and a home"
STATES = ["open", "finished"]
# The title of each shape in the table, and what its count is of.
LABELS = {
    "fleet": ("ten floats in 100,800 writes over a week", "a value"),
    "prometheus": ("Prometheus", "a sample"),
    "containers": ("containers that come and go", "a sample"),
    "logs": ("logs", "a line"),
    "signals": ("500 signals with one in each line", "a value"),
    "float32": ("float32 readings", "a value"),
    "home": ("two years of a home, in batches over HTTP", "a line"),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--shape", action="append", choices=list(SHAPES), help="measure only this shape; may repeat")
    parser.add_argument("--size", type=float, default=1, help="a factor for the amount of data, such as 10")
    parser.add_argument("--seed", type=int, default=1)


def cells(setup: Setup, system: str, shape: Shape) -> list[str]:
    if shape.has_text and system == "vm":
        return ["keeps no text"] * len(STATES)
    sizes = (cost.bytes / shape.count for cost in load_and_finish(setup, system, shape))
    return [f"{size:.2f}" if size < 10 else number(size) for size in sizes]


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems = [system for system in TITLES if system in ("http", *setup.peers)]

    def row(name: str) -> list[str]:
        shape = SHAPES[name](Random(arguments.seed), setup.pick(arguments.size, 0.01))
        return [*LABELS[name], *(cell for system in systems for cell in cells(setup, system, shape))]

    names = arguments.shape or setup.pick(list(SHAPES), ["containers"])
    print_table(["shape", "bytes for", *(f"{TITLES[system]}, {state}" for system in systems for state in STATES)], map(row, names))
