"""The calls that senders, dashboards and operators make.

Invariant: a read fails unless it is complete, and the id of each acknowledged point is remembered. Only `flood` remembers nothing.
"""

import itertools
import random
import re
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from ..harness.gateway import Gateway
from ..harness.launcher import Cluster
from ..harness.process import FailedError, retry

DAY = 86_400 * 10**9
DAYS, HOSTS, COPIES = 4, 10, 3
PANEL = f"SELECT mean(v) FROM cpu WHERE time > now() - {DAYS}d GROUP BY time(1h), host fill(none)"
PASSWORD = "only-for-this-sandbox"


class Workload:
    def __init__(self, cluster: Cluster, gateway: Gateway) -> None:
        self.cluster, self.gateway = cluster, gateway
        self.ids, self.unused_days = itertools.count(), itertools.count(DAYS + 2)
        self.acknowledged: set[int] = set()
        for database in ("bench", "flood"):
            retry(partial(gateway.query, "", f"CREATE DATABASE {database} WITH REPLICATION {COPIES} SHARD DURATION 1d"))
        # Each day is a write of its own, so that the shards list their owners in different orders, as they do in real life.
        for day in range(DAYS):
            at = time.time_ns() - day * DAY - 60 * 10**9
            retry(partial(gateway.write, "bench", "".join(f"cpu,host=h{host} v={host} {at}\n" for host in range(HOSTS))))
        retry(self.write)
        retry(self.read)

    def point(self, send: Callable[[str], object] | None = None, field: str = "v", days_ago: int = 0) -> None:
        number = next(self.ids)
        (send or partial(self.gateway.write, "bench"))(f"probe,id={number} {field}=1 {time.time_ns() - days_ago * DAY}\n")
        self.acknowledged.add(number)

    def write(self) -> None:
        self.point()

    def new_field(self) -> None:
        self.point(field=f"f{next(self.ids)}")

    def new_group(self) -> None:
        self.point(days_ago=next(self.unused_days))

    def new_user(self) -> Callable[[], None]:
        """Creates a user, and returns a write with its login, which no gateway has checked yet."""

        def create() -> str:
            name = f"user{next(self.ids)}"
            self.cluster.command("ql", text=f"CREATE USER {name} WITH PASSWORD '{PASSWORD}' WITH ALL PRIVILEGES")
            return name

        return partial(self.point, partial(replace(self.gateway, login=f"{retry(create)}:{PASSWORD}").write, "bench"))

    def read(self) -> None:
        complete(len(self.gateway.query("bench", PANEL)))

    def command_write(self) -> None:
        self.point(lambda line: self.cluster.command("write", "bench", text=line, seconds=self.gateway.seconds))

    def command_query(self) -> None:
        words = f"query bench cpu --from now-{DAYS}d --format lp".split()
        complete(len(self.cluster.command(*words, seconds=self.gateway.seconds).splitlines()))

    def flood(self) -> None:
        """Writes 16 kB that do not compress. They are strings, which fill a link with little CPU time."""
        self.gateway.write("flood", "".join(f'bulk,host=h{host} text="{random.randbytes(400).hex()}"\n' for host in range(40)))

    def check_copies(self) -> None:
        """Fails unless the exports of the single nodes show all copies of every acknowledged point."""
        copies: Counter[int] = Counter()
        for node in self.cluster.nodes:
            export = self.cluster.command("export", "bench", "--node", node.name)
            copies.update({int(number) for number in re.findall(r"^probe,id=(\d+) ", export, re.MULTILINE)})
        if lacking := {number: copies[number] for number in self.acknowledged if copies[number] < COPIES}:
            raise FailedError(f"{len(lacking)} acknowledged points lack a copy; their copies by id are {lacking}")


def complete(rows: int) -> None:
    # This is no `FailedError`, because a wrong answer must end the run instead of being counted or tried again.
    if rows != DAYS * HOSTS:
        raise AssertionError(f"a read at quorum has returned {rows} of {DAYS * HOSTS} rows")
