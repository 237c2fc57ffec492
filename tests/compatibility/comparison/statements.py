"""Generates InfluxQL about whatever a database holds, and compares the answers.

Invariant: the judge of tests/e2e/influxql/ decides whether values are equal. Unlike InfluxDB and Quorate, two releases must also agree
in the columns that hold only nulls.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from judge import Generator, H, Json, S, Server, differs

from .cluster import Cluster

# Every function that takes a wildcard, apart from `sample`, which is random.
CALLS = [f"{it}({{}})" for it in ("count", "sum", "mean", "median", "mode", "spread", "stddev", "first", "last", "min", "max", "integral")]
CALLS.append("percentile({}, 90)")
TYPES = {"float": "floats", "integer": "ints", "unsigned": "ints"}


class Asker(Server):
    """The judge's client, with the patience of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def post(self, path: str, params: dict[str, str], body: str, kind: str) -> tuple[int, str]:
        status, text = self.cluster.post(path, params, body.encode(), {"Content-Type": kind})
        return status, text.decode(errors="replace")

    def series(self, database: str, statement: str) -> list[Json]:
        return self.ask(statement, {"db": database, "epoch": "ns"})["results"][0]["series"]


@dataclass
class Table:
    """A measurement. `shape` has the form of the judge's tables."""

    name: str
    shape: Json = field(default_factory=lambda: {"floats": [], "ints": [], "other": [], "series": []})
    # The times of each series.
    times: list[list[int]] = field(default_factory=list)
    # Whether its numbers add up without rounding.
    is_exact: bool = True


def survey(asker: Asker, database: str) -> list[list[Table]]:
    """The measurements of a database that have numbers, grouped by their fields."""
    tables: dict[str, Table] = {}
    groups = defaultdict(list)
    for listed in asker.series(database, "SHOW FIELD KEYS"):
        table = tables[listed["name"]] = Table(listed["name"])
        for name, kind in listed["values"]:
            table.shape[TYPES.get(kind, "other")].append(name)
        if table.shape["floats"] or table.shape["ints"]:
            table.shape["floats"] = table.shape["floats"] or table.shape["ints"]
            table.shape["other"].append("absent")
            groups[str(listed["values"])].append(table)
    for series in asker.series(database, "SELECT * FROM /.*/ GROUP BY *"):
        table = tables[series["name"]]
        table.shape["series"].append({key: value for key, value in series["tags"].items() if value} or {"host": "none"})
        table.times.append([row[0] for row in series["values"]])
        numbers = (value for row in series["values"] for value in row[1:] if type(value) in (int, float))
        table.is_exact &= all(abs(it) < 2**40 and it * 8 % 1 == 0 for it in numbers)
    return list(groups.values())


class Statements(Generator):
    """The judge's generator, for other tables and times, and with wildcards and patterns wherever a call takes a field."""

    def __init__(self, seed: str, groups: list[list[Table]]) -> None:
        super().__init__(seed)
        self.groups = groups

    def table(self, *_: str) -> None:
        self.use(self.r.choice(self.r.choice(self.groups)))

    def use(self, table: Table) -> None:
        self.chosen, self.m, self.t = table, table.name, table.shape
        self.keys = sorted({key for tags in self.t["series"] for key in tags})

    def span(self, width: int, change: bool = False) -> str:
        """A range around a point. Each series is as likely as any other, however few points it has."""
        start = self.r.choice(self.r.choice(self.chosen.times)) - self.r.randrange(width // S) * S
        return f"time >= {start} AND time < {start + width}"

    def wildcard(self) -> str:
        name = self.r.choice(self.t["floats"] + self.t["ints"] + self.t["other"][:-1])
        return self.pick({"*": 5, "/./": 1, f"/^{re.escape(name[0])}/": 2, f"/{re.escape(name[-1])}$/": 1})

    def call(self, floats: bool = False, ties: bool = False) -> str:
        return self.r.choice(CALLS[:-2]).format(self.wildcard()) if self.chance(0.3) else super().call(floats, ties)

    def transform(self, inner: str) -> str:
        # Two results that are equal but for rounding could have a difference of either sign.
        rounded = "stddev|integral" if self.chosen.is_exact else "stddev|integral|mean|sum"
        return super().transform(re.sub(rf"^({rounded})\(", "max(", inner))

    def sweep(self) -> Iterator[str]:
        """Each function on a wildcard, as a total and under a transformation, for each set of fields."""
        for group in self.groups:
            self.use(group[0])
            source = f'FROM "{self.m}"'
            for call in CALLS:
                yield f"SELECT {call.format('*')} {source} GROUP BY *"
                rest = f"{source} WHERE {self.span(12 * H)} GROUP BY time({self.one('10m', '1h')}), *"
                yield f"SELECT {self.transform(call.format(self.one('*', '*', '/./')))} {rest} fill(none)"

    def across(self) -> str:
        """A statement over a pattern of measurements, or over a subquery with a wildcard."""
        self.table()
        rest = f"WHERE {self.span(6 * H)} GROUP BY {self.one('*', 'time(1h), *')}"
        call = self.one("count", "last", "max", "first")
        pattern = f"/^{re.escape(self.m[: self.one(1, 3, 8)])}/"
        inner = f'(SELECT {self.wildcard()} FROM "{self.m}" GROUP BY *)'
        return f"SELECT {call}({self.wildcard()}) FROM {self.one(pattern, inner)} {rest}"

    def cases(self, database: str, count: int, sweeps: bool) -> Iterator[Json]:
        """Cases in the judge's form."""
        kinds = {self.windows: 45, self.totals: 15, self.raw: 20, self.across: 10, self.show: 10}
        for statement in [*(self.sweep() if sweeps else []), *(self.pick(kinds)() for _ in range(count))]:
            statement = re.sub(r'(?<= ON )"judge"|(?<= on )"judge"|(?<=FROM )"?judge"?(?=\.)', database, statement)
            yield {"params": {"db": database, "epoch": "ns"}, "steps": [{"q": statement}]}


def columns(answer: Json) -> set[str]:
    return {name for result in answer.get("results", []) for series in result["series"] for name in series["columns"]}


def error_of(answer: Json) -> str | None:
    return answer.get("broken") or answer.get("error") or next((it["error"] for it in answer["results"] if "error" in it), None)


def compare(old: Json, new: Json, statement: str) -> Iterator[str]:
    """The ways in which two answers differ."""
    before, now = error_of(old), error_of(new)
    if bool(before) != bool(now):
        yield f"fails: {now}" if now else f"succeeds, instead of: {before}"
    elif not now and columns(old) != columns(new):
        for verb, names in [("lacks", columns(old) - columns(new)), ("adds", columns(new) - columns(old))]:
            if names:
                yield f"{verb} the columns {' '.join(sorted(names))}"
    elif why := differs(new, old, statement):
        yield f"differs: {why}"


def run(case: Json, old: Asker, new: Asker) -> Iterator[tuple[str, str]]:
    """Each statement of a case whose answers differ, with the way in which they do."""
    for step in case["steps"]:
        statement = step.get("q", "a write")
        # On a starved machine, any statement can time out. So one that fails in only one program is sent there again.
        answers = [asker.run({**case, "steps": [step]})[0] for asker in (old, new)]
        failed = [at for at, answer in enumerate(answers) if error_of(answer)]
        if len(failed) == 1:
            answers[failed[0]] = (old, new)[failed[0]].run({**case, "steps": [step]})[0]
        yield from ((statement, what) for what in compare(*answers, statement))
