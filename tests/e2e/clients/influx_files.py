"""Gives the files of a real InfluxDB 1.x to the wrong commands, loads an export with mixed types, and imports from a stand-in for
InfluxDB 2. It also follows the manual's way back to InfluxDB.

Invariant: each piece of advice is followed, and must lead to all points.
"""

import http.server
import json
import os
import re
import subprocess
import tempfile
import threading
import urllib.parse
import urllib.request
from pathlib import Path

from influx_import import EXACT, WEEK, assert_has, quorate
from influxd import PATIENCE_S, Influxd, influxd

LINES = b"".join(b"room,floor=%d t=%d.5 %d\n" % (n % 2, n, n * WEEK // 10) for n in range(20))
GOING_BACK = Path(__file__).resolve().parents[3] / "docs/migrating/going-back.md"
LACKING = re.compile("SHOW (DIAGNOSTICS|SHARD GROUPS|SHARDS|CONTINUOUS QUERIES|USERS|GRANTS|SUBSCRIPTIONS)")


def the_second_version_is_imported(server: Influxd) -> None:
    """The stand-in refuses the statements that InfluxDB 2 lacks, and passes the others on."""

    class Second(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body, form = self.rfile.read(int(self.headers["Content-Length"])), self.headers["Accept"]
            if lacking := LACKING.match(urllib.parse.parse_qs(body.decode())["q"][0]):
                error = f"not implemented: {lacking[0]}"
                packed = b"\x81\xa7results\x91\x81\xa5error\xd9%c%s" % (len(error), error.encode())
                answer = packed if "msgpack" in form else json.dumps({"results": [{"error": error}]}).encode()
            else:
                request = urllib.request.Request(f"{server.url}/query", body, {"Accept": form})
                with urllib.request.urlopen(request, timeout=PATIENCE_S) as passed:
                    answer = passed.read()
            self.send_response_only(200)
            self.send_header("Content-Type", form)
            self.end_headers()
            self.wfile.write(answer)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Second) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        done = quorate("import", "influx", f"http://127.0.0.1:{proxy.server_port}", "--database", "dead", "--as", "second")
        proxy.shutdown()
    assert b"InfluxDB 2" in done.stderr, done
    assert_has("second", LINES)


def each_command_gives_the_way(old: Path) -> None:
    """Also shows that neither a name nor the first letters make line protocol a foreign file."""
    (old / "table").write_bytes(b"PAR1\x15\x04\x15\xa0PAR1")
    for way, patterns in {
        b"its .manifest file": ["saved", "saved/*.manifest", "saved/*.meta", "saved/*.tar.gz"],
        b"its file meta.00": ["legacy", "legacy/meta.00", "legacy/dead.*"],
        b"meta, data and wal": ["volume", "volume/data", "**/*.tsm", "**/meta.db"],
        b"Parquet": ["table"],
    }.items():
        for pattern in patterns:
            for command in (["write", "second"], ["restore"]):
                said = quorate(*command, str(next(old.glob(pattern))), code=1).stderr
                assert way in said and b"--encoding" not in said, said
    assert b"Parquet" in quorate("import", "influx", str(old / "table"), code=1).stderr
    said = quorate("write", "second", lines=next(old.glob("saved/*.gz")).read_bytes(), code=1).stderr
    assert b"'quorate import influx DIR'" in said, said
    (old / "lines.parquet").write_text("PAR1 v=1 1\n")
    quorate("write", "second", str(old / "lines.parquet"))


def an_export_with_mixed_types_loses_nothing(file: Path) -> None:
    """The newest type is not the last one in the file, one integer fits no float, and the name `v_string` is taken."""
    lines = b'm v=1i 1\nm,a\\ b=c v=2.5,v_string=true 4\nn v=1i 1\nm v=9007199254740993i 2\nm v="off" 3\n'
    same = b'm,a\\ b=c v=2.5,v_string=true 4\nn v=1i 1\nm v_integer=9007199254740993i 2\nm v_string_="off" 3\n'
    head = b"CREATE DATABASE d WITH NAME autogen\nCREATE DATABASE d WITH NAME year\n# DML\n"
    context = b"# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:%s\n"
    file.write_bytes(b"# DDL\n" + head + context % b"autogen" + lines + context % b"year" + b"m v=7i 1\n")
    said = quorate("write", "d", "--dry-run", "--batch", "1", lines=lines, code=1).stderr
    assert b'"v" of "m" is float and string and integer' in said and b"--mixed-types" in said, said
    assert b"in a file" in quorate("write", "d", "--mixed-types", "float", code=2).stderr
    assert b"--mixed-types" in quorate("write", "types_first", str(file), "--create", code=1).stderr
    for way, first in (("float", b"m v=1 1\n"), ("split", b"m v_integer=1i 1\n")):
        command = ["write", f"types_{way}", str(file), "--mixed-types", way]
        assert quorate(*command, "--dry-run", "--context", "d:autogen").stdout == first + same
        for batch in ("100", "1"):
            quorate(*command, "--create", "--batch", batch)
            assert_has(f"types_{way}", first + same)
        assert_has(f"types_{way}", b"m v=7i 1", "year")
    file.write_text("m v=0.5 2\n")
    quorate("write", "types_float", str(file), "--rp", "year", "--mixed-types", "float")
    assert_has("types_float", b"m v=7i 1\nm v_float=0.5 2", "year")
    quorate("write", "types_split", "--rp", "year", lines=b"m v_float=true 3\n")
    quorate("write", "types_split", str(file), "--rp", "year", "--mixed-types", "split")
    assert_has("types_split", b"m v=7i 1\nm v_float_=0.5 2\nm v_float=true 3", "year")


def going_back_keeps_every_point(server: Influxd, root: Path) -> None:
    """The texts fill three requests. Their lines look like points, and quotes also occur outside them."""
    text = rb"open\" 1" + b"\n\n# no comment\nm v=1 1\n" * 60 + rb"a=\"b\\"
    lines = EXACT + b"".join(b'notice,size=3",door=a\\ "b n=%di,s\\"="",text="%s" %d\n' % (n, text, n) for n in range(1_500))
    quorate("write", "back", "--create", "--encoding", "bytes", lines=lines)
    section = GOING_BACK.read_text().split("## Copying the newer points")[1].split("\n## ")[0]
    export, write = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[:2]
    export = re.sub(r".* quorate export metrics (.*) --from \S+", r'"$QUORATE" export back \1', export)
    write = write.replace("http://localhost:8086", server.url).replace("db=metrics", "db=back")

    def follow(command: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["sh", "-c", command], cwd=root, capture_output=True, timeout=PATIENCE_S, check=False)

    follow(export).check_returncode()
    refused = follow(write)
    assert refused.returncode == 1 and b"database not found" in refused.stdout, refused

    server.run("CREATE DATABASE back")
    done = follow(write)
    assert done.returncode == 0, done
    quorate("import", "influx", server.url, "--database", "back", "--as", "forth")
    assert_has("forth", lines)


def main(root: Path) -> None:
    """Kills an InfluxDB whose last point is only in its log, and brings each kind of its remains into three nodes."""
    os.environ.update(XDG_STATE_HOME=str(root))
    with influxd(root / "volume", auth=False) as server:
        server.run("CREATE DATABASE dead")
        server.write("dead", LINES)
        server.back_up(root / "saved", "-portable")
        server.back_up(root / "legacy", "-database", "dead")
        the_second_version_is_imported(server)
        server.write("dead", b"late v=1 1")

    with influxd(root / "again", auth=False) as server:
        going_back_keeps_every_point(server, root / "again")

    each_command_gives_the_way(root)
    for name, more in (("volume", b"late v=1 1"), ("saved", b""), ("legacy", b"")):
        quorate("import", "influx", str(root / name), "--database", "dead", "--as", f"dead_{name}")
        assert_has(f"dead_{name}", LINES + more)

    an_export_with_mixed_types_loses_nothing(root / "export")
    print("backups, a data directory, mixed types and a stand-in for version 2 arrive whole")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        main(Path(work))
