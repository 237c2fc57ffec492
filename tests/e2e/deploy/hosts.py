"""Hosts in network namespaces on one bridge, for the tests of deployments.

Invariant: a test runs in namespaces of its own, so it touches neither the machine's network nor its mounts, and all of its
processes end with it. QUORATE names the command.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# Host number n has the address 10.0.0.n, and the n-th of these names.
NAMES = ["n1", "n2", "n3", "n4"]
# The hosts of the test that is running.
HOSTS: list["Host"] = []


def wait_until(what: str, holds: Callable[[], object], seconds: float = 90) -> None:
    """Fails if a condition does not come true in time."""
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(0.1)


def end(pids: list[int], by: signal.Signals) -> None:
    """Signals processes, and waits until their last threads have ended, because only that frees their ports and locks."""
    handles = []
    for pid in pids:
        with suppress(ProcessLookupError):
            handles.append(os.pidfd_open(pid))
            signal.pidfd_send_signal(handles[-1], by)
    for handle in handles:
        assert select.select([handle], [], [], 200)[0], f"one of the processes {pids} has outlived {by.name}"
        os.close(handle)


class Host:
    """A network namespace with a home directory."""

    def __init__(self, test: unittest.TestCase, name: str, program: str | None = None) -> None:
        self.name, self.address = name, f"10.0.0.{NAMES.index(name) + 1}"
        self.home = Path(tempfile.mkdtemp(prefix=f"{name}-", dir="/run"))
        (self.home / "bin").mkdir()
        (self.home / "bin/quorate").symlink_to(Path(program or os.environ["QUORATE"]).resolve())
        self.dir = self.home / "quorate"
        self.env = {"PATH": f"{self.home}/bin:{os.environ['PATH']}", "HOME": str(self.home), "QUORATE_DIR": str(self.dir)}
        link = f"to{time.monotonic_ns() % 10**9}"
        ip(f"netns add {name}", f"link add {link} type veth peer name eth0 netns {name}", f"link set {link} master switch up")
        ip(f"addr add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up", namespace=name)
        self.last: subprocess.CompletedProcess[str] | None = None
        HOSTS.append(self)
        test.addCleanup(self.remove, link)

    def remove(self, link: str) -> None:
        """Ends the host's processes, and removes the host."""
        HOSTS.remove(self)
        self.kill()
        ip(f"link del {link}", f"netns del {self.name}")
        shutil.rmtree(self.home)

    def kill(self) -> None:
        """Kills everything that runs on the host, and waits for its end."""
        while pids := subprocess.check_output(["ip", "netns", "pids", self.name], text=True).split():
            end(list(map(int, pids)), signal.SIGKILL)

    def start(self, command: list[str], **variables: str) -> subprocess.Popen[bytes]:
        """Starts a program, whose output goes to `log`."""
        with open(self.home / "log", "ab") as log:
            words = ["ip", "netns", "exec", self.name, *command]
            return subprocess.Popen(words, cwd=self.home, env=self.env | variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def log(self) -> str:
        """The output of the programs of `start`."""
        return (self.home / "log").read_text()

    def evidence(self) -> str:
        """The ends of the host's logs, and of what its last script has printed."""
        texts = {str(it): it.read_text(errors="replace") for it in [*self.home.glob("log"), *self.home.glob("*/node.log")]}
        if self.last:
            texts[self.last.args[-1]] = self.last.stdout + self.last.stderr
        return "".join(f"\n-- {self.name}: {name}\n{text[-3000:]}" for name, text in texts.items())

    def attempt(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs a shell script."""
        words = ["ip", "netns", "exec", self.name, "sh", "-ec", script]
        env = self.env | variables
        ended = self.last = subprocess.run(words, cwd=self.home, env=env, input="", capture_output=True, text=True, timeout=200)
        return ended

    def run(self, script: str, **variables: str) -> str:
        """The output of a script that must succeed."""
        ended = self.attempt(script, **variables)
        assert ended.returncode == 0, f"{self.name}: {script}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def refuses(self, script: str, words: str, **variables: str) -> None:
        """Runs a script that must fail with these words."""
        ended = self.attempt(script, **variables)
        assert ended.returncode != 0 and words in ended.stderr, f"{self.name}: {script}\n{ended.stdout}{ended.stderr}"

    def succeeds(self, script: str, **variables: str) -> bool:
        """Whether a script succeeds."""
        return self.attempt(script, **variables).returncode == 0


def ip(*commands: str, namespace: str | None = None) -> None:
    """Runs commands of iproute2."""
    subprocess.run(["ip", *(["-n", namespace] if namespace else []), "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Result(unittest.TextTestResult):
    """Adds the hosts' logs to a failure, before the test's clean-up deletes them."""

    def addFailure(self, test: unittest.TestCase, err: tuple) -> None:
        err[1].add_note("".join(host.evidence() for host in HOSTS))
        super().addFailure(test, err)

    def addError(self, test: unittest.TestCase, err: tuple) -> None:
        self.addFailure(test, err)


def main() -> None:
    """Runs the tests of the calling file in new namespaces."""
    os.environ["PATH"] += ":/usr/sbin"
    if os.getpid() != 1:
        user = ["--map-root-user"] if os.geteuid() else []
        os.execvp("unshare", ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, "-B", *sys.argv])
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    Path("/run/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n" + "".join(f"10.0.0.{at} {name}\n" for at, name in enumerate(NAMES, 1)))
    subprocess.run(["mount", "--bind", "/run/hosts", "/etc/hosts"], check=True)
    ip("link add switch type bridge", "link set switch up")
    unittest.main(testRunner=unittest.TextTestRunner(resultclass=Result, warnings="ignore"))
