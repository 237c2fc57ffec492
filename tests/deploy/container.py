"""Runs the commands of the Dockerfile and of the Compose file as processes.

Invariant: commands, variables and the health check are read from those files. Only their paths are replaced.
"""

import json
import re
import shutil
import subprocess
import unittest
from pathlib import Path
from typing import Any

import yaml
from hosts import ROOT, Host, main, wait_until

DOCKERFILE = (ROOT / "Dockerfile").read_text()
ENTRYPOINT, CMD, HEALTH = (json.loads(re.findall(rf"^{word} .*?(\[.*\])$", DOCKERFILE, re.M)[0]) for word in ["ENTRYPOINT", "CMD", "HEALTHCHECK"])
VOLUME, DIRECTORY = (re.findall(pattern, DOCKERFILE, re.M)[0] for pattern in [r"^VOLUME (\S+)", r"^ENV QUORATE_DIR=(\S+)"])


def wait_healthy(host: Host, process: subprocess.Popen[bytes]) -> None:
    """Waits until the health check passes, and the gateway listens."""

    def is_healthy() -> bool:
        assert process.poll() is None, host.log()
        return host.succeeds(" ".join(f"'{word}'" for word in HEALTH) + "; curl -f 127.0.0.1:8086/ping")

    wait_until(f"the health of {host.name}", is_healthy)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stops a container, which must end cleanly."""
    process.terminate()
    assert process.wait(30) == 0


class Container(unittest.TestCase):
    def test_the_variables_and_scripts_of_influxdb(self) -> None:
        host, sender = Host(self, "n1"), Host(self, "n2")
        volume, scripts = host.home / "volume", host.home / "scripts"
        host.env["QUORATE_DIR"] = DIRECTORY.replace(VOLUME, str(volume))
        (volume / "meta").mkdir(parents=True)
        (volume / "meta/meta.db").write_text("InfluxDB's")
        command = [*ENTRYPOINT, *CMD, "--scripts", str(scripts)]
        host.refuses(" ".join(command), "INFLUXDB_ADMIN_USER")

        scripts.mkdir()
        (scripts / "1.iql").write_text("CREATE DATABASE other\r\nUSE other\r\nINSERT runs v=1\r\n")
        (scripts / "2.iql").write_text("CREATE RETENTION POLICY")
        (host.home / "password").write_text("it's secret\n")
        variables = {"INFLUXDB_DB": "my db", "INFLUXDB_ADMIN_USER": "boss", "INFLUXDB_ADMIN_PASSWORD": "b", "INFLUXDB_READ_USER": "dash"}
        variables |= {"INFLUXDB_WRITE_USER": "tel", "INFLUXDB_WRITE_USER_PASSWORD_FILE": "password", "QUORATE__MEMORY": "300MiB"}
        host.refuses(" ".join(command), "2.iql has failed", **variables)
        (scripts / "2.iql").write_text('CREATE RETENTION POLICY week ON "my db" DURATION 1w REPLICATION 1')
        for start in range(2):
            process = host.start(command, **variables)
            wait_healthy(host, process)
            reader = re.findall(r"the password of dash is (\w+)", host.log())
            self.assertEqual(len(reader), 1)
            write, read = f"n1:8086/write?db=my+db -d 'm v=1 {start}'", "n1:8086/query?db=my+db -d 'q=SELECT count(v) FROM m'"
            wait_until("a write", lambda: sender.succeeds(f"""curl -f -u "tel:it's secret" {write}"""))
            self.assertIn(f",{start + 1}]]", sender.run(f"curl -f -u dash:{reader[0]} {read}"))
            sender.refuses(f"curl -fsS -u dash:{reader[0]} {write}", "403")
            sender.refuses(f"curl -fsS {read}", "401")
            self.assertIn("week", sender.run("curl -f -u boss:b n1:8086/query?db=my+db -d 'q=SHOW RETENTION POLICIES'"))
            self.assertEqual(len(host.run("quorate export other").splitlines()), 1)
            self.assertEqual(json.loads(host.run("quorate status --json"))["nodes"][0]["memory_limit_bytes"], 300 << 20)
            stop(process)
            variables = {"QUORATE__MEMORY": "300MiB"}
        self.assertIn("quorate import influx", host.log())
        self.assertNotIn("it's secret", host.log())
        self.assertEqual(sorted(path.name for path in volume.iterdir()), ["meta", "quorate"])
        self.assertEqual((volume / "meta/meta.db").read_text(), "InfluxDB's")

    def test_an_open_container_closes_only_with_a_token(self) -> None:
        host, command = Host(self, "n1"), [*ENTRYPOINT, *CMD]
        for script in ["curl -f n1:8086/query -d 'q=CREATE DATABASE d'", "quorate token create t --role admin"]:
            process = host.start(command, INFLUXDB_HTTP_AUTH_ENABLED="false")
            wait_healthy(host, process)
            host.run(script)
            stop(process)
            if "curl" in script:
                host.refuses(" ".join(command), "nobody could log in")
        wait_healthy(host, host.start(command))
        wait_until("a refusal", lambda: "401" in host.attempt("curl -fsS n1:8086/query -d 'q=SHOW DATABASES'").stderr)

    def test_the_compose_file(self) -> None:
        compose = yaml.safe_load((ROOT / "node/deploy/compose.yaml").read_text().replace("$$", "$"))
        hosts = {name: Host(self, name) for name in compose["services"] if name != "grafana"}
        shared = Path("/run/compose")
        self.addCleanup(shutil.rmtree, shared)
        for name in compose["volumes"]:
            (shared / name).mkdir(parents=True)
        (shared / "password").write_text("a b:c")

        def start(name: str) -> subprocess.Popen[bytes]:
            service: dict[str, Any] = compose["services"][name]
            paths = {mount.split(":")[1]: mount.split(":")[0] for mount in service["volumes"]}
            paths |= {f"/run/secrets/{secret}": secret for secret in service.get("secrets", [])}
            paths |= {config["target"]: config["source"] for config in service.get("configs", [])}

            def here(text: str) -> str:
                return re.sub("|".join(paths), lambda found: str(shared / paths[found[0]]), text)

            for config in service.get("configs", []):
                (shared / config["source"]).write_text(here(compose["configs"][config["source"]]["content"]))
            entry = service.get("entrypoint", ENTRYPOINT if service["image"] == "quorate" else [name])
            hosts[name].env |= {key: here(value) for key, value in {"QUORATE_DIR": DIRECTORY, **service.get("environment", {})}.items()}
            return hosts[name].start([*entry, *map(here, service["command"])])

        start("prometheus")
        for up in range(2):
            nodes = {"n1": start("n1")}
            self.assertEqual(start("invite").wait(90), 0, hosts["invite"].log())
            nodes |= {name: start(name) for name in ["n2", "n3"]}
            for at, (name, process) in enumerate(nodes.items(), 3 * up):
                wait_healthy(hosts[name], process)
                wait_until("a write", lambda: hosts["invite"].succeeds(f"curl -f -u 'admin:a b:c' {name}:8086/write?db=metrics -d 'm v=1 {at}'"))
            hosts["n3"].run("quorate status --wait replicated --members 3")
            self.assertEqual(len(hosts["n2"].run("quorate export metrics --consistency all").splitlines()), 3 * up + 3)
            scraped = "curl -f prometheus:9090/api/v1/query -d 'query=sum(quorate_node_healthy)'"
            wait_until("the scrapes", lambda: up or '"3"' in hosts["invite"].attempt(scraped).stdout)
            for process in nodes.values():
                stop(process)


if __name__ == "__main__":
    main()
