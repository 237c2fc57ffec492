#!/usr/bin/env python3
"""Compares technical analysis, forecasts, EXPLAIN and conditions on absent fields with InfluxDB 1.x. See README.md.

    functions.py URL             against functions.json.gz
    functions.py URL --record    records what the InfluxDB at URL answers

Drops and makes the database `judge_f`.
"""

import gzip
import json
import random
import sys
from pathlib import Path

from judge import H, Json, Server, differs, line

DB, START = "judge_f", 1711670400 * 10**9
RECORDED = Path(__file__).with_name("functions.json.gz")
PLAIN = ["kaufmans_efficiency_ratio", "kaufmans_adaptive_moving_average"]
WARMED = [
    "exponential_moving_average",
    "double_exponential_moving_average",
    "triple_exponential_moving_average",
    "triple_exponential_derivative",
    "relative_strength_index",
    "chande_momentum_oscillator",
]
# A season, its trend, and how often it comes. InfluxDB's own forecast is right for these, and far off for most others.
SEASONS = {"two": ([10, 30], 0, 6), "rising": ([10, 30], 0.1, 8), "four": ([100, 120, 110, 90], 0, 6)}


def points() -> list[str]:
    r, lines = random.Random(1), []
    for hour in range(60):
        for minute, host in enumerate("ab"):
            fields = {"v": r.randrange(1, 10**5) / 1000, "i": r.randrange(-50, 500), "flat": 0.0 if hour < 9 else 3.0, "s": "x"}
            if hour % 13 != 7:
                lines.append(line("m", {"host": host}, fields, START + hour * H + minute * 60 * 10**9))
    for name, (season, trend, count) in SEASONS.items():
        lines += [line(name, {}, {"v": float(v + trend * t)}, START + t * H) for t, v in enumerate(season * count)]
    return lines


def queries() -> list[str]:
    r, span = random.Random(2), f"time >= {START + 12 * H} AND time < {START + 56 * H}"
    found = []
    for f in WARMED + PLAIN:
        kinds = [""] if f in PLAIN else [", 'exponential'", ", 'simple'"] + [", 'none'"] * ("chande" in f)
        for rest in ["3"] + [f"{r.choice([2, 4, 5])}, {hold}{kind}" for kind in kinds for hold in (-1, 1)]:
            found.append(f"SELECT {f}({r.choice('vi')}, {rest}) FROM m GROUP BY host{r.choice(['', ' ORDER BY time DESC', ' LIMIT 9'])}")
            found.append(
                f"SELECT {f}(mean(v), {rest}) FROM m WHERE {span} GROUP BY time({r.choice('12')}h) fill({r.choice(['null', 'none'])})"
            )
        found += [
            f"SELECT {f}({arguments}) FROM m WHERE host = 'a'"
            for arguments in (
                "flat, 3",
                "/^[vi]$/, 2",
                "v, 2, 0",
                "v",
                "v, 0",
                "v, 1.5",
                "v, 2, -2",
                "v, 2, 1, 'other'",
                "s, 2",
                "max(v), 2",
            )
        ]
        found.append(f"SELECT difference({f}(max(v), 2, 1)) FROM m WHERE {span} GROUP BY time(2h), host")
    for name, (season, _, count) in SEASONS.items():
        rest = f"FROM {name} WHERE time >= {START} AND time < {START + len(season) * count * H} GROUP BY time(1h)"
        found += [f"SELECT {f}(mean(v), {len(season)}, {len(season)}) {rest}" for f in ("holt_winters", "holt_winters_with_fit")]
    rest = f"FROM two WHERE time >= {START} AND time < {START + 12 * H} GROUP BY time(1h)"
    found += [
        f"SELECT holt_winters({arguments}) {rest}"
        for arguments in ("v, 1, 2", "max(v), 0, 2", "max(v), 1, -1", "max(v), 1", "max(v), 1, 13")
    ]
    found += [f"SELECT holt_winters(max(v), 2, 2) {rest} ORDER BY time DESC", f"SELECT holt_winters(max(v), 2, 2), max(v) {rest}"]
    for test in ("!= 'x'", "= 'x'", "= ''", "!= ''", "=~ /.*/", "!~ /x/", "!= 1", "!= 'x' AND host = 'a'", "= 'x' OR host = 'b'"):
        found += [
            f'SELECT count(v) FROM m WHERE "absent"::field {test}',
            f'SHOW TAG VALUES FROM m WITH KEY = host WHERE "absent"::field {test}',
        ]
    for test in ("host::field != 'x'", "host::field = 'a'", "s::field = 'y'", "s::field =~ /y/ AND host = 'b'"):
        found += [
            f"SELECT count(v) FROM m WHERE {test}",
            f"SHOW TAG VALUES FROM m WITH KEY = host WHERE {test}",
            f"SHOW TAG KEYS FROM m WHERE {test}",
        ]
    found.append("SELECT count(v) FROM (SELECT v FROM m) WHERE absent::field != 'x'")
    for words in ("EXPLAIN", "EXPLAIN ANALYZE"):
        found += [
            f"{words} {rest}"
            for rest in ("SELECT mean(v) FROM m", "SELECT v INTO copied FROM m", "SELECT nosuch(v) FROM m", "SHOW DATABASES")
        ]
    return [*found, "SELECT v FROM copied"]


def tolerate(got: Json, want: Json, q: str) -> None:
    """Gives `got` the values of `want` that are near enough. Of a plan, only the shape must agree."""
    for mine, theirs in zip(got.get("results", []), want.get("results", []), strict=False):
        for one, other in zip(mine["series"], theirs["series"], strict=False):
            if q.startswith("EXPLAIN") and {tuple(map(type, row)) for row in one["values"]} == {(str,)}:
                one["values"] = other["values"]
            season = SEASONS.get(one["name"], [None])[0]
            most = (max(season) - min(season)) / 100 if season else 1e-9
            for row, wanted in zip(one["values"], other["values"], strict=False):
                for at, (x, y) in enumerate(zip(row, wanted, strict=False)):
                    if at and {type(x), type(y)} <= {int, float} and abs(x - y) <= most:
                        row[at] = y


def main() -> int:
    server, params = Server(sys.argv[1]), {"db": DB, "epoch": "s"}
    server.ask(f"DROP DATABASE {DB}; CREATE DATABASE {DB} WITH DURATION INF SHARD DURATION 1d NAME autogen", {})
    written = server.write(DB, "", points())
    assert "broken" not in written, written
    if sys.argv[2:] == ["--record"]:
        answers = json.dumps([(q, server.ask(q, params)) for q in queries()], separators=(",", ":"))
        RECORDED.write_bytes(gzip.compress(answers.encode(), mtime=0))
        return 0
    with gzip.open(RECORDED, "rt", encoding="utf-8") as recorded:
        cases = json.load(recorded)
    good = 0
    for q, want in cases:
        got = server.ask(q, params)
        tolerate(got, want, q)
        why = differs(got, want, q)
        if why:
            print(f"{q}\n    {why[:500]}")
        good += not why
    print(f"functions: {good} of {len(cases)} agree")
    return 0 if cases and good == len(cases) else 1


if __name__ == "__main__":
    sys.exit(main())
