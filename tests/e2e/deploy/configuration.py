"""Starts the image's command as a process, with InfluxDB's configuration file and variables.

Invariant: the lines that the container prints are added as they stand.
"""

import re
import subprocess
import tempfile
import time
import unittest

from container import CMD, ENTRYPOINT, HAS_USERS, HEALTH, OPEN, as_user, mount_program, stop, wait_healthy
from first_import import notices, paste
from hosts import Host, main, wait_until

START = [*ENTRYPOINT, "influxd", "-config", "influxdb.conf"]
ADMIN = {"INFLUXDB_ADMIN_USER": "admin", "INFLUXDB_ADMIN_PASSWORD": "secret"}
SECURE = """\
[data]
index-version = "tsi1"
cache-max-memory-size = "1g"
[http]
bind-address = "127.0.0.1:9086"
auth-enabled = false
https-enabled = true
https-certificate = "pki/web/tls.crt"
https-private-key = "pki/web/tls.key"
[[udp]]
enabled = true
database = "sensors"
"""
QUERY = "curl -sS -o /dev/null -w '%{http_code}' --cacert pki/ca.crt -d 'q=SHOW DATABASES' "
PLAIN_URL, SECURE_URL = "http://localhost:8086/query", "https://localhost:9086/query"


def lines_in(message: str) -> dict[str, str]:
    """The variables that a message or a notice asks for."""
    return dict(re.findall(r"(?:^ +- |add the line )(\w+)=(\S+)", message, re.M))


class Configuration(unittest.TestCase):
    def setUp(self) -> None:
        self.host = Host(self, "n1")
        self.file = self.host.home / "influxdb.conf"
        self.host.run("quorate certs ca --dir pki; quorate certs node --dir pki --name web --san localhost")
        self.process: subprocess.Popen[bytes] | None = None

    def serve(self, command: list[str] = START, **variables: str) -> None:
        """Starts the container again with an empty log, and waits for its health check."""
        if self.process:
            stop(self.process)
        (self.host.home / "log").write_text("")
        self.process = self.host.start(command, **variables)
        self.host.run(" ".join(HEALTH))

    def refusal(self, command: list[str] = START, **variables: str) -> str:
        if self.process:
            stop(self.process)
        ended = self.host.attempt("timeout 90 " + " ".join(command), **variables)
        self.assertEqual(ended.returncode, 1, ended.stderr)
        return ended.stderr.rpartition("quorate: ")[2]

    def status(self, url: str) -> int:
        """The status of a query without a login, or 0 without an answer."""
        return int(self.host.attempt(QUERY + url).stdout)

    def assert_secure(self, status: int = 200) -> None:
        self.assertEqual([self.status(SECURE_URL), self.status(PLAIN_URL)], [status, 0])
        self.assertEqual(re.findall(r"\S+:[89]08\d", self.host.run("ss -Hltun")), ["*:8089", "127.0.0.1:9086"])

    def test_nothing_expires_while_the_retention_is_paused(self) -> None:
        host, quick = self.host, OPEN | {"QUORATE__RETENTION_CHECK_S": "1", "QUORATE__RETENTION_GRACE_S": "0"}
        self.file.write_text("")
        self.serve(**quick)
        host.run("quorate db create d; echo 'm v=1 1' | quorate write d")

        # A file that cannot be parsed keeps the pause of the last start.
        for text in ["[retention]\nenabled = false\n", "[retention"]:
            self.file.write_text(text)
            self.serve(**quick)
            host.run("quorate rp alter d autogen --retention 1d")
            time.sleep(3)
            self.assertEqual(host.run("quorate export d"), "m v=1 1\n")

        self.file.write_text("")
        self.serve(**quick)
        wait_until("the expiry", lambda: host.attempt("quorate export d; echo end").stdout == "end\n")

    def test_a_first_start_refuses_to_lose_its_data_beside_kept_directories(self) -> None:
        # The host's home is in memory, and the mount ends with the command.
        kept = self.enterContext(tempfile.TemporaryDirectory(dir="/var/tmp"))
        self.file.write_text("")
        self.host.refuses(f"mkdir wal; mount --bind {kept} wal; timeout 90 " + " ".join(START), "would be lost", **OPEN)
        self.assertFalse((self.host.dir / "data").exists())

    def test_the_file_is_followed_also_while_it_cannot_be_read(self) -> None:
        host = self.host
        self.file.write_bytes(("\ufeff" + SECURE).replace("\n", "\r\n").encode())
        self.serve(**ADMIN)
        self.assert_secure()
        self.assertIn("no effect: [data] index-version\n", host.log())
        self.assertEqual(notices(host), {})
        host.run("bash -c 'echo m v=1 1 > /dev/udp/127.0.0.1/8089'")
        wait_until("the datagram", lambda: host.run("quorate export sensors") == "m v=1 1\n")

        for text, words in [("[http\n", "cannot parse influxdb.conf: line 1"), ("[http]\nbind-address = 1\n", "is no address")]:
            self.file.write_text(text)
            self.serve()
            self.assert_secure()
            self.assertIn(words, notices(host)["influxdb_config"])

        # A variable still wins. After a start with logins, only the variable ends them.
        self.file.unlink()
        self.serve(INFLUXDB_HTTP_AUTH_ENABLED="true")
        self.assert_secure(401)
        self.file.write_text(SECURE)
        self.serve()
        self.assert_secure(401)
        self.serve(**lines_in(notices(host)["influxdb_config"]))
        self.assert_secure()
        self.assertEqual(notices(host), {})

        # A removed variable counts also while the file is gone.
        self.file.unlink()
        self.serve(QUORATE__GATEWAY_SETTINGS__TLS_POLL_MS="100")
        self.assert_secure(401)

        host.run("mv pki/web/tls.key .")
        wait_until("the notice", lambda: "pki/web/tls.key" in notices(host).get("https_certificate", ""))
        host.run("mv tls.key pki/web")
        wait_until("the end of the notice", lambda: "https_certificate" not in notices(host))

        host.run("rm pki/web/tls.key")
        self.assertIn("pki/web/tls.key", self.refusal())
        self.serve(**OPEN, QUORATE__GATEWAY="127.0.0.1:8086", QUORATE__GATEWAY_SETTINGS__PLAIN="true")
        self.assertEqual([self.status(SECURE_URL), self.status(PLAIN_URL)], [0, 200])

    def test_a_restore_refuses_to_put_protected_data_behind_a_gateway_that_only_the_file_opens(self) -> None:
        host = self.host
        self.file.write_text("[http]\nauth-enabled = false\n")
        self.serve(**ADMIN, INFLUXDB_DB="home")
        # The service itself has been open all along.
        host.run("quorate backup saved; quorate restore saved --database home --as own")

        for value, status in [("true", 401), ("false", 200)]:
            stop(self.process)
            self.process = None
            host.run("rm -r quorate")
            self.serve()
            # On another machine, the command has only an address and a certificate.
            remote = "quorate restore saved --connect 127.0.0.1:7100 --certs quorate/admin"
            host.refuses(remote, "auth-enabled = false", QUORATE_DIR=str(host.home / "elsewhere"))
            self.assertIn(f"INFLUXDB_HTTP_AUTH_ENABLED={value}", host.attempt("quorate restore saved").stderr)
            self.assertNotIn("home", host.run("quorate db ls"))

            self.serve(**ADMIN, INFLUXDB_HTTP_AUTH_ENABLED=value)
            host.run("quorate restore saved")
            self.assertEqual(self.status(PLAIN_URL), status)

    def test_the_file_opens_no_node_that_joins_or_returns(self) -> None:
        first, second = self.host, Host(self, "n2")
        for host in [first, second]:
            (host.home / "influxdb.conf").write_text("[http]\nauth-enabled = false\nmax-body-size = 0\n")
        founder = [*START, "--advertise", "n1", "--invitations", "invitations"]
        self.serve(founder, **ADMIN, QUORATE__FOUND_AFTER_S="0")
        self.assertEqual((self.status(PLAIN_URL), notices(first)), (200, {}))
        self.assertIn("QUORATE__GATEWAY_SETTINGS__MAX_BODY_BYTES", first.log())

        first.run("mkdir invitations; for n in n1 n2; do quorate invite $n --advertise $n > invitations/$n; done")
        joiner = [*START, "--join", f"{first.home}/invitations/n2"]
        for variables, status in [({}, 401), (OPEN, 200), ({}, 401)]:
            process = second.start(joiner, **variables)
            wait_healthy(second, process)
            wait_until(f"the status {status}", lambda status=status: self.status("http://n2:8086/query") == status)
            self.assertEqual(lines_in(notices(second).get("influxdb_config", "")), {} if variables else OPEN)
            stop(process)

        # The cluster needs a majority without the founder.
        third = Host(self, "n3")
        second.start(joiner)
        first.run("quorate status --wait healthy --members 2; quorate invite n3 --advertise n3 > invitations/n3")
        third.start([*ENTRYPOINT, *CMD, "--join", f"{first.home}/invitations/n3"])
        first.run("quorate status --wait replicated --members 3")
        first.kill()
        first.run("rm -r quorate")
        wait_healthy(first, first.start(founder))
        wait_until("the refusal", lambda: self.status(PLAIN_URL) == 401)
        self.assertEqual(lines_in(notices(first)["influxdb_config"]), OPEN)

    def test_a_first_start_names_all_that_it_cannot_follow(self) -> None:
        host = self.host
        self.assertIn("cannot read influxdb.conf", self.refusal(**OPEN))
        self.file.write_text("[http]\n# auth-enabled = false\n")
        host.refuses(" ".join(START), "nobody could log in")
        # InfluxDB ignores keys with underscores.
        self.file.write_text("http_auth_enabled = false\n[http]\nauth-enabled = true\nauth_enabled = false\n")
        host.refuses("timeout 30 " + " ".join(START), "nobody could log in")
        self.assertIn("no effect: [http] auth_enabled, http_auth_enabled\n", host.attempt(" ".join(START)).stderr)

        self.file.write_text(SECURE.replace("tls.key", "ca.crt") + "[[udp]]\nenabled = true\n[[opentsdb]]\nenabled = true\n")
        variables = {"INFLUXDB_CONFIG_PATH": "influxdb.conf", "INFLUXDB_HTTP_UNIX_SOCKET_ENABLED": "true"}
        message = self.refusal([*ENTRYPOINT, *CMD], **variables)
        self.assertRegex(message, r"(?s)ca.crt.*\[\[udp]] \(number 2\).*UNIX_SOCKET.*\[\[opentsdb]]")
        self.assertFalse((host.dir / "data").exists())

        self.file.write_text(self.file.read_text().replace("ca.crt", "tls.key"))
        self.serve([*ENTRYPOINT, *CMD], **variables, **lines_in(message))
        self.assert_secure()
        self.assertEqual(notices(host), {})
        self.serve([*ENTRYPOINT, *CMD], **variables)
        self.assertIn("OpenTSDB", notices(host)["influxdb_config"])

    def test_a_volume_of_an_earlier_release_serves_as_before_until_the_line_is_added(self) -> None:
        host = self.host
        self.serve([*ENTRYPOINT, *CMD], **ADMIN)
        # Releases up to 0.1.9 have written the same files, except for these.
        host.run("sed -i '/^# The gateway follows/d' quorate/node.toml; rm quorate/influxdb-config.json")
        before = (host.dir / "node.toml").read_text()

        self.file.write_text(SECURE)
        variables = {"INFLUXDB_HTTP_BIND_ADDRESS": "127.0.0.1:9086"}
        self.serve(**variables)
        self.assertEqual([self.status(SECURE_URL), self.status(PLAIN_URL)], [0, 401])
        self.assertEqual((host.dir / "node.toml").read_text(), before)

        self.serve(**variables, **lines_in(notices(host)["influxdb_config"]))
        self.assert_secure()
        self.assertEqual(notices(host), {})

    @unittest.skipUnless(HAS_USERS, "only root can act as other users")
    def test_root_gives_what_it_creates_to_the_node_and_reads_no_secret_for_it(self) -> None:
        host = self.host
        host.env |= OPEN | {"QUORATE_DIR": "volume/quorate", "QUORATE_UID": "1500", "INFLUXDB_CONFIG_PATH": "influxdb.conf"}
        mount_program(self, host)
        self.file.write_text(SECURE)
        host.run("chmod 600 influxdb.conf pki/web/tls.key; chmod 755 pki pki/web; mkdir backup other; touch other/file")
        self.assertIn("the user 1500 may not read influxdb.conf", self.refusal(as_user(0).split()))
        host.run("chown 1500 influxdb.conf")
        self.assertIn("'chown 1500 FILE'", self.refusal(as_user(0).split()))
        host.run("chown 1500 pki/web/*")
        self.serve(as_user(0).split())

        host.run("echo 'm v=1 1' > points; quorate write sensors points --state other/state; quorate certs ca --dir other/new/pki")
        host.run("quorate rewrite sensors --measurement m --field v --scale 2 --yes")
        host.refuses("quorate backup other", "is not a backup")
        # This is the backup of an earlier release.
        host.run("QUORATE_UID= quorate backup backup/quorate")
        back_up = as_user(1500).replace("container", "backup backup/quorate")
        paste(host, host.attempt(back_up).stderr.replace("-u 0 ", ""), "backup")
        host.run(back_up)
        self.assertEqual(host.run("find volume/quorate backup other points -uid 0").split(), ["backup", "other", "other/file", "points"])


if __name__ == "__main__":
    main()
