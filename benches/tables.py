"""Makes the tables of benches/README.md from the runs that `figures.py` has saved.

Invariant: every cell is the median of the runs. Only the text between the two comments around a table is replaced.
"""

import math
import re
import statistics
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

ROUNDS = 3
VALUES_PER_ROW = 10

# The results of one run, by system or case.
Run = dict[str, Any]


def number(value: float) -> str:
    """Three significant digits, or two below 10."""
    decimals = (1 if value < 10 else 2) - math.floor(math.log10(value))
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"


def median(runs: list[Run], key: str, of: Callable[[Any], float]) -> str:
    return number(statistics.median(of(run[key]) for run in runs))


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    head = list(head)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *rows])


def names(saved: Run) -> dict[str, str]:
    return {"http": "Quorate", "vm": f"VictoriaMetrics {saved['setup']['vm']}", "influx": f"InfluxDB {saved['setup']['influx']}"}


def writes(saved: Run, part: str, unit: str) -> str:
    runs = saved["runs"][part]

    def row(system: str, name: str) -> list[str]:
        rates = sorted(run[system]["rows_per_s"] for run in runs)
        others = [lambda it: it["p99_ms"], lambda it: 1e6 * it["server_cpu_s"] / it["rows"], lambda it: it["server_anon_mib"]]
        rate = f"{number(statistics.median(rates))} ({number(rates[0])} to {number(rates[-1])})"
        return [name, rate, *(median(runs, system, of) for of in others)]

    rows = [row(system, name) for system, name in names(saved).items() if system in runs[0]]
    return table(["system", f"{unit}s/s", "p99, ms", f"processor, µs for a {unit}", "memory, MiB"], rows)


def disk(saved: Run) -> str:
    def row(system: str, name: str) -> list[str]:
        runs = saved["runs"]["disk"]
        size = statistics.median(run[system]["disk_bytes"] / run[system]["rows"] / VALUES_PER_ROW for run in runs)
        return [name, f"{size:.2f}", *(median(runs, system, lambda it, key=key: it[key]) for key in ("server_cpu_s", "server_anon_mib"))]

    return table(["system", "bytes for a value", "processor, s", "memory, MiB"], (row(*it) for it in names(saved).items()))


def queries(saved: Run, cells: list[tuple[str, str]], has_memory: bool = False) -> str:
    """Each cell has the figures that `cells` name by their state and their key."""
    runs = saved["runs"]["queries"]
    systems = {"http": "Quorate, open", "finished": "Quorate, finished"} | {key: it for key, it in names(saved).items() if key != "http"}

    def cell(system: str, question: str) -> str:
        return " / ".join(median(runs, system, lambda it, at=at: it[at[0]][question][at[1]]) for at in cells)

    rows = [[question, *(cell(system, question) for system in systems)] for question in runs[0]["http"]["rest"]]
    if has_memory:
        rows.append(["**memory, MiB**", *(median(runs, system, lambda it: max(one["anon_mib"] for one in it["rest"].values())) for system in systems)])
    return table(["question", *systems.values()], rows)


def panel_tables(runs: list[Run], peers: dict[str, str]) -> dict[str, str]:
    """The tables of `panels.sh`, with the systems that were measured."""
    own = {"http": "one node, open", "finished": "one node, finished", "three": "three nodes, open", "three-finished": "three nodes, finished"}
    titles = own | {system: peers[system] for system in ("vm", "influx")}

    def of(part: str, head: str, key: str | None = None, labels: dict[str, str] | None = None) -> str:
        systems = [system for system in titles if part in runs[0].get(system, {})]
        rows = labels or {name: name for system in systems for name in runs[0][system][part]}

        def cell(system: str, name: str) -> str:
            return median(runs, system, lambda it: it[part][name][key] if key else it[part][name])

        return table([head, *map(titles.__getitem__, systems)], ([label, *(cell(it, name) for it in systems)] for name, label in rows.items()))

    flood = {"rest_ms": "ms at rest", "flood_ms": "ms beside the flood", "rows_per_s": "rows/s of the flood"}
    return {
        "panels": of("panels", "question", "cpu_ms"),
        "measurements": of("measurements", "statement", "cpu_ms"),
        "flood": of("flood", "one host", labels=flood),
    }


def median_times(saved: Run) -> list[Run]:
    """The bars of the plot."""
    runs = saved["runs"]["queries"]
    return [
        {"question": question, "system": system, "rest_ms": statistics.median(run[system]["rest"][question]["ms"] for run in runs)}
        for question in runs[0]["http"]["rest"]
        for system in runs[0]
    ]


def native(saved: Run) -> str:
    runs = saved["runs"]["native"]
    columns: dict[str, Callable[[Any], float]] = {
        "rows/s": lambda it: it["rows_per_s"],
        "p50, ms": lambda it: it["ack_p50_ms"],
        "p99, ms": lambda it: it["ack_p99_ms"],
        "processor of a node, µs for a row": lambda it: 1e6 * it["cpu_s"] / it["rows"],
        "memory of a node, MiB": lambda it: it["anon_mb"] * 1e6 / 2**20,
    }
    return table(["load", *columns], ([case, *(median(runs, case, of) for of in columns.values())] for case in runs[0]))


def write_tables(page: Path, saved: Run) -> None:
    parts = {
        "setup": "The figures are of commit {commit}, on {machine}.".format(**saved["setup"]),
        "prometheus": writes(saved, "prometheus", "sample"),
        "lines": writes(saved, "lines", "row"),
        "disk": disk(saved),
        "query times": queries(saved, [("rest", "ms"), ("live", "ms")]),
        "query costs": queries(saved, [("rest", "cpu_ms")], has_memory=True),
        "native": native(saved),
        **panel_tables(saved["runs"]["panels"], names(saved)),
    }
    text = page.read_text()
    for name, part in parts.items():
        text, found = re.subn(f"<!-- {name} -->.*?<!-- end -->", f"<!-- {name} -->\n{part}\n<!-- end -->", text, flags=re.DOTALL)
        assert found == 1, f"{page} has no place for {name}"
    page.write_text(text)
