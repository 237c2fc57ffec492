"""The emulated machine, and the tools of the host.

Invariant: the guest has no way out, and is reached only from 127.0.0.1.
"""

import random
import socket
import subprocess
import time
from pathlib import Path

from disk import Disk
from ledger import BrokenPromiseError, say

# With fixed addresses, the emulator translates each library only once. The kernel writes nothing back by itself, because an emulated
# program is so slow that this would hide a missing sync.
KERNEL = (
    "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet norandmaps mitigations=off cryptomgr.notests init_on_alloc=0 nowatchdog audit=0 "
    "lsm=capability noresume rootflags=commit=600 sysctl.vm.dirty_writeback_centisecs=0"
)
QEMU = "nice qemu-system-x86_64 -nodefaults -display none -accel tcg -cpu Westmere,+rdrand -smp 1 -m 1024"
SSH_OPTIONS = (
    "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR BatchMode=yes IdentitiesOnly=yes ConnectTimeout=40 "
    "KexAlgorithms=curve25519-sha256 ControlMaster=auto ControlPersist=600"
)


def tool(*words: str | Path, stdin: str = "") -> str:
    return subprocess.run(words, input=stdin, capture_output=True, text=True, check=True).stdout


def copy_image(source: Path, target: Path) -> None:
    tool("cp", "--sparse=always", source, target)


def free_port(kind: int = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Machine:
    """A guest of `make-guest`, whose disk is `disk.img` in the working directory."""

    disk: Disk

    def __init__(self, guest: Path, work: Path) -> None:
        self.guest, self.work, self.image = guest, work, work / "disk.img"
        self.qemu: subprocess.Popen[bytes] | None = None
        self.ssh_port = self.gateway_port = self.cuts = 0

    def boot(self) -> None:
        work, self.ssh_port, self.gateway_port = self.work, free_port(), free_port()
        for name in "nbd", "ssh":
            (work / name).unlink(missing_ok=True)
        self.disk = Disk(self.image, work / "nbd")
        forwards = f"hostfwd=tcp:127.0.0.1:{self.ssh_port}-10.0.0.1:22,hostfwd=tcp:127.0.0.1:{self.gateway_port}-10.0.0.1:8086"
        words = [*QEMU.split(), "-kernel", f"{self.guest}/vmlinuz", "-append", KERNEL, "-serial", f"file:{work}/console"]
        words += ["-drive", f"file=nbd:unix:{work}/nbd,format=raw,if=none,id=disk", "-device", "nvme,drive=disk,serial=1"]
        words += ["-netdev", f"user,id=wire,restrict=on,ipv6=off,net=10.0.0.0/24,host=10.0.0.254,dns=10.0.0.253,{forwards}"]
        words += ["-device", "virtio-net-pci,netdev=wire,romfile="]
        self.qemu = subprocess.Popen(words, stdin=subprocess.DEVNULL)
        deadline = time.monotonic() + 900
        while self.attempt("true").returncode:
            if self.qemu.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError("the guest does not boot: " + (work / "console").read_text(errors="replace")[-2000:])
            time.sleep(1)

    def stop(self) -> None:
        """Kills QEMU, so that the guest's page cache is lost."""
        if self.qemu:
            self.disk.off.set()
            self.qemu.kill()
            self.qemu.wait()
            self.disk.join(5)
            self.qemu = None

    def cut(self, wait: float) -> None:
        """Cuts the power when the disk says so, or after `wait` seconds. All or half of the disk's cache is lost."""
        moment = "in a flush" if self.disk.off.wait(wait) else "between flushes"
        self.stop()
        self.cuts += 1
        say(f"  cut {self.cuts}, {moment}: {self.disk.lose(random.choice([0.5, 0.5, 1]))}")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        options = [f"-o{option}" for option in [*SSH_OPTIONS.split(), f"ControlPath={self.work}/ssh"]]
        words = ["ssh", "-F", "none", "-i", f"{self.guest}/key", "-p", str(self.ssh_port), *options, "root@127.0.0.1", script]
        return subprocess.run(words, input="", capture_output=True, text=True, errors="replace", timeout=900)

    def prepare(self, script: str) -> None:
        """Runs a script whose failure says nothing about the database."""
        ended = self.attempt(script)
        if ended.returncode:
            raise RuntimeError(f"{script}: {ended.stdout}{ended.stderr}")

    def expect(self, script: str) -> str:
        """Runs a script that must succeed if the database keeps its promises, and returns its output."""
        ended = self.attempt(script)
        if ended.returncode:
            log = self.attempt("journalctl -u quorate -n 15 -o cat").stdout
            raise BrokenPromiseError(f"{script}: {ended.stdout}{ended.stderr}\n{log}")
        return ended.stdout
