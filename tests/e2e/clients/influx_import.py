"""Imports from a real InfluxDB 1.x, and loads an export.

Invariant: a copy counts as right only if its export has the same bytes as the lines that InfluxDB was given.
"""

import itertools
import json
import os
import re
import ssl
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from influxd import ADMIN, PASSWORD, PATIENCE_S, Influxd, Statement, influxd, proxy

SECOND = 1_000_000_000
WEEK = 7 * 86_400 * SECOND
EXACT = rb"""
numbers big=9223372036854775807i,small=-9223372036854775808i,odd=9007199254740993i,whole=1,zero=-0 1
numbers tiny=5e-324,huge=1.7976931348623157e308,third=0.30000000000000004,yes=true,no=false 2
numbers whole=2 -9223372036854775806
numbers whole=3 -1
numbers whole=4 1000000000000000000
same,name=tag name="field" 1
same,other=x name="" 1
same name="no tags" 1
tariff,Time=night,_name=x TIME=1 1
a\ "b"\,c\d,k\ \=\,"=v\ \=\,"\w f\ \=\,"\g=1,from=2i 1
""" + 'größe,ort=東京 wert="a\\"b\\\\c\nd" 1\n'.encode() + b'bytes,t=\xfe s="\xff\x00\r" 1\n'


def quorate(*args: str, code: int = 0, lines: bytes = b"", **env: str) -> subprocess.CompletedProcess[bytes]:
    """Runs the command, which must end with this exit code and must not print the password."""
    command = [os.environ["QUORATE"], *args]
    done = subprocess.run(command, input=lines, capture_output=True, env=os.environ | env, timeout=90, check=False)
    assert done.returncode == code and PASSWORD.encode() not in done.stdout + done.stderr, done
    return done


def imported(url: str, database: str, *flags: str, code: int = 0, **env: str) -> dict:
    """The report of an import."""
    return json.loads(quorate("import", "influx", url, "--database", database, "--json", *flags, code=code, **env).stdout)


def assert_has(database: str, lines: bytes, policy: str = "autogen") -> None:
    """Checks that a policy has exactly these points."""
    expected = quorate("write", "any", "--dry-run", "--encoding", "bytes", lines=lines).stdout
    found = quorate("export", database, "--rp", policy).stdout
    assert sorted(found.split(b"\n")) == sorted(expected.split(b"\n")), (found[:2000], expected[:2000])


def values_and_policies_are_exact(server: Influxd) -> None:
    """Also shows that `max-row-limit` cuts nothing, and that `_internal` is left out."""
    now = time.time_ns()
    many = "".join(f"many,host=h{n % 2} n={n}i {now + n}\n" for n in range(2_500)).encode()
    server.run("CREATE DATABASE _internal; CREATE DATABASE precise")
    server.run("CREATE RETENTION POLICY month ON precise DURATION 30d REPLICATION 1 SHARD DURATION 2d DEFAULT")
    server.write("precise", EXACT, "autogen")
    server.write("precise", many + b"many n=0i %d" % (now - 3 * WEEK))
    server.run("ALTER RETENTION POLICY month ON precise DURATION 14d")
    server.run("CREATE USER idle WITH PASSWORD 'x'")
    done = quorate("import", "influx", server.url, "--json")
    assert b'"idle": the SHOW ... CARDINALITY statements' in done.stderr, done
    report = json.loads(done.stdout)
    assert (report["influxdb"], report["quorate"], report["missing"], report["expired"]) == (2521, 2521, 0, 1), report
    assert_has("precise", EXACT)
    assert_has("precise", many, "month")
    policies = quorate("ql", "precise", "SHOW RETENTION POLICIES", "--format", "csv").stdout
    assert b"month,336h0m0s,48h0m0s,3,true" in policies, policies
    assert b"_internal" not in quorate("db", "ls").stdout


def problems_come_first_and_have_a_way_out(server: Influxd) -> None:
    """A field with three types, and a database, measurement and tag value that Quorate does not allow."""
    server.run('CREATE DATABASE "my@restoring-db" WITH NAME "my policy"')
    server.write("my@restoring-db", b'm f=1.5 0\nm f="off" %d\nm f=2i %d\nn,Time=a\\\nb v=1 0' % (WEEK, 2 * WEEK))
    server.run('SELECT v INTO "#n" FROM n', "my@restoring-db")
    problems = imported(server.url, "my@restoring-db", code=1)["problems"]
    assert len(problems) == 4 and b"my" not in quorate("db", "ls").stdout, problems
    others = b'm f_string="off" %d\n_n v=1 0\nn,Time=a\\_b v=1 0\n' % WEEK
    imported(server.url, "my@restoring-db", "--fix-names", "--mixed-types", "float")
    assert_has("my_restoring-db", others + b"m f=1.5 0\nm f=2 %d" % (2 * WEEK), "my policy")
    imported(server.url, "my@restoring-db", "--as", "split", "--fix-names", "--mixed-types", "split")
    assert_has("split", others + b"m f_float=1.5 0\nm f=2i %d" % (2 * WEEK), "my policy")


def queries_and_users_come_along(server: Influxd) -> None:
    """Also shows that a field may have another type in another policy, and that no result of InfluxDB is computed again."""
    hour = 3_600 * 10**9
    start = time.time_ns() // hour * hour - 5 * hour
    server.run("CREATE DATABASE house; CREATE RETENTION POLICY year ON house DURATION 52w REPLICATION 1")
    server.write("house", b"m,n=tag n=1i %d\nm n=2i %d\nm n=3i %d" % (start, start + hour, start + 2 * hour))
    server.write("house", b"m n=0.5 %d" % start, "year")
    server.run("CREATE CONTINUOUS QUERY c ON house BEGIN SELECT mean(n) AS n INTO year.m FROM m GROUP BY time(1h) END")
    server.run("CREATE USER meter WITH PASSWORD 'x'; GRANT WRITE ON house TO meter")
    server.run("CREATE SUBSCRIPTION s ON house.year DESTINATIONS ALL 'udp://127.0.0.1:9'")

    def wait_for_results(*values: bytes) -> bytes:
        said = quorate("import", "influx", server.url, "--database", "house", "--as", "home").stderr
        deadline, expected = time.monotonic() + 60, [b"m n=%s %d" % (it, start + at * hour) for at, it in enumerate(values)]
        while (found := quorate("export", "home", "--rp", "year").stdout.splitlines()) != expected:
            assert time.monotonic() < deadline, (found, said)
            time.sleep(0.5)
        return said

    said = wait_for_results(b"0.5", b"2", b"3")
    for words in (b"SET PASSWORD FOR meter", b"CREATE SUBSCRIPTION s ON home.year", b"both a tag and a field"):
        assert words in said, said
    assert b"home,WRITE" in quorate("ql", "SHOW GRANTS FOR meter", "--format", "csv").stdout
    # InfluxDB goes on until the senders switch.
    server.write("house", b"m n=1.5 %d" % (start + hour), "year")
    server.write("house", b"m n=7i %d\nm n=4i %d" % (start + hour + 1, start + 3 * hour))
    wait_for_results(b"0.5", b"1.5", b"3", b"4")


def edits_that_keep_counts_and_sums_are_found(server: Influxd) -> None:
    """Each edit is also taken back, to a state that an earlier run has copied."""
    server.run("CREATE DATABASE jobs")
    first = b'job,id=7 n=1,ok=false,state="running" -3\njob,id=7 n=2 -2\njob,id=7 n=3 -1'
    swapped = first.replace(b"n=2 -2", b"n=3 -2").replace(b"n=3 -1", b"n=2 -1")
    for lines in [first, first.replace(b"running", b"done"), first, first.replace(b"false", b"true"), first, swapped, first]:
        server.write("jobs", lines)
        imported(server.url, "jobs")
        assert_has("jobs", lines)
    assert imported(server.url, "jobs")["copied"] == 0


def what_was_written_into_quorate_wins(server: Influxd) -> None:
    """Also with `--again`, and with more series than one request names. A deletion is the way back."""
    many = [b"many,host=%0100d,dc=x a=1,b=1 1" % n for n in range(700)]
    server.run("CREATE DATABASE newer")
    server.write("newer", b"\n".join([*many, b'day steps=4000,floors=1,note="a" 1\nday steps=1 2\nday,who=b steps=1 1']))
    imported(server.url, "newer")
    own = b"\n".join(line.replace(b"a=1,b=1", b"a=2") for line in many)
    quorate("write", "newer", lines=own + b"\nday steps=9000 1\nday steps=1 2\nday,who=c steps=5 1")
    server.write("newer", b'day steps=4500,floors=2,note="b" 1\nday,who=b steps=2 1\nday,who=c steps=4 1')
    day = b'day steps=%d,floors=2,note="b" 1\nday steps=1 2\nday,who=b steps=2 1\nday,who=c steps=%d 1\n'
    rest = b"\n".join(many).replace(b"a=1", b"a=2")
    for flags in ([], ["--again"]):
        report = imported(server.url, "newer", *flags)
        assert (report["kept"], report["missing"]) == (702, 0), report
        assert_has("newer", day % (9000, 5) + rest)
    assert imported(server.url, "newer")["copied"] == 0
    quorate("ql", "newer", "DROP MEASUREMENT day")
    imported(server.url, "newer")
    assert_has("newer", day % (4500, 4) + rest)


def an_old_switch_is_computed_through_a_chain(server: Influxd) -> None:
    """The switch is older than any late point. The results of InfluxDB are written here, as its queries would have done."""
    hour = 3_600 * SECOND
    start = time.time_ns() // (24 * hour) * (24 * hour) - 72 * hour

    def lines(head: bytes, values: dict[float, int]) -> bytes:
        return b"".join(b"%s=%d %d\n" % (head, value, start + int(at * 4) * hour // 4) for at, value in values.items())

    server.run("CREATE DATABASE old; CREATE RETENTION POLICY long ON old DURATION INF REPLICATION 1; CREATE DATABASE absent")
    for name, select in (
        ("second", "sum(v) AS v INTO long.two FROM long.one GROUP BY time(2h)"),
        ("first", "sum(v) AS v INTO long.one FROM m GROUP BY time(1h)"),
        ("shared", "sum(v) AS v INTO long.shared FROM m GROUP BY time(1h)"),
        ("refused", "sum(v) AS v INTO long.refused FROM m, absent.autogen.m GROUP BY time(1h)"),
        ("top", "top(v, 1) INTO long.top FROM m GROUP BY time(1h)"),
    ):
        server.run(f"CREATE CONTINUOUS QUERY {name} ON old BEGIN SELECT {select} END")
    server.write("old", lines(b"m v", {0: 1}))
    imported(server.url, "old")
    # The queries in Quorate have seen the first point of InfluxDB, and will see only those after the switch.
    quorate("write", "old", lines=lines(b"m v", {3.5: 16, 4: 32}))
    for name in ("first", "second", "shared"):
        quorate("cq", "backfill", "old", name, "--from", str(start), "--to", str(start + 6 * hour))
    server.write("old", lines(b"m v", {0.5: 2, 2: 4, 3: 8}))
    whole, foreign = {0: 100, 2: 4}, lines(b"one other", {3: 7}) + lines(b"shared,by=hand v", {3.25: 7})
    halves = b"".join(lines(name + b" v", whole | {3: 8}) for name in (b"one", b"shared", b"refused"))
    server.write("old", halves + lines(b"two v", {0: 200, 2: 12}) + foreign, "long")
    for is_first in (True, False):
        said = quorate("import", "influx", server.url, "--database", "old").stderr
        found = quorate("export", "old", "--rp", "long").stdout.splitlines()
        expected = lines(b"one v", whole | {4: 32}) + lines(b"one other=7,v", {3: 24}) + lines(b"two v", {0: 200, 2: 28, 4: 32})
        expected += lines(b"shared v", whole | {3: 24, 4: 32}) + lines(b"shared,by=hand v", {3.25: 7})
        expected += lines(b"refused v", whole | {3: 8})
        assert sorted(it for it in found if not it.startswith(b"top")) == sorted(expected.splitlines()), (found, said)
        assert b'"refused" of database "old" is not copied' in said, said
        assert not is_first or b"cq backfill old top --overwrite" in said, said


class Hourly:
    """A database with an hourly query. Its source gets a 1 every ten minutes, in hours that are older than any late point."""

    HOUR = 3_600 * SECOND

    def __init__(self, server: Influxd, name: str, column: str = "sum(v)", resample: str = "") -> None:
        self.server, self.name = server, name
        self.start = time.time_ns() // (24 * self.HOUR) * (24 * self.HOUR) - 72 * self.HOUR
        self.select = f"SELECT {column} INTO o FROM m %s GROUP BY time(1h), *"
        server.run(f"CREATE DATABASE {name}; CREATE CONTINUOUS QUERY c ON {name} {resample} BEGIN {self.select % ''} END")

    def at(self, hours: float) -> int:
        """The time so many hours after the start."""
        return self.start + round(hours * 6) * self.HOUR // 6

    def points(self, first: float, end: float) -> bytes:
        """The points of these hours."""
        return b"".join(b"m,h=a v=1 %d\n" % at for at in range(self.at(first), self.at(end), self.HOUR // 6))

    def feed(self, first: float, end: float) -> None:
        """Writes points into InfluxDB, and computes their windows there."""
        self.server.write(self.name, self.points(first, end))
        self.server.run(self.select % f"WHERE time >= {self.start} AND time < {self.at(end)}", self.name)

    def run(self, code: int = 0) -> bytes:
        """Imports, and returns what the import has said."""
        return quorate("import", "influx", self.server.url, "--database", self.name, code=code).stderr

    def results(self, measurement: bytes = b"o") -> dict[tuple[bytes, int], bytes]:
        """The fields that Quorate has for each series and hour."""
        rows = map(bytes.split, quorate("export", self.name).stdout.splitlines())
        return {(key, (int(at) - self.start) // self.HOUR): it for key, it, at in rows if key.split(b",")[0] == measurement}

    def has(self, *sums: int) -> bool:
        """Whether Quorate has exactly these sums."""
        return self.results() == {(b"o,h=a", hour): b"sum=%d" % it for hour, it in enumerate(sums)}


def a_query_without_points_in_influxdb_goes_on(server: Influxd) -> None:
    """If it were created anew, it would lose the window that is open."""
    db = Hourly(server, "gap")
    server.run("CREATE CONTINUOUS QUERY new ON gap BEGIN SELECT sum(v) INTO p FROM new GROUP BY time(1s) END")
    db.feed(0, 1.5)
    db.run()
    db.feed(1.5, 3.5)
    # These points are not late, and one of them lies in each window that the second import may meet.
    now = time.time_ns() // SECOND
    quorate("write", "gap", lines=b"".join(b"new v=1 %d\n" % (at * SECOND) for at in range(now + 1, now + 300)))
    db.run()
    deadline, expected = time.monotonic() + 60, {at * SECOND for at in range(now + 1, min(time.time_ns() // SECOND, now + 300))}
    while gaps := expected - {int(it.split()[-1]) for it in quorate("export", "gap").stdout.splitlines() if it.startswith(b"p ")}:
        assert time.monotonic() < deadline, gaps
        time.sleep(0.5)


def deletions_at_the_switch_have_a_way_out(server: Influxd) -> None:
    """Deleted results come back. After a deleted point, the import names the command that mends its window."""
    db = Hourly(server, "undone")
    db.feed(0, 3.5)
    db.run()
    quorate("write", "undone", lines=db.points(3.5, 5))
    for statement in ("DROP MEASUREMENT o", "DELETE FROM o"):
        quorate("ql", "undone", statement)
        assert b"keeps" not in db.run() and db.has(6, 6, 6, 6, 6), db.results()
    quorate("ql", "undone", f"DELETE FROM m WHERE time = {db.at(3.5)}")
    (command,) = re.findall(r"'quorate (cq backfill .*?)'", db.run(code=1).decode())
    quorate(*command.split(), "--yes")
    db.run()
    assert db.has(6, 6, 6, 5, 6), db.results()


def other_writers_at_the_switch_are_copied(server: Influxd) -> None:
    """Their series and fields pass for results, and a query that reads them gets them too."""
    db = Hourly(server, "others", "sum(*)")
    server.run("CREATE CONTINUOUS QUERY next ON others BEGIN SELECT sum(sum_v) INTO p FROM o GROUP BY time(1h) END")
    db.feed(0, 3.5)
    server.write("others", b"o,h=script sum_v=7 %d\no,h=a sum_cost=5 %d" % (db.at(3), db.at(3)))
    quorate("write", "others", "--create", lines=db.points(3.5, 4))
    assert b"keeps" not in db.run()
    found = db.results()
    assert (found[b"o,h=a", 3], found[b"o,h=script", 3]) == (b"sum_cost=5,sum_v=6", b"sum_v=7"), found
    assert db.results(b"p")[b"p", 3] == b"sum=13", db.results(b"p")


def results_outlive_their_points_in_influxdb(server: Influxd) -> None:
    """The last point that is left is not that of a switch."""
    db = Hourly(server, "outlived")
    db.feed(0, 5)
    server.run(f"DELETE FROM m WHERE time >= {db.at(1.5)}", "outlived")
    for _ in range(2):
        assert b"keeps" not in db.run() and db.has(6, 6, 6, 6, 6), db.results()


def a_sender_that_lags_counts_only_where_influxdb_would_count_it(server: Influxd) -> None:
    """Its points reach Quorate in two windows that InfluxDB has computed. A backfill leaves the older one alone too."""
    db = Hourly(server, "lagging", resample="RESAMPLE FOR 2h")
    db.feed(0, 3.5)
    db.run()
    quorate("write", "lagging", lines=b"".join(b"m,h=a v=1 %d\n" % (db.at(hour) + 1) for hour in (1, 2)))
    db.run()
    assert db.has(6, 6, 7, 3), db.results()
    said = quorate("cq", "backfill", "lagging", "c", "--from", str(db.at(0)), "--to", str(db.at(4))).stderr
    assert b"left out 1 result that would replace" in said and db.has(6, 6, 7, 3), (said, db.results())


def the_warning_for_top_keeps_its_range(server: Influxd) -> None:
    """The query has run in Quorate on a part of the second hour."""
    db = Hourly(server, "tops", "top(v, 1)")
    db.feed(0, 1)
    server.write("tops", db.points(1, 1.5))
    db.run()
    server.write("tops", b"m,h=a v=2 %d" % db.at(1.5))
    db.feed(2, 3.5)
    for _ in range(2):
        said = db.run()
        assert time.strftime("--from %FT01:00:00Z", time.gmtime(db.start // SECOND)).encode() in said, said


def it_continues_and_catches_up(server: Influxd) -> None:
    """The import meets a broken answer and is killed. The cluster has as many points as InfluxDB, but other ones."""
    lines, own = (b"".join(b"m,host=%s v=1 %d\n" % (host, n * WEEK) for n in range(4)) for host in (b"a", b"b"))
    server.run("CREATE DATABASE both")
    server.write("both", lines)
    quorate("write", "both", "--create", lines=own)
    answers, reached, killed = itertools.count(1), threading.Event(), threading.Event()

    def breaks() -> bool:
        number = next(answers)
        if number == 4:
            reached.set()
            killed.wait(PATIENCE_S)
        return number == 1

    with proxy(server, breaks) as url:
        command = [os.environ["QUORATE"], "import", "influx", url, "--database", "both", "--jobs", "1"]
        with subprocess.Popen(command) as child:
            was_reached = reached.wait(PATIENCE_S)
            child.kill()
        killed.set()
        assert was_reached and imported(url, "both")["copied"] == 2
        assert imported(url, "both")["copied"] == 0
        changes = b"m,host=late v=1 5\nm,host=a v=7 %d\n" % WEEK
        server.write("both", changes)
        assert imported(url, "both")["copied"] == 3
    assert_has("both", lines.replace(b"v=1 %d\n" % WEEK, b"v=7 %d\n" % WEEK) + own + b"m,host=late v=1 5")


def a_point_in_two_shards_counts_once(server: Influxd) -> None:
    """A longer shard duration makes two groups overlap, and a sender then repeats an old point. InfluxDB counts it twice."""
    start = 1_700_000_000 * SECOND
    old, new = b"m v=1 %d\n" % start, b"m v=2 %d\n" % (start + WEEK // 7)
    server.run("CREATE DATABASE twice WITH SHARD DURATION 1d NAME autogen")
    server.write("twice", old)
    server.run("ALTER RETENTION POLICY autogen ON twice SHARD DURATION 7d")
    server.write("twice", new + old)
    counted = json.loads(server.post("/query", b"", q="SELECT count(v) FROM m", db="twice"))
    assert counted["results"][0]["series"][0]["values"][0][1] == 3, counted
    for _ in range(2):
        assert imported(server.url, "twice")["missing"] == 0
    assert_has("twice", old + new)


def a_lacking_value_is_a_failure(server: Influxd) -> None:
    """InfluxDB has a point at the last of all times, which Quorate refuses."""
    server.run("CREATE DATABASE future")
    server.write("future", b"m v=1 1\nm v=2 9223372036854775806")
    report = imported(server.url, "future", code=1)
    assert (report["influxdb"], report["missing"]) == (2, 1) and "--to" in report["refusal"], report
    assert imported(server.url, "future", "--to", "now")["missing"] == 0


def a_dry_run_finds_what_the_import_refuses(server: Influxd) -> None:
    """Too many fields, a long string and a late time, each beside one that is allowed. Then a lack of rights."""
    # InfluxDB would take a minute to count the values of a measurement at the limit.
    fits, wide = (b",".join(b"f%d=1" % n for n in range(count)) for count in (1025, 16385))
    server.run("CREATE DATABASE limits")
    server.write("limits", b"fits %s 1\nwide %s 1\n" % (fits, wide))
    server.write("limits", b'long s="%s" 1\nfull s="%s" 1\n' % (b"x" * (2**20 + 1), b"x" * 2**20))
    server.write("limits", b"late v=1 %d\nsoon v=1 %d" % (time.time_ns() + 600 * WEEK, time.time_ns() + WEEK))
    (problem,) = imported(server.url, "limits", "--dry-run", code=1)["problems"]
    assert '"wide"' in problem["problem"], problem
    for flags in (["--dry-run"], []):
        assert b"limits" not in quorate("db", "ls").stdout
        report = imported(server.url, "limits", "--exclude", "wide", *flags, code=1)
        assert [it["measurement"] for it in report["measurements"] if it["refusal"]] == ["late", "long"], report
    assert report["missing"] == 2, report
    pki = Path(os.environ["QUORATE_CERTS"]).parent
    quorate("certs", "client", "--dir", str(pki), "--name", "looks", "--role", "read")
    for name, need in (("future", "role write"), ("new", "role admin")):
        flags = ["--as", name, "--to", "now", "--dry-run", "--certs", str(pki / "looks")]
        (obstacle,) = imported(server.url, "future", *flags, code=1)["obstacles"]
        assert need in obstacle, obstacle


def series_are_compared(server: Influxd) -> None:
    """After each change, the counts and sums of the measurement are what they were."""
    lines = b"cpu,host=a v=1 1\ncpu,host=a v=2 2\nown v=1 1\nown v=2 2\nswap,s=a v=1 1\nswap,s=b v=2 1\n"
    server.run("CREATE DATABASE series_differ")
    server.write("series_differ", lines + b"air,room=kitchn v=1 1")
    imported(server.url, "series_differ")
    own = b"cpu,host=b v=1 1\ncpu,host=b v=2 2\nown v=2 3\n"
    quorate("write", "series_differ", lines=own)
    quorate("ql", "series_differ", "DELETE FROM cpu WHERE host = 'a'; DELETE FROM own WHERE time = 2")
    server.run("DROP SERIES FROM air", "series_differ")
    changes = b"air,room=kitchen v=1 1\nswap,s=a v=2 1\nswap,s=b v=1 1\n"
    server.write("series_differ", changes)
    assert imported(server.url, "series_differ", "--dry-run")["missing"] == 3
    assert imported(server.url, "series_differ")["missing"] == 0
    assert_has("series_differ", lines.split(b"swap")[0] + own + changes + b"air,room=kitchn v=1 1")
    assert imported(server.url, "series_differ")["copied"] == 0


def a_plain_user_must_name_the_databases(server: Influxd) -> None:
    """This user cannot list shard groups either, and still gets the newest type of each field."""
    server.run(f"CREATE USER viewer WITH PASSWORD '{PASSWORD}'; CREATE DATABASE shown; CREATE DATABASE too")
    server.run("GRANT READ ON shown TO viewer; GRANT READ ON too TO viewer")
    server.write("shown", b'm a=1.5,b=1i,c=1.5,d="x" 0\nm a=2i,b=true,c="x",d=2 %d' % (4 * WEEK))
    command = ["import", "influx", server.url, "--mixed-types", "split"]
    for flags in (["--dry-run"], ["--schema-only"], []):
        assert b"--database" in quorate(*command, *flags, code=1, INFLUX_USERNAME="viewer").stderr
    named = quorate(*command, "--database", "shown", "--database", "too", INFLUX_USERNAME="viewer")
    assert b"may have databases" in named.stderr, named
    older = b'm a_float=1.5,b_integer=1i,c_float=1.5,d_string="x" 0\n'
    assert_has("shown", older + b'm a=2i,b=true,c="x",d=2 %d' % (4 * WEEK))


def influxdb_holds_few_cursors(server: Influxd) -> None:
    """Many series, fields, shards and measurements, and tags that no condition can name, as an admin and as a plain user."""
    fields = ",".join(f"f{n}={n}i" for n in range(40))
    lines = [f"many,dc=d{n % 3},host=it's\\ {n}\\x v={n} {n % 5 // 4 * WEEK}" for n in range(700)]
    lines += [f"many,dc=d0,other={n} v={n} 1" for n in range(50)] + ["many v=1 1"]
    lines += [f'unnamed,Time={n} s="{n}",v=1 1' for n in range(450)]
    lines += [f"wide,host=h{n} {fields} 1" for n in range(20)]
    lines += [f"long,host=h{n} {fields} {week * WEEK}" for n in range(2) for week in range(-1, 9)]
    lines += [f"small{n},host=a v=1 1" for n in range(10)]
    points = "\n".join(lines).encode()
    server.run(f"CREATE DATABASE large; CREATE USER plain WITH PASSWORD '{PASSWORD}'; GRANT READ ON large TO plain")
    server.write("large", points)
    for user in (ADMIN, "plain"):
        log: list[Statement] = []
        with proxy(server, log=log) as url:
            report = imported(url, "large", "--as", f"large_{user}", "--jobs", "16", INFLUX_USERNAME=user)
        assert report["influxdb"] == report["copied"] == report["quorate"] == 3_261, report
        assert_has(f"large_{user}", points)
        shows = [it.text for it in log if it.text.startswith("SHOW")]
        assert len([text for text in shows if "GRANTS" not in text]) < 10 and not any("/" in text for text in shows), shows
        reads = [it for it in log if it.text.startswith("SELECT") and "_seriesKey" not in it.text]
        selects = [(it, server.cursors(it.text, "large")) for it in reads]
        most = max(sum(cursors for it, cursors in selects if it.began <= one.began < it.ended) for one, _ in selects)
        assert 100 < most <= 1_280, most


def access_is_checked(server: Influxd, pki: Path) -> None:
    """A wrong password, a user who is not an admin, and HTTPS."""
    assert b"INFLUX_PASSWORD" in quorate("import", "influx", server.url, code=1, INFLUX_USERNAME="nobody").stderr
    server.run(f"CREATE USER reader WITH PASSWORD '{PASSWORD}'; GRANT READ ON precise TO reader")
    quorate("certs", "ca", "--dir", str(pki))
    quorate("certs", "node", "--dir", str(pki), "--name", "influx", "--san", "127.0.0.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki / "influx/tls.crt", pki / "influx/tls.key")
    with proxy(server, tls=tls) as url:
        assert b"--ca" in quorate("import", "influx", url, code=1).stderr
        as_reader = url.replace("//", f"//reader:{PASSWORD}@")
        assert imported(as_reader, "precise", "--dry-run", "--ca", str(pki / "ca.crt"))["influxdb"] == 2521
        imported(url, "both", "--dry-run", "--ca", str(pki / "influx/tls.crt"))
        imported(url, "both", "--dry-run", SSL_CERT_FILE=str(pki / "ca.crt"))


def an_export_keeps_its_policies_apart() -> None:
    """Both policies have the same series and time. Debian has no `influx_inspect`, so the export is written here."""
    head, points = b"# DDL\n", b"# DML\n"
    for policy, flow in ((b"year", 2), (b"autogen", 1)):
        head += b"CREATE DATABASE plant WITH NAME %s\n" % policy
        points += b"# CONTEXT-DATABASE:plant\n# CONTEXT-RETENTION-POLICY:%s\npump flow=%d 1\n" % (policy, flow)
    quorate("write", "plant", "--create", lines=head + points)
    assert_has("plant", b"pump flow=1 1")
    assert_has("plant", b"pump flow=2 1", "year")
    assert b"--create" in quorate("write", "plant", "--context", "plant", lines=head + points, code=1).stderr


def main() -> None:
    """Runs the scenarios on one server. The first one imports all databases that exist by then."""
    with tempfile.TemporaryDirectory() as directory, influxd(Path(directory), auth=True) as server:
        os.environ.update(XDG_STATE_HOME=directory, INFLUX_USERNAME=ADMIN, INFLUX_PASSWORD=PASSWORD)
        values_and_policies_are_exact(server)
        problems_come_first_and_have_a_way_out(server)
        queries_and_users_come_along(server)
        what_was_written_into_quorate_wins(server)
        edits_that_keep_counts_and_sums_are_found(server)
        an_old_switch_is_computed_through_a_chain(server)
        a_query_without_points_in_influxdb_goes_on(server)
        deletions_at_the_switch_have_a_way_out(server)
        other_writers_at_the_switch_are_copied(server)
        results_outlive_their_points_in_influxdb(server)
        a_sender_that_lags_counts_only_where_influxdb_would_count_it(server)
        the_warning_for_top_keeps_its_range(server)
        it_continues_and_catches_up(server)
        a_point_in_two_shards_counts_once(server)
        a_lacking_value_is_a_failure(server)
        a_dry_run_finds_what_the_import_refuses(server)
        series_are_compared(server)
        a_plain_user_must_name_the_databases(server)
        influxdb_holds_few_cursors(server)
        access_is_checked(server, Path(directory) / "pki")
    an_export_keeps_its_policies_apart()
    print("imports are exact, continue, catch up and report what they lack")


if __name__ == "__main__":
    main()
