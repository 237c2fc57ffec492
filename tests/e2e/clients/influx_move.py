"""Follows "Importing a running InfluxDB" with live senders, and compares the answers with a twin InfluxDB that is never moved.

Invariant: InfluxDB ignores a late point, and Quorate does not. So the sender's clock is ahead, and the results around a point
that is late all the same are not compared. Raw points always are. Further hosts lag, as Telegraf does between two flushes,
and their queries have a `RESAMPLE FOR` that covers that.
"""

import json
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gateway import Gateway
from influx_import import quorate
from influxd import PATIENCE_S, influxd

DB = "moved"
# In ms: the time between two points, how far the sender's clock is ahead, and how far the results of a point reach.
STEP, LEAD, REACH = 250, 3_000, 8_000
# How far each host's points are behind the sender's clock, in ms.
LAGS = (0, LEAD + 1_500, LEAD + 5_000)
SCHEMA = f"CREATE DATABASE {DB} WITH DURATION 7d NAME raw; CREATE RETENTION POLICY long ON {DB} DURATION INF REPLICATION 1"
QUERIES = {
    "energy": "BEGIN SELECT sum(wh) AS wh INTO long.energy FROM meter GROUP BY time(2s), * END",
    "chained": "BEGIN SELECT sum(wh) AS wh INTO long.chained FROM long.energy GROUP BY time(4s) END",
    "filled": "RESAMPLE FOR 6s BEGIN SELECT count(wh) AS n INTO long.filled FROM meter GROUP BY time(2s) fill(0) END",
    "means": "BEGIN SELECT mean(*) INTO long.:MEASUREMENT FROM /air|meter/ GROUP BY time(2s), * END",
    "lagged": "RESAMPLE FOR 14s BEGIN SELECT sum(n) AS n INTO long.lagged FROM requests GROUP BY time(2s) END",
    "behind": "RESAMPLE FOR 16s BEGIN SELECT sum(n) AS n INTO long.behind FROM long.lagged GROUP BY time(4s) END",
    "today": "RESAMPLE EVERY 1s BEGIN SELECT sum(wh) AS wh INTO long.today FROM meter GROUP BY time(1d) END",
}
LISTENERS = """
[[udp]]
enabled = true
bind-address = "127.0.0.1:0"
database = "moved"
precision = "s"
[[graphite]]
enabled = true
bind-address = "127.0.0.1:0"
[[collectd]]
enabled = false
[[opentsdb]]
enabled = true
bind-address = "127.0.0.1:0"
"""


def now() -> int:
    """The time in ms."""
    return time.time_ns() // 10**6


def post(url: str, path: str, body: str = "", **parameters: str) -> bytes:
    """Sends a request, which must succeed."""
    with urllib.request.urlopen(f"{url}{path}?{urllib.parse.urlencode(parameters)}", body.encode(), PATIENCE_S) as answer:
        return answer.read()


def rows(url: str, source: str) -> list[tuple]:
    """All rows of a source, each as its time, its tags and its values."""
    answer = post(url, "/query", q=f"SELECT * FROM {source} GROUP BY *", db=DB, epoch="ms", chunked="true")
    series = [it for chunk in answer.splitlines() for it in json.loads(chunk)["results"][0].get("series", [])]
    return [(row[0], it.get("tags"), row[1:]) for it in series for row in it["values"]]


def wait_until(holds: Callable[[], object], explain: Callable[[], object] = str) -> None:
    """Waits for a condition."""
    deadline = time.monotonic() + 2 * PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, explain()
        time.sleep(0.2)


class Sender:
    """Writes each point to the twin, and to InfluxDB or, from the switch on, to Quorate."""

    def __init__(self, twin: str, old: str, new: str) -> None:
        self.twin, self.old, self.new = twin, old, new
        self.first = (now() + LEAD) // STEP * STEP
        self.switch = self.end = sys.maxsize
        self.late: list[int] = []

    def lines(self, at: int) -> str:
        """The points of one time. The last one overwrites a total that grows."""
        n = (at - self.first) // STEP
        hosts = "".join(f"requests,lag={lag} n=1i {at - lag}\n" for lag in LAGS)
        own = f"meter,id=a wh={n % 7 + 1}i {at}\nmeter,id=b wh=1i {at}\nair t={n % 5} {at}\ntotal steps={n}i {self.first}\n"
        return hosts + own

    def run(self, url: str) -> None:
        """Sends one server its points, until the end."""
        first = self.first
        while first < self.end:
            time.sleep(STEP / 1000)
            due = range(first, min(now() + LEAD, self.end), STEP)
            first += len(due) * STEP
            if own := [at for at in due if url in (self.twin, self.old if at < self.switch else self.new)]:
                post(url, "/write", "".join(map(self.lines, own)), db=DB, precision="ms")
                self.late += [at for at in own if at <= now() and url != self.new]


def differences(sender: Sender) -> list[tuple]:
    """The answers in which Quorate differs from the twin. Results count if their windows have ended before the sender has."""

    def settled(url: str, source: str) -> list[tuple]:
        if source.startswith("raw") or source == "long.today":
            return rows(url, source)
        is_sure = lambda at: sender.first <= at < sender.end - 4_000 and all(abs(at - it) > REACH for it in sender.late)  # noqa: E731
        return [row for row in rows(url, source) if is_sure(row[0])]

    sources = ["raw.meter", "raw.air", "raw.total", "long.energy", "long.chained", "long.filled", "long.air", "long.meter"]
    sources += ["raw.requests", "long.lagged", "long.behind"]
    # The twin does not come back to a day that has ended, so a late point may be missing there.
    sources += ["long.today"] * (not sender.late)
    answers = [(source, settled(sender.twin, source), settled(sender.new, source)) for source in sources]
    assert sender.late or all(expected for _, expected, _ in answers), answers
    return [(name, [it for it in a if it not in b], [it for it in b if it not in a]) for name, a, b in answers if a != b]


def move(sender: Sender, run_import: Callable[..., subprocess.CompletedProcess[bytes]]) -> None:
    """Steps 2 to 5, while the sender goes on."""
    wait_until(lambda: rows(sender.old, "long.energy") or sender.late)
    run_import()
    # The switch lies within a window, and the queries in Quorate have got a part of an earlier one.
    sender.switch = switch = (now() + LEAD + 1_000) // 4_000 * 4_000 + 4_000 + 3 * STEP
    # Both sides finish that window with their part of its points, and InfluxDB fills the next one with zeros.
    for url, source, at in ((sender.old, "long.filled", switch), (sender.new, "long.chained", switch - 1_000)):
        wait_until(lambda url=url, source=source, at=at: any(row[0] > at for row in rows(url, source)) or sender.late)
    wait_until(lambda: any(row[0] == switch - STEP for row in rows(sender.old, "raw.air")) and now() > switch)
    run_import()


def main() -> None:
    """Checks the dry run, and moves."""
    with (
        tempfile.TemporaryDirectory() as one,
        tempfile.TemporaryDirectory() as other,
        influxd(Path(one), auth=False, more=LISTENERS) as old,
        influxd(Path(other), auth=False) as twin,
    ):

        def run_import(*flags: str) -> subprocess.CompletedProcess[bytes]:
            return quorate("import", "influx", old.url, "--database", DB, "--state", f"{one}/state", *flags)

        for server in (old, twin):
            server.run(SCHEMA + "".join(f"; CREATE CONTINUOUS QUERY {name} ON {DB} {text}" for name, text in QUERIES.items()))
        for right in ("READ", "WRITE", "ALL"):
            old.run(f"CREATE USER may_{right.lower()} WITH PASSWORD 'x'; GRANT {right} ON {DB} TO may_{right.lower()}")
        # After the switch, InfluxDB's old URL is that of the cluster's own gateway.
        for flags in ([], ["--dry-run"], ["--schema-only"]):
            own = quorate("import", "influx", Gateway.from_env().url(), "--state", f"{one}/state", *flags, code=2)
            assert b"InfluxDB's new port" in own.stderr and not own.stdout, own
        said = run_import("--dry-run").stderr.decode()
        expected = ['udp = "127.0.0.1:0", udp_database = "moved", udp_precision = "s"', 'graphite_database = "graphite"']
        expected += ["opentsdb", "no such listener", '"may_read" on "moved": CREATE', '"may_write" on "moved": DELETE']
        assert all(it in said for it in expected) and "collectd" not in said and '"may_all" on' not in said, said

        sender = Sender(twin.url, old.url, Gateway.from_env().url())
        with ThreadPoolExecutor() as pool:
            sending = [pool.submit(sender.run, url) for url in (sender.twin, sender.old, sender.new)]
            try:
                move(sender, run_import)
            finally:
                sender.end = now() + LEAD + 2_000
            for future in sending:
                future.result()
        wait_until(lambda: now() > sender.end)
        wait_until(lambda: not differences(sender), lambda: (sender.switch, differences(sender)))
    print(f"after the move all answers equal the twin's; {len(sender.late)} points were late")


if __name__ == "__main__":
    main()
