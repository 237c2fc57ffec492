#!/usr/bin/env python3
"""Reaches the limit of subscriptions and continuous queries on three real nodes, and measures what it costs.

    benches/subscriptions.py QUORATE [--subscriptions 2000] [--queries 0] [--databases 500]

QUORATE is the binary. The script starts three nodes with the default settings, of which the first has the gateway, and a
destination in a process of its own. It times small writes before and after it creates the definitions. Then it writes for
--seconds into all databases, and reports whether every point was forwarded or counted, whether the queries have their results,
the notices, and the memory of the nodes. Invariant: the exit code is 0 only if nothing was lost, refused or reported.
"""

import argparse
import asyncio
import http.client
import json
import multiprocessing
import os
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable

WINDOW, WRITES = 60, 1_000


def free_port(kind: int) -> int:
    """A port of this machine that is free now."""
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def receive(listener: socket.socket, ready, points) -> None:
    """The destination. It counts the subscriptions that have sent something, and the distinct points of `load`."""
    paths, seen = set(), set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                body = await reader.readexactly(int(head.split(b"content-length: ")[1].split(b"\r")[0]))
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                path = head.split(b" ", 2)[1]
                paths.add(path)
                if b"load" in body:
                    seen.update((path, line) for line in body.splitlines() if line.startswith(b"load"))
                ready.value, points.value = len(paths), len(seen)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    async def run() -> None:
        await (await asyncio.start_server(serve, sock=listener, backlog=4096)).serve_forever()

    asyncio.run(run())


def until(is_done: Callable[[], bool], seconds: float) -> bool:
    """Waits until a condition holds, and returns whether it does."""
    deadline = time.time() + seconds
    while not (done := is_done()) and time.time() < deadline:
        time.sleep(0.5)
    return done


class Cluster:
    """Three nodes in a directory, and a connection to the gateway of the first."""

    def __init__(self, binary: str, work: str) -> None:
        self.binary, self.work, self.nodes, self.refused = binary, work, [], 0
        self.port, self.seed = free_port(socket.SOCK_STREAM), f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
        self.link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)

    def command(self, words: str) -> str:
        """The output of a command."""
        env = dict(os.environ, HOME=self.work)
        return subprocess.run([self.binary, *words.split()], cwd=self.work, env=env, capture_output=True, text=True).stdout

    def status(self, flags: str) -> str:
        """The output of `quorate status`."""
        return self.command(f"status {flags} --connect {self.seed} --certs pki/admin")

    def start(self) -> None:
        """Starts the nodes, and waits until they are healthy."""
        for words in ("ca", "client --name admin --role admin", *(f"node --name n{n} --san 127.0.0.1" for n in (1, 2, 3))):
            self.command(f"certs {words} --dir pki")
        for n in (1, 2, 3):
            first = f"--listen {self.seed} --bootstrap --gateway 127.0.0.1:{self.port}"
            role = first if n == 1 else f"--listen 127.0.0.1:{free_port(socket.SOCK_DGRAM)} --join {self.seed}"
            with open(f"{self.work}/n{n}.log", "w") as log:
                words = f"node --data data{n} --certs pki/n{n} {role}".split()
                self.nodes.append(subprocess.Popen([self.binary, *words], cwd=self.work, stdout=log, stderr=log))
            self.status(f"--wait healthy --members {n}")

    def send(self, path: str, body: str = "", **parameters: str) -> tuple[int, bytes]:
        """The status and the body of an answer."""
        self.link.request("POST", f"{path}?{urllib.parse.urlencode(parameters)}", body.encode())
        answer = self.link.getresponse()
        return answer.status, answer.read()

    def ask(self, text: str) -> list[list]:
        """The rows of a statement that must succeed."""
        status, body = self.send("/query", q=text)
        assert status == 200 and b'"error"' not in body, (text, body)
        return [row for series in json.loads(body)["results"][0].get("series", []) for row in series["values"]]

    def write(self, database: int, line: str) -> float:
        """Writes a line until it is stored, and returns the seconds that it took."""
        begun = time.perf_counter()
        while self.send("/write", line, db=f"d{database}")[0] != 204:
            self.refused += 1
            assert time.perf_counter() < begun + 60, "a write is refused for a minute"
            time.sleep(0.1)
        return time.perf_counter() - begun

    def usage(self) -> list[tuple[float, int]]:
        """The processor seconds and the MiB of anonymous memory of each node."""
        found = []
        for node in self.nodes:
            with open(f"/proc/{node.pid}/stat") as stat, open(f"/proc/{node.pid}/status") as status:
                ticks = sum(map(int, stat.read().split()[13:15]))
                found.append((ticks / os.sysconf("SC_CLK_TCK"), int(status.read().split("RssAnon:")[1].split()[0]) >> 10))
        return found


def measure(cluster: Cluster, databases: int, title: str) -> list[float]:
    """Prints the idle cost, and returns the median seconds of small writes into one database and into all in turn."""
    time.sleep(10)
    before, _, after = cluster.usage(), time.sleep(10), cluster.usage()
    idle = ", ".join(f"{(new[0] - old[0]) * 10:.0f} % of a core and {new[1]} MiB" for old, new in zip(before, after))
    print(f"{title}: the idle nodes take {idle}", flush=True)
    medians = []
    for name, count in (("one database", 1), ("all databases", databases)):
        before, times, after = cluster.usage(), sorted(cluster.write(n % count, "m v=1") for n in range(WRITES)), cluster.usage()
        work = sum(new[0] - old[0] for old, new in zip(before, after)) / WRITES
        medians.append(statistics.median(times))
        print(f"{title}: a small write into {name} takes {medians[-1] * 1e3:.2f} ms (p99 {times[-WRITES // 100] * 1e3:.1f} ms), "
              f"and {work * 1e3:.2f} ms of the nodes' processors", flush=True)
    return medians


def run(cluster: Cluster, args: argparse.Namespace, url: str, ready, points) -> bool:
    """Prints the report, and returns whether all went well."""
    databases = range(args.databases)
    for n in databases:
        cluster.ask(f"CREATE DATABASE d{n} WITH REPLICATION 3")
        cluster.write(n, "m v=1")
    without = measure(cluster, args.databases, "without definitions")
    begun = time.time()
    for n in range(args.subscriptions):
        cluster.ask(f"CREATE SUBSCRIPTION s{n} ON d{n % args.databases}.autogen DESTINATIONS ANY '{url}/s{n}'")
    for n in range(args.queries):
        select = f"SELECT count(v) INTO result{n} FROM load GROUP BY time({WINDOW}s)"
        cluster.ask(f"CREATE CONTINUOUS QUERY q{n} ON d{n % args.databases} BEGIN {select} END")
    print(f"{args.subscriptions} subscriptions and {args.queries} queries were created in {time.time() - begun:.0f} s", flush=True)
    if not until(lambda: [cluster.write(n, "m v=1") for n in databases] and ready.value == args.subscriptions, 120):
        print(f"only {ready.value} subscriptions have begun")
    ratios = [new / old for old, new in zip(without, measure(cluster, args.databases, "with definitions"))]
    print("a small write takes {:.2f} and {:.2f} times as long".format(*ratios), flush=True)

    rounds, end = 0, time.time() + args.seconds
    while time.time() < end or rounds < 3:
        rounds += 1
        for n in databases:
            cluster.write(n, f"load v={rounds}")
    wanted = rounds * args.subscriptions

    def counted(name: str) -> int:
        cluster.link.request("GET", "/metrics")
        lines = cluster.link.getresponse().read().decode().splitlines()
        return sum(int(float(it.split()[-1])) for it in lines if it.startswith(f"quorate_gateway_{name}_total"))

    dropped = lambda: counted("subscription_dropped")
    is_forwarded = until(lambda: points.value + dropped() >= wanted, 60)
    print(f"of {wanted} points, {points.value} were forwarded and {dropped()} counted as dropped", flush=True)
    missing = list(range(args.queries))

    def are_computed() -> bool:
        total = lambda n: cluster.ask(f"SELECT sum(count) FROM d{n % args.databases}..result{n}")
        missing[:] = [n for n in missing if [row[1] for row in total(n)] != [rounds]]
        return not missing

    until(are_computed, 3 * WINDOW)
    print(f"{args.queries - len(missing)} of {args.queries} queries have counted every point; {cluster.refused} writes were refused")
    failed = counted("continuous_runs_failed")
    print(f"of {counted('continuous_runs')} runs, {failed} have failed")
    print("the nodes take " + ", ".join(f"{memory} MiB" for _, memory in cluster.usage()))
    notices = [line for line in cluster.status("").splitlines() if "subscription" in line or "continuous quer" in line]
    print("\n".join(notices) or "status has no notice about them")
    return is_forwarded and not (missing or failed or notices or cluster.refused)


def main() -> None:
    """Starts the processes, and ends them again."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    for name, default in (("subscriptions", 2_000), ("queries", 0), ("databases", 500), ("seconds", 20)):
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    # The destination has a connection for each subscription.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    context, listener = multiprocessing.get_context("fork"), socket.create_server(("127.0.0.1", 0), backlog=4096)
    ready, points = context.RawValue("q"), context.RawValue("q")
    context.Process(target=receive, args=(listener, ready, points), daemon=True).start()
    with tempfile.TemporaryDirectory() as work:
        cluster = Cluster(os.path.abspath(args.binary), work)
        try:
            cluster.start()
            is_good = run(cluster, args, f"http://127.0.0.1:{listener.getsockname()[1]}", ready, points)
        finally:
            for node in cluster.nodes:
                node.kill()
                node.wait()
    sys.exit(0 if is_good else 1)


if __name__ == "__main__":
    main()
