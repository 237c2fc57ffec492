"""Loads shapes of data into one node and into its peers, and measures the disk that each takes.

Invariant: all servers get identical requests.
"""

import argparse
import sys
from pathlib import Path
from random import Random

from .sandbox import FailedError
from .servers import Server, VictoriaMetrics, add_peers, chosen, load_and_finish
from .shape_data import SHAPES, Shape

SUMMARY = "the bytes on disk for a fleet, Prometheus, containers, logs, sparse signals, float32 and a home"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--shape", action="append", choices=list(SHAPES), help="measure only this shape; may repeat")
    parser.add_argument("--size", type=float, default=1, help="a factor for the amount of data")
    parser.add_argument("--seed", type=int, default=1)
    add_peers(parser)


def cell(kind: type[Server], program: Path, shape: Shape) -> str:
    if shape.has_text and kind is VictoriaMetrics:
        return "keeps no text"
    return "; ".join(f"{cost.bytes / shape.count:.3g}" for cost in load_and_finish(kind, program, shape))


def run(arguments: argparse.Namespace) -> bool:
    servers = chosen(arguments)
    print("| bytes, open; finished | " + " | ".join(kind.__name__ for kind in servers) + " |\n|---" + "|---" * len(servers) + "|")
    for name in arguments.shape or (["containers"] if arguments.tiny else SHAPES):
        shape = SHAPES[name](Random(arguments.seed), 0.01 if arguments.tiny else arguments.size)
        try:
            print(f"| {name} | " + " | ".join(cell(kind, program, shape) for kind, program in servers.items()) + " |", flush=True)
        except FailedError as failure:
            print(f"{name}: {failure}", file=sys.stderr)
            return False
    return True
