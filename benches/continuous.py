#!/usr/bin/env python3
"""Measures how long 250 continuous queries over 10,000 series take after the end of a minute.

    benches/continuous.py URL [MINUTES]

URL is a gateway with --open, or an InfluxDB 1.x. The script drops and creates the database `bench_cq`. Each query computes the means
of four fields of 40 series, which have a point every ten seconds. Invariant: a round ends only when all results can be read.
"""

import json
import sys
import time
import urllib.parse
import urllib.request

QUERIES, SERIES = 250, 40
URL, MINUTES = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 3


def ask(text: str) -> list[dict]:
    """The series of a statement."""
    with urllib.request.urlopen(f"{URL}/query", urllib.parse.urlencode({"db": "bench_cq", "q": text}).encode()) as answer:
        result = json.load(answer)["results"][0]
    assert "error" not in result, result
    return result.get("series", [])


def write_minute(start: int) -> None:
    """Writes the points of one minute."""
    for at in range(start, start + 60, 10):
        lines = (f"m{q},host=h{s} a={at % 97 + s},b={q}.5,c={s}i,d=1 {at}" for q in range(QUERIES) for s in range(SERIES))
        urllib.request.urlopen(f"{URL}/write?db=bench_cq&precision=s", "\n".join(lines).encode()).close()


def results(source: str, start: int) -> int:
    """How many series have their result for a minute."""
    return sum(it["values"][0][1] for it in ask(f"SELECT count(mean_a) FROM long.{source} WHERE time = {start}s"))


def main() -> None:
    """Prints the seconds of each round."""
    ask("DROP DATABASE bench_cq")
    ask("CREATE DATABASE bench_cq")
    ask("CREATE RETENTION POLICY long ON bench_cq DURATION INF REPLICATION 1")
    for q in range(QUERIES):
        select = f"SELECT mean(*) INTO long.m{q} FROM m{q} GROUP BY time(1m), *"
        ask(f"CREATE CONTINUOUS QUERY q{q} ON bench_cq BEGIN {select} END")
    for _ in range(MINUTES):
        start = int(time.time() + 8) // 60 * 60
        write_minute(start)
        time.sleep(max(0.0, start + 60 - time.time()))
        # The query for all results is expensive, so it waits for some cheap ones.
        for source, count in [(f"m{q}", SERIES) for q in (QUERIES - 1, QUERIES // 2, 0)] + [("/.*/", QUERIES * SERIES)]:
            while (asked := time.time()) and results(source, start) < count:
                time.sleep(0.1)
        print(f"{asked - start - 60:.1f} s", flush=True)
    ask("DROP DATABASE bench_cq")


if __name__ == "__main__":
    main()
