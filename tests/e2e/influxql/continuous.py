#!/usr/bin/env python3
"""Creates the same generated continuous queries on two servers, and compares what they write.

It drops and creates the database `judge_cq` on both, and takes half a minute. Invariant: all points are written first, also
those of the seconds to come, and only windows that both servers have finished are compared.
"""

import argparse
import random
import sys
import time

from judge import S, Server, differs

DB = "judge_cq"
# In seconds: the longest FOR, the times that are compared, and how long a run may be late.
LONGEST, COMPARED, GRACE = 8, 10, 3


def points(r: random.Random, now: int) -> list[str]:
    """Three series of `cpu` and one of `net`, with gaps."""
    lines = []
    for at in range((now - 2 * LONGEST) * S, (now + 120) * S, S // 2):
        for number, host in enumerate("abc"):
            if r.random() < 0.8:
                lines.append(f"cpu,host={host},dc={number % 2} f={r.randrange(10**6) / 100},n={r.randrange(100)}i {at + number}")
        if at // S % 7 < 3:
            lines.append(f"net,host=a f={r.randrange(10**6) / 100},n={r.randrange(100)}i {at}")
    return lines


def query(r: random.Random, number: int) -> tuple[str, str]:
    """A statement, and the source that names its results."""
    window = r.choice([2, 3, 4])
    every = r.choice([None, None, None, 1, window, 2 * window])
    least = max(window, every or 0)
    span = r.choice([None, None, least, LONGEST])
    resample = "".join(f" {word} {value}s" for word, value in (("EVERY", every), ("FOR", span)) if value)
    columns = r.choice(
        ["mean(n) AS n", "sum(n), max(f)", "mean(*)", "last(f) AS f, count(n) AS n", "percentile(f, 90)", "spread(n) * 2 AS n"]
        + ["median(f)", "max(f) - min(f) AS f", "first(/f|n/)"]
    )
    offset = r.choice(["", "", "", ", 1s"])
    condition = r.choice(["", "", " WHERE host != 'b'", " WHERE n > 20", " WHERE time > now() - 1s"])
    rest = f"{condition} GROUP BY time({window}s{offset}){r.choice(['', ', *', ', host', ', dc'])}"
    rest += r.choice(["", "", " fill(none)", " fill(0)"]) + r.choice(["", "", "", " tz('Asia/Kolkata')"])
    source = "/.*/" if number % 8 == 0 else r.choice(["cpu", "cpu", "net", "cpu, net"])
    # In one target, the rows of several measurements would collide. InfluxDB then keeps one of them, and Quorate fails the run.
    if source in {"cpu", "net"}:
        target = results = f"long.t{number}"
    else:
        target, results = f"p{number}.:MEASUREMENT", f"p{number}./.*/"
    head = f"CREATE CONTINUOUS QUERY q{number} ON {DB}{resample and ' RESAMPLE' + resample}"
    return f"{head} BEGIN SELECT {columns} INTO {target} FROM {source}{rest} END", results


def compare(url: str, reference: str, seed: int = 1, count: int = 40) -> int:
    """Prints the queries that differ, and returns the exit code."""
    r, servers = random.Random(seed), [Server(url), Server(reference)]
    lines, queries = points(r, int(time.time())), [query(r, number) for number in range(count)]
    policies = ["long"] + [f"p{number}" for number, (text, _) in enumerate(queries) if ":MEASUREMENT" in text]
    setup = [f"DROP DATABASE {DB}", f"CREATE DATABASE {DB} WITH NAME autogen"]
    setup += [f"CREATE RETENTION POLICY {name} ON {DB} DURATION INF REPLICATION 1" for name in policies]
    parameters = {"db": DB, "epoch": "ns", "chunked": "true"}

    def run(server: Server, statements: list[str]) -> None:
        answer = server.ask(";".join(statements), parameters)
        assert "results" in answer and not any("error" in result for result in answer["results"]), answer

    for server in servers:
        run(server, setup)
        assert server.write(DB, "autogen", lines) == {"results": []}
    for server in servers:
        run(server, [text for text, _ in queries])
    start = int(time.time()) + 1
    time.sleep(1 + COMPARED + LONGEST + GRACE)

    def difference(text: str, results: str) -> str | None:
        select = f"SELECT * FROM {results} WHERE time >= {start}s AND time < {start + COMPARED - 4}s GROUP BY *"
        got, want = (server.ask(select, parameters) for server in servers)
        rows.append(sum(len(series["values"]) for series in want["results"][0]["series"]))
        why = differs(got, want, f"{select} {text}")
        return why and f"{text}\n    {why}"

    # A busy machine may let either server fall behind.
    for _ in range(10):
        rows: list[int] = []
        failures = [why for text, results in queries if (why := difference(text, results))]
        if not failures:
            break
        time.sleep(GRACE)
    listed = [server.ask("SHOW CONTINUOUS QUERIES", parameters)["results"][0]["series"] for server in servers]
    got, want = ([row for series in each if series["name"] == DB for row in series["values"]] for each in listed)
    failures += [f"listed as {one}\n    not as {other}" for one, other in zip(got, want, strict=True) if one != other]
    for server in servers:
        run(server, setup[:1])
    print(*failures, sep="\n", file=sys.stderr)
    print(f"{count} continuous queries wrote {sum(rows)} rows, with {len(failures)} differences")
    return 1 if failures or sum(rows) < count else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--reference", metavar="URL2", required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=40)
    sys.exit(compare(**vars(parser.parse_args())))
