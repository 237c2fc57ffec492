"""Runs the command of the image as a process, with its variables and volumes. `tests/e2e/docker/` runs the image itself.

Invariant: the command, its directory and the health check are read from the Dockerfile. Only their paths are replaced.
"""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from hosts import ROOT, Host, main, wait_until

DOCKERFILE = (ROOT / "Dockerfile").read_text()
ENTRYPOINT, CMD, HEALTH = (json.loads(re.findall(rf"^{word} .*?(\[.*\])$", DOCKERFILE, re.M)[0]) for word in ["ENTRYPOINT", "CMD", "HEALTHCHECK"])
VOLUME, DIRECTORY = (re.findall(pattern, DOCKERFILE, re.M)[0] for pattern in [r"^VOLUME (\S+)", r"^ENV QUORATE_DIR=(\S+)"])
OPEN = {"INFLUXDB_HTTP_AUTH_ENABLED": "false"}
# A tool that recreates a container keeps its variables, but not the secrets that Compose has copied into it.
LOST_FILES = {"INFLUXDB_ADMIN_USER_FILE": "lost", "INFLUXDB_ADMIN_PASSWORD_FILE": "lost"}
HAS_USERS = int(Path("/proc/self/uid_map").read_text().split()[2]) > 1500


def as_user(user: int) -> str:
    """The command that starts a container as this user."""
    return f"setpriv --reuid {user} --regid {user} --clear-groups ./program container"


def mount_program(test: unittest.TestCase, host: Host) -> None:
    """Gives the host the `./program` of `as_user`, because other users may not be able to reach the directory of the build."""
    host.run("chmod 755 .; touch program")
    subprocess.run(["mount", "--bind", (host.home / "bin/quorate").resolve(), host.home / "program"], check=True)
    test.addCleanup(subprocess.run, ["umount", "--lazy", host.home / "program"], check=True)


def wait_healthy(host: Host, process: subprocess.Popen[bytes]) -> None:
    """Waits until the health check passes, and the gateway listens."""

    def is_healthy() -> bool:
        assert process.poll() is None, host.log()
        return host.succeeds(" ".join(f"'{word}'" for word in HEALTH) + "; curl -f 127.0.0.1:8086/ping")

    wait_until(f"the health of {host.name}", is_healthy)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stops a container, which must end cleanly."""
    process.terminate()
    assert process.wait(90) == 0


class Container(unittest.TestCase):
    def test_the_variables_and_scripts_of_influxdb(self) -> None:
        host, sender = Host(self, "n1"), Host(self, "n2")
        volume, scripts = host.home / "volume", host.home / "scripts"
        host.env["QUORATE_DIR"] = DIRECTORY.replace(VOLUME, str(volume))
        command = [*ENTRYPOINT, *CMD, "--scripts", str(scripts)]
        host.refuses(" ".join(command), "INFLUXDB_ADMIN_USER")

        scripts.mkdir()
        (scripts / "1.iql").write_text("CREATE DATABASE other\r\nUSE other\r\nINSERT runs v=1\r\n")
        (scripts / "2.iql").write_text("USE other\nCREATE DATABASE a\nCREATE DATABASE b\nCREATE DATABSE c\n")
        variables = {"INFLUXDB_DB": "my db", "INFLUXDB_ADMIN_USER": "boss", "INFLUXDB_ADMIN_PASSWORD": "b", "INFLUXDB_READ_USER": "dash"}
        variables |= {"INFLUXDB_WRITE_USER": "tel", "INFLUXDB_WRITE_USER_PASSWORD_FILE": "password", "QUORATE__MEMORY": "300MiB"}
        host.refuses(" ".join(command), "cannot read INFLUXDB_WRITE_USER_PASSWORD_FILE", **variables)
        (host.home / "password").write_text("it's secret\n")
        failed = host.attempt(" ".join(command), **variables).stderr
        self.assertRegex(failed, "(?s)found DATABSE.* at line 4,.*2.iql has failed")
        self.assertNotIn("the password of", failed)
        (scripts / "2.iql").write_text('CREATE RETENTION POLICY week ON "my db" DURATION 1w REPLICATION 1')
        for start in range(2):
            process = host.start(command, **variables)
            wait_healthy(host, process)
            reader = re.findall(r"the password of dash is (\w+)", host.log())
            self.assertEqual(len(reader), 1)
            self.assertEqual("the first start is over" in host.log(), start == 1)
            write, read = f"n1:8086/write?db=my+db -d 'm v=1 {start}'", "n1:8086/query?db=my+db -d 'q=SELECT count(v) FROM m'"
            wait_until("a write", lambda: sender.succeeds(f"""curl -f -u "tel:it's secret" {write}"""))
            self.assertIn(f",{start + 1}]]", sender.run(f"curl -f -u dash:{reader[0]} {read}"))
            sender.refuses(f"curl -fsS -u dash:{reader[0]} {write}", "403")
            sender.refuses(f"curl -fsS {read}", "401")
            self.assertIn("week", sender.run("curl -f -u boss:b n1:8086/query?db=my+db -d 'q=SHOW RETENTION POLICIES'"))
            self.assertEqual(len(host.run("quorate export other").splitlines()), 1)
            self.assertEqual(json.loads(host.run("quorate status --json"))["nodes"][0]["memory_limit_bytes"], 300 << 20)
            stop(process)
            variables = {"QUORATE__MEMORY": "300MiB", "INFLUXDB_DB": "another"} | LOST_FILES
        self.assertNotIn("it's secret", host.log())
        self.assertEqual(sorted(path.name for path in volume.iterdir()), ["quorate"])

    def test_an_open_container_closes_only_with_a_token(self) -> None:
        host, command = Host(self, "n1"), [*ENTRYPOINT, *CMD]
        for script in ["curl -f n1:8086/query -d 'q=CREATE DATABASE d'", "quorate token create t --role admin"]:
            process = host.start(command, INFLUXDB_HTTP_AUTH_ENABLED="false")
            wait_healthy(host, process)
            host.run(script)
            stop(process)
            if "curl" in script:
                host.refuses(" ".join(command), "nobody could log in")
                host.refuses(" ".join(command), "cannot read INFLUXDB_ADMIN_USER_FILE", **LOST_FILES)
        wait_healthy(host, host.start(command, **LOST_FILES, INFLUXDB_DB_FILE="lost"))
        wait_until("a refusal", lambda: "401" in host.attempt("curl -fsS n1:8086/query -d 'q=SHOW DATABASES'").stderr)

    def test_a_container_starts_on_a_full_disk(self) -> None:
        host = Host(self, "n1")
        volume = host.home / "volume"
        volume.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m", "tmpfs", volume], check=True)
        self.addCleanup(subprocess.run, ["umount", "-l", volume], check=True)
        host.env["QUORATE_DIR"] = str(volume / "quorate")
        process = host.start([*ENTRYPOINT, *CMD], **OPEN)
        wait_healthy(host, process)
        host.run("quorate db create d; echo 'm v=1 1' | quorate write d")
        stop(process)

        # Releases up to 0.1.7 have not recorded the place.
        file = volume / "quorate/host.json"
        record = json.loads(file.read_text())
        del record["place"]
        file.write_text(json.dumps(record))
        self.assertIn("No space left", host.attempt("cat /dev/zero > volume/filler").stderr)
        wait_healthy(host, host.start([*ENTRYPOINT, *CMD], **OPEN))
        self.assertEqual(host.run("quorate export d"), "m v=1 1\n")

    def test_an_open_container_runs_the_command_and_the_scripts_of_influxdb(self) -> None:
        host = Host(self, "n1")
        host.run("""mkdir scripts; echo '-- Nothing yet.' > scripts/1.iql; echo '# DDL' > scripts/2.iql; touch scripts/3.iql""")
        (host.home / "scripts/4.iql").write_text("CREATE USER tel WITH PASSWORD 's'\nGRANT ALL ON \"my-db\" TO tel\n")

        # The host's home is in memory, which does not outlive a container.
        kept = self.enterContext(tempfile.TemporaryDirectory(dir="/var/tmp"))
        host.env["QUORATE_DIR"] = f"{kept}/quorate"
        command = [*ENTRYPOINT, "influxd", "-pidfile", "p", "-config", "/etc/influxdb/influxdb.conf", "--scripts", "scripts"]
        process = host.start(command, **OPEN, INFLUXDB_DB='"my-db"', INFLUXDB_DATA_DIR="/data")
        wait_healthy(host, process)
        self.assertIn('"my-db","ALL', host.run("curl -fg [::1]:8086/query -d 'q=SHOW GRANTS FOR tel'"))
        self.assertRegex(host.log(), "(?s)-pidfile has no effect.*whatever INFLUXDB_DATA_DIR says")
        self.assertNotIn("lost with this container", host.log(), "the directory is on a disk")
        self.assertIn("THP_enabled:\t0", Path(f"/proc/{process.pid}/status").read_text())
        host.refuses("quorate influxd backup /backup", "quorate backup")
        stop(process)

    def test_the_variables_of_listeners(self) -> None:
        host, command = Host(self, "n1"), [*ENTRYPOINT, *CMD]
        (host.home / "types.db").write_text("gauge value:GAUGE:U:U\n")
        variables = OPEN | {f"INFLUXDB_{name}_ENABLED": "true" for name in ["UDP", "GRAPHITE_0", "COLLECTD"]}
        variables |= {"INFLUXDB_UDP_BIND_ADDRESS": "localhost:8089", "INFLUXDB_UDP_RETENTION_POLICY": "year"}
        variables |= {"INFLUXDB_GRAPHITE_DATABASE": "nas", "INFLUXDB_GRAPHITE_0_TEMPLATES_0": "measurement.host"}
        variables |= {"INFLUXDB_GRAPHITE_TEMPLATES": "measurement*,m.udp measurement.host x=1,y=2"}
        variables |= {"INFLUXDB_GRAPHITE_RETENTION_POLICY": "raw"}
        variables |= {"INFLUXDB_COLLECTD_TYPESDB": "types.db", "INFLUXDB_GRAPHITE_1_ENABLED": "true"}
        for name, value in [("UDP_ENABLED", "yes"), ("UDP_BIND_ADDRESS", "8089"), ("COLLECTD_SECURITY_LEVEL", "encrypt")]:
            host.refuses(" ".join(command), f"INFLUXDB_{name}", **variables | {f"INFLUXDB_{name}": value})
        process = host.start(command, **variables)
        wait_healthy(host, process)
        self.assertIn("no effect: INFLUXDB_GRAPHITE_1_ENABLED\n", host.log())
        for number, address in enumerate(["127.0.0.1", "::1"]):
            host.run(f"bash -c 'echo m v=1 {number} > /dev/udp/{address}/8089'")
            for protocol in ["tcp", "udp"]:
                host.run(f"bash -c 'echo m.{protocol} 1 {number} > /dev/{protocol}/{address}/2003'")
        wait_until("both families", lambda: len(host.run("quorate export udp --rp year; quorate export nas").splitlines()) == 6)
        self.assertIn("m,host=tcp value=1", host.run("quorate export nas --rp raw"))
        self.assertIn("m,host=udp,x=1,y=2 value=1", host.run("quorate export nas"))
        # Only Graphite's policy becomes the default.
        host.refuses("quorate export udp", "use --rp year")
        self.assertIn("collectd", host.run("curl -f localhost:8086/query -d 'q=SHOW DATABASES%3B DROP DATABASE collectd'"))
        stop(process)
        wait_healthy(host, host.start(command, **variables))
        self.assertNotIn("collectd", host.run("curl -f localhost:8086/query -d 'q=SHOW DATABASES'"))

    def test_a_single_container_grows_over_ipv6(self) -> None:
        n1, n2 = Host(self, "n1"), Host(self, "n2")
        for number, host in enumerate([n1, n2], 1):
            host.run(f"ip addr add fd00::{number}/64 dev eth0 nodad")
        for flags in [[], ["--advertise", "fd00::1"]]:
            first = n1.start([*ENTRYPOINT, *CMD, *flags], **OPEN, INFLUXDB_DB="d")
            wait_healthy(n1, first)
            if not flags:
                n1.run("echo 'm v=1' | quorate write d")
                n1.refuses("quorate invite n2 --advertise fd00::2", "'container --advertise HOST'")
                stop(first)
        wait_until("the new address", lambda: n1.succeeds(f"quorate invite n2 --advertise fd00::2 > {n2.home}/invite"))
        wait_healthy(n2, n2.start([*ENTRYPOINT, *CMD, "--join", "invite"], **OPEN, **LOST_FILES))
        # A node that others dial does not go back to the loopback address.
        stop(first)
        wait_healthy(n1, n1.start([*ENTRYPOINT, *CMD], **OPEN))
        n2.run("quorate status --wait healthy --members 2")
        self.assertIn("[fd00::1]:7100", n2.run("quorate status --json"))
        self.assertIn(",1]]", n1.run("curl -fg [fd00::2]:8086/query?db=d -d 'q=SELECT count(v) FROM m'"))

    @unittest.skipUnless(HAS_USERS, "only root can act as other users")
    def test_root_takes_the_files_of_any_owner(self) -> None:
        host = Host(self, "n1")
        host.env |= OPEN | {"QUORATE_DIR": "volume/quorate", "QUORATE_UID": "1500"}
        host.run("install -d -o 1000 -g 1000 -m 750 volume; touch outside")
        mount_program(self, host)
        for user in [1000, 0, 1500]:
            process = host.start(as_user(user).split())
            wait_healthy(host, process)
            self.assertEqual(Path(f"/proc/{process.pid}").stat().st_uid, user or 1500)
            stop(process)
            if user == 1000:
                host.refuses(as_user(1234), "with QUORATE_UID=1234")
                host.run("ln -s ../../outside volume/quorate/link; chown -h 1500 volume/quorate; chmod o+x volume")
                host.refuses(as_user(1500), "once as root")
                host.run("chmod o-x volume; chown -R 0 volume/quorate/data/meta")
        self.assertEqual([(host.home / name).stat().st_uid for name in ["volume", "outside"]], [1000, 0])

    def test_the_limit_of_an_lxc_container_is_seen(self) -> None:
        host = Host(self, "n1")
        (host.home / "meminfo").write_text("MemTotal:         524288 kB\n")
        script = "mount --bind meminfo /proc/meminfo; exec quorate container"
        wait_healthy(host, host.start(["unshare", "--mount", "sh", "-ec", script], **OPEN))
        self.assertEqual(json.loads(host.run("quorate status --json"))["nodes"][0]["memory_limit_bytes"], 320 << 20)
        unit = (ROOT / "node/deploy/quorate.service").read_text()
        self.assertNotIn("\nProcSubset=", unit)
        self.assertIn("\nBindReadOnlyPaths=-/proc/meminfo\n", unit)

    def test_an_error_of_the_units_sandbox_gives_the_drop_in(self) -> None:
        host = Host(self, "n1")
        host.run("quorate certs ca --dir pki; quorate certs node --dir pki --name n1; mkdir srv")
        # This is what ProtectSystem=strict does. Each script has a mount namespace of its own.
        script = "mount --bind srv srv; mount -o remount,bind,ro srv; "
        script += "quorate node --data srv --listen 127.0.0.1:0 --certs pki/n1 --bootstrap"
        self.assertRegex(host.attempt(script).stderr, r"Read-only file system \(os error 30\)\n$")
        host.refuses(script, f"\n[Service]\nReadWritePaths={host.home}/srv\n", INVOCATION_ID="1")

    def test_a_first_node_that_has_lost_its_volume_founds_no_second_cluster(self) -> None:
        n1, n2, n3 = (Host(self, name) for name in ["n1", "n2", "n3"])
        invitations = n1.home / "invitations"
        first = f"quorate container --advertise n1 --invitations {invitations}"

        def start(*hosts: Host) -> list[subprocess.Popen[bytes]]:
            lines = [first if it is n1 else f"quorate container --join {invitations / it.name}" for it in hosts]
            processes = [it.start(line.split(), **OPEN, INFLUXDB_DB="d") for it, line in zip(hosts, lines, strict=True)]
            for host, process in zip(hosts, processes, strict=True):
                wait_healthy(host, process)
            return processes

        processes = start(n1)
        n1.run("mkdir invitations; for n in n1 n2 n3; do quorate invite $n --advertise $n > invitations/$n; done")
        processes += start(n2, n3)
        n1.run("echo 'm v=1 1' | quorate write d; quorate status --wait replicated --members 3")
        for process in processes:
            stop(process)

        n1.run(f"mv quorate/pki {n2.home}; rm -r quorate; mv invitations/n1 own")
        n1.refuses(first, "belong to a cluster with", **OPEN)
        n3.run("quorate certs ca --dir second; cat second/ca.crt >> $QUORATE_DIR/certs/ca.crt")
        start(n2, n3)
        self.assertEqual((n3.dir / "certs/ca.crt").read_text().count("BEGIN"), 2)
        n1.refuses("quorate container --advertise n1", "is dialling it", **OPEN)
        # With a directory for invitations, the refusal does not depend on hearing a member again.
        for words in ["is dialling it", "has dialled it"]:
            n1.refuses("quorate container --advertise n1 --invitations none", words, **OPEN)
        n2.run("quorate invite n1 --advertise n1 --ca pki")
        n1.run("mv own invitations/n1")
        for at in [2, 3]:
            [process] = start(n1)
            wait_until("a write", lambda at=at: n2.succeeds(f"curl -f 'n1:8086/write?db=d&consistency=all' -d 'm v=1 {at}'"))
            n2.run("quorate status --wait healthy --members 3")
            for name in ["n1", "n2"]:
                self.assertEqual(len(n2.run(f"quorate export d --node {name}").splitlines()), at)
            stop(process)

    def test_a_copied_or_moved_volume_has_its_own_data(self) -> None:
        host = Host(self, "n1")
        for script, name, after in [
            ("", "quorate", "echo 'm v=1 1' | quorate write d"),
            ("cp -a quorate copy", "copy", "quorate export d | grep v=1; quorate ql 'DROP DATABASE d'"),
            ("mv quorate moved", "moved", "quorate export d | grep v=1"),
        ]:
            host.run(script)
            host.env["QUORATE_DIR"] = str(host.home / name)
            process = host.start([*ENTRYPOINT, *CMD], **OPEN, INFLUXDB_DB="d")
            wait_healthy(host, process)
            host.run(after)
            stop(process)
        self.assertFalse(host.dir.exists())


if __name__ == "__main__":
    main()
