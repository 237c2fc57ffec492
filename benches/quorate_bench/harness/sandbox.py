"""Runs a function in namespaces of its own, with hosts on one bridge and a directory in memory.

Invariant: a sandbox touches neither the machine's network nor its mounts, and all of its processes end with it. Several sandboxes
can therefore use the same addresses at once.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import cast

from .launcher import Host
from .process import T, check, execute

WORK = Path("/run/work")


def bridged_host(number: int) -> Host:
    """A network namespace with the address 10.0.0.N. Its device is eth0, and the bridge's end of the link is nN."""
    name = f"n{number}"
    host = Host(f"10.0.0.{number}", ("ip", "netns", "exec", name))
    # Without `gso_max_segs 1`, filters and queues would see bundles of packets, which no wire carries.
    outside = f"""netns add {name}
        link add {name} type veth peer name eth0 netns {name}
        link set {name} gso_max_segs 1 master switch up"""
    inside = f"addr add {host.address}/24 dev eth0\nlink set eth0 gso_max_segs 1 up\nlink set lo up"
    execute("ip", "-batch", "-", text=outside)
    execute(*host.enter, "ip", "-batch", "-", text=inside)
    return host


def unshared(*arguments: str) -> list[str]:
    """The command that runs Python in new namespaces. That program must call `prepare` first."""
    user = ["--map-root-user"] if os.geteuid() else []
    unshare = ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child"]
    variables = [f"PYTHONPATH={Path(__file__).resolve().parents[2]}", f"PATH={os.environ['PATH']}:/usr/sbin"]
    return ["env", *variables, "setpriv", "--pdeathsig", "KILL", *unshare, sys.executable, *arguments]


def prepare() -> None:
    """Makes the bridge and the directory. The calling process gets the address 10.0.0.100."""
    check(os.getpid() == 1, "this process has no namespaces of its own; start it with `unshared`")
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
    return call(unshared("-c", f"import {__name__} as sandbox; sandbox.prepare(); sandbox.serve()"), function)


def on_host(host: Host, function: Callable[[], T]) -> T:
    """Calls a function of this package on a host of this sandbox."""
    return call([*host.enter, sys.executable, "-c", f"import {__name__} as sandbox; sandbox.serve()"], function)


def call(words: Sequence[str], function: Callable[[], T]) -> T:
    ended = subprocess.run(words, input=pickle.dumps(function), capture_output=True, check=False)
    check(ended.returncode == 0, ended.stderr.decode(errors="replace").strip())
    return cast(T, pickle.loads(ended.stdout))


def serve() -> None:
    """The side of `call` that runs in the new process."""
    pickle.dump(pickle.load(sys.stdin.buffer)(), sys.stdout.buffer)
