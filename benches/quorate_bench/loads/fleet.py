"""The rows of the fleet of hosts, which the program `fleet` generates.

Invariant: the same numbers of hosts and rows give the same bytes, ordered by time and then by host.
"""

import struct
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from ..harness.process import ENVIRONMENT, Word, check
from ..harness.setup import Setup

# The first time of the fleet, and the time between two reports of a host, in seconds.
START, REPORT_SECONDS = 1_451_606_400, 10
BATCH_ROWS = 5_000


def batches(setup: Setup, hosts: int, reports: int, size: int = BATCH_ROWS) -> Iterator[bytes]:
    """Bodies of line protocol, which are made as they are needed."""
    words = [str(setup.tool("fleet")), *f"{hosts * reports} --hosts {hosts} --values decimal --framed {size}".split()]
    # A reader may stop early, and the program's complaint about that is of no interest.
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as fleet:
        while fleet.stdout and (head := fleet.stdout.read(8)):
            yield fleet.stdout.read(struct.unpack("<II", head)[1])
    check(fleet.returncode == 0, f"{' '.join(words)} has failed")


def save(setup: Setup, file: Path, rows: int, *options: Word) -> Path:
    with file.open("wb") as output:
        ended = subprocess.run([setup.tool("fleet"), str(rows), *map(str, options)], stdout=output, check=False)
    check(ended.returncode == 0, f"fleet could not write {file}")
    return file


def pipe(setup: Setup, rows: int, values: str, reader: Sequence[Word]) -> None:
    """Gives rows to the standard input of a command, which must succeed."""
    with subprocess.Popen([setup.tool("fleet"), str(rows), "--values", values], stdout=subprocess.PIPE) as fleet:
        ended = subprocess.run([*map(str, reader)], stdin=fleet.stdout, capture_output=True, text=True, env=ENVIRONMENT, check=False)
    check(ended.returncode == fleet.returncode == 0, f"the rows of the fleet were not written: {ended.stderr}")
