"""Runs a function in namespaces of its own, with hosts on one bridge and a directory in memory.

Invariant: a sandbox touches neither the machine's network nor its mounts, and all of its processes end with it. Several sandboxes
can therefore use the same addresses at once.
"""

import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar, cast

T = TypeVar("T")
WORK = Path("/run/work")


class FailedError(Exception):
    """A command, a request or a wait has failed."""


def execute(*words: str | Path, text: str = "", seconds: float = 120) -> str:
    """Returns the output of a command that must succeed."""
    try:
        ended = subprocess.run(words, input=text, capture_output=True, text=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired:
        raise FailedError(f"{words[0]} did not end within {seconds} s") from None
    except FileNotFoundError:
        raise FailedError(f"{words[0]} is missing; install it") from None
    if ended.returncode != 0:
        raise FailedError(f"{Path(words[0]).name}: {ended.stderr.strip()}")
    return ended.stdout


def retry(attempt: Callable[[], T], seconds: float = 90) -> T:
    """Repeats a step until it succeeds, and raises its last error when the time is over."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except FailedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


class Host:
    """A network namespace with the address 10.0.0.N. Its device is eth0, and the bridge's end of the link has the host's name."""

    def __init__(self, number: int) -> None:
        self.name, self.address = f"n{number}", f"10.0.0.{number}"
        self.enter = ["ip", "netns", "exec", self.name]
        # Without `gso_max_segs 1`, filters and queues would see bundles of packets, which no wire carries.
        outside = f"""netns add {self.name}
            link add {self.name} type veth peer name eth0 netns {self.name}
            link set {self.name} gso_max_segs 1 master switch up"""
        inside = f"addr add {self.address}/24 dev eth0\nlink set eth0 gso_max_segs 1 up\nlink set lo up"
        execute("ip", "-batch", "-", text=outside)
        execute(*self.enter, "ip", "-batch", "-", text=inside)


def unshared(*arguments: str) -> list[str]:
    """The command that runs Python in new namespaces. That program must call `prepare` first."""
    user = ["--map-root-user"] if os.geteuid() else []
    unshare = ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child"]
    variables = [f"PYTHONPATH={Path(__file__).resolve().parents[1]}", f"PATH={os.environ['PATH']}:/usr/sbin"]
    return ["env", *variables, "setpriv", "--pdeathsig", "KILL", *unshare, sys.executable, *arguments]


def prepare() -> None:
    """Makes the bridge and the directory. The calling process gets the address 10.0.0.100."""
    if os.getpid() != 1:
        raise FailedError("this process has no namespaces of its own; start it with `unshared`")
    # The caller's variables could name a real cluster, or change the settings of the nodes.
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        del os.environ[name]
    execute("mount", "-t", "tmpfs", "tmpfs", WORK.parent)
    WORK.mkdir()
    # A bridge without a hardware address of its own would change it whenever a host is added.
    bridge = """link set lo up
        link add switch address 02:00:00:00:00:64 type bridge
        addr add 10.0.0.100/24 dev switch
        link set switch up"""
    execute("ip", "-batch", "-", text=bridge)


def isolated(function: Callable[[], T]) -> T:
    """Calls a function of this package in a new sandbox."""
    words = unshared("-c", f"import {__name__} as sandbox; sandbox.serve()")
    ended = subprocess.run(words, input=pickle.dumps(function), capture_output=True, check=False)
    if ended.returncode != 0:
        raise FailedError(ended.stderr.decode(errors="replace").strip())
    return cast(T, pickle.loads(ended.stdout))


def serve() -> None:
    """The side of `isolated` that runs in the sandbox."""
    prepare()
    pickle.dump(pickle.load(sys.stdin.buffer)(), sys.stdout.buffer)
