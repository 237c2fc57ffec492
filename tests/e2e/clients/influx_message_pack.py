"""Compares a gateway's answers in MessagePack with those of a real InfluxDB, byte for byte."""

import tempfile
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from gateway import Gateway
from influxd import PATIENCE_S, influxd

DATABASE = "packed"
INTEGERS = [0, 127, 128, -32, -33, -129, 32768, -32769, 2**31, -(2**63)]
LINES = "".join(f"n v={number}i {at}\n" for at, number in enumerate(INTEGERS)) + (
    'm,h=a f=21,i=21i,b=true,s="ä" 1790000000123456789\n'
    f'm,h=b f=-0.5,s="{"x" * 300}" 1790000060000000000\n'
    "old v=1 -1500000000\n"
)
WINDOWS = "WHERE time >= 1789999980s AND time < 1790000160s GROUP BY time(1m)"
# InfluxDB writes the tags of a series in any order, so no query groups by two.
QUERIES = [
    "SELECT * FROM n",
    "SELECT * FROM m",
    "SELECT * FROM old",
    "SELECT f FROM m GROUP BY h tz('Asia/Tokyo')",
    f"SELECT mean(i), count(f), sum(f), max(i) FROM m {WINDOWS} fill(0)",
    "SELECT i / 2, i * 2, f * 2, floor(f), sqrt(f) FROM m",
    "SELECT v FROM nothing; SELECT last(f) FROM m",
    f"SELECT f INTO {DATABASE}.autogen.copy FROM {DATABASE}.autogen.m",
    "SELECT f FROM missing.autogen.m",
    "SHOW SERIES",
    "SHOW FIELD KEYS FROM m",
    "SHOW TAG VALUES WITH KEY = h",
    "SHOW MEASUREMENTS WITH MEASUREMENT = nothing",
    f"CREATE DATABASE {DATABASE}",
    "CREATE DATABASE",
    "",
]
CHUNKED = ["SELECT * FROM n", "SELECT f FROM m GROUP BY h", "SELECT v FROM nothing; SELECT last(f) FROM m", "SHOW TAG VALUES WITH KEY = h"]


def send(url: str, path: str, body: bytes | None, **parameters: str) -> tuple[int, str, bytes]:
    """The status, the content type and the body of an answer."""
    target = f"{url}{path}?{urllib.parse.urlencode(parameters)}"
    request = urllib.request.Request(target, body, {"Accept": "application/x-msgpack"})
    try:
        answer = urllib.request.urlopen(request, timeout=PATIENCE_S)
    except urllib.error.HTTPError as refusal:
        answer = refusal
    with answer:
        return answer.status, answer.headers["Content-Type"], answer.read()


def compare(urls: list[str]) -> None:
    """Loads the same points into both servers, and asks them the same."""
    for url in urls:
        assert send(url, "/query", b"", q=f"CREATE DATABASE {DATABASE}")[0] == 200
        assert send(url, "/write", LINES.encode(), db=DATABASE)[0] == 204
    requests = [("/query", None, {"q": q, "db": DATABASE, "epoch": epoch}) for q in QUERIES for epoch in ["", "ns", "s"]]
    chunked = {"db": DATABASE, "chunked": "true", "chunk_size": "3"}
    requests += [("/query", None, {"q": q, **chunked}) for q in CHUNKED]
    requests += [("/write", b"m f=1", {"db": "missing"}), ("/write", b"m f=1", {})]
    answers = [(parameters, *[send(url, path, body, **parameters) for url in urls]) for path, body, parameters in requests]
    different = [f"{parameters}\n  {got}\n  {wanted}" for parameters, got, wanted in answers if got != wanted]
    assert not different, "\n".join(different)
    print(f"{len(requests)} answers are equal")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, influxd(Path(directory), auth=False) as server:
        compare([Gateway.from_env().url(), server.url])
