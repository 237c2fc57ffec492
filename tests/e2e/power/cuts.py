#!/usr/bin/env python3
"""Cuts the power of a Debian machine on which a node runs under its systemd unit.

After each cut the node must start by itself, report no damage, and have every batch, database and deletion that it has acknowledged.

  record    `quorate init`, then writes, folds, dense passes, new databases, deletions and backups at once, and a cut
  writes    writes with the default settings, and a cut
  busy      writes, new databases and deletions with the default settings, and a cut in a flush
  control   writes with `durability = "interval(60s)"`, and a cut; it passes only if the check finds a loss
  replay    further cuts within the time of `record`, without a boot

The first case must be `record`, or `replay` with the --work directory of an earlier run. The exit code is 1 if the database has broken
a promise, and 2 if the test could not run. It needs qemu-system-x86_64, ssh and e2fsprogs, but no KVM.
"""

import argparse
import http.client
import itertools
import json
import os
import pickle
import random
import shutil
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from ledger import ROWS, BrokenPromiseError, Ledger, Link, check_log, connect, say
from machine import Machine, copy_image, free_port, tool
from replay import BACKUP, SEGMENT_BYTES, Recording, replay

CASES = ["record", "writes", "busy", "control", "replay"]
UNIT = Path(__file__).resolve().parents[3] / "node/deploy/quorate.service"
# These make background work frequent. The two timeouts allow for emulation.
QUICK = (
    "QUORATE__SHARD__FOLD_AGE_MS=1000 QUORATE__SHARD__DENSE_AFTER_MS=0 QUORATE__SHARD__DENSE_IDLE_MS=1000 QUORATE__HOUSEKEEPING_S=1 "
    f"QUORATE__JOURNAL__SEGMENT_BYTES={SEGMENT_BYTES} QUORATE__TRANSPORT__CONNECT_TIMEOUT=20s QUORATE__GATEWAY_SETTINGS__TIMEOUT_MS=30000"
)
AFTER_BOOT = """
systemctl is-system-running --wait > /dev/null
systemctl is-active --quiet quorate || exit 1
grep -q 'END CERTIFICATE' /etc/quorate-ca.crt || { echo /etc/quorate-ca.crt is not whole; exit 1; }
journalctl -b -u quorate -o cat | grep -E 'WARN|ERROR|replayed' | cut -c 1-300
"""


class Test:
    """The cases, which share one machine and one ledger."""

    def __init__(self, machine: Machine, program: Path, states: int) -> None:
        self.machine, self.program, self.states = machine, program, states
        self.ledger, self.numbers, self.replayed = Ledger(), itertools.count(), 0
        self.threads: list[threading.Thread] = []

    def write(self, link: Link, database: str = "live", batches: int = 1) -> None:
        for _ in range(batches):
            self.ledger.write(link, database, next(self.numbers))

    def create(self, link: Link, database: str = "") -> None:
        database = database or f"d{next(self.numbers)}"
        if self.ledger.change(link, "a new database", f"CREATE DATABASE {database}"):
            self.ledger.kept.setdefault(database, set())
            self.write(link, database)

    def delete(self, link: Link) -> None:
        batch = random.choice(sorted(self.ledger.kept["live"] - self.ledger.unsure))
        self.ledger.unsure.add(batch)
        second = self.ledger.second("live", batch)
        if self.ledger.change(link, "a deletion", f"DELETE FROM p WHERE time >= {second}s AND time < {second + 1}s", "live"):
            self.ledger.deleted.add(batch)

    def repeat(self, pause: float, step: Callable[[Link], None]) -> None:
        """Repeats a step in the background until the cut."""
        off, link = self.machine.disk.off, connect(self.machine.gateway_port)

        def work() -> None:
            while not off.is_set():
                try:
                    step(link)
                except (OSError, http.client.HTTPException):
                    link.close()
                off.wait(pause)

        self.threads.append(threading.Thread(target=work, daemon=True))
        self.threads[-1].start()

    def send(self, batches: int, pause: float = 0.05) -> None:
        """Starts a sender, and returns when it has had this many acknowledgements."""
        goal, deadline = len(self.ledger.kept["live"]) + batches, time.monotonic() + 600
        self.repeat(pause, self.write)
        while len(self.ledger.kept["live"]) < goal:
            if time.monotonic() > deadline:
                raise BrokenPromiseError("the node takes no writes")
            time.sleep(0.05)

    def cut(self, wait: float = 0, may_lose: bool = False) -> int:
        """Cuts the power, boots the machine and checks the node. Returns the number of lost batches."""
        machine, ledger = self.machine, self.ledger
        machine.cut(wait)
        while self.threads:
            self.threads.pop().join()
        machine.boot()
        log = machine.expect(AFTER_BOOT)
        missing = ledger.missing(connect(machine.gateway_port))
        say(f"  {missing} of {ledger.batches()} batches missing; {len(ledger.kept)} databases, {len(ledger.deleted)} deletions")
        for line in log.splitlines():
            say(f"    {line}")
        if missing and not may_lose:
            raise BrokenPromiseError(f"{missing * ROWS} acknowledged points are lost")
        check_log(log)
        return missing

    def install(self) -> None:
        """Installs the program as the manual says for the archive, unless the guest has the package."""
        image = self.machine.image
        copy_image(self.machine.guest / "disk.img", image)
        if "Inode" not in tool("debugfs", "-R", "stat /usr/bin/quorate", image):
            for source, target in (self.program, "/usr/local/bin/quorate"), (UNIT, "/etc/systemd/system/quorate.service"):
                tool("debugfs", "-w", "-R", f'write "{source}" {target}', image)
        self.machine.boot()
        self.machine.prepare("id quorate || useradd --system --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate")

    def back_up_twice(self) -> None:
        deadline = time.monotonic() + 180
        while self.ledger.backups < 2 and time.monotonic() < deadline:
            time.sleep(15)
            self.ledger.doing.add("a backup")
            ended = self.machine.attempt(f"quorate backup {BACKUP}")
            self.ledger.backups += ended.returncode == 0
            self.ledger.doing.discard("a backup")
            say("  " + (ended.stdout + ended.stderr).strip()[-200:])

    def case_record(self) -> None:
        self.install()
        machine, ledger = self.machine, self.ledger
        # A replay runs the node outside the guest, at the address that its files name.
        recording = Recording(f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}", [])
        machine.prepare(f"systemctl set-environment {QUICK}; sync")
        machine.disk.on_flush = lambda writes: recording.flushes.append((writes, ledger.copy()))
        init = f"quorate init --advertise {recording.address} --gateway 0.0.0.0:8086 --json"
        # Under emulation, the first attempt may run out of time.
        ledger.token = json.loads(machine.expect(f"{init} || {init}"))["token"]
        say(f"  init has taken {len(recording.flushes)} flushes")
        link = connect(machine.gateway_port)
        for database in "live", "old":
            while not ledger.kept.get(database):
                self.create(link, database)
        self.send(15, pause=1)
        self.repeat(15, lambda link: self.write(link, "old", 5))
        self.repeat(25, self.create)
        self.repeat(15, self.delete)
        self.back_up_twice()
        machine.disk.last_flush = machine.disk.flushes + 10
        machine.disk.off.wait(60)
        machine.stop()
        recording.flushes.append((machine.disk.writes, ledger.copy()))
        copy_image(machine.image, machine.work / "recorded.img")
        (machine.work / "recording").write_bytes(pickle.dumps(recording))
        say(f"  recorded {len(recording.flushes)} flushes")
        self.cut()

    def case_writes(self) -> None:
        self.repeat(0.05, self.write)
        self.send(30)
        self.cut(random.uniform(0, 10))

    def case_busy(self) -> None:
        self.send(10)
        self.repeat(3, self.create)
        self.repeat(1, self.delete)
        self.machine.disk.last_flush = self.machine.disk.flushes + random.randrange(30, 120)
        self.cut(60)

    def case_control(self) -> None:
        self.machine.expect("systemctl set-environment 'QUORATE__DURABILITY=interval(60s)'; systemctl restart quorate")
        before = self.ledger.kept["live"].copy()
        self.send(15)
        if not self.cut(may_lose=True):
            raise RuntimeError("the control has lost nothing, so this test proves nothing")
        self.ledger.kept["live"] = before

    def case_replay(self) -> None:
        self.machine.stop()
        work = self.machine.work
        copy_image(work / "recorded.img", work / "replayed.img")
        self.replayed += replay(self.program, work / "replayed.img", pickle.loads((work / "recording").read_bytes()), self.states)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="the quorate binary")
    parser.add_argument("guest", type=Path, help="a directory that make-guest has filled; it is not changed")
    parser.add_argument("cases", nargs="*", default=CASES, metavar="case", help="default: all")
    parser.add_argument("--states", type=int, default=1000, help="the most cuts to replay; a recording has about 600 flushes")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="repeats the choices of a replay")
    parser.add_argument("--work", type=Path, help="a directory for the images and the recording, which stays")
    arguments = parser.parse_args()
    if not set(arguments.cases) <= set(CASES) or not arguments.program.is_file():
        parser.error(f"name an existing program, and cases among {', '.join(CASES)}")
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    work = (arguments.work or Path(tempfile.mkdtemp(prefix="power-cuts-"))).resolve()
    work.mkdir(parents=True, exist_ok=True)
    machine = Machine(arguments.guest.resolve(), work)
    test = Test(machine, arguments.program.resolve(), arguments.states)
    say(f"--seed {arguments.seed}")
    try:
        for case in arguments.cases:
            say(case)
            random.seed(f"{arguments.seed} {case}")
            getattr(test, f"case_{case}")()
    except BrokenPromiseError as error:
        print(f"{error}\nFAILED with --seed {arguments.seed}; the files are in {work}")
        return 1
    except Exception:
        print(f"{traceback.format_exc()}the test could not run; the files are in {work}")
        return 2
    finally:
        machine.stop()
    if not arguments.work:
        shutil.rmtree(work)
    cuts = machine.cuts - arguments.cases.count("control")
    print(f"OK: nothing acknowledged was lost or called damaged in {cuts} power cuts and {test.replayed} replayed ones")
    return 0


if __name__ == "__main__":
    sys.exit(main())
