"""One container: the first start, a backup and its restore, a full disk, limits, and an upgrade."""

import json
import os
import re
import subprocess
from pathlib import Path

from gateway import Gateway, Load, batch, exported
from machine import Machine, wait_until
from page import command

BUILD = command(r"^docker build -t quorate \.$")
BUILD_WITH_PROGRAM = command("PROGRAM=built")
RUN = command("^docker run .*INFLUXDB_DB")
STATUS = command("quorate status$")
PROMPT = command("-it quorate quorate ql")
BACKUP = command("quorate backup")
COPY_CA = command("^docker cp")
RESTORE = command("^quorate restore")
STOP = command("^docker stop")


def released(machine: Machine) -> Path:
    """The last release's program, without its symbols."""
    program = machine.home / "released"
    subprocess.run(["strip", "-o", program, os.environ["QUORATE_OLD"]], check=True)
    return program


def version(machine: Machine, container: str) -> str:
    return machine.run(f"docker exec {container} quorate --version")


def backup(machine: Machine) -> str:
    machine.flags = machine.own(" -v backups:/backup")
    machine.follow(RUN)
    machine.wait_healthy()
    assert "n1" in machine.follow(STATUS)
    assert Gateway(machine.port, "wrong").send("/query", q="SHOW DATABASES")[0] == 401
    points = batch(1) | batch(700_000)
    machine.gateway.write(points)
    machine.follow(BACKUP)
    machine.follow(COPY_CA)
    assert "PRIVATE KEY" in (machine.home / "pki/ca.key").read_text()

    # `script` gives the command a terminal. The prompt discards what is typed ahead.
    typing = """while sleep 1; do echo "SET PASSWORD FOR admin = 'changed'"; sleep 1; echo exit; done"""
    machine.run(f"{typing} | script -qec '{machine.own(PROMPT)}' /dev/null")
    machine.gateway.password = "changed"
    wait_until("the new password", lambda: machine.gateway.send("/query", q="SHOW DATABASES")[0] == 200)
    machine.follow(STOP.replace("&&", "&& docker wait quorate | grep -x 0 &&"))

    machine.run(f"docker volume rm {machine.name}")
    machine.follow(RUN.replace("-e INFLUXDB_DB=metrics", ""))
    machine.gateway.password = "secret"
    machine.wait_serving()
    machine.follow(f"docker exec quorate {RESTORE}")
    assert machine.gateway.points() == points
    return f"{len(points)} points are restored"


def full_disk(machine: Machine) -> str:
    machine.run(f"docker volume create -o type=tmpfs -o device=tmpfs -o o=size=400m,uid=1500 {machine.name}")
    machine.flags = "--health-interval 1s --health-timeout 60s"
    machine.follow(RUN)
    machine.wait_healthy()
    machine.gateway.write(batch(1))

    def health() -> str:
        return machine.follow("docker exec quorate curl -s -w '%{http_code}' 127.0.0.1:7180/health")

    def probes() -> dict[str, int]:
        return {it["Start"]: it["ExitCode"] for it in machine.inspect()["State"]["Health"]["Log"]}

    machine.attempt(machine.own("docker exec quorate dd if=/dev/zero of=/var/lib/influxdb/filler bs=1M"))
    wait_until("the full disk", lambda: re.search('(?s)"disk_full".*503$', health()))
    earlier = probes()
    wait_until("five further health checks", lambda: not probes().keys() & earlier.keys())
    assert set(probes().values()) == {0}, machine.inspect()["State"]["Health"]
    assert machine.gateway.points() == batch(1)
    machine.follow("docker exec quorate rm /var/lib/influxdb/filler")
    machine.gateway.write(batch(2))
    assert machine.gateway.points() == batch(1) | batch(2)
    return "the container stays healthy, and answers queries"


def limited(machine: Machine, flags: str, batches: int, size: int) -> int:
    """Writes and reads under these flags, kills the container, and compares. Returns the number of points."""
    machine.flags = flags
    machine.follow(RUN)
    machine.wait_serving()
    with Load([machine.gateway] * 4, size, pause=0) as load:
        load.wait_for(batches)
        state = machine.inspect()["State"]
        assert state["Running"] and not state["OOMKilled"], state
        machine.follow("docker kill quorate")
    machine.follow("docker start quorate")
    machine.wait_serving()
    load.compare(flags, exported(machine.follow("docker exec quorate quorate export metrics")))
    if "--memory" in flags:
        [node] = json.loads(machine.follow(f"{STATUS} --json"))["nodes"]
        assert node["memory_limit_bytes"] <= 256 << 20, node
    assert not machine.inspect()["State"]["OOMKilled"]
    machine.follow(f"{STOP} && docker volume rm quorate")
    return len(load.promised())


LIMITS = ["--memory 256m --memory-swap 256m", "--cpus 0.5", "--read-only", "--cap-drop ALL"]


def limits(machine: Machine) -> str:
    return f"{limited(machine, ' '.join(LIMITS), 10, 200)} points are kept under all limits at once"


def each_limit(machine: Machine) -> str:
    counts = [limited(machine, flags, 100 if "--memory" in flags else 10, 5_000) for flags in LIMITS]
    return ", ".join(f"{count} points with {flags}" for count, flags in zip(counts, LIMITS, strict=True))


def upgrade(machine: Machine) -> str:
    new = machine.program
    machine.check_out(released(machine))
    machine.follow(BUILD)
    machine.flags = machine.own(" -v backups:/backup")
    machine.follow(RUN)
    machine.wait_serving()
    old = version(machine, machine.name)
    machine.gateway.write(batch(1))
    machine.follow(BACKUP)
    machine.gateway.write(batch(2))
    machine.check_out(new)
    for line in [BUILD, STOP, RUN]:
        machine.follow(line)
    machine.wait_healthy()
    assert version(machine, machine.name) == machine.run(f"{new} --version")
    assert machine.gateway.points() == batch(1) | batch(2)

    # The old release's volume is mounted at another path, as on a copy of it.
    machine.follow(STOP)
    machine.follow(RUN.replace(":/var/lib/influxdb", ":/data -e QUORATE_DIR=/data/quorate"))
    machine.wait_serving()
    assert machine.gateway.points() == batch(1) | batch(2)

    machine.follow(f"{STOP} && docker volume rm quorate")
    machine.follow(RUN.replace("-e INFLUXDB_DB=metrics", ""))
    machine.wait_serving()
    machine.follow(f"docker exec quorate {RESTORE}")
    assert machine.gateway.points() == batch(1)
    return f"the volume and the backup of {old.strip()} are whole"
