"""Makes tables in Markdown, and the published ones from the runs that `figures.py` saves.

Invariant: every cell is the median of the runs. A table has the systems that were measured, under the titles that the caller gives.
"""

import math
import statistics
from collections.abc import Callable, Iterable, Iterator
from typing import Any

VALUES_PER_ROW = 10
TITLES = {"http": "Quorate", "vm": "VictoriaMetrics", "influx": "InfluxDB"}

# The results of one run, by system or case.
Run = dict[str, Any]


def number(value: float) -> str:
    """Three significant digits, or two below 10."""
    decimals = (1 if value < 10 else 2) - math.floor(math.log10(value)) if value > 0 else 0
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"


def median(runs: list[Run], *keys: str, of: Callable[[Any], float] = float) -> float:
    """The median of what the keys lead to in each run."""
    for key in keys:
        runs = [run[key] for run in runs]
    return statistics.median(map(of, runs))


def lines(head: list[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    for part in ([head, ["---"] * len(head)], rows):
        yield from (f"| {' | '.join(cells)} |" for cells in part)


def table(head: list[str], rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(lines(head, rows))


def print_table(head: list[str], rows: Iterable[Iterable[str]]) -> None:
    """Prints each row as soon as it is measured."""
    for line in lines(head, rows):
        print(line, flush=True)


def rates(runs: list[Run], titles: dict[str, str], unit: str) -> str:
    def row(system: str) -> list[str]:
        each = [run[system]["rows_per_s"] for run in runs]
        rates = [statistics.median(each), min(each), max(each)]
        cost = median(runs, system, of=lambda it: 1e6 * it["server_cpu_s"] / it["rows"])
        return [titles[system], *map(number, [*rates, median(runs, system, "p99_ms"), cost, median(runs, system, "server_anon_mib")])]

    rate = f"{unit}s/s"
    head = ["system", rate, f"slowest run, {rate}", f"fastest run, {rate}", "p99, ms", f"CPU, µs for a {unit}", "memory, MiB"]
    return table(head, (row(system) for system in titles if system in runs[0]))


def disk(runs: list[Run], titles: dict[str, str]) -> str:
    def row(system: str) -> list[str]:
        size = median(runs, system, of=lambda it: it["disk_bytes"] / it["rows"] / VALUES_PER_ROW)
        return [titles[system], f"{size:.2f}", *(number(median(runs, system, key)) for key in ("server_cpu_s", "server_anon_mib"))]

    return table(["system", "bytes for a value", "CPU, s", "memory, MiB"], (row(system) for system in titles if system in runs[0]))


def writes(part: str, runs: list[Run], titles: dict[str, str]) -> str:
    return disk(runs, titles) if part == "disk" else rates(runs, titles, "sample" if part == "prometheus" else "row")


def native(runs: list[Run]) -> str:
    columns: dict[str, Callable[[Any], float]] = {
        "rows/s": lambda it: it["rows_per_s"],
        "p50, ms": lambda it: it["ack_p50_ms"],
        "p99, ms": lambda it: it["ack_p99_ms"],
        "CPU of a node, µs for a row": lambda it: 1e6 * it["cpu_s"] / it["rows"],
        "bytes sent for a row": lambda it: it["wire_bytes_per_value"] * VALUES_PER_ROW,
        "memory of a node, MiB": lambda it: it["anon_mb"] * 1e6 / 2**20,
    }
    # Runs that an earlier version has saved lack the client's time.
    if all("client_cpu_s" in load for run in runs for load in run.values()):
        columns["CPU of the client, µs for a row"] = lambda load: 1e6 * load["client_cpu_s"] / load["rows"]
    return table(["load", *columns], ([case, *(number(median(runs, case, of=of)) for of in columns.values())] for case in runs[0]))


def columns(own: dict[str, str], titles: dict[str, str], measured: Iterable[str]) -> dict[str, str]:
    """The titles of the measured systems, with the kinds of Quorate before the peers."""
    return {system: title for system, title in (own | titles | own).items() if system in set(measured)}


def remote_write(runs: list[Run], titles: dict[str, str]) -> str:
    systems = columns({}, titles, next(iter(runs[0].values())))
    rows = ([load, *(number(median(runs, load, system)) for system in systems)] for load in runs[0])
    return table(["CPU, µs for a sample", *systems.values()], rows)


def queries(runs: list[Run], titles: dict[str, str]) -> dict[str, str]:
    own = {"http": "Quorate, open", "finished": "Quorate, finished"}
    systems = columns(own | {"three": "three nodes, open", "three-finished": "three nodes, finished"}, titles, runs[0])
    questions = next(iter(runs[0].values()))["rest"]

    def rows(state: str, key: str) -> Iterator[list[str]]:
        for question in questions:
            yield [question, *(number(median(runs, it, state, question, key)) for it in systems)]

    states = {"rest": "question, at rest", "live": "question, beside the load"}
    memory = (median(runs, system, "rest", of=lambda it: max(one["anon_mib"] for one in it.values())) for system in systems)
    return {
        "query times": "\n\n".join(table([head, *systems.values()], rows(state, "ms")) for state, head in states.items()),
        "query costs": table(["question", *systems.values()], [*rows("rest", "cpu_ms"), ["**memory, MiB**", *map(number, memory)]]),
    }


def panels(runs: list[Run], titles: dict[str, str]) -> dict[str, str]:
    own = {"http": "one node, open", "finished": "one node, finished"}
    own |= {"three": "three nodes, open", "three-finished": "three nodes, finished"}
    flood = {"flood_ms": "ms beside the flood", "rows_per_s": "rows/s of the flood"}
    found = {}
    heads = {"panels": "question", "measurements": "statement", "long ranges": "panel", "raw rows": "statement", "flood": "one host"}
    for part, head in heads.items():
        if systems := columns(own, titles, [system for system in runs[0] if part in runs[0][system]]):
            names, key = runs[0][next(iter(systems))][part], [] if part == "flood" else ["cpu_ms"]
            rows = [[flood.get(name, name), *(number(median(runs, it, part, name, *key)) for it in systems)] for name in names]
            found[part] = table([head, *systems.values()], rows)
    return found
