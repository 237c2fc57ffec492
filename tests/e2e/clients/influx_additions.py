"""Compares what Quorate adds to InfluxQL with what a real InfluxDB answers in several queries, on one node and on three.

Calendar windows are compared with one query for each window, and `fill(previous, 30d)` with plain `fill(previous)` and one query
for the last window before the range. Invariant: the windows come from Python's own calendar and zones.
"""

import contextlib
import json
import math
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from zoneinfo import ZoneInfo

from gateway import Gateway
from influxd import influxd

sys.path.append(str(Path(__file__).parent.parent / "influxql"))

from judge import S, Server

DB, HOUR, DAY = "additions", 3_600 * S, 86_400 * S
# The rows of each host.
Answer = dict[str, list[list]]
CALLS = ["count(f), sum(n), mean(f), min(f), max(n), first(f), last(n), spread(n)", "median(f), stddev(f), percentile(n, 90), mode(n)"]
# The arguments of `time()`, their months, their offset in months and in days, the zone, and the years of the range.
CALENDARS = [
    ("1mo", 1, 0, 0, "Europe/Berlin", 2023),
    # Midnight of 1 October 2023 does not exist there.
    ("1mo", 1, 0, 0, "America/Asuncion", 2023),
    ("1mo, 14d", 1, 0, 14, "America/New_York", 2023),
    ("3mo", 3, 0, 0, "UTC", 2023),
    ("1y, 3mo", 12, 3, 0, "Australia/Sydney", 2023),
    ("1mo", 1, 0, 0, "America/New_York", 1968),
    ("5mo, -1d", 5, 0, -1, "UTC", 1968),
]


def moment(year: int, month: int, zone: str = "UTC", days: int = 0) -> int:
    """Local midnight, some days after the first of a month. The months count from 0, and may leave the year."""
    local = datetime(year + month // 12, month % 12 + 1, 1) + timedelta(days=days)
    return int(local.replace(tzinfo=ZoneInfo(zone)).astimezone(UTC).timestamp()) * S


def windows(months: int, shift: int, days: int, zone: str, year: int) -> tuple[range, list[tuple[int, int]]]:
    """A range of over a year that begins and ends within months, and its whole windows."""
    times = range(moment(year, 6, days=9), moment(year, 23, days=20))
    starts = [moment(1970, number * months + shift, zone, days) for number in range(-50 // months, 700 // months)]
    return times, [(start, end) for start, end in pairwise(starts) if end > times.start and start < times.stop]


def points() -> list[str]:
    """Two meters with points on both sides of each boundary, and sensors that fall silent at different times."""
    r, times = random.Random(1), set()
    for _, *calendar in CALENDARS:
        covered, whole = windows(*calendar)
        times |= {start + step for start, _ in whole for step in (-1, 0)} | {r.randrange(covered.start, covered.stop) for _ in range(40)}
    lines = [f"meter,host=a f={r.random() * 100},n={r.randrange(10**6)}i {at}" for at in sorted(times)]
    gap = range(moment(2024, 3), moment(2024, 7))
    lines += [f"meter,host=b f={r.random() * 100},n={r.randrange(10**6)}i {at}" for at in sorted(times) if at not in gap]
    start = moment(2024, 5)
    for host, hours in enumerate([0, 1, 1, 5, 47, 48, 300, 900]):
        before = [start - hours * HOUR - r.randrange(3 * HOUR) for _ in range(9)]
        within = [start + 3 * HOUR + r.randrange(6 * HOUR) for _ in range(host % 3 * 2)]
        lines += [f"sensor,host=h{host} f={r.random() * 100},n={r.randrange(100)}i {at}" for at in before + within]
    return lines


def ask(server: Server, *statements: str) -> list[Answer]:
    answer = server.ask(";".join(statements), {"db": DB, "epoch": "ns", "chunked": "true"})
    assert "results" in answer and not any("error" in it for it in answer["results"]), (statements, answer)
    return [{series["tags"].get("host", ""): series["values"] for series in it["series"]} for it in answer["results"]]


def between(start: int, end: int) -> str:
    return f"WHERE time >= {start} AND time < {end}"


def calendar_cases(influx: Server) -> Iterator[tuple[str, Answer]]:
    for text, *calendar in CALENDARS:
        times, whole = windows(*calendar)
        rest, zone = f"{between(times.start, times.stop)} GROUP BY time({text}), host", f"tz('{calendar[3]}')"
        for calls in [*CALLS, "sum(n)"]:
            cuts = (between(max(start, times.start), min(end, times.stop)) for start, end in whole)
            each = ask(influx, *(f"SELECT {calls} FROM meter {cut} GROUP BY host" for cut in cuts))
            want = {host: [[start, *it[host][0][1:]] for (start, _), it in zip(whole, each, strict=True) if host in it] for host in "ab"}
            yield f"SELECT {calls} FROM meter {rest} fill(none) {zone}", want
        # These follow from the sums.
        filled = {host: [[start, dict(rows).get(start, -1)] for start, _ in whole] for host, rows in want.items()}
        yield f"SELECT sum(n) FROM meter {rest} fill(-1) {zone}", filled
        yield f"SELECT sum(n) FROM meter {rest} fill(-1) ORDER BY time DESC {zone}", {host: rows[::-1] for host, rows in filled.items()}
        yield f"SELECT sum(n) FROM (SELECT n FROM meter GROUP BY host) {rest} fill(none) {zone}", want
        yield f"SELECT s FROM (SELECT sum(n) AS s FROM meter {rest} {zone}) GROUP BY host", want
        if len(whole) > 3:
            inner = want["a"][1:-1]
            middle = {start: (start + end) // 2 for start, end in whole}
            rates = [[at, (value - before) / ((middle[at] - middle[since]) / DAY)] for (since, before), (at, value) in pairwise(inner)]
            cut = between(inner[1][0], want["a"][-1][0])
            yield f"SELECT derivative(sum(n), 1d) FROM meter {cut} AND host = 'a' GROUP BY time({text}) {zone}", {"": rates}


def lookback_cases(influx: Server) -> Iterator[tuple[str, Answer]]:
    start = moment(2024, 5) + HOUR // 3
    rest = f"{between(start, start + 12 * HOUR)} GROUP BY time(1h), host"
    for calls in ["last(f)", "mean(f), count(n)", "median(f), max(n)"]:
        for hours in [1, 49, 720]:
            earliest, first = start - hours * HOUR, start - start % HOUR
            plain, last = ask(
                influx,
                f"SELECT {calls} FROM sensor {rest} fill(previous)",
                f"SELECT last(f) FROM sensor {between(earliest, start)} GROUP BY host",
            )
            for host, [[at, _]] in last.items():
                cut = between(max(at - at % HOUR, earliest), min(at - at % HOUR + HOUR, start))
                [seed] = ask(influx, f"SELECT {calls} FROM sensor {cut} AND host = '{host}'")[0][""]
                rows = plain.get(host, [[first + number * HOUR, None] for number in range(13)])
                plain[host] = [[row[0], *seed[1:]] if row[1] is None else row for row in rows]
            for source in ["sensor", "(SELECT f, n FROM sensor GROUP BY host)"]:
                yield f"SELECT {calls} FROM {source} {rest} fill(previous, {hours}h)", plain


def check(statement: str, got: Answer, want: Answer) -> None:
    def is_same(one: float | None, other: float | None) -> bool:
        is_float = None not in (one, other) and float in (type(one), type(other))
        return math.isclose(one, other, rel_tol=1e-9) if is_float else one == other

    assert want and got.keys() == want.keys(), (statement, got, want)
    for host, rows in want.items():
        assert len(got[host]) == len(rows), (statement, got[host], rows)
        for one, other in zip(got[host], rows, strict=True):
            assert len(one) == len(other) and all(map(is_same, one, other)), (statement, host, one, other)


def load(server: Server) -> None:
    ask(server, f"CREATE DATABASE {DB} WITH SHARD DURATION 26w NAME autogen")
    assert server.write(DB, "autogen", points()) == {"results": []}


def check_copies(server: Server, influx: Server, environment: dict[str, str]) -> None:
    """Checks `INTO`, and a continuous query whose second backfill finds a further point."""
    times, whole = windows(1, 0, 0, "Europe/Berlin", 2023)
    whole, rest = whole[1:-1], "GROUP BY time(1mo), * tz('Europe/Berlin')"
    cut = between(whole[0][0], whole[-1][1])
    each = ask(influx, *(f"SELECT sum(n) FROM meter {between(*window)} GROUP BY host" for window in whole))
    want = {host: [[start, it[host][0][1]] for (start, _), it in zip(whole, each, strict=True) if host in it] for host in "ab"}
    ask(server, f"SELECT sum(n) INTO copy FROM meter {cut} {rest}")
    check("INTO", ask(server, "SELECT sum FROM copy GROUP BY host")[0], want)
    ask(server, f"CREATE CONTINUOUS QUERY monthly ON {DB} BEGIN SELECT sum(n) INTO monthly FROM meter {rest} END")
    backfill = [os.environ["QUORATE"], "cq", "backfill", DB, "monthly", "--from", str(times.start), "--to", str(times.stop)]
    for _ in range(2):
        subprocess.run(backfill, env=environment, stdout=sys.stderr, timeout=60, check=True)
        check("a backfill", ask(server, f"SELECT sum FROM monthly {cut} GROUP BY host")[0], want)
        assert server.write(DB, "autogen", [f"meter,host=a n=7i {whole[0][1] - 5}"]) == {"results": []}
        want["a"][0][1] += 7
    ask(server, f"DROP DATABASE {DB}")


@contextlib.contextmanager
def one_node(directory: Path) -> Iterator[tuple[str, dict[str, str]]]:
    """Starts `quorate dev`, and yields its URL and the environment in which the command reaches it."""
    command = [os.environ["QUORATE"], "dev", "--dir", directory, "--listen", "127.0.0.1:0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        try:
            ready = json.loads(dev.stdout.readline())
            yield f"http://{ready['addr']}", os.environ | {"QUORATE_CONNECT": ready["connect"], "QUORATE_CERTS": ready["certs"]}
        finally:
            dev.terminate()


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, influxd(Path(directory), auth=False) as reference:
        influx = Server(reference.url)
        load(influx)
        cases = [*calendar_cases(influx), *lookback_cases(influx)]
        with one_node(Path(directory) / "dev") as alone:
            for url, environment in [alone, (Gateway.from_env().url(), dict(os.environ))]:
                server = Server(url)
                load(server)
                for statement, want in cases:
                    check(statement, ask(server, statement)[0], want)
                check_copies(server, influx, environment)
    print(f"{len(cases)} statements, INTO and a continuous query, on one node and on three")


if __name__ == "__main__":
    main()
