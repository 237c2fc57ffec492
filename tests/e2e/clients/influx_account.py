"""Imports incomplete and recovered files of a real InfluxDB 1.x, and many small measurements. `influx_sources.py` runs these checks.

Invariant: the exit code, the last line and the JSON of an import always give the same verdict.
"""

import json
import re
import shlex
import shutil
import time
import urllib.error
import urllib.request
from pathlib import Path

from influx_import import SECOND, WEEK, assert_has, quorate
from influx_remains import STILL
from influxd import PATIENCE_S, Influxd, influxd

# A Monday, on which a weekly group begins.
START = 1_699_833_600 * SECOND
DAY = WEEK // 7
ENTITIES = 30
BUCKET = "0123456789abcdef"
RECIPE = Path(__file__).parents[3] / "docs/migrating/from-influxdb-2.md"


def week(number: int) -> bytes:
    """The points of many small measurements in one shard."""
    first = START + number * WEEK
    return b"".join(
        b"door\\ %d,room=hall v=%d %d\n" % (entity, day, first + day * DAY + entity) for entity in range(ENTITIES) for day in range(3)
    )


def day(number: int) -> bytes:
    """More points than fit into one block, so that a backup of a range cuts their file."""
    return b"".join(b"power w=%d %d\n" % (row, START + number * DAY + row * 60 * SECOND) for row in range(1440))


ALL_WEEKS = week(0) + week(1) + week(2)


def stamp(nanoseconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(nanoseconds // SECOND))


def check(source: Path, name: str, verdict: str, *flags: str, database: str = "home") -> str:
    """Imports a database under another name, first as a dry run. Returns the messages of the import."""
    command = ["import", "influx", str(source), "--database", database, "--as", name, *flags]
    code = int(verdict == "incomplete")

    account = json.loads(quorate(*command, "--dry-run", "--json", code=code).stdout)["account"]
    assert account["verdict"] == verdict and bool(account["left_out"]) == bool(code), account

    done = quorate(*command, code=code)
    assert (b"of InfluxDB" in done.stdout.splitlines()[-1]) == (verdict == "complete"), done
    return done.stderr.decode()


def copy(source: Path, name: str) -> Path:
    return Path(shutil.copytree(source, source.with_name(name)))


def fill(server: Influxd, root: Path) -> None:
    """Leaves three weeks, an older `meta.db`, a backup of one shard, and the files of a fourth shard that was dropped."""
    server.run("CREATE DATABASE home")
    server.write("home", week(0))
    shutil.copy(server.directory / "meta/meta.db", root / "older.db")
    for number in (1, 2, 3):
        server.write("home", week(number))
    server.back_up(root / "single", "-portable", "-shard", "2")

    saved = shutil.copytree(server.directory / "wal/home/autogen/4", root / "dropped")
    server.run("DROP SHARD 4")
    shutil.copytree(saved, server.directory / "wal/home/autogen/4")


def backups_of_ranges_are_joined(root: Path) -> None:
    with influxd(root / "nightly", auth=False, more=STILL) as server:
        server.run("CREATE DATABASE home")
        server.write("home", day(0) + day(1) + day(2))
        for number in range(3):
            times = ["-start", stamp(START + number * DAY), "-end", stamp(START + (number + 1) * DAY)]
            server.back_up(root / "runs/legacy", "-database", "home", *times)
            server.back_up(root / "runs/portable", "-portable", *times)
            # The files of a portable run are named after its second.
            time.sleep(1)

    for kind in ("legacy", "portable"):
        check(root / "runs" / kind, f"ranges_{kind}", "complete", "--merge-runs")
        assert_has(f"ranges_{kind}", day(0) + day(1) + day(2))

    said = quorate("import", "influx", str(root / "runs"), code=1).stderr
    assert b"runs/legacy" in said and b"runs/portable" in said, said


def a_full_run_after_a_deletion_revives_nothing(root: Path) -> None:
    """The later run has no file of the first shard, so it looks like a run with `-since`."""
    with influxd(root / "emptied", auth=False) as server:
        server.run("CREATE DATABASE home")
        server.write("home", day(0))
        server.back_up(root / "full", "-portable")
        server.run("DROP MEASUREMENT power", "home")

        # The files of a portable run are named after its second.
        time.sleep(1)
        deadline = time.monotonic() + PATIENCE_S
        while any(server.directory.glob("data/home/*/*/*.tsm")):
            assert time.monotonic() < deadline, "no compaction has removed the deleted file"
            time.sleep(0.1)

        server.write("home", day(7))
        server.back_up(root / "full", "-portable")

    said = quorate("import", "influx", str(root / "full"), "--database", "home", "--as", "emptied", code=1).stderr.decode()
    [newest] = re.findall(r"\S+\.manifest", said)
    check(Path(newest), "emptied", "selection")
    assert_has("emptied", day(7))


def each_class_has_its_verdict(volume: Path) -> None:
    assert "4 is left out, because InfluxDB has dropped" in check(volume, "whole", "complete")
    assert_has("whole", ALL_WEEKS)
    check(volume, "whole", "selection", "--exclude", "door 1")

    assert "only some of its shards" in check(volume.with_name("single"), "single", "complete")
    assert_has("single", week(1))

    source = copy(volume, "lacking")
    shutil.rmtree(source / "wal/home/autogen/1")
    said = check(source, "lacking", "incomplete")
    assert stamp(START) in said and "--accept-remains" in said, said
    assert stamp(START) in check(source, "lacking", "selection", "--accept-remains")
    assert_has("lacking", week(1) + week(2))
    check(source, "lacking", "selection", "--from", stamp(START + WEEK))
    shutil.rmtree(source / "data/home/autogen/2")
    check(source, "lacking", "incomplete", "--accept-remains")

    source = copy(volume, "set aside")
    (file,) = source.glob("data/home/autogen/2/*.tsm")
    bad = file.rename(f"{file}.bad")
    assert f"has the name {file.name}" in check(source, "aside", "incomplete")
    bad.rename(file)
    check(source, "aside", "complete")


def shards_that_meta_db_does_not_know_are_recovered(volume: Path) -> None:
    source = copy(volume, "older")
    shutil.copy(volume.with_name("older.db"), source / "meta/meta.db")

    said = check(source, "older", "incomplete")
    assert "--recover-shards" in said and "--accept-remains" in said and "has dropped" not in said, said
    check(source, "older", "selection", "--accept-remains")
    assert_has("older", week(0))

    # Only the WAL of the dropped shard is left. The advice for a directory that is lost for good must work.
    (lost,) = re.findall(r"lacks the directory (.*), so", check(source, "older", "incomplete", "--recover-shards"))
    Path(lost).mkdir()
    assert "can return" in check(source, "older", "complete", "--recover-shards")
    assert_has("older", ALL_WEEKS + week(3))


def small_measurements_keep_the_rules_of_large_ones(volume: Path) -> None:
    """They share their requests, but a written value still stays, a deleted one returns, and a second run copies nothing."""
    command = ["import", "influx", str(volume), "--database", "home", "--as", "small", "--json"]
    first = week(0).splitlines(keepends=True)[0]
    own = first.replace(b"v=0", b"v=7")
    later = b"door\\ 1,room=hall v=8 %d\n" % (START + 2 * DAY + 9)
    quorate(*command, "--schema-only")
    quorate("write", "small", lines=own + later)

    total = ALL_WEEKS.count(b"\n")
    for flags, copied in (([], total - 1), ([], 0), (["--again"], total - 1)):
        report = json.loads(quorate(*command, *flags).stdout)
        assert (report["copied"], report["missing"], report["quorate"]) == (copied, 0, total), (flags, report)

    quorate("ql", "small", 'DELETE FROM "door 2"')
    assert json.loads(quorate(*command).stdout)["copied"] == 9
    quorate("ql", "small", 'DELETE FROM "door 3"')
    quorate(*command, "--again")
    assert_has("small", ALL_WEEKS.replace(first, own) + later)


def a_refused_value_concerns_only_its_own_measurement(directory: Path) -> None:
    """The client refuses the long string, and the node the points in the future."""
    with influxd(directory, auth=False, more=STILL) as server:
        server.run("CREATE DATABASE home")
        server.write("home", week(0) + b'long s="%s" %d\n' % (b"x" * (2**20 + 1), START))
        server.write("home", b"late v=1 4300000000000000000\nlater v=1 4300000000000000001")

    report = json.loads(quorate("import", "influx", str(directory), "--database", "home", "--as", "refused", "--json", code=1).stdout)
    refused = {entry["measurement"] for entry in report["measurements"] if entry["refusal"] and entry["missing"]}
    assert refused == {"long", "late", "later"} and report["account"]["verdict"] == "incomplete", report
    assert_has("refused", week(0))


def the_recipe_for_influxdb_2_works(root: Path, gateway: str) -> None:
    """The stand-in has the shards of 1.x in the layout of version 2. The token closes the gateway, so this comes last."""
    engine = root / "influxdb2/engine"
    for top in ("data", "wal"):
        shutil.copytree(root / "volume" / top / "home", engine / top / BUCKET, ignore=shutil.ignore_patterns("4"))
    (engine.parent / "influxd.bolt").write_bytes(b"never read")
    secret = "Zm9yIHRoZSB0ZXN0IG9ubHk_-0123456789=="
    (root / "telegraf.token").write_text(f"{secret}\r\n")
    assert b"--recover-shards" in quorate("import", "influx", str(engine), code=1).stderr

    outputs = []
    for line in re.findall(r"^quorate (.*)$", RECIPE.read_text(), re.MULTILINE):
        line = line.replace("/var/lib/influxdb2", str(engine.parent)).replace("telegraf.token", str(root / "telegraf.token"))
        done = quorate(*shlex.split(line.removesuffix(" &&").replace("home", "bucket").replace("30d", "0")))
        outputs.append((done.stdout + done.stderr).decode())
    assert re.search(f"{BUCKET} +autogen +door 0 .*{stamp(START)} +{stamp(START + 2 * WEEK + 2 * DAY)}", outputs[0]), outputs[0]
    assert not any(secret in output or "meta.db" in output for output in outputs), outputs

    twin = quorate("token", "create", "twin", "--database", "bucket", "--secret-file", str(root / "telegraf.token"), code=1)
    assert b"token telegraf already has this secret" in twin.stderr, twin

    def write_status(token: str) -> int:
        request = urllib.request.Request(f"{gateway}/api/v2/write?org=any&bucket=bucket", b"new v=1 1", {"Authorization": f"Token {token}"})
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refusal:
            return refusal.code

    deadline = time.monotonic() + PATIENCE_S
    while (write_status(secret[1:]), write_status(secret)) != (401, 204):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    assert_has("bucket", ALL_WEEKS + b"new v=1 1")


def the_account_decides(root: Path) -> None:
    root.mkdir()
    volume = root / "volume"
    with influxd(volume, auth=False, more=STILL) as server:
        fill(server, root)

    each_class_has_its_verdict(volume)
    shards_that_meta_db_does_not_know_are_recovered(volume)
    small_measurements_keep_the_rules_of_large_ones(volume)
    a_refused_value_concerns_only_its_own_measurement(root / "refused")
    backups_of_ranges_are_joined(root)
    a_full_run_after_a_deletion_revives_nothing(root)
