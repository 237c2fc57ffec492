#!/usr/bin/env python3
"""Holds what every node has against the rows on standard input, as `gateway.py` tells them.

    compare.py DATABASE

Invariants: each row must be read back, with nothing but more tags and fields; where all rows of a measurement tell their
time, there are no others; and every node exports the same bytes. Clients and the gateway may need a moment, so it looks
again until the time is up. Exit code 1, and what is wrong, if something is.
"""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable

PATIENCE_S = 20.0
PAUSE_S = 0.2
NODES = ("n1", "n2", "n3")

Row = dict


def quorate(*args: str) -> str:
    """What the command prints; nothing if it fails."""
    done = subprocess.run([os.environ["QUORATE"], *args], capture_output=True, text=True, timeout=60, check=False)
    return done.stdout if done.returncode == 0 else ""


def is_in(wanted: Row, found: Row) -> bool:
    """Whether a row that was found is one that is wanted."""
    if "time" in wanted and int(wanted["time"]) != found["time"]:
        return False
    if any(found["tags"].get(key) != value for key, value in wanted["tags"].items()):
        return False
    fields = found["fields"]
    return all(
        value in fields.values() if name == "*" else fields.get(name) == value
        for name, value in wanted["fields"].items()
    )


def fault(database: str, measurement: str, wanted: list[Row]) -> str:
    """What is wrong with a measurement; nothing if it is right."""
    lines = quorate("query", database, measurement, "--json").splitlines()
    found = [json.loads(line) for line in lines]
    for row in wanted:
        if not any(is_in(row, other) for other in found):
            return f"{measurement}: {row} is not among {len(found)} rows, the last of them {found[-1:]}"
    if all("time" in row for row in wanted) and len(found) != len({json.dumps(row) for row in wanted}):
        return f"{measurement}: {len(found)} rows, {len(wanted)} were written"
    return ""


def difference(database: str) -> str:
    """Which nodes do not have the same; nothing if all have."""
    exports = {node: quorate("export", database, "--node", node) for node in NODES}
    if exports["n1"] and len(set(exports.values())) == 1:
        return ""
    return f"the nodes differ: {[(node, len(text.splitlines())) for node, text in exports.items()]} lines"


def wait(look: Callable[[], str]) -> None:
    """Looks until nothing is wrong.

    Raises:
        SystemExit: with what is still wrong when the time is up.
    """
    end = time.monotonic() + PATIENCE_S
    while wrong := look():
        if time.monotonic() > end:
            sys.exit(wrong)
        time.sleep(PAUSE_S)


def main() -> None:
    """Compares."""
    database = sys.argv[1]
    told: defaultdict[str, list[Row]] = defaultdict(list)
    for line in sys.stdin:
        row = json.loads(line)
        told[row["measurement"]].append(row)
    if not told:
        sys.exit("the client has written nothing")
    for measurement, rows in told.items():
        wait(lambda measurement=measurement, rows=rows: fault(database, measurement, rows))
    wait(lambda: difference(database))
    print(f"{sum(map(len, told.values()))} rows on {len(NODES)} nodes")


if __name__ == "__main__":
    main()
