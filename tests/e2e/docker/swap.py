"""A service of InfluxDB gets Quorate's image as the page says, and keeps its history."""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from gateway import START, Gateway
from machine import Machine, free_port, wait_until
from page import CHANGING, GOING_BACK, command
from single import BUILD, released
from stack import AS_ROOT, HISTORY, LOGS, OPEN, Stack, children

READY = command("/ready", CHANGING)
REPORT = command("first-start-import.txt", CHANGING)
EXPORT = command("quorate export", GOING_BACK)
WRITE_BACK = command("^LC_ALL=C awk ", GOING_BACK)
IMPORT_NEWER = command("--import-newer", GOING_BACK)
IMPORT_RUNNING = command("quorate import influx http", CHANGING)
WAIT = command("^quorate status --wait replicated")
REMOVABLE = "can be removed"
FIELDS = [f"f{number}" for number in range(10)]


def swap(machine: Machine, is_bound: bool = False, has_logins: bool = False, is_root: bool = True) -> str:
    stack = Stack(machine, is_bound, has_logins, is_root)
    lines = stack.lines_of_page()
    stack.start_influxdb()
    stack.fill()
    stack.send_some()
    answers = stack.dashboard()
    stack.compose("stop influxdb")
    files = stack.influxdb_files()

    if lines:
        stack.start_quorate([])
        message, printed = stack.refusal()
        assert [line for line in printed if line != "environment:"] == lines, message
        assert not (stack.volume() / "quorate").exists()

    stack.start_quorate(lines)
    machine.wait_serving()
    stack.expect(answers)
    stack.check_processes()
    stack.check_owners()
    assert REMOVABLE in machine.run(LOGS.replace(" -f", ""))
    assert "_internal" in machine.run(REPORT)
    assert Gateway(machine.port, "wrong").send("/query", q="SHOW DATABASES")[0] == (401 if has_logins else 200)
    stack.send_some()
    stack.wait_for_results()
    stack.compose("stop sender")
    assert not stack.lost()
    assert not stack.notices()

    # Back to InfluxDB, with the points of the meantime.
    machine.run(EXPORT.replace("2027-01-01", time.strftime("%Y-%m-%d", time.gmtime(time.time() - 3600))))
    assert stack.influxdb_files() == files
    stack.start_influxdb()
    stack.expect(answers)
    assert stack.lost()
    machine.run(WRITE_BACK.replace("localhost:8086", f"127.0.0.1:{machine.port}"))
    assert not stack.lost()
    stack.send_some()
    stack.compose("stop sender")

    # Forth again. The container exits until the points of the meantime are imported.
    stack.start_quorate(lines)
    message = stack.refusal()[0]
    [printed_import] = re.findall(r"'(docker compose run [^']*)'", message.replace("SERVICE", "influxdb"))
    assert IMPORT_NEWER.startswith(printed_import), message
    machine.run(printed_import)
    stack.start_quorate(lines[1:] if is_root else lines)
    machine.wait_serving()
    assert not stack.notices()
    assert not stack.lost()
    stack.expect(answers)
    stack.check_owners()
    return f"{len(HISTORY) + len(stack.acknowledged())} points have gone forth, back and forth"


def troubled(machine: Machine) -> str:
    """Too little space, a disk that fills, and a damaged block. Then the result grows to three nodes."""
    stack = Stack(machine, is_bound=True, has_logins=True)
    volume = machine.home / "influxdb"
    machine.run(f"mount -t tmpfs -o size=120m,mode=755 tmpfs {volume}")
    try:
        stack.start_influxdb()
        stack.fill()
        write_fleet(stack.gateway, 1_000_000)
        stack.gateway.write({f"aaa v={number} {START + number}" for number in range(100)})
        # A backup makes InfluxDB write its cache as TSM files, whose first block is that of the first measurement.
        stack.compose("exec -T influxdb influxd backup -portable /tmp/backup")
        answers, sums = stack.dashboard(), fleet_sums(stack.gateway)
        stack.compose("stop influxdb")
        [damaged] = [file for file in volume.glob("data/metrics/*/*/*.tsm") if b"aaa#!~#v" in file.read_bytes()]
        with damaged.open("r+b") as file:
            file.seek(20)
            file.write(b"damage")
        files = stack.influxdb_files()

        stack.start_quorate([AS_ROOT])
        assert "QUORATE_FIRST_START_IMPORT_SPACE" in stack.refusal()[0]
        assert not (volume / "quorate/data").exists()

        stack.start_quorate([AS_ROOT, "- QUORATE_FIRST_START_IMPORT_SPACE=100MiB"])
        message = stack.refusal()[0]
        assert "is full" in message and "retention" not in message, message
        stack.check_owners()

        machine.run(f"mount -o remount,size=4g {volume}")
        first = {"command": "container --advertise influxdb"}
        stack.start_quorate([AS_ROOT], **first)
        machine.wait_serving()
        stack.expect(answers)
        assert fleet_sums(stack.gateway) == sums
        assert REMOVABLE not in machine.log() and "aaa" in machine.run(REPORT)
        stack.paste(stack.notices()["import_incomplete"], " rm ")
        wait_until("the end of the notice", lambda: not stack.notices())
        assert stack.influxdb_files() == files

        grow(stack, first)
        stack.expect(answers)
        assert fleet_sums(stack.gateway) == sums
    finally:
        machine.attempt(f"docker compose kill; umount --lazy {volume}")
    return "the other two nodes answer with the history and the old passwords"


def grow(stack: Stack, first: dict[str, Any]) -> None:
    """Adds two nodes, stops the first one, and turns the stack to the third one's gateway."""
    machine = stack.machine
    machine.run("install -d -o 1500 invitations")
    for name in ["n2", "n3"]:
        stack.gateway = Gateway(free_port())
        machine.run(f"docker exec {machine.name} quorate invite {name} --advertise {name} > invitations/{name}")
        mounts = [f"{machine.home}/invitations:/invitations:ro"]
        ports = [f"127.0.0.1:{stack.gateway.port}:8086"]
        stack.services[name] = {"command": f"container --join /invitations/{name}", "volumes": mounts, "ports": ports}

    stack.start_quorate([], **first)
    stack.compose("up -d n2 n3")
    machine.wait_serving()
    stack.compose(f"exec -T influxdb {WAIT}")
    stack.compose("stop influxdb")


def declined(machine: Machine) -> str:
    """Services that must not import as they stand: beside a running InfluxDB, and with its directories mounted one by one."""
    stack = Stack(machine, is_bound=True, is_root=False)
    stack.start_influxdb()
    stack.fill()
    answers = stack.dashboard()

    # Root cannot test the lease on the files of another user.
    beside = f"{machine.name}-beside"
    flags = f"--user 0 --network {machine.name}_default -e {OPEN[2:]} -v {stack.source}:/var/lib/influxdb"
    machine.follow(f"docker run -d --name {beside} {flags} quorate")
    machine.wait_healthy(beside)
    assert "'quorate import influx URL'" in machine.log(beside)
    assert "metrics" not in machine.run(f"docker exec {beside} quorate db ls")
    machine.run(IMPORT_RUNNING.replace("exec quorate", f"exec {beside}"))
    assert len(machine.run(f"docker exec {beside} quorate export metrics").splitlines()) == len(HISTORY)
    stack.check_owners()
    machine.run(f"docker rm --force {beside}; rm -r influxdb/quorate")

    parts = {"volumes": [f"{stack.source}/{part}:/var/lib/influxdb/{part}" for part in ["meta", "data", "wal"]]}
    stack.compose("down")
    stack.start_quorate([], **parts)
    message, lines = stack.refusal()
    assert "would be lost" in message and "- SETUID" in lines, message
    stack.start_quorate(lines, **parts)
    machine.wait_serving()
    stack.expect(answers)
    stack.check_processes()
    return f"the {len(lines)} printed lines were enough"


def after_release(machine: Machine) -> str:
    """The last release has run on the volume, or runs on it after the import."""
    stack = Stack(machine)
    new, old = machine.program, released(machine)
    stack.start_influxdb()
    stack.fill()
    answers = stack.dashboard()

    def start(program: Path) -> None:
        stack.compose("stop influxdb")
        machine.check_out(program)
        machine.follow(BUILD)
        stack.start_quorate([AS_ROOT, OPEN])
        machine.wait_serving()

    for program in [new, old, new]:
        start(program)
        stack.expect(answers)
    assert not stack.notices()

    stack.compose("stop influxdb")
    machine.run(f"rm -r {stack.volume()}/quorate")
    start(old)
    if not stack.gateway.points():
        start(new)
        assert not stack.gateway.points()
        stack.paste(machine.log(), "import")
    assert stack.gateway.points() == HISTORY
    return "both releases open the imported volume, and the upgrade imports nothing by itself"


def write_fleet(gateway: Gateway, values: int) -> None:
    """Writes 100 series of ten fields, with a point every minute."""

    def write(first: int) -> None:
        lines = []
        for minute in range(first, min(first + 100, values // 1_000)):
            for host in range(100):
                fields = ",".join(f"{name}={(minute * 31 + host * 17) * (at + 3) % 1_009 / 8}" for at, name in enumerate(FIELDS))
                lines.append(f"fleet,host=h{host} {fields} {START + 60 * minute}")
        gateway.insist("/write", "\n".join(lines), precision="s")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(write, range(0, values // 1_000, 100)))


def fleet_sums(gateway: Gateway) -> list[Any]:
    """The values are eighths, so their sums are exact in any order."""
    return [gateway.ask(f"SELECT count({name}), sum({name}) FROM fleet GROUP BY host") for name in FIELDS]


def with_fleet(machine: Machine, values: int) -> tuple[Stack, list[Any]]:
    stack = Stack(machine)
    stack.start_influxdb()
    stack.fill()
    write_fleet(stack.gateway, values)
    sums = fleet_sums(stack.gateway)
    stack.compose("stop influxdb")
    return stack, sums


def restarted(machine: Machine) -> str:
    """The container is killed again and again, long before one start could finish.

    Each start gets a budget of CPU time, so that neither the build nor the load of the machine decides the result. The budget
    grows only after a start that has recorded no progress.
    """
    stack, sums = with_fleet(machine, 6_000_000)
    stack.start_quorate([AS_ROOT, OPEN])
    budget, spent, recorded, kills, seen = 0.5, 0.0, 0, 0, ""

    def serves() -> bool:
        return stack.gateway.send("/ping")[0] == 204

    while True:
        pid = machine.inspect()["State"]["Pid"]
        wait_until("the end of the budget", lambda pid=pid, budget=budget: cpu_seconds(pid) >= budget or serves())
        if serves():
            break

        seen += machine.attempt(READY).stdout
        spent += cpu_seconds(pid)
        machine.run(f"docker kill {machine.name}")
        kills += 1
        stack.check_owners()

        before, recorded = recorded, sum(file.stat().st_size for file in stack.volume().glob("quorate/import-state-*"))
        budget *= 2 if recorded == before else 1
        assert budget <= 60, seen
        machine.run(f"docker start {machine.name}")

    assert fleet_sums(stack.gateway) == sums
    assert re.search(r"importing InfluxDB's files: .* \d+ %", seen), seen
    assert REMOVABLE in machine.log() and not stack.notices()
    return f"the import has finished after {kills} kills, with at most {budget} s of CPU time for a start, and {spent:.0f} s in all"


def cpu_seconds(pid: int) -> float:
    """The CPU time of a container's first process and its children."""
    ticks = 0
    for process in [pid, *children(pid)]:
        with suppress(FileNotFoundError, ProcessLookupError):
            ticks += sum(map(int, Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


def large(machine: Machine) -> str:
    values = int(os.environ.get("QUORATE_VALUES", 100_000_000))
    stack, sums = with_fleet(machine, values)

    begun = time.monotonic()
    stack.start_quorate([AS_ROOT, OPEN], mem_limit="512m", memswap_limit="512m")
    wait_until("the import", lambda: stack.gateway.send("/ping")[0] == 204 or not machine.inspect()["State"]["Running"], 6 * 3600)
    seconds = time.monotonic() - begun

    state, log = machine.inspect()["State"], machine.log()
    assert state["Running"] and not state["OOMKilled"], state
    assert REMOVABLE in log and fleet_sums(stack.gateway) == sums
    print("".join(re.findall(r"note: .*\n", log)), end="")
    return f"{values:,} values are served {seconds:.0f} s after the change, within 512 MiB"
