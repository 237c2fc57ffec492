"""One Prometheus scrapes a target and writes to the gateway. A second one has no data of its own, and reads from there.

Invariant: both give the same answer to every expression at every step, and no answer is empty. The target restarts
meanwhile, so the answers depend on staleness markers and on a counter that begins again.
"""

import http.server
import json
import math
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from typing import ClassVar

from gateway import Gateway
from prometheus_server import PATIENCE_S, prometheus

WRITER = """
global: {{ scrape_interval: 500ms }}
scrape_configs:
  - job_name: shop
    static_configs: [{{ targets: ["127.0.0.1:{port}"] }}]
remote_write:
  # With a single shard, the samples arrive in order of time.
  - {{ url: "{url}", queue_config: {{ batch_send_deadline: 200ms, max_shards: 1 }} }}
"""
READER = """
remote_read:
  - {{ url: "{url}", read_recent: true }}
"""
# The numbers of the scrapes that fail, because the target is restarting.
DOWN = range(5, 7)
SCRAPES = 12
STEP_S = 0.25

EXPRESSIONS = [
    "up",
    "memory_bytes",
    "sum(memory_bytes)",
    "count(memory_bytes)",
    'absent(memory_bytes{pod="old"})',
    "ratio",
    "limit",
    "rate(requests_total[2s])",
    "sum by (code) (increase(requests_total[3s]))",
    "resets(requests_total[1m])",
    "count_over_time(memory_bytes[1m])",
    "timestamp(memory_bytes)",
    "histogram_quantile(0.9, sum by (le) (rate(latency_seconds_bucket[2s])))",
    'requests_total{code=~"2..|5"}',
    'requests_total{code!~"20|5.."}',
    'requests_total{Zone=""}',
    '{__name__=~"memory_bytes|ratio|limi"}',
    'count by (__name__) ({job="shop", __name__!="up"})',
    '{pod!="old", pod=~".+"}',
    r'file_bytes{path="C:\\", time=~"no+n"}',
    'file_bytes{path!="C:%5C"}',
    "requests_total / on (instance) group_left (pod) memory_bytes offset 1s",
    "max_over_time(sum(memory_bytes)[3s:500ms])",
]

Answer = dict[str, list[tuple[float, str]]]


def page(scrape: int) -> str:
    """The metrics of the target at this scrape."""
    pod, age = ("old", scrape + 1) if scrape < DOWN.start else ("new", scrape - DOWN.stop + 1)
    return rf"""memory_bytes{{pod="{pod}"}} {100 + age / 10}
requests_total{{code="200"}} {7 * age * age}
requests_total{{code="500",Zone="b"}} {age}
ratio {0.5 if age < 3 else "NaN"}
limit{{of="most"}} +Inf
limit{{of="least"}} -Inf
latency_seconds_bucket{{le="0.1"}} {3 * age}
latency_seconds_bucket{{le="1"}} {3 * age + age * age}
latency_seconds_bucket{{le="+Inf"}} {3 * age + age * age}
file_bytes{{path="C:\\",time="noon"}} {age}
file_bytes{{path="C:%5C"}} 1
file_bytes{{path="two\nlines, a=b é"}} 2
"""


class Target(http.server.BaseHTTPRequestHandler):
    """The scraped program, which restarts once."""

    scraped_at: ClassVar[list[float]] = []

    def do_GET(self) -> None:
        scrape = len(self.scraped_at)
        self.scraped_at.append(time.time())
        if scrape not in DOWN:
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(page(scrape).encode())

    def log_message(self, *_: object) -> None:
        """Says nothing."""


def evaluate(port: int, expression: str, start: float, end: float, step: float = STEP_S) -> Answer:
    """The values of an expression at every step, by the labels of their series."""
    query = urllib.parse.urlencode({"query": expression, "start": start, "end": end, "step": step})
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query_range?{query}", timeout=30) as response:
        body = json.load(response)
    # Prometheus reports a failed remote read only as a warning.
    assert "warnings" not in body, (expression, body)
    return {json.dumps(series["metric"], sort_keys=True): series["values"] for series in body["data"]["result"]}


def is_same(one: Answer, other: Answer) -> bool:
    """Whether two answers are equal, except for the rounding of sums whose order differs."""

    def steps(answer: Answer) -> dict[tuple[str, float], str]:
        return {(labels, at): value for labels, values in answer.items() for at, value in values}

    left, right = steps(one), steps(other)
    return left.keys() == right.keys() and all(
        value == right[step] or math.isclose(float(value), float(right[step]), rel_tol=1e-12)
        for step, value in left.items()
    )


def wait_until(what: str, has_happened: Callable[[], object]) -> None:
    """Waits for something, also while a Prometheus is still starting."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        try:
            if has_happened():
                return
        except urllib.error.URLError as error:
            print(error, file=sys.stderr)
        time.sleep(0.2)
    sys.exit(f"waited in vain until {what}")


def check_lines(gateway: Gateway, reader: int, at: int) -> None:
    """Checks that line protocol can be read too, with names that Prometheus would refuse as they are."""
    line = f'disk.io,mount-point=/ read\\ bytes=5i,full=true,note="text" {at}'
    url = gateway.url(f"/write?db={gateway.database}&precision=s")
    urllib.request.urlopen(url, line.encode(), timeout=30).close()
    found = evaluate(reader, '{mount_point="/"}', at, at)
    assert found == {
        '{"__name__": "disk_io_full", "mount_point": "/"}': [[at, "1"]],
        '{"__name__": "disk_io_read_bytes", "mount_point": "/"}': [[at, "5"]],
    }, found


def check_series(gateway: Gateway, reader: int, at: int) -> None:
    """Checks that a series is listed only for the metrics that it has in the range."""
    lines = [f"prometheus,url=db pg_up=1 {at - 9}", f"prometheus,url=db pg_size=1 {at}", f"prometheus,url=web node_up=1 {at}"]
    urllib.request.urlopen(gateway.url(f"/write?db={gateway.database}&precision=s"), "\n".join(lines).encode(), timeout=30).close()
    for selector, start, expected in [
        ("pg_up", at - 9, ["pg_up db"]),
        ('{url=~".+"}', at - 9, ["node_up web", "pg_size db", "pg_up db"]),
        ('{url=~".+"}', at, ["node_up web", "pg_size db"]),
    ]:
        query = urllib.parse.urlencode({"match[]": selector, "start": start, "end": at})
        with urllib.request.urlopen(f"http://127.0.0.1:{reader}/api/v1/series?{query}", timeout=30) as response:
            found = sorted(f"{series['__name__']} {series['url']}" for series in json.load(response)["data"])
        assert found == expected, (selector, found)


def main() -> None:
    """Compares the two servers."""
    gateway = Gateway.from_env()
    target = http.server.HTTPServer(("127.0.0.1", 0), Target)
    threading.Thread(target=target.serve_forever, daemon=True).start()
    write, read = (gateway.url(f"/api/v1/{verb}?db={gateway.database}") for verb in ("write", "read"))
    with (
        prometheus(WRITER.format(port=target.server_port, url=write)) as writer,
        prometheus(READER.format(url=read)) as reader,
    ):
        wait_until("the target was scraped", lambda: len(Target.scraped_at) >= SCRAPES)
        start, end = math.floor(Target.scraped_at[0]), math.ceil(Target.scraped_at[-1])
        wait_until("the samples arrived", lambda: evaluate(reader, f"timestamp(up) > {end}", end + 60, end + 60))
        for expression in EXPRESSIONS:
            expected, found = (evaluate(port, expression, start, end) for port in (writer, reader))
            assert expected and is_same(expected, found), f"{expression}\nscraped: {expected}\nread: {found}"
        check_lines(gateway, reader, end)
        check_series(gateway, reader, end)
    print(f"{len(EXPRESSIONS)} expressions agree")


if __name__ == "__main__":
    main()
