#!/usr/bin/env python3
"""Follows docs/operating/upgrading.md with the programs of two releases, on three nodes of this machine.

    tests/compatibility/rolling_upgrade.py OLD NEW

The cluster goes up and back before its last node. Then it goes up for good. The commands and gateways of both
releases write at quorum all the while. OLD is 0.1.12 or later. If a check fails, the logs are kept.

Invariant: no write fails, and every read at quorum has all values that were acknowledged before it, and none that were deleted.
"""

import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

NODES = ["n1", "n2", "n3"]
HOSTS, ROWS = 20, 20
# The first second of each host. They lie in enough shards for a new client to ask for unions of names.
STARTS = [1_700_000_000 - host % 3 * 365 * 86_400 for host in range(HOSTS)]
# The longest wait for anything, in seconds.
PATIENCE = 180
ENV = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE")}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_until(what: str, holds: Callable[[], object]) -> None:
    """Fails if a condition does not come true in time."""
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(1)


def free_address() -> str:
    """A loopback address whose UDP port is free."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Cluster:
    """The processes, and the ways to talk to them. A release is named by the path of its program."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.addresses = {name: free_address() for name in NODES}
        self.connect = {"QUORATE_CONNECT": ",".join(self.addresses.values()), "QUORATE_CERTS": str(work / "pki/admin")}
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.releases: dict[str, Path] = {}
        self.gateways: dict[Path, str] = {}
        self.token = ""

    def attempt(self, release: Path, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command."""
        env, limit = ENV | self.connect, PATIENCE + 30
        return subprocess.run(
            [release, *words], cwd=self.work, env=env, input=text, capture_output=True, text=True, timeout=limit, check=False
        )

    def run(self, release: Path, *words: str, text: str = "") -> str:
        """Runs a command that must succeed, and returns its output."""
        done = self.attempt(release, *words, text=text)
        assert done.returncode == 0, f"{release} {' '.join(words)}: {done.stderr}"
        return done.stdout

    def spawn(self, name: str, release: Path, *words: str) -> str:
        """Starts a server, and returns the line with which it is ready. The line is empty if the server has ended."""
        with open(self.work / f"{name}.log", "a", encoding="utf-8") as log:
            print(f"== {release}", file=log, flush=True)
            process = subprocess.Popen([release, *words], cwd=self.work, env=ENV, stdout=subprocess.PIPE, stderr=log, text=True)
        self.processes[name] = process
        assert process.stdout
        limit = threading.Timer(PATIENCE, process.kill)
        limit.daemon = True
        limit.start()
        line: str = process.stdout.readline()
        limit.cancel()
        return line

    def start_node(self, name: str, release: Path) -> bool:
        """Starts a node with a gateway in it, always with the same flags. Returns whether it became ready."""
        self.releases[name] = release
        mode = ["--bootstrap"] if name == NODES[0] else ["--join", self.addresses[NODES[0]]]
        flags = ["--data", name, "--certs", f"pki/{name}", "--listen", self.addresses[name], "--gateway", "127.0.0.1:0"]
        return bool(self.spawn(name, release, "node", *flags, *mode))

    def start_gateway(self, name: str, release: Path) -> None:
        """Starts a gateway in a process of its own."""
        flags = ["--listen", "127.0.0.1:0", "--connect", self.connect["QUORATE_CONNECT"], "--certs", "pki/admin"]
        self.gateways[release] = json.loads(self.spawn(name, release, "gateway", *flags))["addr"]

    def stop(self, name: str) -> None:
        """Stops a server as systemd does."""
        self.processes[name].terminate()
        assert self.processes[name].wait(PATIENCE) == 0, f"{name} did not stop cleanly"

    def settle(self, release: Path) -> None:
        """The line of the manual that stands before and after each step."""
        for state in ["healthy", "drained"]:
            self.run(release, "status", "--wait", state, "--timeout", f"{PATIENCE}s")

    def post(self, release: Path, path: str, body: str, login: str = "") -> bytes:
        """Sends a request that must succeed to the gateway of a release, with the token or with `name:password`."""
        headers = {"Authorization": f"Token {login or self.token}"}
        request = urllib.request.Request(f"http://{self.gateways[release]}{path}", body.encode(), headers)
        try:
            with HTTP.open(request, timeout=PATIENCE) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            raise AssertionError(f"the gateway of {release}: {error.code} {error.read().decode()}") from None

    def select(self, release: Path, statement: str, login: str = "") -> list[Any]:
        """The series with which a gateway answers a statement."""
        form = urllib.parse.urlencode({"q": statement})
        result = json.loads(self.post(release, "/query?db=metrics", form, login))["results"][0]
        assert "error" not in result, f"the gateway of {release}: {result['error']}"
        return list(result.get("series", []))


class Trial:
    """The steps of the manual, and the checks between them."""

    def __init__(self, cluster: Cluster, old: Path, new: Path) -> None:
        self.cluster, self.old, self.new = cluster, old, new
        self.numbers = itertools.count()
        # The points of `stored` change only between the checks. Those of `load` arrive at any time.
        self.stored = {f"stored,host=h{host} v={row}i {STARTS[host] + row}000000000" for host in range(HOSTS) for row in range(ROWS)}
        self.acknowledged: list[str] = []
        self.senders: dict[str, Callable[[str], object]] = {}
        for age, release in [("old", old), ("new", new)]:
            self.senders[f"{age}-command"] = partial(self.write, release, "metrics")
            self.senders[f"{age}-gateway"] = partial(cluster.post, release, "/write?db=metrics&consistency=quorum")

    def write(self, release: Path, database: str, lines: str) -> None:
        """Writes at quorum with the command."""
        self.cluster.run(release, "write", database, "--consistency", "quorum", text=lines + "\n")

    def send(self, sender: str) -> None:
        """Writes one new point of the load."""
        line = f"load,sender={sender} v={next(self.numbers)}i {time.time_ns()}"
        self.senders[sender](line)
        self.acknowledged.append(line)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Lets all senders write in the background. Nothing is sent again, and each failure fails the trial."""
        ended = threading.Event()
        failures: list[str] = []

        def keep_sending(sender: str) -> None:
            while not ended.wait(4 if "command" in sender else 0.5):
                try:
                    self.send(sender)
                except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
                    failures.append(f"{sender}: {error}")

        threads = [threading.Thread(target=keep_sending, args=[sender]) for sender in self.senders]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            ended.set()
            for thread in threads:
                thread.join()
            assert not failures, f"{len(failures)} writes failed: {failures[:5]}"

    def status(self) -> Any:
        """The state of the cluster, as the new command sees it."""
        return json.loads(self.cluster.run(self.new, "status", "--json"))

    def found(self) -> None:
        """Sets up a cluster of the old release."""
        cluster, run = self.cluster, partial(self.cluster.run, self.old)
        run("certs", "ca", "--dir", "pki")
        run("certs", "client", "--dir", "pki", "--name", "admin", "--role", "admin")
        for name in NODES:
            run("certs", "node", "--dir", "pki", "--name", name)
            assert cluster.start_node(name, self.old), f"{name} did not start"
        run("status", "--wait", "healthy", "--members", "3")
        run("db", "create", "metrics", "--replication", "3")
        self.write(self.old, "metrics", "\n".join(self.stored))
        self.write(self.old, "metrics", "spare a=1i,b=1i 1")
        self.stored.add("spare a=1i,b=1i 1")
        cluster.token = run("token", "create", "sender", "--database", "metrics", "--role", "read", "--role", "write").strip()
        self.create_users(self.old)
        cluster.start_gateway("old-gateway", self.old)
        cluster.start_gateway("new-gateway", self.new)

    def create_users(self, release: Path) -> None:
        """Creates an admin, and a user who may read."""
        admin = "CREATE USER boss WITH PASSWORD 'first' WITH ALL PRIVILEGES"
        self.cluster.run(release, "ql", f"{admin}; CREATE USER viewer WITH PASSWORD 'second'; GRANT READ ON metrics TO viewer")

    def create_query(self, release: Path) -> None:
        """Creates a continuous query that counts the load."""
        select = "SELECT count(v) AS n INTO coarse.counted FROM load GROUP BY time(10s)"
        self.cluster.run(release, "ql", "metrics", f"CREATE CONTINUOUS QUERY counting ON metrics BEGIN {select} END")
        self.cluster.run(release, "cq", "backfill", "metrics", "counting", "--from", "now-1h")

    def delete(self, release: Path) -> None:
        """Deletes the first series that is left."""
        host = min(line.split()[0] for line in self.stored if line.startswith("stored,")).split("=")[1]
        self.cluster.run(release, "delete", "metrics", "--measurement", "stored", "--tag", f"host={host}", "--yes")
        self.stored = {line for line in self.stored if not line.startswith(f"stored,host={host} ")}

    def roll(self, release: Path, count: int = len(NODES)) -> None:
        """Gives so many nodes another release, one at a time and the leader last."""
        for _ in range(count):
            status = self.status()
            left = [node for node in status["nodes"] if self.cluster.releases[node["name"]] != release]
            self.step(min(left, key=lambda node: node["id"] == status["leader"])["name"], release)

    def step(self, name: str, release: Path) -> None:
        """Replaces the program of one node. While it is stopped, the node misses writes and a deletion."""
        cluster, before = self.cluster, self.cluster.releases[name]
        cluster.settle(before)
        cluster.stop(name)
        for sender in self.senders:
            self.send(sender)
        wait_until("a hint", lambda: self.status()["hints"]["pending"])
        self.delete(before)
        assert cluster.start_node(name, release), f"{name} did not start with {release}"
        cluster.settle(release)
        self.check_reads()
        self.check_metadata()
        print(" ".join(f"{node['name']}={node['protocol']}" for node in self.status()["nodes"]), flush=True)

    def check_reads(self) -> None:
        """Reads at quorum through the commands and gateways of both releases."""
        counts = Counter(line.split()[0].split("=")[1] for line in self.stored if line.startswith("stored,"))
        for release in [self.old, self.new]:
            acknowledged = set(self.acknowledged)
            lines = set(self.cluster.run(release, "export", "metrics", "--rp", "autogen").splitlines())
            assert acknowledged <= lines, f"{release} misses {sorted(acknowledged - lines)[:5]}"
            others = {line for line in lines if not line.startswith("load,")}
            assert others == self.stored, f"{release} differs in {sorted(others ^ self.stored)[:5]}"
            series = self.cluster.select(release, "SELECT count(v) FROM stored GROUP BY host", "viewer:second")
            assert {one["tags"]["host"]: one["values"][0][1] for one in series} == counts, f"the gateway of {release}: {series}"
            series = self.cluster.select(release, "SHOW TAG VALUES FROM stored WITH KEY = host", "viewer:second")
            assert [host for _, host in series[0]["values"]] == sorted(counts), f"the gateway of {release}: {series}"

    def check_metadata(self) -> None:
        """Changes the metadata through both releases."""
        database = f"db{next(self.numbers)}"
        for creator, writer in [(self.old, self.new), (self.new, self.old)]:
            self.cluster.run(creator, "db", "create", database)
            self.write(writer, database, "m v=1i 1")
            assert self.cluster.run(creator, "export", database) == "m v=1i 1\n"
            self.cluster.run(self.new, "db", "drop", database, "--yes")

    def check_replicas(self) -> None:
        """Compares each node's own copy with what was acknowledged. The load must have ended."""
        self.cluster.settle(self.new)
        expected = self.stored | set(self.acknowledged)

        def is_whole(name: str) -> bool:
            return set(self.cluster.run(self.new, "export", "metrics", "--rp", "autogen", "--node", name).splitlines()) == expected

        for name in NODES:
            wait_until(f"all values on {name}", partial(is_whole, name))

    def change_data(self) -> None:
        """Deletes, drops a field, and raises the limit of fields."""
        self.delete(self.new)
        self.cluster.run(self.new, "drop-field", "metrics", "spare", "b", "--rp", "autogen", "--yes")
        self.stored ^= {"spare a=1i,b=1i 1", "spare a=1i 1"}
        self.cluster.run(self.new, "db", "create", "wide")
        self.write(self.new, "wide", "m " + ",".join(f"f{number}=1i" for number in range(1_100)))

    def check_query(self) -> None:
        """Waits until the continuous query has counted every point of the load, which must have ended."""
        total = partial(self.cluster.select, self.new, "SELECT sum(n) FROM coarse.counted", "viewer:second")
        wait_until("the continuous query", lambda: [one["values"][0][1] for one in total()] == [len(self.acknowledged)])

    def check_way_back(self) -> None:
        """An old program that has the same formats still opens a node's directory."""
        name = NODES[-1]
        self.cluster.stop(name)
        assert self.cluster.start_node(name, self.old), f"{name} did not start with the old program"

    def follow(self) -> None:
        """The whole trial."""
        self.found()
        with self.load():
            print("up, and back before the last node")
            self.cluster.run(self.old, "rp", "create", "metrics", "coarse")
            self.create_query(self.old)
            self.roll(self.new, 2)
            self.roll(self.old, 2)
            print("up for good")
            self.roll(self.new)
            self.change_data()
            self.check_reads()
            self.check_metadata()
        self.check_replicas()
        self.check_query()
        self.check_way_back()
        self.check_replicas()
        print(f"passed: all {len(self.acknowledged)} writes of the load were acknowledged, and are on every node")


def main() -> None:
    """Runs the trial in a temporary directory, and ends every process that it has started."""
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    old, new = (Path(word).resolve(strict=True) for word in sys.argv[1:])
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="quorate-upgrade-")))
    print(f"the logs are in {cluster.work} until the trial has passed", flush=True)
    try:
        Trial(cluster, old, new).follow()
    finally:
        for process in cluster.processes.values():
            process.kill()
            process.wait()
    shutil.rmtree(cluster.work)


if __name__ == "__main__":
    main()
