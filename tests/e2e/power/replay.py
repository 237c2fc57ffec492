"""Replays power cuts from a recording of the guest's disk, without a boot.

It rebuilds the disk as a cut in one flush would have left it, lets e2fsck replay ext4's journal, and starts the program on the files,
outside the guest. Invariant: after each cut the image is again exactly as it was before that flush.
"""

import collections
import contextlib
import itertools
import os
import random
import shutil
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from disk import Write
from ledger import ROWS, BrokenPromiseError, Ledger, check_log, connect, say
from machine import free_port, tool

BACKUP = "/var/backups/quorate"
# The journal reuses segments of this size early.
SEGMENT_BYTES = 262144
LMDB_COMMIT = struct.pack("<I", 0xBEEFC0DE)


@dataclass
class Recording:
    """The address that the node's files name, and the writes of each flush with what was acknowledged when it began."""

    address: str
    flushes: list[tuple[list[Write], Ledger]]

    def choose(self, count: int) -> list[int]:
        """Chooses flushes. The first start, dense passes and records of the journal each get a fifth, because they may be rare."""
        every = range(len(self.flushes))

        def having(word: bytes) -> list[int]:
            return [at for at in every if any(word in write.new for write in self.flushes[at][0])]

        first_start = [at for at in every if not self.flushes[at][1].kept]
        dense = sorted({at + later for at in having(b"dense.new") for later in (1, 2, 3) if at + later in every})
        kinds = [random.sample(kind, len(kind)) for kind in (every, first_start, having(b"QREC"), every, dense)]
        return [at for at in dict.fromkeys(itertools.chain(*itertools.zip_longest(*kinds))) if at is not None][:count]


def end_node(pid_file: Path) -> None:
    """Kills the node that `init` has started, and waits until it has given up its port."""
    with contextlib.suppress(OSError):
        pid = int(pid_file.read_text())
        os.kill(pid, signal.SIGKILL)
        process = Path(f"/proc/{pid}")
        while len(list((process / "task").iterdir())) > 1 or any((process / "fd").iterdir()):
            time.sleep(0.05)


class Host:
    """The node's files of one image, in a directory of this machine."""

    def __init__(self, program: Path, image: Path, address: str) -> None:
        self.program, self.address, self.port = program, address, free_port()
        self.top = top = image.with_suffix(".files")
        self.dir, self.backup = top / "etc/quorate", top / "backups/quorate"
        shutil.rmtree(top, ignore_errors=True)
        for name in "etc", "lib", "backups":
            (top / name).mkdir(parents=True)
        undo = top / "undo"
        subprocess.run(["e2fsck", "-y", "-E", "journal_only", "-z", undo, image], capture_output=True)
        copies = [("/etc/quorate", "etc"), ("/var/lib/quorate", "lib"), ("/var/lib/quorate-cluster", "lib"), (BACKUP, "backups")]
        tool("debugfs", "-f", "-", image, stdin="".join(f"rdump {source} {top / target}\n" for source, target in copies))
        if undo.exists() and undo.stat().st_size:
            tool("e2undo", "-f", undo, image)
        self.gateway, config = f"127.0.0.1:{self.port}", self.dir / "node.toml"
        if config.exists():
            text = config.read_text().replace("/var/lib", f"{top}/lib").replace("/etc/quorate", str(self.dir))
            config.write_text(text.replace("0.0.0.0:8086", self.gateway))
        self.env = {
            "PATH": os.environ["PATH"],
            "QUORATE_DIR": str(self.dir),
            "QUORATE__HTTP": "127.0.0.1:0",
            "QUORATE__LISTEN": address,
            "QUORATE__GATEWAY": self.gateway,
            "QUORATE__JOURNAL__SEGMENT_BYTES": str(SEGMENT_BYTES),
        }

    def command(self, *words: str | Path) -> None:
        ended = subprocess.run([self.program, *words], env=self.env, capture_output=True, text=True, timeout=300)
        if ended.returncode:
            raise BrokenPromiseError(f"quorate {' '.join(map(str, words))}: {ended.stdout}{ended.stderr}")

    @contextlib.contextmanager
    def node(self) -> Iterator[Path]:
        """Runs the node, and gives the file of its log."""
        log = self.top / "log"
        words = [self.program, "node", "--certs", self.dir / "certs", "--config", self.dir / "node.toml", "--bootstrap"]
        with log.open("w") as file, subprocess.Popen(words, env=self.env, stdout=subprocess.PIPE, stderr=file) as node:
            try:
                if b'"ready":true' not in node.stdout.readline():
                    raise BrokenPromiseError("the node does not start: " + log.read_text()[-1500:])
                yield log
            finally:
                node.kill()

    def check_points(self, ledger: Ledger) -> None:
        if missing := ledger.missing(connect(self.port)):
            raise BrokenPromiseError(f"{missing * ROWS} acknowledged points are lost")

    def back_up(self) -> None:
        self.command("backup", self.backup)
        self.command("backup", "verify", self.backup)

    def check(self, ledger: Ledger) -> set[str]:
        """Starts the node and checks it. Returns what its files show to have been going on."""
        if not ledger.token:
            try:
                self.command("init", "--advertise", self.address, "--listen", self.address, "--gateway", self.gateway)
            finally:
                end_node(self.dir / "node.pid")
            return {"the first start"}
        during = {"a dense pass"} if any(self.top.glob("lib/**/dense.new")) else set()
        with self.node() as log:
            self.check_points(ledger)
            if ledger.backups:
                self.command("backup", "verify", self.backup)
                if len(list(self.backup.glob("snapshots/*"))) < ledger.backups:
                    raise BrokenPromiseError("a finished backup is gone")
            is_unfinished = check_log(log.read_text())
            if "a backup" in ledger.doing and random.random() < 0.3:
                self.back_up()
                during.add("a backup that was then repeated")
        if is_unfinished:
            # The next start must reach the same verdict.
            with self.node() as log:
                self.check_points(ledger)
                self.command("status", "--wait", "healthy")
                if ledger.kept:
                    self.back_up()
                check_log(log.read_text())
            during.add("a record that stayed unfinished")
        return during


def replay(program: Path, image: Path, recording: Recording, count: int) -> int:
    """Checks up to `count` cuts, and returns their number. The image must have all writes of the recording, and is changed."""
    flushes, chosen, seen = recording.flushes, recording.choose(count), collections.Counter[str]()
    with image.open("r+b", buffering=0) as file:

        def undo(writes: list[Write]) -> None:
            for write in reversed(writes):
                os.pwrite(file.fileno(), write.old, write.offset)

        def redo(writes: list[Write]) -> None:
            for write in writes:
                os.pwrite(file.fileno(), write.new, write.offset)

        applied = len(flushes)
        for flush in chosen:
            undo([write for writes, _ in flushes[flush:applied] for write in writes])
            redo([write for writes, _ in flushes[applied:flush] for write in writes])
            applied, (writes, ledger), share = flush, flushes[flush], random.choice([0, 0.5, 0.5, 1])
            redo([sector for write in writes for sector in write.sectors() if write.is_forced() or random.random() < share])
            during = ledger.doing | {"a transaction of LMDB" for write in writes if write.new[16:20] == LMDB_COMMIT}
            try:
                during |= Host(program, image, recording.address).check(ledger)
            except BrokenPromiseError as error:
                raise BrokenPromiseError(f"flush {flush}, with {share} of its sectors: {error}") from error
            undo(writes)
            seen.update(during)
            say(f"  flush {flush}: all {ledger.batches()} batches; {', '.join(sorted(during))}")
    say("  cuts during " + ", ".join(f"{what}: {count}" for what, count in seen.most_common()))
    return len(chosen)
