"""Starts the image's command as a process beside the files of a real influxd. `tests/e2e/docker/swap.py` changes the image itself.

Invariant: the commands that the container prints are run as they stand, without their `docker exec` or `docker compose run`.
"""

import json
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from container import CMD, ENTRYPOINT, HAS_USERS, HEALTH, OPEN, as_user, mount_program, stop, wait_healthy
from hosts import Host, main, wait_until

START = [*ENTRYPOINT, *CMD, "--scripts", "scripts"]
OFF = {"QUORATE_FIRST_START_IMPORT": "false"}
HOUR = 3600
NOW = int(time.time()) // HOUR * HOUR
STATEMENTS = [
    "CREATE DATABASE home",
    "CREATE USER admin WITH PASSWORD 'old' WITH ALL PRIVILEGES",
    "CREATE USER sender WITH PASSWORD 'old'",
    "GRANT WRITE ON home TO sender",
    "CREATE CONTINUOUS QUERY hourly ON home BEGIN SELECT sum(w) INTO hourly FROM power GROUP BY time(1h) END",
]
# InfluxDB has stopped three hours ago, before it could compute the last hour.
POINTS = ["aaa v=1 1", "mixed v=1i 1", "mixed v=2.5 1000000", f"power w=1 {NOW - 4 * HOUR}", f"power w=2 {NOW - 3 * HOUR}"]
POINTS += [f"hourly sum=1 {NOW - 4 * HOUR}"]
REMOVABLE = "can be removed"


def ask(host: Host, statement: str, login: str = "admin:old") -> list[list[object]]:
    answer = host.run('curl -fsS -u "$LOGIN" "localhost:8086/query?db=home&epoch=s" --data-urlencode "q=$Q"', LOGIN=login, Q=statement)
    [result] = json.loads(answer)["results"]
    assert "error" not in result, result
    return [row for series in result.get("series", []) for row in series.get("values", [])]


def start_influxd(host: Host, port: int = 8086, **more: str) -> subprocess.Popen[bytes]:
    settings = {"META_DIR": "volume/meta", "DATA_DIR": "volume/data", "DATA_WAL_DIR": "volume/wal", "HTTP_BIND_ADDRESS": f":{port}"}
    settings |= {"HTTP_ENABLED": "true", "CONTINUOUS_QUERIES_ENABLED": "false", "RETENTION_ENABLED": "false"}
    settings |= {"REPORTING_DISABLED": "true", "MONITOR_STORE_ENABLED": "false", "LOGGING_LEVEL": "error"} | more
    process = host.start(["influxd", "run", "-config", "/dev/null"], **{f"INFLUXDB_{name}": value for name, value in settings.items()})
    wait_until("InfluxDB", lambda: host.succeeds(f"curl -f localhost:{port}/ping"))
    return process


def write(host: Host, lines: list[str]) -> None:
    host.run('curl -fsS "localhost:8086/write?db=home&precision=s" --data-binary "$LINES"', LINES="\n".join(lines))


def notices(host: Host) -> dict[str, str]:
    warnings = json.loads(host.run("curl -s localhost:7180/health"))["warnings"]
    return {it["reason"]: it["detail"] for it in warnings if not it["reason"].startswith("disk_")}


def paste(host: Host, message: str, words: str, flags: str = "") -> str:
    """Runs the last command of a message that has these words, and returns all that it prints."""
    line = [line for line in re.findall(r"'docker exec CONTAINER ([^']*)'", message) if words in line][-1]
    return host.run(f"{line} {flags} 2>&1")


def refusal(host: Host, start: str = " ".join(START), **variables: str) -> str:
    """The message of a container that exits because InfluxDB has run."""
    done = host.attempt(f"timeout 60 {start}", **variables)
    assert done.returncode == 1 and "InfluxDB has run" in done.stderr, done
    return done.stderr


def import_of(message: str) -> str:
    """The arguments of the import that such a message prints."""
    [arguments] = re.findall(r"'docker compose run [^']* SERVICE (container [^']*)'", message)
    return arguments


def skip_of(message: str) -> dict[str, str]:
    """The variable with which the container goes on without that import."""
    return dict(re.findall(r"(QUORATE_SKIP_INFLUXDB_CHANGE)=(\w+)", message))


class FirstImport(unittest.TestCase):
    files: Path | None = None

    def setUp(self) -> None:
        """Gives a host a small disk with InfluxDB's files, which influxd writes only once."""
        host = self.host = Host(self, "n1")
        self.volume = host.home / "volume"
        self.volume.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", self.volume], check=True)
        self.addCleanup(subprocess.run, ["umount", "-l", self.volume], check=True)
        host.env["QUORATE_DIR"] = str(self.volume / "quorate")
        host.run("mkdir scripts; echo 'CREATE DATABASE scripted' > scripts/1.iql")
        if FirstImport.files:
            shutil.copytree(FirstImport.files, self.volume, dirs_exist_ok=True)
            return

        influxd = start_influxd(host)
        for statement in STATEMENTS:
            ask(host, statement)
        write(host, POINTS)
        ask(host, "CREATE SUBSCRIPTION kapacitor ON home.autogen DESTINATIONS ALL 'http://localhost:9092'")
        # A backup makes InfluxDB write its cache as TSM files.
        host.run("influxd backup -portable backup")
        stop(influxd)
        FirstImport.files = Path(shutil.copytree(self.volume, Path(tempfile.mkdtemp(dir="/run")) / "files"))

    def serve(self, **variables: str) -> subprocess.Popen[bytes]:
        """Starts the container with an empty log."""
        (self.host.home / "log").write_text("")
        process = self.host.start(START, **variables)
        wait_healthy(self.host, process)
        return process

    def test_the_variables_add_only_missing_users_and_a_reset_ends_all_imports(self) -> None:
        host = self.host
        variables = {"INFLUXDB_DB": "home", "INFLUXDB_ADMIN_USER": "admin", "INFLUXDB_ADMIN_PASSWORD": "new"}
        variables |= {"INFLUXDB_USER": "sender", "INFLUXDB_READ_USER": "dash", "INFLUXDB_READ_USER_PASSWORD": "d"}
        process = self.serve(**variables)
        self.assertRegex(host.log(), f"(?s)take .*iB.*{REMOVABLE}.*now need their passwords.*INFLUXDB_HTTP_AUTH_ENABLED")
        self.assertNotRegex(host.log(), r"the password of|\$2a\$")
        self.assertEqual(ask(host, "SHOW DATABASES"), [["home"]])
        self.assertEqual(ask(host, "SHOW GRANTS FOR sender"), [["home", "WRITE"]])
        self.assertEqual(ask(host, "SELECT v FROM mixed", "dash:d"), [[1, 1], [1000000, 2.5]])
        host.refuses("curl -fsS -u admin:new 'localhost:8086/query?q=SHOW+DATABASES'", "401")
        self.assertIn("kapacitor", (self.volume / "quorate/first-start-import.txt").read_text())

        host.run(f"curl -fsS -u sender:old 'localhost:8086/write?db=home&precision=s' -d 'power w=4 {NOW - 2 * HOUR}'")
        results = [[NOW - hours * HOUR, value] for hours, value in [(4, 1), (3, 2), (2, 4)]]
        wait_until("the continuous query", lambda: ask(host, "SELECT sum FROM hourly") == results)
        stop(process)

        host.run("quorate reset --yes --accept-loss")
        self.assertEqual([file.name for file in (self.volume / "quorate").iterdir()], ["first-start-import.json"])
        self.serve(**OPEN)
        self.assertEqual(ask(host, "SHOW DATABASES"), [["scripted"]])
        paste(host, host.log(), "import")
        self.assertEqual(ask(host, "SELECT v FROM aaa"), [[1, 1]])

    def test_a_window_with_points_of_both_sides_has_them_all_after_going_back_and_forth(self) -> None:
        host = self.host
        process = self.serve(**OPEN)
        write(host, [f"power w=10 {NOW - 2 * HOUR}"])
        wait_until("the continuous query", lambda: ask(host, "SELECT sum FROM hourly")[-1] == [NOW - 2 * HOUR, 10])
        stop(process)

        influxd = start_influxd(host)
        write(host, [f"power w=100 {NOW - 2 * HOUR + 1}", f"hourly sum=100 {NOW - 2 * HOUR}", f"power w=7 {NOW - HOUR}"])
        stop(influxd)

        host.run("quorate " + import_of(refusal(host, **OPEN)), **OPEN)
        self.serve(**OPEN)
        results = [[NOW - hours * HOUR, value] for hours, value in [(4, 1), (3, 2), (2, 110), (1, 7)]]
        self.assertEqual(ask(host, "SELECT sum FROM hourly"), results)
        for flags in [f"--from {NOW - 2 * HOUR + 1}000000000", "", "--again"]:
            host.run(f"quorate import influx volume --mixed-types float {flags}")
            self.assertEqual(ask(host, "SELECT sum FROM hourly"), results, flags)

    def test_logins_that_have_changed_in_influxdb_stop_the_start_until_they_are_replaced(self) -> None:
        host = self.host
        influxd = start_influxd(host)
        for name in ["gone", "same", "out"]:
            ask(host, f"CREATE USER {name} WITH PASSWORD 'old'")
        stop(influxd)
        process = self.serve()
        for statement in ["CREATE USER own WITH PASSWORD 'old'", "SET PASSWORD FOR gone = 'changed'", "DROP USER out"]:
            ask(host, statement)
        stop(process)

        influxd = start_influxd(host)
        for statement in ["SET PASSWORD FOR admin = 'new'", "GRANT READ ON home TO sender", "DROP USER gone"]:
            ask(host, statement)
        ask(host, "CREATE USER added WITH PASSWORD 'new' WITH ALL PRIVILEGES")
        stop(influxd)

        def replaced(arguments: str) -> list[str]:
            return re.findall(r"--replace-user (\w+)", arguments)

        arguments = import_of(refusal(host))
        self.assertEqual(replaced(arguments), ["added", "admin", "gone", "sender"])
        host.refuses(f"quorate {arguments} --replace-user own", "InfluxDB has no such user")

        # A user who is left out stops the next start.
        said = host.run(f"quorate {arguments.replace('--replace-user sender', '')} 2>&1")
        self.assertIn('"sender" has other grants', said)
        self.assertNotRegex(said, '"(own|same)" (has|was)')
        arguments = import_of(refusal(host))
        self.assertEqual(replaced(arguments), ["sender"])
        host.run(f"quorate {arguments}")

        self.serve()
        for login in ["admin:old", "out:old"]:
            host.refuses(f"curl -fsS -u {login} 'localhost:8086/query?q=SHOW+DATABASES'", "401")
        self.assertEqual(ask(host, "SHOW GRANTS FOR sender", "admin:new"), [["home", "READ"]])
        users = [name for name, _ in ask(host, "SHOW USERS", "added:new")]
        self.assertCountEqual(users, ["added", "admin", "sender", "own", "same"])

    def test_whoever_was_locked_out_in_quorate_stays_out_when_influxdb_changes_other_rights(self) -> None:
        host = self.host

        def in_influxdb(*statements: str) -> None:
            influxd = start_influxd(host)
            for statement in statements:
                ask(host, statement)
            stop(influxd)

        def grants(name: str) -> dict[object, object]:
            return {database: access for database, access in ask(host, f"SHOW GRANTS FOR {name}") if access != "NO PRIVILEGES"}

        names = ["bob", "eve", "ann"]
        in_influxdb(
            *[f"CREATE DATABASE {database}" for database in "xy"],
            *[f"CREATE USER {name} WITH PASSWORD 'old'" for name in [*names, "both"]],
            *[f"GRANT READ ON {database} TO {name}" for database in ["home", "x", "y"] for name in names],
            "GRANT ALL PRIVILEGES TO ann",
        )
        process = self.serve()
        for statement in ["SET PASSWORD FOR bob = 'new'", "DROP USER eve", "DROP USER both", "REVOKE ALL PRIVILEGES FROM ann"]:
            ask(host, statement)
        ask(host, "REVOKE READ ON home FROM ann")
        stop(process)

        in_influxdb("DROP DATABASE x")
        stop(self.serve())

        in_influxdb(
            *[f"REVOKE READ ON y FROM {name}" for name in names],
            "CREATE DATABASE x",
            "GRANT ALL ON home TO ann",
            "SET PASSWORD FOR ann = 'new'",
            "DROP USER both",
        )
        arguments = import_of(refusal(host))
        for _ in range(2):
            host.run(f"quorate {arguments}")
        process = self.serve()
        for name in names:
            host.refuses(f"curl -fsS -u {name}:old 'localhost:8086/query?q=SHOW+DATABASES'", "401")
        self.assertEqual(ask(host, "SELECT v FROM aaa", "bob:new"), [[1, 1]])
        self.assertEqual(ask(host, "SHOW DATABASES", "ann:new"), [["home"]])
        self.assertEqual([grants("bob"), grants("ann")], [{"home": "READ"}, {"home": "WRITE"}])
        self.assertCountEqual(ask(host, "SHOW USERS"), [["admin", True], ["sender", False], ["bob", False], ["ann", False]])
        stop(process)

        in_influxdb("DELETE FROM power", "SET PASSWORD FOR bob = 'newer'")
        self.assertIn("repeat InfluxDB's deletions", refusal(host))
        host.run("rm -r volume/data volume/wal")
        self.assertRegex(refusal(host), r'"bob".*SET PASSWORD')

    def test_only_new_points_stop_a_start_and_a_skip_accepts_one_change(self) -> None:
        host = self.host
        host.env |= OPEN

        def add(line: str) -> None:
            influxd = start_influxd(host)
            write(host, [line])
            stop(influxd)

        add(f"power w=3 {NOW - 3 * HOUR + 1}")
        stop(self.serve())

        # InfluxDB writes only its own statistics, and moves its WAL into a TSM file.
        influxd = start_influxd(host, MONITOR_STORE_ENABLED="true", MONITOR_STORE_INTERVAL="100ms")
        wait_until("the statistics", lambda: any(file.stat().st_size for file in self.volume.glob("wal/_internal/*/*/*.wal")))
        host.run("influxd backup -portable flushed")
        stop(influxd)
        host.run("cp -r volume/data volume/wal volume/meta .; rm -r volume/data volume/wal volume/meta; cp -r data wal meta volume")
        stop(self.serve())

        add(f"power w=4 {NOW - 3 * HOUR + 2}")
        skip = skip_of(refusal(host))
        stop(self.serve(**skip))

        def forget_inventory() -> None:
            """Leaves the ledger as 0.1.11 has written it."""
            file = self.volume / "quorate/first-start-import.json"
            ledger = json.loads(file.read_text())
            del ledger["shards"]
            file.write_text(json.dumps(ledger))

        forget_inventory()
        stop(self.serve())
        forget_inventory()
        add("late v=1 5")
        host.run("quorate " + import_of(refusal(host, **skip)))
        self.serve()
        self.assertEqual(ask(host, "SELECT v FROM late"), [[5, 1]])

    def test_a_replaced_user_keeps_its_other_grants_but_no_admin_rights_that_influxdb_denies(self) -> None:
        host = self.host
        influxd = start_influxd(host)
        ask(host, "CREATE USER former WITH PASSWORD 'old' WITH ALL PRIVILEGES")
        stop(influxd)
        stop(self.serve())

        influxd = start_influxd(host)
        for statement in ["REVOKE ALL PRIVILEGES FROM former", "SET PASSWORD FOR sender = ''", "GRANT READ ON home TO sender"]:
            ask(host, statement)
        stop(influxd)
        self.serve(**skip_of(refusal(host)))
        ask(host, "CREATE DATABASE own")
        ask(host, "GRANT WRITE ON own TO sender")

        command = "quorate import influx volume --mixed-types float --database home"
        host.refuses(f"{command} --replace-user gone", "an import with --database drops no users")
        said = host.run(f"{command} --replace-user sender --dry-run 2>&1")
        self.assertIn('"former" has other grants', said)
        self.assertNotIn('"sender" has', said)

        host.run(f"{command} --replace-user admin --replace-user former --replace-user sender")
        self.assertCountEqual(ask(host, "SHOW USERS"), [["admin", True], ["former", False], ["sender", False]])
        self.assertCountEqual(ask(host, "SHOW GRANTS FOR sender"), [["home", "READ"], ["own", "WRITE"]])
        wait_until("the lock", lambda: not host.succeeds("curl -f -u sender:old localhost:8086/query -d q=SHOW+DATABASES"))

    def test_a_pending_import_begins_afresh_on_changed_files_unless_a_gateway_has_served(self) -> None:
        host = self.host

        def interrupt() -> None:
            """Leaves the files of a first start that was killed after it had copied everything."""
            host.run("rm -rf volume/quorate")
            process = host.start(START, **OPEN)
            wait_until("the record", lambda: host.succeeds("grep home volume/quorate/import-state-first-start.attempt"))
            host.run("ln -f volume/quorate/import-state-first-start.attempt volume/attempt")
            wait_healthy(host, process)
            host.run("quorate db create own; quorate ql \"CREATE USER own WITH PASSWORD 'p'\"")
            stop(process)
            host.run("""mv volume/attempt volume/quorate/import-state-first-start.attempt; cd volume/quorate
                echo '{"stage": "pending"}' > first-start-import.json; sed -i 's/"is_finished": true/"is_finished": false/' host.json""")

        def change(*statements: str) -> None:
            influxd = start_influxd(host)
            for statement in statements:
                ask(host, statement)
            stop(influxd)

        interrupt()
        change("DROP MEASUREMENT aaa", "DROP USER sender")
        process = self.serve(**OPEN)
        self.assertIn('the databases "home" and the users "admin", "sender"', host.log())
        self.assertEqual(ask(host, "SELECT v FROM aaa"), [])
        self.assertEqual(len(ask(host, "SELECT v FROM mixed")), 2)
        self.assertCountEqual(ask(host, "SHOW DATABASES"), [["home"], ["own"]])
        self.assertCountEqual(ask(host, "SHOW USERS"), [["admin", True], ["own", False]])
        stop(process)

        interrupt()
        process = host.start(["quorate", "node", "--config", "volume/quorate/node.toml", "--certs", "volume/quorate/certs"])
        wait_healthy(host, process)
        write(host, ["served v=1 1"])
        stop(process)
        change("DROP MEASUREMENT mixed")
        self.serve(**OPEN)
        self.assertIn("clients may have used this node meanwhile", host.log())
        self.assertEqual(ask(host, "SELECT v FROM served"), [[1, 1]])

    def test_the_directories_of_the_file_are_imported_and_those_of_influxdb_2_are_named(self) -> None:
        host = self.host
        host.run("cd volume; mkdir db; mv meta data wal db; touch influxd.bolt")
        (host.home / "conf").write_text('[meta]\ndir = "volume/db/meta"\n[data]\ndir = "volume/db/data"\nwal-dir = "volume/db/wal"\n')
        variables = OPEN | {"INFLUXDB_CONFIG_PATH": "conf"}
        message = host.attempt(
            " ".join(START), **variables, INFLUXDB_OPENTSDB_ENABLED="true", QUORATE_FIRST_START_IMPORT_SPACE="2GiB"
        ).stderr
        self.assertRegex(message, "(?s)InfluxDB 2.*from-influxdb-2.*cannot import them yet.*OpenTSDB.*may need 2.0 GiB")

        # One run of the health check outlasts the import.
        host.start(START, **variables)
        host.run(" ".join(HEALTH))
        self.assertEqual(ask(host, "SELECT v FROM aaa"), [[1, 1]])

    def test_files_that_may_have_more_values_are_not_offered_for_removal(self) -> None:
        self.host.run("for shard in volume/data/home/autogen/*; do touch $shard/000000009-000000001.tsm.bad; done")
        process = self.serve(**OPEN)
        self.assertIn("Keep them", self.host.log())
        self.assertIn("import_incomplete", notices(self.host))
        self.assertIn(".tsm.bad is left out", (self.volume / "quorate/first-start-import.txt").read_text())
        stop(process)

        self.host.run("rm -r volume/quorate volume/wal/*")
        self.serve(**OPEN)
        self.assertNotIn(REMOVABLE, self.host.log())
        self.assertIn("import_incomplete", notices(self.host))

    def test_a_start_beside_a_running_influxdb_imports_nothing_then_or_later(self) -> None:
        influxd = start_influxd(self.host, 8087)
        for words in ["'quorate import influx URL'", "this node has run before"]:
            process = self.serve(**OPEN)
            self.assertIn(words, self.host.log())
            self.assertEqual(ask(self.host, "SHOW DATABASES"), [["scripted"]])
            stop(process)
            stop(influxd)

    def test_all_obstacles_are_named_before_anything_is_founded(self) -> None:
        host = self.host
        influxd = start_influxd(host)
        ask(host, "DROP USER admin")
        ask(host, "ALTER RETENTION POLICY autogen ON home DURATION 52w")
        stop(influxd)
        message = host.attempt(" ".join(START), QUORATE_FIRST_START_IMPORT_SPACE="2GiB").stderr
        self.assertRegex(message, "(?s)may need 2.0 GiB.*\n +- INFLUXDB_HTTP_AUTH_ENABLED=false\n")
        host.refuses("mv volume/wal elsewhere; " + " ".join(START), "volume/wal", **OPEN)
        host.refuses("mv volume/meta/meta.db .; echo damaged > volume/meta/meta.db; " + " ".join(START), "meta.db", **OPEN)
        self.assertFalse((self.volume / "quorate").exists())

        host.run("mv meta.db volume/meta")
        apart = OPEN | {"INFLUXDB_DATA_WAL_DIR": str(host.home / "elsewhere"), "INFLUXDB_DB": "other", "INFLUXDB_USER": "new"}
        self.serve(**apart)
        self.assertEqual(ask(host, "SHOW DATABASES"), [["home"]])
        self.assertCountEqual(ask(host, "SHOW USERS"), [["sender", False], ["new", False]])
        self.assertIn("past their retention (3)", host.log())
        self.assertNotIn(REMOVABLE, host.log())
        self.assertEqual(notices(host), {})

    def test_what_influxdb_has_paused_stops_the_first_start(self) -> None:
        host = self.host
        influxd = start_influxd(host)
        ask(host, "ALTER RETENTION POLICY autogen ON home DURATION 52w")
        stop(influxd)
        paused = OPEN | {"INFLUXDB_RETENTION_ENABLED": "false", "INFLUXDB_CONTINUOUS_QUERIES_ENABLED": "false"}
        message = host.attempt("timeout 90 " + " ".join(START), **paused, INFLUXDB_IFQL_ENABLED="true").stderr
        self.assertNotIn("QUORATE_ACCEPT_CONFIG_DIFFERENCES=true", message)
        statements = re.findall(r"run '(.*)' there", message)
        self.assertEqual(len(statements), 2, message)
        self.assertFalse((self.volume / "quorate").exists())

        process = self.serve(**paused, QUORATE_ACCEPT_CONFIG_DIFFERENCES="true")
        self.assertRegex(host.log(), r"Keep them.*left out so far: 3\)")
        self.assertIn("INFLUXDB_RETENTION_ENABLED is false, so this node keeps points", host.log())
        stop(process)
        process = self.serve(**paused)
        self.assertIn("CONTINUOUS_QUERIES_ENABLED", notices(host)["influxdb_config"])
        stop(process)

        host.run("rm -r volume/quorate")
        influxd = start_influxd(host)
        for statement in statements:
            ask(host, statement)
        stop(influxd)
        self.serve(**paused)
        self.assertEqual(ask(host, "SELECT v FROM aaa"), [[1, 1]])
        self.assertIn(REMOVABLE, host.log())

    @unittest.skipUnless(HAS_USERS, "only root can act as other users")
    def test_a_start_without_root_asks_for_it_if_meta_db_has_changed(self) -> None:
        host = self.host
        host.env |= OPEN | {"QUORATE_UID": "1500"}
        mount_program(self, host)

        def count_as(user: int, **variables: str) -> object:
            (host.home / "log").write_text("")
            process = host.start(as_user(user).split(), **variables)
            wait_healthy(host, process)
            [[_, count]] = ask(host, "SELECT count(w) FROM power")
            stop(process)
            return count

        def refusal_after_point(hours: int) -> str:
            influxd = start_influxd(host)
            write(host, [f"power w=1 {NOW - hours * HOUR}"])
            stop(influxd)
            message = refusal(host, as_user(1500))
            self.assertRegex(message, "(?s)user: root.*run [^']*--user 0")
            return message

        self.assertEqual([count_as(0), count_as(1500)], [2, 2])
        self.assertIn("shards were not checked", host.log())

        host.run("./program " + import_of(refusal_after_point(2000)))
        self.assertEqual(count_as(1500), 3)

        skip = skip_of(refusal_after_point(3000))
        self.assertEqual([count_as(1500, **skip), count_as(0)], [3, 3])

    def test_a_pod_and_a_joining_node_import_nothing(self) -> None:
        self.host.refuses("quorate container --join no/invitation", "quorate import influx", **OPEN)
        self.host.start([*START, "--invitations", "scripts"], **OPEN)
        wait_until("the pod's message", lambda: "is a pod" in self.host.log())
        self.assertFalse((self.volume / "quorate/first-start-import.json").exists())

    def test_an_import_that_is_ended_on_a_full_disk_leaves_a_notice(self) -> None:
        host = self.host
        host.run("fallocate -l 900M volume/filler")
        process = host.start(START, **OPEN, QUORATE_FIRST_START_IMPORT_SPACE="0")
        wait_until("the progress", lambda: '"importing"' in host.attempt("curl -s localhost:7180/ready").stdout)
        self.assertFalse(host.succeeds("curl localhost:8086/ping"))
        self.assertEqual(process.wait(90), 1)
        self.assertRegex(host.log(), "is full.*The next start continues")

        host.run("rm volume/filler")
        self.serve(**OPEN, **OFF)
        self.assertIn("the history is incomplete", notices(host)["import_incomplete"])
        paste(host, notices(host)["import_incomplete"], "import influx")
        wait_until("the end of the notice", lambda: not notices(host))
        self.assertEqual(ask(host, "SELECT v FROM aaa"), [[1, 1]])

    def test_values_that_can_never_be_copied_do_not_stop_the_rest(self) -> None:
        host = self.host
        influxd = start_influxd(host)
        write(host, ["late v=1 4300000000"])
        stop(influxd)
        [file] = [it for it in self.volume.glob("data/home/*/*/*.tsm") if b"aaa#!~#v" in it.read_bytes()]
        file.write_bytes(file.read_bytes()[:12] + b"bad" + file.read_bytes()[15:])

        process = self.serve(**OPEN)
        self.assertNotIn(REMOVABLE, host.log())
        self.assertEqual(len(ask(host, "SELECT v FROM mixed")), 2)
        report = (self.volume / "quorate/first-start-import.txt").read_text()
        self.assertTrue("aaa" in report and '"late"' in report, report)
        paste(host, notices(host)["import_incomplete"], "rm ")
        wait_until("the end of the notice", lambda: not notices(host))
        stop(process)

        # Files that the user has begun to remove are no sign of new points.
        file.unlink()
        self.serve(**OPEN)
        self.assertEqual(notices(host), {})
        self.assertNotIn("importing", host.log())


if __name__ == "__main__":
    main()
