"""Imports the files of a real InfluxDB 1.x with each option, and files that are damaged, unreadable, expired, in use or of another version.

Invariant: the import exits with 0 only if Quorate has every point that was asked for, and it never changes its source.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import struct
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from influx_account import the_account_decides, the_recipe_for_influxdb_2_works
from influx_import import SECOND, WEEK, assert_has, quorate
from influx_remains import STILL, fingerprint, own_node
from influxd import ADMIN, PASSWORD, PATIENCE_S, Influxd, influxd

# A Monday, on which a weekly group begins.
START = 1_699_833_600 * SECOND
WEEKS = 12
# The first block of the first shard has only these points, because their key comes first.
DOOR = b"".join(b'door,name=front state="open %d" %d\n' % (row, START + row * SECOND) for row in range(5))
ROOMS = b"".join(b"temp,room=r%d v=%d.5 %d\n" % (row % 2, row, START + row * WEEK // 10) for row in range(10 * WEEKS))
# This point is only in the WAL.
LATE = b"temp,room=late v=1 %d\n" % START
HOME = DOOR + ROOMS + LATE
OLD = b"".join(b"m v=%d %d\n" % (weeks, time.time_ns() - weeks * WEEK) for weeks in (10, 11, 12))
PASSWORDS = {ADMIN: PASSWORD, "grafana": "grün & 5 €", "telegraf": "0123456789" * 8}
HASH = rb"\$2a\$10\$([./A-Za-z0-9]{22})([./A-Za-z0-9]{31})"
# Root obeys the modes of files only without these capabilities.
OBEY_MODES = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"] if os.geteuid() == 0 else []


def import_home(source: Path, name: str, *flags: str, code: int = 0) -> subprocess.CompletedProcess[bytes]:
    """Imports the database `home` under another name."""
    return quorate("import", "influx", str(source), "--database", "home", "--as", name, *flags, code=code)


def import_as_plain_user(source: Path, name: str) -> subprocess.CompletedProcess[bytes]:
    command = [*OBEY_MODES, os.environ["QUORATE"], "import", "influx", source, "--database", "home", "--as", name]
    return subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)


def has_database(name: str) -> bool:
    return name.encode() in quorate("db", "ls").stdout


@contextlib.contextmanager
def copy_of(source: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        yield shutil.copytree(source, Path(directory) / source.name)


def fill(server: Influxd, root: Path) -> None:
    """Writes all points and users, and takes both kinds of backup."""
    server.run("CREATE DATABASE home; CREATE DATABASE old")
    server.write("home", DOOR + ROOMS)
    server.write("old", OLD)
    server.run("ALTER RETENTION POLICY autogen ON old DURATION 30d")

    for user, password in (PASSWORDS | {"blank": ""}).items():
        if user != ADMIN:
            server.run(f"CREATE USER {user} WITH PASSWORD 'at first'; SET PASSWORD FOR {user} = '{password}'; GRANT READ ON home TO {user}")

    server.back_up(root / "portable", "-portable")
    server.back_up(root / "legacy", "-database", "home")
    server.write("home", LATE)


def a_running_influxdb_is_refused(volume: Path) -> None:
    said = import_home(volume, "running", code=1).stderr
    assert b"running" in said and b"stop" in said.lower(), said
    assert not has_database("running")


def a_file_that_changes_is_a_failure(volume: Path) -> None:
    """The writer only sets the time of a file, because the import would take an open file for a running InfluxDB."""
    with copy_of(volume) as source:
        segment, ended = max(source.glob("wal/home/*/*/*.wal")), threading.Event()

        def touch() -> None:
            while not ended.wait(0.002):
                os.utime(segment)

        writer = threading.Thread(target=touch)
        writer.start()
        try:
            said = import_home(source, "changing", code=1).stderr
        finally:
            ended.set()
            writer.join()

        assert b"changed" in said, said
        import_home(source, "changing")
    assert_has("changing", HOME)


def a_read_only_source_is_enough(root: Path) -> None:
    for name, lines in (("volume", HOME), ("portable", DOOR + ROOMS)):
        with copy_of(root / name) as source:
            subprocess.run(["chmod", "-R", "a-w", source], check=True)
            done = import_as_plain_user(source, f"read_only_{name}")
            subprocess.run(["chmod", "-R", "u+w", source], check=True)
        assert done.returncode == 0, done
        assert_has(f"read_only_{name}", lines)


def an_unreadable_directory_is_no_empty_shard(volume: Path) -> None:
    with copy_of(volume) as source:
        for pattern in ("wal", "data/home", "data/home/autogen/1", "wal/home/autogen/1", "data/home/autogen/1/*.tsm"):
            path = next(source.glob(pattern))
            mode = path.stat().st_mode
            path.chmod(0)
            done = import_as_plain_user(source, "unreadable")
            path.chmod(mode)
            assert done.returncode == 1 and bytes(path) in done.stderr and b"ermission" in done.stderr, done

        shutil.rmtree(source / "wal")
        assert b"wal" in import_home(source, "unreadable", code=1).stderr
    assert not has_database("unreadable")


def a_damaged_block_is_named_and_the_rest_is_copied(volume: Path) -> None:
    with copy_of(volume) as source:
        (file,) = source.glob("data/home/autogen/1/*.tsm")
        content = bytearray(file.read_bytes())
        (index,) = struct.unpack(">Q", content[-8:])
        assert content[index + 2 :].startswith(b"door,name=front")
        # The file's header has five bytes, and the block's checksum four.
        content[5 + 4 + 10] ^= 1
        file.write_bytes(content)

        for flags in (["--dry-run"], [], []):
            said = import_home(source, "damaged", *flags, code=1).stderr
            for part in (bytes(file), b"door", b"front", b"state", b"2023-11-13T00:00:00", b"2023-11-13T00:00:04"):
                assert part in said, (part, said)
    assert_has("damaged", ROOMS + LATE)


def a_missing_database_and_an_empty_archive_are_named(root: Path) -> None:
    with copy_of(root / "volume") as copy:
        shutil.rmtree(copy / "data/old")
        assert re.search(b"past its retention: .*data/old/autogen/", quorate("import", "influx", str(copy), "--dry-run").stderr)
        assert b"data/old/autogen/" in import_home(copy, "partial", "--dry-run", "--json").stdout

    with copy_of(root / "legacy") as copy:
        archive = min(copy.glob("home.*"))
        archive.write_bytes(b"")
        assert f"{archive} is empty".encode() in import_home(copy, "partial", "--dry-run", code=1).stderr


def a_neighbouring_path_names_the_right_one(root: Path) -> None:
    for right, patterns in {
        "volume": ["meta", "meta/meta.db", "data", "data/home", "data/home/autogen/1", "data/home/autogen/1/*.tsm", "wal", "**/*.wal"],
        "portable": ["*.meta", "*.tar.gz"],
        "legacy": ["meta.00", "home.*"],
    }.items():
        for pattern in patterns:
            said = import_home(next((root / right).glob(pattern)), "neighbour", code=1).stderr
            assert re.search(re.escape(bytes(root / right)) + rb"(?!/)", said), (pattern, said)
    assert not has_database("neighbour")

    import_home(next(root.glob("portable/*.manifest")), "manifest")
    assert_has("manifest", DOOR + ROOMS)


def directories_can_lie_apart(volume: Path) -> None:
    with copy_of(volume) as source:
        wal = (source / "wal").rename(source.parent / "fast disk")
        import_home(source, "apart", "--wal-dir", str(wal))

        meta, data = (source / "meta").rename(source.parent / "one"), (source / "data").rename(source.parent / "two")
        import_home(source, "all_apart", "--meta-dir", str(meta), "--data-dir", str(data), "--wal-dir", str(wal))
    for name in ("apart", "all_apart"):
        assert_has(name, HOME)


def later_versions_are_refused_with_the_way(root: Path) -> None:
    """These stand-ins have only the names of the real files."""
    stamp, bucket = "20240101T000000Z", "0123456789abcdef"
    for number, (version, way, names) in enumerate(
        [
            (b"InfluxDB 2", b"URL", ["influxd.bolt", f"engine/data/{bucket}/autogen/1/000000001-000000001.tsm"]),
            (b"InfluxDB 2", b"URL", [f"{stamp}.manifest", f"{stamp}.bolt.gz", f"{stamp}.1.tar.gz"]),
            (b"InfluxDB 3", b"quorate write", ["n0/catalog/v2/snapshot", "n0/wal/00000000001.wal", "n0/dbs/1/0/2024-01-01/0.parquet"]),
        ]
    ):
        source = root / f"later-{number}"
        for name in names:
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_text('{"manifestVersion": 2, "kv": {}, "buckets": []}')
        said = quorate("import", "influx", str(source), code=1).stderr
        assert version in said and way in said, said


def the_advice_keeps_the_points_of_an_old_backup(backup: Path) -> None:
    command = ["import", "influx", str(backup), "--database", "old", "--as", "old one"]
    assert json.loads(quorate(*command, "--dry-run", "--json").stdout)["expired"] == 3

    said = quorate(*command).stderr.decode()
    assert "3 values" in said and not quorate("export", "old one").stdout, said

    (advice,) = re.findall(r"run 'quorate (.*)', and then run the import again", said)
    quorate(*shlex.split(advice))
    quorate(*command)
    assert_has("old one", OLD)


def the_options_choose_what_is_copied(volume: Path) -> None:
    report = json.loads(import_home(volume, "chosen", "--dry-run", "--json").stdout)
    assert report["influxdb"] == report["missing"] == HOME.count(b"\n") and not has_database("chosen"), report

    import_home(volume, "chosen", "--schema-only")
    assert has_database("chosen") and not quorate("export", "chosen").stdout

    # Both ends lie inside a block, and on a point.
    rooms = ROOMS.splitlines(keepends=True)
    import_home(volume, "chosen", "--from", rooms[13].split()[-1].decode(), "--to", rooms[37].split()[-1].decode())
    assert_has("chosen", b"".join(rooms[13:37]))

    import_home(volume, "chosen", "--exclude", "door")
    assert_has("chosen", ROOMS + LATE)
    assert b"home" in quorate("import", "influx", str(volume), "--database", "absent", code=1).stderr


def a_value_written_into_quorate_stays(volume: Path) -> None:
    import_home(volume, "written")
    own = LATE.replace(b"v=1", b"v=7")
    quorate("write", "written", lines=own)

    # The state still counts when the volume is mounted elsewhere.
    with copy_of(volume) as source:
        assert json.loads(import_home(source, "written", "--json").stdout)["copied"] < HOME.count(b"\n")
    import_home(volume, "written", "--again")
    assert_has("written", DOOR + ROOMS + own)


def a_killed_import_continues_and_leaves_no_files(backup: Path) -> None:
    """The kill comes as soon as the state has its first portion, while further archives are unpacked."""
    with tempfile.TemporaryDirectory() as directory:
        state = Path(directory) / "state"
        flags = ["--jobs", "1", "--state", str(state)]
        command = [os.environ["QUORATE"], "import", "influx", backup, "--database", "home", "--as", "killed", *flags]

        deadline = time.monotonic() + PATIENCE_S
        with subprocess.Popen(
            command, env=os.environ | {"TMPDIR": directory}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as child:
            while child.poll() is None and time.monotonic() < deadline and not has_portion(state):
                time.sleep(0.001)
            child.kill()
        assert has_portion(state)

        report = json.loads(import_home(backup, "killed", "--json", *flags).stdout)
        assert report["copied"] < report["influxdb"] == report["quorate"], report
        left = list(Path(directory).iterdir())
        assert left == [state], left
    assert_has("killed", DOOR + ROOMS)


def has_portion(state: Path) -> bool:
    """Whether a key follows the header of a state file."""
    return state.exists() and any(re.fullmatch("[0-9a-f]{16}", line) for line in state.read_text().splitlines())


def the_state_cannot_lie_in_the_source(volume: Path) -> None:
    assert b"--state" in import_home(volume, "inside", "--state", str(volume / "data/state"), code=2).stderr


def names_in_latin_1_are_copied(directory: Path) -> None:
    """The import over HTTP cannot read them."""
    lines = b'gr\xf6\xdfe,t\xfcr=\xfe h\xf6he="\xff\x00" %d\n' % START
    with influxd(directory, auth=False, more=STILL) as server:
        server.run("CREATE DATABASE home")
        # Debian's InfluxDB fails to save such a field in its index, but then knows it, and takes the next write.
        with contextlib.suppress(urllib.error.HTTPError):
            server.write("home", lines)
        server.write("home", lines)

    import_home(directory, "latin")
    assert_has("latin", lines)


def login_status(gateway: str, user: str, password: str) -> int:
    """Repeats the login while the gateway has not checked it, which is also the case after several wrong ones."""
    form = urllib.parse.urlencode({"q": "SHOW DATABASES", "u": user, "p": password})
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            with urllib.request.urlopen(f"{gateway}/query?{form}", timeout=PATIENCE_S) as answer:
                return answer.status
        except urllib.error.HTTPError as refusal:
            if refusal.status != 503 or time.monotonic() > deadline:
                return refusal.status
        time.sleep(0.2)


def wait_for_status(gateway: str, user: str, password: str, status: int) -> None:
    """A gateway learns of a new password within a moment."""
    deadline = time.monotonic() + PATIENCE_S
    while (found := login_status(gateway, user, password)) != status:
        assert time.monotonic() < deadline, (user, password, found)
        time.sleep(0.2)


def users_keep_their_passwords_with_the_flag(volume: Path, gateway: str) -> None:
    """Earlier imports have created some of these users, without passwords."""
    command = ["import", "influx", str(volume)]
    runs = [quorate(*command), quorate(*command, "--passwords", "--dry-run")]
    assert b"--passwords" in runs[0].stderr, runs[0]
    assert login_status(gateway, "", "") == 200

    runs.append(quorate(*command, "--passwords", "--json", RUST_LOG="debug", QUORATE_LOG="debug"))
    assert b"log in" in runs[-1].stderr and re.search(rb'"blank".*empty', runs[-1].stderr), runs[-1]
    wait_for_status(gateway, "", "", 401)
    for user, password in PASSWORDS.items():
        wait_for_status(gateway, user, password, 200)
    for user, password in (("grafana", "at first"), ("grafana", PASSWORD), ("blank", ""), ("blank", "\0")):
        assert login_status(gateway, user, password) == 401, (user, password)

    # A later import does not bring an old password back.
    quorate("ql", "SET PASSWORD FOR grafana = 'new'")
    runs.append(quorate(*command, "--passwords"))
    wait_for_status(gateway, "grafana", "new", 200)
    assert login_status(gateway, "grafana", PASSWORDS["grafana"]) == 401

    hashes = re.findall(HASH, (volume / "meta/meta.db").read_bytes())
    assert len(hashes) == 4, len(hashes)
    states = [file.read_bytes() for file in Path(os.environ["XDG_STATE_HOME"]).rglob("*") if file.is_file()]
    for text in [*(run.stdout + run.stderr for run in runs), *states]:
        assert not any(salt in text or digest in text for salt, digest in hashes), "a hash is revealed"


@contextlib.contextmanager
def member(directory: Path, name: str, *flags: str) -> Iterator[dict]:
    """Starts a node, and yields the line in which it says that it is ready."""
    quorate("certs", "node", "--dir", str(directory), "--name", name)
    places = ["--data", directory / f"data-{name}", "--certs", directory / name, "--listen", "127.0.0.1:0"]
    command = [os.environ["QUORATE"], "node", *places, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as node:
        try:
            yield json.loads(node.stdout.readline())
        finally:
            node.kill()


def main(root: Path) -> None:
    volume = root / "volume"
    with tempfile.TemporaryDirectory() as directory, own_node(Path(directory)) as gateway:
        with influxd(volume, auth=False, more=STILL) as server:
            fill(server, root)
            a_running_influxdb_is_refused(volume)
            assert b"--passwords" in quorate("import", "influx", server.url, "--passwords", code=2).stderr

        sources = [volume, root / "portable", root / "legacy"]
        before = [fingerprint(source) for source in sources]

        a_file_that_changes_is_a_failure(volume)
        a_read_only_source_is_enough(root)
        an_unreadable_directory_is_no_empty_shard(volume)
        a_damaged_block_is_named_and_the_rest_is_copied(volume)
        a_missing_database_and_an_empty_archive_are_named(root)
        a_neighbouring_path_names_the_right_one(root)
        directories_can_lie_apart(volume)
        later_versions_are_refused_with_the_way(root)
        the_advice_keeps_the_points_of_an_old_backup(root / "portable")
        the_options_choose_what_is_copied(volume)
        a_value_written_into_quorate_stays(volume)
        a_killed_import_continues_and_leaves_no_files(root / "portable")
        the_state_cannot_lie_in_the_source(volume)
        names_in_latin_1_are_copied(root / "latin")
        the_account_decides(root / "account")
        # The first password closes the gateway, so this comes last.
        users_keep_their_passwords_with_the_flag(volume, gateway)
        the_recipe_for_influxdb_2_works(root / "account", gateway)

        assert [fingerprint(source) for source in sources] == before, "an import has changed its source"
    print("files arrive whole with each option, and bad ones are named")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        main(Path(work))
