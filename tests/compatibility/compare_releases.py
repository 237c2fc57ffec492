#!/usr/bin/env python3
"""Compares the answers of two programs, and what they do about damage. See README.md.

Invariant: the check passes only if cases have run, and intended.toml names every difference that they have found.
"""

import argparse
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from multiprocessing.pool import ThreadPool
from pathlib import Path

from comparison import answers, damage
from comparison.differences import INTENDED, Choice, Entry, Result, intended

from quorate_bench.harness.process import FailedError

PARTS = {group: part.run for part in (answers, damage) for group in part.GROUPS}
# The seconds between two lines of progress, and the most differences that are printed of one case.
PROGRESS, SHOWN = 15, 3
MEMORY = Path("/dev/shm")


class Tally:
    """What has been found so far. It prints each difference that is not intended at once."""

    def __init__(self, entries: list[Entry], is_verbose: bool) -> None:
        self.entries, self.is_verbose = entries, is_verbose
        self.lock, self.told = threading.Lock(), time.monotonic()
        self.cases: Counter[str] = Counter()
        self.uses: Counter[Entry] = Counter()
        self.failures = 0

    def add(self, group: str, result: Result) -> None:
        with self.lock:
            self.cases[group] += 1
            named = {it: next((entry for entry in self.entries if entry.names(result.case, *it)), None) for it in result.differences}
            self.uses.update({entry for entry in named.values() if entry})
            self.failures += None in named.values()
            if self.is_verbose:
                print(f"{result.case}: {result.remark}")
            shown = [(it, entry) for it, entry in named.items() if self.is_verbose or not entry]
            for (request, what), entry in shown[: None if self.is_verbose else SHOWN]:
                print(f"{'intended' if entry else 'DIFFERENT'}: {result.case}\n    request: {request}\n    what: {what[:600]}")
            if time.monotonic() > self.told + PROGRESS:
                self.told = time.monotonic()
                print(f"{self.cases.total()} cases so far, the last in {group}")

    def summarise(self) -> bool:
        """Prints the result, and returns whether it is good."""
        for entry in self.entries:
            print(f"{self.uses[entry]} cases differ as intended: {entry.changelog}")
        print(f"compared {self.cases.total()} cases, and {self.failures} differ in a way that {INTENDED.name} does not name")
        return self.cases.total() > 0 and not self.failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("old", type=Path, help="the program of the last release")
    parser.add_argument("new", type=Path, help="the program to check")
    parser.add_argument("cases", nargs="*", help="such as answers, damage/one or 'damage/*/interval/*/journal'; default: all")
    parser.add_argument("--seed", type=int, default=1, help="chooses the data and the questions")
    parser.add_argument("--jobs", type=int, default=6, help="groups of cases that run at once")
    parser.add_argument("--verbose", action="store_true", help="print every case, and every difference")
    arguments = parser.parse_intermixed_args()
    sys.stdout.reconfigure(line_buffering=True)
    programs, choice = [arguments.old.resolve(), arguments.new.resolve()], Choice(arguments.cases)
    tally = Tally(intended(*programs), arguments.verbose)
    # In memory, no sync is slow, so no node withdraws beside other work.
    has_room = MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > 1 << 30
    work = Path(tempfile.mkdtemp(prefix="quorate-compare-", dir=MEMORY if has_room else None))
    print(f"the logs are in {work} until the check has passed")

    def run(group: str) -> bool:
        try:
            for result in PARTS[group](group, programs, work / group, arguments.seed, choice):
                tally.add(group, result)
        except FailedError as error:
            print(f"FAILED: {group}: {error}")
            return False
        print(f"{group}: {tally.cases[group]} cases")
        return True

    with ThreadPool(arguments.jobs) as pool:
        has_run = all(pool.map(run, list(filter(choice.has, PARTS)), chunksize=1))
    if not (tally.summarise() and has_run):
        return 1
    shutil.rmtree(work)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except FailedError as error:
        sys.exit(str(error))
