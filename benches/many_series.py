#!/usr/bin/env python3
"""One node with as many series as a shard group may have (docs/operating/sizing.md).

    benches/many_series.py WORKDIR [SERIES] [MEMORY]

Writes two reports of each of SERIES hosts (10,000,000) over HTTP into a node with this `memory` (4GiB), and checks that one more
series is refused. It then draws a dashboard, kills and restarts the node, and draws the dashboard during the dense pass and after it.
Prints the time and the node's highest anonymous memory of each phase. QUORATE_BIN must name a directory that has `quorate` and
`fleet`. The full size needs about 20 GB of disk.

Invariant: the script fails if a write is refused for good, a panel has no values, or a row is missing at the end.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

sys.dont_write_bytecode = True
from panels import fleet  # noqa: E402
from queries import BATCH_ROWS, START, anon_mib, cpu_ms  # noqa: E402

PORT, REPORTS, WRITERS = 18786, 2, 2
BIN = Path(os.environ.get("QUORATE_BIN", "target/release"))
HOUR = f"time >= {START}s AND time < {START + 3600}s GROUP BY time(1m)"
DASHBOARD = {
    "one host": f"SELECT mean(usage_user) FROM cpu WHERE hostname = 'host_7' AND {HOUR}",
    "one rack": f"SELECT max(usage_user) FROM cpu WHERE datacenter = 'us-west-1a' AND rack = '7' AND {HOUR}",
    "a list of regions": "SHOW TAG VALUES FROM cpu WITH KEY = region",
}


def post(path: str, body: bytes = b"") -> tuple[int, str]:
    connection = HTTPConnection("127.0.0.1", PORT, timeout=300)
    connection.request("GET" if path == "/metrics" else "POST", path, body)
    response = connection.getresponse()
    return response.status, response.read().decode()


def write(lines: bytes) -> tuple[int, str]:
    """Repeats a request while the node is busy, as senders do."""
    for _ in range(100):
        if (answer := post("/write?db=bench", lines))[0] != 503:
            break
        time.sleep(1)
    return answer


def must_write(lines: bytes) -> None:
    status, text = write(lines)
    assert status == 204, text


def rows(statement: str) -> list[Any]:
    text = post("/query?" + urlencode({"db": "bench", "q": statement}))[1]
    assert '"values"' in text and '"error"' not in text, f"{statement}: {text[:500]}"
    return json.loads(text)["results"][0]["series"][0]["values"]


def dashboard() -> dict[str, int]:
    """The milliseconds of each panel."""
    times = {}
    for name, statement in DASHBOARD.items():
        begun = time.monotonic()
        rows(statement)
        times[name] = round(1000 * (time.monotonic() - begun))
    return times


class Node:
    def __init__(self, work: Path, settings: str) -> None:
        self.work, self.settings, self.peak = work, settings, 0
        for words in ("ca --cluster bench", "node --name n1 --san 127.0.0.1"):
            subprocess.run([BIN / "quorate", "certs", *words.split(), "--dir", work / "pki"], check=True, capture_output=True)

    def start(self, dense_idle: str) -> None:
        (self.work / "node.toml").write_text(f'{self.settings}shard.dense_idle = "{dense_idle}"\n')
        flags = f"--config node.toml --data data --certs pki/n1 --bootstrap --listen 127.0.0.1:{PORT} --gateway 127.0.0.1:{PORT}"
        with (self.work / "log").open("a") as log:
            self.process = subprocess.Popen([BIN.resolve() / "quorate", "node", *flags.split()], cwd=self.work, stdout=log, stderr=log)
        threading.Thread(target=self.watch, args=[self.process], daemon=True).start()
        for _ in range(600):
            with suppress(OSError):
                if '"error"' not in post("/query?q=CREATE+DATABASE+bench")[1]:
                    return
            time.sleep(0.1)
        sys.exit(f"the node did not start; see {self.work / 'log'}")

    def watch(self, process: subprocess.Popen[bytes]) -> None:
        with suppress(OSError, IndexError):
            while True:
                self.peak = max(self.peak, anon_mib(process.pid))
                time.sleep(0.05)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        self.peak, begun, process, spent = 0, time.monotonic(), self.process, cpu_ms(self.process.pid)
        yield
        seconds, cpu = time.monotonic() - begun, (cpu_ms(self.process.pid) - spent * (process is self.process)) / 1000
        disk = sum(file.stat().st_blocks for file in (self.work / "data/shards").rglob("*")) * 512 / 1e9
        peak = max(self.peak, anon_mib(self.process.pid))
        print(f"{name}: {seconds:.0f} s, {cpu:.0f} s of processor time, at most {peak} MiB, shards {disk:.1f} GB", flush=True)


def measure(node: Node, series: int) -> None:
    requests, lock = fleet(str(BIN / "fleet"), series, REPORTS), threading.Lock()

    def send(_: int) -> bytes:
        with lock:
            lines = next(requests)
        must_write(lines)
        return lines[: lines.index(b"\n")]

    for report in range(REPORTS):
        with node.phase(f"report {report + 1} of each host"), ThreadPoolExecutor(WRITERS) as writers:
            *_, known = writers.map(send, range(series // BATCH_ROWS))
            # Series count against the limit once they are folded.
            while not re.search(r"\nquorate_shard_fresh_bytes 0\n", post("/metrics")[1]):
                time.sleep(1)
    assert next(requests, None) is None
    status, text = write(f"cpu,hostname=one_more usage_user=1 {START}000000000".encode())
    assert status == 400, f"one more series got {status} {text}"
    print(f"one more series: {text.strip()}")
    with node.phase("a dashboard, twice"):
        print(dashboard(), dashboard())
    with node.phase("a kill, and a restart up to the first dashboard"):
        must_write(known)
        node.kill()
        node.start(dense_idle="10s")
        print(dashboard())
    with node.phase("the dense pass, with a dashboard every ten seconds"):
        slowest = dict.fromkeys(DASHBOARD, 0)
        while not re.search(r"\nquorate_shard_dense_passes_total [1-9]", post("/metrics")[1]):
            slowest = {name: max(ms, slowest[name]) for name, ms in dashboard().items()}
            time.sleep(10)
        print("slowest:", slowest)
    with node.phase("a write, a dashboard and a count of all rows"):
        must_write(known)
        print(dashboard())
        # A query may read a million series, so each service is counted by itself.
        services = (name for _, name in rows("SHOW TAG VALUES FROM cpu WITH KEY = service"))
        assert sum(rows(f"SELECT count(usage_user) FROM cpu WHERE service = '{name}'")[0][1] for name in services) == series * REPORTS


def main(directory: str, series: str = "10000000", memory: str = "4GiB") -> None:
    work = Path(directory).resolve() / "many-series"
    if int(series) % BATCH_ROWS:
        sys.exit(f"SERIES must be a multiple of {BATCH_ROWS}")
    work.mkdir(parents=True)
    node = Node(work, f'memory = "{memory}"\nshard.max_series_per_database = {series}\n')
    try:
        node.start(dense_idle="24h")
        measure(node, int(series))
    finally:
        node.kill()
    shutil.rmtree(work)


if __name__ == "__main__":
    if not 2 <= len(sys.argv) <= 4 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    main(*sys.argv[1:])
