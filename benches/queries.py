"""Loads one server, times the questions of `queries.sh`, and compares the answers of several servers.

Invariants: every server gets the same rows and the same sequence of random hosts, and no cache of results is used. A time
runs from sending a request until the last byte of its answer, on a connection that is kept open.
"""

import json
import math
import os
import random
import re
import statistics
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

HOSTS, REPORT_S = 4_000, 10
# The first time of the fleet, in seconds.
START = 1_451_606_400
# The hosts, and the reports of each that are loaded before any question. The larger fleets are asked only about single hosts.
FLEET, LARGER_FLEETS = (HOSTS, 500), {"rows": (HOSTS, 5_000), "series": (10 * HOSTS, 500)}
BATCH_ROWS, LIVE_ROWS_PER_S = 5_000, 25_000
DAY = 86_400
YEAR = START - 400 * DAY
# Servers may compact for this long before they count as being at rest.
SETTLE_S = 15
# Each question is repeated for about this long.
ASK_S = 2


class Question(NamedTuple):
    influxql: str
    path: str
    """The path and the parameters for VictoriaMetrics."""
    parameters: dict[str, Any]


def windows(metric: str, start: int, end: int, step: int) -> tuple[str, dict[str, Any]]:
    """A range query for the windows that InfluxQL has. MetricsQL names a window by its end, and includes that."""
    return "/api/v1/query_range", {"query": metric, "start": start + step - 5, "end": end, "step": step}


def some_hosts(dice: random.Random, end: int, count: int) -> Question:
    hosts = [f"host_{number}" for number in dice.sample(range(HOSTS), count)]
    tags = " OR ".join(f"hostname = '{host}'" for host in hosts)
    times = f"time >= {end - 3600}s AND time < {end}s"
    metric = f'max(max_over_time(cpu_usage_user{{hostname=~"{"|".join(hosts)}"}}[1m]))'
    text = f"SELECT max(usage_user) FROM cpu WHERE ({tags}) AND {times} GROUP BY time(1m)"
    return Question(text, *windows(metric, end - 3600, end, 60))


def recent(_: random.Random, end: int) -> Question:
    text = f"SELECT max(usage_user) FROM cpu WHERE time >= {end - 300}s AND time < {end}s GROUP BY hostname"
    return Question(text, *windows("max(max_over_time(cpu_usage_user[5m])) by (hostname)", end - 300, end, 300))


def last(_: random.Random, end: int) -> Question:
    query = {"query": "max(last_over_time(cpu_usage_user[1d])) by (hostname)", "time": end + 60}
    return Question("SELECT last(usage_user) FROM cpu GROUP BY hostname", "/api/v1/query", query)


def year(dice: random.Random, _: int) -> Question:
    host, end = dice.randrange(20), YEAR + 365 * DAY
    text = f"SELECT mean(v) FROM year WHERE host = 'h{host}' AND time >= {YEAR}s AND time < {end}s GROUP BY time(1d)"
    return Question(text, *windows(f'avg_over_time(year_v{{host="h{host}"}}[1d])', YEAR, end, DAY))


def hourly(*_: object) -> Question:
    text = f"SELECT mean(*) FROM cpu WHERE time >= {START}s AND time < {START + 7200}s GROUP BY time(1h), hostname"
    metric = 'avg(avg_over_time({__name__=~"cpu_.*"}[1h]) keep_metric_names) by (__name__, hostname)'
    return Question(text, *windows(metric, START, START + 7200, 3600))


def raw(dice: random.Random, _: int) -> Question:
    pattern = f"host_[1-3]?[0-9]?[0-9]?{dice.randrange(10)}"
    text = f"SELECT usage_user FROM cpu WHERE hostname =~ /^{pattern}$/ AND time < {START + 5000}s GROUP BY hostname"
    return Question(text, "/api/v1/export", {"match[]": f'cpu_usage_user{{hostname=~"{pattern}"}}', "start": START, "end": START + 4999})


def tag_values(*_: object) -> Question:
    query = {"start": START, "end": START + 60}
    text = f"SHOW TAG VALUES FROM wide WITH KEY = shelf WHERE time >= {START}s AND time <= {START + 60}s"
    return Question(text, "/api/v1/label/shelf/values", query)


Questions = dict[str, Callable[[random.Random, int], Question]]
QUESTIONS: Questions = {
    "one host, maximum by minute over an hour": lambda dice, end: some_hosts(dice, end, 1),
    "eight hosts, the same": lambda dice, end: some_hosts(dice, end, 8),
    "all hosts, maximum of five minutes": recent,
    "the last value of every host": last,
    "one host by day over a year": year,
    "mean by hour and host of ten fields": hourly,
    "200,000 raw values": raw,
    "1,000 values of a tag among 100,000 series": tag_values,
}


class Server:
    def __init__(self, system: str, port: int) -> None:
        self.is_vm = system == "vm"
        self.connection = HTTPConnection("127.0.0.1", port, timeout=120)

    def send(self, path: str, body: bytes | None = None) -> bytes:
        self.connection.request("GET" if body is None else "POST", path, body)
        response = self.connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            sys.exit(f"{path}: {response.status} {answer[:300]!r}")
        return answer

    def write(self, lines: bytes) -> None:
        self.send("/write?db=bench", lines)

    def path(self, question: Question) -> str:
        if self.is_vm:
            return f"{question.path}?{urlencode({**question.parameters, 'nocache': 1})}"
        return "/query?" + urlencode({"db": "bench", "epoch": "ms", "q": question.influxql})

    def ask(self, question: Question) -> bytes:
        return self.send(self.path(question))

    def values(self, answer: bytes) -> list[float]:
        """All values of an answer, in ascending order."""
        found: list[Any] = []
        for document in map(json.loads, answer.splitlines()):
            if not self.is_vm:
                found += [cell for series in document["results"][0]["series"] for row in series["values"] for cell in row[1:]]
            elif "data" not in document:
                found += document["values"]
            elif isinstance(document["data"], list):
                found += document["data"]
            else:
                found += [value for it in document["data"]["result"] for _, value in it.get("values") or [it["value"]]]
        return sorted(float(value) for value in found if value is not None)


def batches(file: Path) -> Iterator[bytes]:
    with file.open("rb") as requests:
        while head := requests.read(8):
            yield requests.read(struct.unpack("<II", head)[1])


def other_batches() -> Iterator[bytes]:
    """A year of hourly values of 20 hosts, and 100,000 series with one value each."""
    dice = random.Random(1)
    for week in range(0, 365 * 24, 7 * 24):
        hours = range(week, min(week + 7 * 24, 365 * 24))
        lines = (f"year,host=h{host} v={dice.randrange(10_000) / 100} {YEAR + 3600 * hour}000000000\n" for hour in hours for host in range(20))
        yield "".join(lines).encode()
    for first in range(0, 100_000, BATCH_ROWS):
        yield "".join(f"wide,id={it},shelf={it % 1000} v=1 {START}000000000\n" for it in range(first, first + BATCH_ROWS)).encode()


def await_dense_passes(server: Server) -> None:
    shards = len(json.loads(server.send("/query?q=SHOW+SHARDS"))["results"][0]["series"][0]["values"])
    for _ in range(300):
        passes = re.search(rb"\nquorate_shard_dense_passes_total (\d+)", server.send("/metrics"))
        if passes and int(passes[1]) >= shards:
            return
        time.sleep(1)
    sys.exit(f"the {shards} shards have not had their dense passes within five minutes")


def cpu_ms(pid: int) -> float:
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return 1000 * sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def anon_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) // 1024


def medians(server: Server, pid: int, questions: Questions, now: Callable[[], int]) -> dict[str, dict[str, float]]:
    """For each question: the median time, the mean processor time of the server, and its memory after the last answer."""
    found = {}
    for name, make in questions.items():
        dice, times, begun, spent = random.Random(name), [], time.monotonic(), cpu_ms(pid)
        while time.monotonic() - begun < ASK_S:
            question = make(dice, now())
            sent = time.perf_counter()
            server.ask(question)
            times.append(1000 * (time.perf_counter() - sent))
        found[name] = {"ms": statistics.median(times), "cpu_ms": (cpu_ms(pid) - spent) / len(times), "anon_mib": anon_mib(pid)}
    return found


def measure(system: str, port: int, pid: int, file: Path) -> None:
    server, fleet = Server(system, port), batches(file)
    hosts, reports = LARGER_FLEETS.get(system, FLEET)
    questions = dict(islice(QUESTIONS.items(), 2)) if system in LARGER_FLEETS else QUESTIONS
    written, done = 0, threading.Event()

    def now() -> int:
        """The last whole minute that has all its rows."""
        return (START + (reports + written // hosts) * REPORT_S) // 60 * 60

    for lines in other_batches():
        server.write(lines)
    for lines in islice(fleet, reports * hosts // BATCH_ROWS):
        server.write(lines)
    if system == "finished":
        await_dense_passes(server)
    time.sleep(SETTLE_S / 5 if system == "finished" else SETTLE_S)
    server = Server(system, port)
    answers = {name: server.values(server.ask(make(random.Random(0), now()))) for name, make in questions.items()}
    rest = medians(server, pid, questions, now)

    def load() -> None:
        nonlocal written
        writer, begun = Server(system, port), time.monotonic()
        for lines in fleet:
            if done.wait(max(0, begun + written / LIVE_ROWS_PER_S - time.monotonic())):
                return
            writer.write(lines)
            written += BATCH_ROWS

    loader = threading.Thread(target=load)
    loader.start()
    live = medians(server, pid, questions, now)
    if not loader.is_alive():
        sys.exit(f"{system}: the live load ended before the questions did")
    done.set()
    loader.join()
    json.dump({"answers": answers, "rest": rest, "live": live}, sys.stdout)


def report(work: Path, systems: list[str]) -> int:
    """Prints the times, saves them for `plots`, and returns 1 if two systems with the same rows have answered differently."""
    results = {system: json.loads((work / f"queries-{system}.json").read_text()) for system in systems}
    print(f"{'median ms at rest, and beside the load':44}" + "".join(f"{system:>18}" for system in systems))
    differences, lines = 0, []
    for name in QUESTIONS:
        times = {system: (it["rest"][name]["ms"], it["live"][name]["ms"]) for system, it in results.items() if name in it["rest"]}
        print(f"{name:44}" + "".join("{:10.2f}{:8.2f}".format(*times[it]) if it in times else 18 * " " for it in systems).rstrip())
        lines += [{"question": name, "system": it, "rest_ms": round(rest, 2), "live_ms": round(live, 2)} for it, (rest, live) in times.items()]
        answers = {system: results[system]["answers"][name] for system in times if system not in LARGER_FLEETS}
        for system, answer in answers.items():
            other, first = next(iter(answers.items()))
            if not answer or len(answer) != len(first) or not all(map(math.isclose, answer, first)):
                print(f"  {system} differs: {len(answer)} values, and {other} has {len(first)}")
                differences += 1
    (work / "queries.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return 1 if differences else 0


if __name__ == "__main__":
    if sys.argv[1] == "measure":
        measure(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), Path(sys.argv[5]))
    else:
        sys.exit(report(Path(sys.argv[2]), sys.argv[3:]))
