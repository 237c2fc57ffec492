#!/usr/bin/env python3
"""Makes tests/released/5bd61798-oversized.tar.zst: the data directory of a single node of 0.1.5 with blocks that are too large.

    tests/compatibility/make_oversized.py QUORATE-0.1.5 ARCHIVE

Shard 1, of the database `marked`, has a block with too many cells. A query and a dense pass have met it, so it has all marks of
damage. Shard 2, of `text`, is finished and has a block with 12 MB of strings. Shard 3, of `unread`, is like the first, but nothing
has read it.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

BINARY, ARCHIVE = (Path(it).resolve() for it in sys.argv[1:])
START_US = 1_700_000_000 * 10**6
CONTACTS, BURST, SAMPLES = 2048, 4200, 700_000
NEVER = 86_400_000


def free_port(kind: int = socket.SOCK_STREAM) -> int:
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


NODE, GATEWAY, HTTP = free_port(socket.SOCK_DGRAM), free_port(), free_port()


def send(path: str, body: str | None = "", port: int = GATEWAY, **params: str) -> tuple[int, str]:
    url = f"http://127.0.0.1:{port}{path}?{urllib.parse.urlencode(params)}"
    try:
        with urllib.request.urlopen(url, None if body is None else body.encode(), timeout=120) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 503, str(error)


def until(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < end, Path("n1.log").read_text()
        time.sleep(0.2)


def has_metric(line: str) -> bool:
    name, value = line.split()
    return re.search(rf"^quorate_{name}({{.*}})? {value}$", send("/metrics", None, HTTP)[1], re.M) is not None


@contextmanager
def node(fold_age_ms: int, dense_idle_ms: int) -> Iterator[None]:
    Path("node.toml").write_text(
        f'memory = "4GiB"\nlow_space_bytes = 0\nhttp = "127.0.0.1:{HTTP}"\n[shard]\nverify_interval_s = 0\n'
        f"block_rows = 16384\nfold_age_ms = {fold_age_ms}\ndense_idle_ms = {dense_idle_ms}\n"
    )
    words = f"node --config node.toml --data data-n1 --certs pki/n1 --bootstrap --listen 127.0.0.1:{NODE}"
    with Path("n1.log").open("a") as log:
        process = subprocess.Popen([BINARY, *words.split(), f"--gateway=127.0.0.1:{GATEWAY}"], stdout=log, stderr=log)
    try:
        until(lambda: send("/query", q="SHOW DATABASES")[0] == 200)
        yield
    finally:
        process.terminate()
        process.wait()


def write(database: str, lines: Iterable[str]) -> None:
    body = "\n".join(lines)
    until(lambda: send("/write", body, db=database, precision="u")[0] == 204)


def write_rig(database: str) -> None:
    send("/query", q=f"CREATE DATABASE {database}")
    contacts = ",".join(f"c{it}=t" for it in range(CONTACTS))
    for first in range(0, BURST, 300):
        write(database, (f"rig {contacts} {START_US + it}" for it in range(first, first + 300)))
    for first in range(0, SAMPLES, 50_000):
        write(database, (f"rig rpm=1 {START_US + 1000 * it}" for it in range(first, first + 50_000)))


def write_text() -> None:
    send("/query", q="CREATE DATABASE text")
    write("text", (f'app text{it % 100}="short" {START_US + 1000 * it}' for it in range(20_000)))
    for it in range(24):
        write("text", [f'app text0="{chr(ord("a") + it) * 500_000}" {START_US + 5_000_001 + it}'])


with tempfile.TemporaryDirectory() as root:
    os.chdir(root)
    for words in ("ca", "node --name n1 --san 127.0.0.1 --days 3600"):
        subprocess.run([BINARY, "certs", *words.split(), "--dir", "pki"], check=True)
    # All lines of a database must get into one fold.
    with node(NEVER, NEVER):
        write_rig("marked")
        write_text()
    with node(500, 500):
        until(lambda: has_metric("shard_dense_passes_total 1") and has_metric("shard_bad_blocks_total 1"))
        assert "damaged block" in send("/query", q="SELECT count(c7) FROM rig", db="marked")[1]
        until(lambda: has_metric("marks_open 1"))
    with node(NEVER, NEVER):
        write_rig("unread")
    with node(500, NEVER):
        until(lambda: has_metric("shard_fresh_bytes 0"))
    for segment in Path("data-n1/journal").iterdir():
        subprocess.run(["fallocate", "--dig-holes", segment], check=True)
    subprocess.run(["tar", "--sparse", "-I", "zstd -19 --long", "-cf", ARCHIVE, "pki", "data-n1"], check=True)
