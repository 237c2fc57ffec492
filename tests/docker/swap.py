"""A running service of InfluxDB gets another `image:` line, and its points are imported."""

import json
from functools import partial

from gateway import Gateway, batch
from machine import PEERS, Machine, free_port, wait_until, with_share
from page import command

IMPORT = command("quorate import influx")

# Like InfluxDB's own image, this one runs as root and keeps its files in the volume.
IMAGE = f'FROM {PEERS}\nRUN chown -R root: /var/lib/influxdb\nVOLUME /var/lib/influxdb\nCMD ["influxd"]\n'
SERVICES = """\
services:
  db:
    image: {image}
    container_name: {name}
    command: influxd
    environment: {{ INFLUXDB_DB: metrics, INFLUXDB_HTTP_AUTH_ENABLED: "false" }}
    volumes: ["data:/var/lib/influxdb"]
    ports: ["127.0.0.1:{port}:8086"]
    {user}
  influxdb:
    profiles: [old]
    image: {name}-influxdb
    volumes: ["data:/var/lib/influxdb"]
    ports: ["127.0.0.1:{old_port}:8086"]
volumes: {{ data: {{}} }}
"""


def swap(machine: Machine) -> str:
    name, old = machine.name, Gateway(free_port())
    services = partial(SERVICES.format, name=name, port=machine.port, old_port=old.port)

    def up(image: str, user: str = "") -> None:
        (machine.home / "compose.yaml").write_text(with_share(services(image=image, user=user)))
        machine.run("docker compose up -d db")

    def imported(flags: str = "") -> str:
        return machine.run(machine.own(IMPORT).replace("exec", f"exec {flags}") + " 2>&1")

    def states() -> list[str]:
        return machine.follow("docker exec -u 0 quorate sh -c 'cd $QUORATE_DIR; wc -l import-state-*'").split()

    machine.run(f"docker build -t {name}-influxdb -", IMAGE)
    up(f"{name}-influxdb")
    machine.gateway.ask("CREATE DATABASE metrics")
    points = batch(1) | batch(700_000)
    machine.gateway.write(points)

    up(name)
    wait_until("the refusal", lambda: not machine.inspect()["State"]["Running"])
    assert "'user: root'" in machine.log()
    up(name, "user: root")
    machine.wait_serving()
    assert "has the files of an InfluxDB" in machine.log()
    machine.gateway.write(batch(2))
    machine.run("docker compose up -d influxdb")
    assert old.points() == points
    imported()
    assert machine.gateway.points() == points | batch(2)

    # The state that root has left does not stop the image's user.
    up(name)
    machine.wait_serving()
    old.write(batch(3))
    imported()
    assert machine.gateway.points() == points | batch(2) | batch(3)
    before = states()
    assert "import-state-1500" in before, before

    # A new container continues, also with a user that the image does not know.
    machine.run("docker compose stop db")
    machine.run(f"docker run --rm -v {name}_data:/v {PEERS} chown -R 4242 /v/quorate")
    machine.run(f"docker run --rm -v {name}_data:/v {PEERS} mv /v/quorate/import-state-1500 /v/quorate/import-state-4242")
    up(name, 'user: "4242"')
    machine.wait_serving()
    again = json.loads(machine.follow(f"{IMPORT} --json"))
    assert (again["influxdb"], again["copied"], again["missing"]) == (300, 0, 0), again
    assert old.points() == points | batch(3)
    return f"{len(points | batch(3))} points are imported"
