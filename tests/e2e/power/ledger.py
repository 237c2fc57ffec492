"""What the node has acknowledged, and the checks that it still has that.

Invariant: each batch has its own second, and values that only it has, so a count and a sum show whether it is whole.
"""

import http.client
import json
import ssl
import time
import urllib.parse
from dataclasses import dataclass, field, replace

ROWS, SERIES = 200, 50
Link = http.client.HTTPSConnection
# What a node logs about damage, and about a write that a crash has left unfinished.
DAMAGE = ("the journal was damaged", "the journal is gone", 'kind="damaged"', "damaged hints", "damaged repair marks")
UNFINISHED = "a crash has left an unfinished write"


class BrokenPromiseError(Exception):
    """The database has broken a promise."""


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def connect(port: int) -> Link:
    """Connects to a gateway of this test, whose certificate is made at its first start."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return Link("127.0.0.1", port, timeout=180, context=context)


def check_log(log: str) -> bool:
    """Fails if a start after a power cut has reported damage. Returns whether it has found an unfinished write."""
    if alarms := [line for line in log.splitlines() if any(words in line for words in DAMAGE)]:
        raise BrokenPromiseError(f"the node takes a power cut for damage: {alarms[0]}")
    return UNFINISHED in log


def values(batch: int) -> list[int]:
    return [(batch * ROWS + row) * 2654435761 % 2**32 for row in range(ROWS)]


@dataclass
class Ledger:
    """The acknowledgements up to one moment."""

    token: str = ""
    begin: int = field(default_factory=lambda: int(time.time()) - 3600)
    # The numbers of the batches of each database.
    kept: dict[str, set[int]] = field(default_factory=dict)
    # The batches whose deletion was acknowledged, and those whose deletion was asked for.
    deleted: set[int] = field(default_factory=set)
    unsure: set[int] = field(default_factory=set)
    backups: int = 0
    # The names of the operations that are under way.
    doing: set[str] = field(default_factory=set)

    def copy(self) -> "Ledger":
        """Other threads write meanwhile. A deletion is unsure before it is acknowledged, so that set is copied later."""
        kept, deleted = {name: batches.copy() for name, batches in list(self.kept.items())}, self.deleted.copy()
        return replace(self, kept=kept, deleted=deleted, unsure=self.unsure.copy(), doing=self.doing.copy())

    def batches(self) -> int:
        return sum(map(len, self.kept.values()))

    def second(self, database: str, batch: int) -> int:
        """The shard of the database `old` is over, so that it gets dense passes."""
        return self.begin - (60 * 86400 if database == "old" else 0) + batch

    def post(self, link: Link, path: str, body: str = "", **parameters: str) -> tuple[int, str]:
        link.request("POST", f"{path}?{urllib.parse.urlencode(parameters)}", body.encode(), {"Authorization": f"Token {self.token}"})
        answer = link.getresponse()
        return answer.status, answer.read().decode()

    def write(self, link: Link, database: str, batch: int) -> None:
        begin = self.second(database, batch) * 1000
        lines = "".join(f'p,s={row % SERIES} n={n}i,x={n / 7},t="{n:x}" {begin + row}\n' for row, n in enumerate(values(batch)))
        if self.post(link, "/write", lines, db=database, precision="ms")[0] == 204:
            self.kept[database].add(batch)

    def change(self, link: Link, name: str, statement: str, database: str = "") -> bool:
        """Runs a statement, and returns whether it was acknowledged."""
        self.doing.add(name)
        status, text = self.post(link, "/query", q=statement, db=database)
        self.doing.discard(name)
        return status == 200 and '"error"' not in text

    def read(self, link: Link, database: str) -> dict[int, list[int]]:
        """The counts and the sum of each batch that the node has."""
        first = self.second(database, 0)
        window = f"time >= {first}s AND time < {first + 50_000}s"
        statement = f"SELECT count(n), sum(n), count(x), count(t) FROM p WHERE {window} GROUP BY time(1s) fill(none)"
        for _ in range(60):
            status, text = self.post(link, "/query", q=statement, db=database, epoch="s")
            if status != 503:
                break
            time.sleep(1)
        if status != 200 or '"error"' in text:
            raise BrokenPromiseError(f"{database} cannot be read: {status} {text[:400]}")
        rows = json.loads(text)["results"][0].get("series", [{"values": []}])[0]["values"]
        return {row[0] - first: row[1:] for row in rows}

    def missing(self, link: Link) -> int:
        """The number of acknowledged batches that are not whole. It fails for a missing database, or a deleted batch that is there."""
        count = 0
        for database, expected in self.kept.items():
            found = self.read(link, database)
            if back := self.deleted & set(found):
                raise BrokenPromiseError(f"deleted batches are back: {sorted(back)}")
            if wrong := {n: found.get(n) for n in expected - self.unsure if found.get(n) != [ROWS, sum(values(n)), ROWS, ROWS]}:
                say(f"  {database} has, of these batches: {wrong}")
                count += len(wrong)
        return count
