"""Compares the offsets of every time zone with those of Python's `zoneinfo`, through a gateway.

Each zone is read at the last second before and the first second after each change that Python knows, and in each January and July.
Invariant: neither side uses the system's rules, and both have the same release.
"""

import json
import os
import subprocess
import tempfile
import urllib.parse
import urllib.request
import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import tzdata

# A node refuses points that are more than ten years ahead.
FIRST_YEAR, LAST_YEAR = 1840, 2035
# The search misses a change that is undone within this time.
SEARCH_STEP_SECONDS = 28 * 86_400


def second_of(year: int, month: int) -> int:
    return int(datetime(year, month, 15, tzinfo=UTC).timestamp())


def changes(zone: zoneinfo.ZoneInfo) -> Iterator[int]:
    """The first second of each new offset."""

    def offset(second: int) -> timedelta | None:
        return datetime.fromtimestamp(second, zone).utcoffset()

    seconds = range(second_of(FIRST_YEAR, 1), second_of(LAST_YEAR, 12), SEARCH_STEP_SECONDS)
    for (low, before), (high, after) in pairwise(zip(seconds, map(offset, seconds), strict=True)):
        if before == after:
            continue
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if offset(middle) == before else (low, middle)
        yield high


def post(url: str, path: str, body: str) -> bytes:
    with urllib.request.urlopen(f"{url}/{path}?db=zones&precision=s&epoch=s", body.encode(), timeout=60) as answer:
        return answer.read()


def ask(url: str, statement: str) -> list[list]:
    result = json.loads(post(url, "query", urllib.parse.urlencode({"q": statement})))["results"][0]
    assert "error" not in result, f"{statement}: {result}"
    return [row for series in result.get("series", []) for row in series["values"]]


def compare(url: str) -> str:
    [[_, release]] = ask(url, "SHOW DIAGNOSTICS FOR 'build'")
    assert release == tzdata.IANA_VERSION, f"Quorate has {release} and Python {tzdata.IANA_VERSION}; change tzdata in requirements.txt"

    zones = {name: zoneinfo.ZoneInfo(name) for name in sorted(zoneinfo.available_timezones())}
    assert len(zones) > 500, zones
    years = [1700, *range(1900, LAST_YEAR + 1)]
    seasons = {second_of(year, month) for year in years for month in (1, 7)}
    edges = {name: {second - 1 + step for second in changes(zone) for step in (0, 1)} - seasons for name, zone in zones.items()}

    ask(url, "CREATE DATABASE zones WITH SHARD DURATION 5200w")
    lines = [f"m,zone={name} v=1 {second}" for name, seconds in (edges | {"all": seasons}).items() for second in sorted(seconds)]
    post(url, "write", "\n".join(lines))

    # No offset differs from another by a week, so these parts show it to the second.
    parts = ", ".join(f"date_part('{part}', time)" for part in ("isodow", "hour", "minute", "second"))
    compared = 0
    for name, zone in zones.items():
        rows = ask(url, f"SELECT v, {parts} FROM m WHERE zone = '{name}' OR zone = 'all' tz('{name}')")
        assert [row[0] for row in rows] == sorted(edges[name] | seasons), name
        for second, _, *shown in rows:
            local = datetime.fromtimestamp(second, zone)
            assert shown == [local.isoweekday(), local.hour, local.minute, local.second], f"{name} shows {shown} at {local}"
        compared += len(rows)
    return f"{compared} offsets of {len(zones)} zones in release {release}"


def main() -> None:
    zoneinfo.reset_tzpath([])
    with tempfile.TemporaryDirectory() as directory:
        command = [os.environ["QUORATE"], "dev", "--dir", f"{directory}/dev", "--listen", "127.0.0.1:0", "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"TZDIR": directory}) as dev:
            try:
                ready = json.loads(dev.stdout.readline())
                print(compare(f"http://{ready['addr']}"))
            finally:
                dev.terminate()


if __name__ == "__main__":
    main()
