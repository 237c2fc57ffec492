"""The command line of all benchmarks.

Invariant: tables go to standard output, and progress to standard error. The exit code never depends on a measured time.
"""

import argparse
import os
from pathlib import Path
from typing import Protocol

from . import remote_write, shapes, sick_node


class Benchmark(Protocol):
    """What the module of a benchmark defines."""

    SUMMARY: str

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Adds the benchmark's own flags."""

    def run(self, arguments: argparse.Namespace) -> bool:
        """Prints the figures, and returns whether the benchmark's checks have passed."""


BENCHMARKS: dict[str, Benchmark] = {"remote-write": remote_write, "shapes": shapes, "sick-node": sick_node}
RELEASE_BUILD = Path(__file__).resolve().parents[2] / "target/release/quorate"


def program(text: str) -> Path:
    path = Path(text).resolve()
    if not (path.is_file() and os.access(path, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{path} is not a program; run 'cargo build --release', or name another build")
    return path


def main() -> int:
    parser = argparse.ArgumentParser(prog="benches/run", description="Runs a benchmark of real processes.")
    names = parser.add_subparsers(dest="name", title="benchmarks", metavar="NAME")
    for name, benchmark in BENCHMARKS.items():
        flags = names.add_parser(name, help=benchmark.SUMMARY, description=benchmark.SUMMARY)
        flags.add_argument(
            "--quorate",
            type=program,
            default=os.environ.get("QUORATE", str(RELEASE_BUILD)),
            metavar="FILE",
            help="the program to measure (default: $QUORATE, or the release build)",
        )
        flags.add_argument("--tiny", action="store_true", help="only show that the benchmark runs; its figures mean nothing")
        flags.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs of the nodes in this directory")
        benchmark.add_arguments(flags)
    arguments = parser.parse_args()
    if arguments.name is None:
        for name, benchmark in BENCHMARKS.items():
            print(f"{name:<14}{benchmark.SUMMARY}")
        return 0
    try:
        return 0 if BENCHMARKS[arguments.name].run(arguments) else 1
    except KeyboardInterrupt:
        return 130
