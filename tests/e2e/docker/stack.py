"""A Compose stack with Debian's influxd and a sender, whose service can change between InfluxDB's image and Quorate's.

Invariant: the lines that the service gets with Quorate's image are those of the page, or those that the container has printed.
"""

import hashlib
import json
import re
import subprocess
import time
from pathlib import Path
from typing import Any

from gateway import START, batch
from machine import PEERS, Machine, wait_until, with_share
from page import CHANGING, ROOT, added_lines, command

UP = command("compose up", CHANGING)
LOGS = command("compose logs", CHANGING)
IMAGE, AS_ROOT, OPEN = added_lines(CHANGING)
assert added_lines(ROOT / "README.md") == [IMAGE, AS_ROOT, OPEN]

# Like InfluxDB's own images, this one keeps its files in the volume, and runs as root up to 1.8, or else as the user 1500.
INFLUXDB = """\
FROM {base}
RUN rm -r /var/lib/influxdb && install -d -o {user} -g {user} /var/lib/influxdb
VOLUME /var/lib/influxdb
USER {user}:{user}
CMD ["influxd"]
"""
# The sender prints the time of each point that was acknowledged.
SENDER = """\
while sleep 0.5; do
  now=$(date +%s%N)
  curl -fs -m 20 -u sender:its-own 'http://influxdb:8086/write?db=metrics' -d "beat n=1i $now" && echo "$now"
done
"""
SET_UP = [
    "CREATE DATABASE metrics",
    "CREATE CONTINUOUS QUERY beats ON metrics RESAMPLE FOR 1m BEGIN SELECT count(n) AS n INTO beats FROM beat GROUP BY time(2s) END",
]
USERS = ["CREATE USER admin WITH PASSWORD 'secret' WITH ALL PRIVILEGES", "CREATE USER sender WITH PASSWORD 'its-own'"]
HISTORY = batch(1) | batch(2) | batch(700_000)
RANGE = f"time >= {START}s AND time < {START + 800_000}s"
DASHBOARD = [
    f"SELECT mean(v) FROM load WHERE {RANGE} GROUP BY time(1d), host fill(null)",
    f"SELECT last(v), host FROM load WHERE host =~ /^h7$/ AND {RANGE}",
    f"SELECT non_negative_derivative(max(v), 1s) FROM load WHERE {RANGE} GROUP BY time(1d)",
    "SELECT * FROM load GROUP BY *",
    "SHOW TAG VALUES FROM load WITH KEY = host",
    "SHOW FIELD KEYS FROM load",
    "SHOW CONTINUOUS QUERIES",
    "SHOW USERS",
]


def children(pid: int) -> list[str]:
    """The ids of a process's children, also of those that have ended and were not waited for."""
    return subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True, check=False).stdout.split()


class Stack:
    def __init__(self, machine: Machine, is_bound: bool = False, has_logins: bool = False, is_root: bool = True) -> None:
        self.machine, self.gateway, self.has_logins, self.is_root = machine, machine.gateway, has_logins, is_root
        self.source = str(machine.home / "influxdb") if is_bound else "influxdb"
        # The services besides InfluxDB's and the sender.
        self.services: dict[str, Any] = {}
        user = 0 if is_root else 1500
        machine.run(f"docker build -t {machine.name}-influxdb -", INFLUXDB.format(base=PEERS, user=user))
        if is_bound:
            machine.run(f"install -d -o {user} -g {user} influxdb")

    def describe(self, image: str, lines: list[str], settings: dict[str, Any]) -> None:
        """Writes the Compose file. `lines` are added to the service as a person would merge them."""
        service: dict[str, Any] = {
            "container_name": self.machine.name,
            "ports": [f"127.0.0.1:{self.machine.port}:8086"],
            "environment": ["INFLUXDB_DB=metrics"] + ["INFLUXDB_HTTP_AUTH_ENABLED=true"] * self.has_logins,
            "volumes": [f"{self.source}:/var/lib/influxdb"],
        }
        if not self.is_root:
            service |= {"read_only": True, "cap_drop": ["ALL"]}
        service |= {key: value.copy() if isinstance(value, list) else value for key, value in settings.items()}

        key = "environment"
        for line in lines:
            if line.startswith("- "):
                service.setdefault(key, []).append(line[2:])
            elif line.endswith(":"):
                key = line[:-1]
            else:
                service |= dict([line.split(": ")])

        sender = {"entrypoint": ["sh", "-c", SENDER.replace("$", "$$")], "stop_signal": "SIGKILL", "healthcheck": {"disable": True}}
        images = {"influxdb": image}
        text = "services:\n"
        for name, keys in ({"influxdb": service, "sender": sender} | self.services).items():
            text += f"  {name}:\n    image: {images.get(name, self.machine.name)}\n"
            text += "".join(f"    {key}: {json.dumps(value)}\n" for key, value in keys.items())
        (self.machine.home / "compose.yaml").write_text(with_share(text) + "volumes: { influxdb: {}, quorate: {} }\n")

    def start_influxdb(self, **settings: object) -> None:
        self.describe(f"{self.machine.name}-influxdb", [], settings)
        self.machine.run(UP)
        wait_until("InfluxDB", lambda: self.gateway.send("/ping")[0] == 204)

    def start_quorate(self, lines: list[str], **settings: object) -> None:
        assert IMAGE == "image: quorate"
        self.describe(self.machine.name, lines, settings)
        self.machine.run(UP)

    def lines_of_page(self) -> list[str]:
        return [AS_ROOT] * self.is_root + [OPEN] * (not self.has_logins)

    def refusal(self) -> tuple[str, list[str]]:
        """Waits for the container's exit, and returns its last message and the lines in it."""
        assert self.machine.run(f"docker wait {self.machine.name}").strip() == "1", self.machine.log()
        message = self.machine.log().rpartition("quorate: ")[2]
        return message, re.findall(r"^    +(.*)", message, re.M)

    def fill(self) -> None:
        """Gives a new InfluxDB its users, definitions and history."""
        grants = ["GRANT WRITE ON metrics TO sender"]
        for statement in USERS + SET_UP + grants if self.has_logins else SET_UP:
            self.gateway.ask(statement)
        self.gateway.write(HISTORY)

    def compose(self, arguments: str) -> str:
        return self.machine.run(f"docker compose {arguments}")

    def dashboard(self) -> dict[str, Any]:
        """The answers to a dashboard's queries. Only InfluxDB has the database _internal."""
        answers = {}
        for query in DASHBOARD:
            [result] = json.loads(self.gateway.insist("/query", "", q=query, epoch="ms"))["results"]
            assert "error" not in result, (query, result)
            answers[query] = [series for series in result.get("series", []) if series.get("name") != "_internal"]
        return answers

    def expect(self, answers: dict[str, Any]) -> None:
        for query, found in self.dashboard().items():
            assert found == answers[query], f"{query}:\n{str(found)[:500]}\ninstead of\n{str(answers[query])[:500]}"

    def acknowledged(self) -> set[int]:
        return set(map(int, self.compose("logs --no-log-prefix sender").split()))

    def send_some(self) -> None:
        """Lets the sender run until it has had some more points acknowledged."""
        self.compose("up -d sender")
        before = len(self.acknowledged())
        wait_until("the sender's points", lambda: len(self.acknowledged()) >= before + 6)

    def lost(self) -> set[int]:
        """The acknowledged points that the service lacks."""
        acknowledged = self.acknowledged()
        [result] = json.loads(self.gateway.insist("/query", "", q="SELECT n FROM beat", epoch="ns"))["results"]
        return acknowledged - {at for at, _ in result["series"][0]["values"]}

    def wait_for_results(self) -> None:
        """Waits until the continuous query has the right result in each window up to now."""
        before = f"time < {int(time.time()) // 2 * 2}s"

        def is_complete() -> bool:
            wanted = self.gateway.ask(f"SELECT count(n) FROM beat WHERE time > now() - 1h AND {before} GROUP BY time(2s) fill(none)")
            return self.gateway.ask(f"SELECT n FROM beats WHERE n > 0 AND {before}") == wanted

        wait_until("the results of the continuous query", is_complete)

    def volume(self) -> Path:
        mounts = self.machine.inspect()["Mounts"]
        return next(Path(mount["Source"]) for mount in mounts if mount["Destination"] == "/var/lib/influxdb")

    def influxdb_files(self) -> dict[Path, object]:
        """The owner, mode and content of everything in the volume that is not Quorate's."""
        volume, found = self.volume(), {}
        for path in [volume, *volume.rglob("*")]:
            if not path.is_relative_to(volume / "quorate"):
                status = path.stat()
                found[path] = status.st_uid, status.st_gid, status.st_mode, path.is_file() and hashlib.sha256(path.read_bytes()).digest()
        return found

    def check_owners(self) -> None:
        """All of Quorate's files belong to the user 1500."""
        strangers = self.machine.attempt(f"find {self.volume()}/quorate ! -uid 1500 -o ! -gid 1500").stdout
        assert not strangers, strangers

    def check_processes(self) -> None:
        """The node is the only process of Quorate, and does not run as root."""
        pid = self.machine.inspect()["State"]["Pid"]
        assert Path(f"/proc/{pid}").stat().st_uid == 1500
        assert not children(pid)

    def notices(self) -> dict[str, str]:
        health = json.loads(self.compose("exec -T influxdb curl -s 127.0.0.1:7180/health"))
        return {it["reason"]: it["detail"] for it in health["warnings"] if not it["reason"].startswith("disk_")}

    def paste(self, message: str, words: str) -> str:
        """Runs the command of a message that has these words."""
        [line] = [it for it in re.findall(r"'(docker exec [^']*)'", message) if words in it]
        return self.machine.run(line.replace("CONTAINER", self.machine.name) + " 2>&1")
