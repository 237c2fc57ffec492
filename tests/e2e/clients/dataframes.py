"""Runs the examples of the page on pandas, polars and DuckDB, and checks that each way out and back changes no value."""

import json
import os
import random
import re
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from compare import quorate
from gateway import Gateway

PAGE = Path(__file__).resolve().parents[3] / "docs/using/dataframes.md"
LIBRARIES = ("pandas", "polars", "duckdb")


def write_source(gateway: Gateway) -> None:
    """Writes values that a library spoils if it guesses their types."""
    numbers = random.Random(1)
    start = time.time_ns() - 3_600 * 10**9
    lines = []
    for row in range(600):
        floor = ("02", "2", "NA")[row % 3]
        # The first rows, by which libraries guess, have only whole floats.
        temperature = 21.0 if row < 300 else numbers.uniform(-1, 1) * 10 ** numbers.randint(-9, 9)
        people = "" if row % 7 == 0 else f",people={2**53 + row}i"
        lines.append(f"room,floor={floor} temperature={temperature!r}{people} {start + row * 1_000_001}")
    urllib.request.urlopen(gateway.url(f"/write?db={gateway.database}"), "\n".join(lines).encode(), timeout=30).close()


def rows(gateway: Gateway, measurement: str) -> list[dict[str, Any]]:
    """The stored rows of a measurement, without its name."""
    lines = quorate("query", gateway.database, measurement, "--json").splitlines()
    return [json.loads(line) | {"measurement": None} for line in lines]


def run_shell(code: str) -> None:
    """Runs commands of the page with the program under test."""
    subprocess.run(["bash", "-ec", f'quorate() {{ "$QUORATE" "$@"; }}\n{code}'], stdout=subprocess.DEVNULL, check=True)


def follow_page(gateway: Gateway) -> dict[str, Any]:
    """Runs all examples in order, and returns their variables. The load is repeated for each library's file."""
    page = PAGE.read_text().replace("8086", str(gateway.port)).replace("metrics", gateway.database)
    variables: dict[str, Any] = {}
    for language, code in re.findall(r"^```(\w+)\n(.*?)^```", page.split("\n## Speed")[0], re.DOTALL | re.MULTILINE):
        if language == "python":
            exec(code, variables)
        elif "pandas.csv" in code:
            for library in LIBRARIES:
                run_shell(code.replace("pandas.csv", f"{library}.csv").replace("results", library))
        else:
            run_shell(code)
    return variables


def main() -> None:
    """Compares what has come back with the source."""
    gateway = Gateway.from_env()
    write_source(gateway)
    os.environ["QUORATE"] = str(Path(os.environ["QUORATE"]).resolve())
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        variables = follow_page(gateway)

    source = rows(gateway, "room")
    assert len(source) == 600, len(source)
    for library in LIBRARIES:
        assert rows(gateway, library) == source, f"the way through {library} changes values"

    complete = [row["time"] for row in source if "people" in row["fields"]]
    assert [row["time"] for row in rows(gateway, "copy")] == complete

    # The page's warning can go when this fails.
    indexed = variables["indexed"]
    indexed.index = indexed.index.as_unit("us")
    client = variables["DataFrameClient"](gateway.host, gateway.port, database=gateway.database)
    client.write_points(indexed, "early", tag_columns=["floor"])
    assert {time.gmtime(row["time"] // 10**9)[:2] for row in rows(gateway, "early")} == {(1970, 1)}

    print(f"{len(source)} rows came back unchanged through {', '.join(LIBRARIES)}")


if __name__ == "__main__":
    main()
