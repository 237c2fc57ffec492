"""Lets a real InfluxDB 1.x write seeded histories, and imports its directory and both kinds of backup. The arguments are seeds.

Invariant: InfluxDB's own answers are the reference, because the import's final comparison cannot find a fault of its decoder.
"""

import contextlib
import os
import shutil
import struct
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

from influx_answers import Content, assert_copy, read_content, rows
from influx_import import SECOND, WEEK, quorate
from influx_remains import STILL, fingerprint, own_node
from influxd import Influxd, influxd

SEEDS = [1, 2]
STEPS = 25
DAY = WEEK // 7
# A Monday, on which a weekly group begins.
START = 1_699_833_600 * SECOND
PLACES = [("home", "autogen"), ("home", "autogen"), ("home", "a year.1"), ("two words.v1", "autogen")]
# In line protocol. InfluxDB sorts `m%` between the keys of `m`.
MEASUREMENTS = [b"m", b"m", b"m%", rb"a\ b\,c", "°C".encode()]
DROPPABLE = ["m", "m%", "a b,c", "°C"]
HOSTS = ["a", "b", "c"]
# Only the values of tags are in Latin-1, because queries cannot compare other such names. `influx_sources.py` imports those.
MORE_TAGS = [b"", b"", b"", rb",k\ \,\==v\ \,\=", rb",path=C:\dir\\x", b",t=gr\xf6\xdfe", rb",x0=1,x\ y=2"]
TEXTS = [b"", b"on", rb"a \"b\" \\", b"two\nlines", "Grüße 🌡".encode(), b"\xff\x00", b"long " * 100]


def floats(random: Random, count: int) -> list[bytes]:
    def any_bits() -> float:
        return struct.unpack(">d", struct.pack(">Q", random.getrandbits(64) & ~(1 << 52)))[0]

    edges = [0.0, -0.0, 5e-324, 1.7976931348623157e308]
    make = random.choice([any_bits, lambda: 0.5, lambda: random.randrange(1000) / 10, lambda: random.choice(edges)])
    return [repr(make()).encode() for _ in range(count)]


def integers(random: Random, count: int) -> list[bytes]:
    """InfluxDB encodes equal steps as a run, packs small ones, and stores large ones plainly."""
    first, step, bits = random.randrange(-(2**40), 2**40), random.randrange(-3, 4), random.choice([0, 1, 3, 7, 14, 29, 58, 64])
    if bits == 64:
        return [b"%di" % (random.getrandbits(64) - 2**63) for _ in range(count)]
    return [b"%di" % (first + step * row + random.getrandbits(bits)) for row in range(count)]


def booleans(random: Random, count: int) -> list[bytes]:
    return [random.choice([b"true", b"false"]) for _ in range(count)]


def strings(random: Random, count: int) -> list[bytes]:
    return [b'"%s"' % random.choice(TEXTS) for _ in range(count)]


FIELDS = {b"f": floats, b"i": integers, b"b": booleans, b"s": strings, rb"f\ \,\=#!~#x": floats, "höhe".encode(): integers}


@dataclass
class History:
    """The random steps of a user of one running InfluxDB."""

    server: Influxd
    random: Random

    def time(self) -> int:
        """Few times are possible, so that writes and deletions often meet earlier points."""
        return START + self.random.choice([0, 0, 0, 1, 8, 15]) * DAY + self.random.choice([0, 0, 10, 500, 1_000]) * SECOND

    def write(self) -> None:
        random = self.random
        database, policy = random.choice(PLACES)
        first, step = self.time(), random.choice([1, SECOND, SECOND, SECOND, 10 * SECOND, 900 * SECOND])
        # A block has 1,000 values.
        count, jitter = random.choice([1, 2, 30, 30, 250, 1_100]), random.choice([1, 1, step])

        lines = []
        for host in random.sample(HOSTS, random.choice([1, 2])):
            series = random.choice(MEASUREMENTS) + b",host=" + host.encode() + random.choice(MORE_TAGS)
            columns = {name: FIELDS[name](random, count) for name in random.sample(list(FIELDS), random.choice([1, 2, 3]))}
            for row in range(count):
                fields = b",".join(name + b"=" + values[row] for name, values in columns.items())
                lines.append(b"%s %s %d" % (series, fields, first + row * step + random.randrange(jitter)))

        if random.random() < 0.3:
            random.shuffle(lines)
        self.server.write(database, b"\n".join(lines), policy)

    def write_unsigned(self) -> None:
        """InfluxDB 1.x refuses unsigned values in line protocol, but stores them as results."""
        first, step = self.time(), self.random.choice([SECOND, 7 * SECOND])
        self.server.write("home", b"\n".join(b"counts n=%di %d" % (self.random.getrandbits(62), first + row * step) for row in range(20)))
        self.server.run("SELECT n::unsigned INTO counters FROM counts", "home")

    def delete(self) -> None:
        first = self.time() + self.random.randrange(20) * SECOND
        last = first + self.random.choice([0, 10, 100, 100_000]) * SECOND
        host = self.random.choice(HOSTS)
        self.server.run(f"DELETE WHERE host = '{host}' AND time >= {first} AND time <= {last}", self.random.choice(PLACES)[0])

    def drop_series(self) -> None:
        measurement, host = self.random.choice(DROPPABLE), self.random.choice(HOSTS)
        self.server.run(f"DROP SERIES FROM \"{measurement}\" WHERE host = '{host}'", self.random.choice(PLACES)[0])

    def drop_measurement(self) -> None:
        self.server.run(f'DROP MEASUREMENT "{self.random.choice(DROPPABLE)}"', self.random.choice(PLACES)[0])

    def drop_shard(self) -> None:
        """Puts the files back afterwards, as if their removal had failed."""
        # The first shard has the field that changes its type.
        shards = [row[:3] for row in rows(self.server.url, b"SHOW SHARDS") if row[0] > 1]
        if not shards:
            return

        shard, database, policy = self.random.choice(shards)
        place = self.server.directory / "data" / database.decode() / policy.decode() / str(shard)
        saved = {}
        for file in place.glob("*.tsm"):
            # A compaction may remove the file.
            with contextlib.suppress(FileNotFoundError):
                saved[file.name] = file.read_bytes()

        self.server.run(f"DROP SHARD {shard}")
        place.mkdir(exist_ok=True)
        for name, content in saved.items():
            (place / name).write_bytes(content)

    def change_shard_duration(self) -> None:
        """New groups then overlap the existing ones."""
        database, policy = self.random.choice(PLACES)
        self.server.run(f'ALTER RETENTION POLICY "{policy}" ON "{database}" SHARD DURATION {self.random.choice([1, 7, 28])}d')

    def flush(self) -> None:
        """A backup flushes the caches. A leftover with the name of a compaction's output then keeps each file and its tombstone."""
        with tempfile.TemporaryDirectory() as target:
            self.server.back_up(Path(target), "-portable")
        for file in self.server.directory.glob("data/*/*/*/*-000000001.tsm"):
            # A compaction may have been faster.
            with contextlib.suppress(FileNotFoundError, FileExistsError):
                os.link(file, file.with_name(file.name.replace("-000000001.tsm", "-000000002.tsm.tmp")))

    def play(self, flushes: int) -> None:
        """Takes random steps. Each flush is followed by a deletion, so there are tombstones."""
        weights: dict[Callable[[], None], int] = {
            self.write: 24,
            self.write_unsigned: 1,
            self.delete: 6,
            self.drop_series: 1,
            self.drop_measurement: 1,
            self.drop_shard: 1,
            self.change_shard_duration: 2,
        }
        steps = self.random.choices(list(weights), list(weights.values()), k=STEPS)
        flushed = self.random.sample(range(STEPS // 3, STEPS), flushes)

        for number, step in enumerate(steps):
            step()
            if number in flushed:
                self.flush()
                self.delete()

    def begin(self) -> None:
        """Makes the definitions, and what the random steps would rarely make."""
        run, write = self.server.run, self.server.write
        run('CREATE DATABASE home; CREATE DATABASE "two words.v1"; CREATE DATABASE empty; CREATE DATABASE dropped')
        run('CREATE RETENTION POLICY "a year.1" ON home DURATION 5000w REPLICATION 1 SHARD DURATION 1d')
        run("CREATE CONTINUOUS QUERY hourly ON empty RESAMPLE FOR 2h BEGIN SELECT max(w) INTO peaks FROM power GROUP BY time(1h), * END")
        for user, right in (("grafana", "READ"), ("telegraf", "WRITE"), ("both", "ALL"), ("former", "ALL")):
            run(f"CREATE USER {user} WITH PASSWORD 'any'; GRANT {right} ON home TO {user}")
        run("DROP USER former")

        write("home", b"retyped v=1i %d\nearly v=1 -5\nearly v=2 0" % START)
        # Runs of 240 and 120 steps of one have selectors of their own, for times and for integers.
        for length in (240, 120):
            offsets = [0, *(2**40 + row for row in range(length + 1))]
            write("home", b"\n".join(b"ones,run=%d v=%di %d" % (length, -offset, START + offset) for offset in offsets))

        # The longer group overlaps the first one, and both get the same point.
        write("home", b"twice v=1 %d" % (START + DAY), "a year.1")
        run('ALTER RETENTION POLICY "a year.1" ON home SHARD DURATION 7d')
        write("home", b"twice v=2 %d\ntwice v=3 %d" % (START, START + DAY), "a year.1")

        write("dropped", b"m v=1 %d" % START)
        self.write_unsigned()
        self.flush()

        run("DROP DATABASE dropped; DROP MEASUREMENT retyped", "home")
        write("home", b'retyped v="text now" %d' % (START + 1))


def answers_of(volume: Path) -> Content:
    """What InfluxDB answers after a start on a copy. Its index `inmem` is built from the values, so it cannot hide any."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(volume, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns("index"))
        with influxd(Path(copy), auth=False, more=STILL) as server:
            return read_content(server.url)


def import_and_compare(source: Path, expected: Content, seed: int) -> None:
    before = fingerprint(source)
    with tempfile.TemporaryDirectory() as directory, own_node(Path(directory)) as gateway:
        quorate("import", "influx", str(source))
        assert_copy(read_content(gateway), expected, f"seed {seed}, {source.name}")
    assert fingerprint(source) == before, f"the import has changed {source.name}"


def try_history(root: Path, seed: int) -> int:
    """InfluxDB is killed after the backups, and again after further steps. Returns how many values and definitions were compared."""
    random, volume = Random(seed), root / "volume"
    index = {"INFLUXDB_DATA_INDEX_VERSION": "inmem" if seed % 2 else "tsi1"}

    with influxd(volume, auth=False, more=STILL, **index) as server:
        history = History(server, random)
        history.begin()
        history.play(flushes=2)
        server.back_up(root / "portable", "-portable")
        for (database,) in rows(server.url, b"SHOW DATABASES"):
            server.back_up(root / "legacy", "-database", database.decode())

    # `influxd restore` leaves out tombstones and users, so the reference for a backup is the server that it was taken from.
    at_backup = answers_of(volume)
    for name in ("portable", "legacy"):
        import_and_compare(root / name, at_backup, seed)

    with influxd(volume, auth=False, more=STILL, **index) as server:
        history = History(server, random)
        history.play(flushes=1)
        # These stay in the WAL, and the last write is torn.
        for step in (history.write, history.delete, history.write):
            step()
        server.write("home", b"torn v=1 %d" % START)

    segment = max(volume.glob("wal/home/autogen/*/*.wal"), key=lambda file: (b"torn" in file.read_bytes()[-100:], file.name))
    os.truncate(segment, segment.stat().st_size - 3)
    at_end = answers_of(volume)
    assert not any(b"torn" in key for key in at_end), "the last write is not torn"

    import_and_compare(volume, at_end, seed)
    return 2 * len(at_backup) + len(at_end)


def main(seeds: list[int]) -> None:
    compared = 0
    for seed in seeds:
        with tempfile.TemporaryDirectory() as root:
            compared += try_history(Path(root), seed)
    print(f"{compared} values and definitions of {len(seeds)} histories equal InfluxDB's")


if __name__ == "__main__":
    main([int(seed) for seed in sys.argv[1:]] or SEEDS)
