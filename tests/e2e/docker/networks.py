"""A container grows into a cluster whose nodes reach each other only through published UDP ports.

Three containers have a bridge each, one of them with an MTU of 1,400, and advertise one address of this machine. Docker's proxy
carries what they send to each other, and what this machine sends to a loopback address. Its NAT carries what this machine sends
to the advertised address, and the packets of a fourth node on another host, which is a network namespace.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from gateway import Load, batch, exported
from machine import Machine, free_port, wait_until
from page import command
from single import RUN, STOP

ADVERTISE = command("^docker run .*--advertise")
INVITE = command("quorate invite n2")
INSTALL = command("^install ")
JOIN = command("^docker run .*--join")
WAIT = command("^quorate status --wait replicated")
# These are in the range that is reserved for tests of networks.
HERE, THERE = (f"198.18.{os.getpid() % 256}.{it}" for it in [1, 2])


@contextmanager
def other_host(machine: Machine) -> Iterator[str]:
    """Gives this machine the address HERE, on a wire to a host at THERE. Returns the start of a command on that host."""
    name, link = machine.name, f"quorate{os.getpid()}"
    machine.run(f"ip netns add {name}")
    try:
        machine.run(f"ip link add {link} type veth peer name eth0 netns {name}; ip addr add {HERE}/30 dev {link}; ip link set {link} up")
        machine.run(f"ip -n {name} -batch -", f"addr add {THERE}/30 dev eth0\nlink set eth0 up\nlink set lo up\n")
        yield f"ip netns exec {name}"
    finally:
        subprocess.run(f"ip netns pids {name} | xargs -r kill -KILL; ip link del {link}; ip netns del {name}", shell=True, check=False)


def ways(machine: Machine, source: str, port: int) -> set[str]:
    """How packets from an address have reached a published port. After NAT, the answer comes from another address."""
    flows = machine.run(f"conntrack --dump --proto udp --orig-src {source} --orig-dst {HERE} --orig-port-dst {port}")
    return {"proxy" if re.findall(r"src=(\S+)", it)[1] == HERE else "NAT" for it in flows.splitlines() if "UNREPLIED" not in it}


def growing(first: Machine) -> str:
    machines = [first, first.another("n2"), first.another("n3")]
    for machine, mtu in zip(machines, [1500, 1400, 1500], strict=True):
        machine.flags = f"--network {machine.network(mtu)}"
    ports = [free_port() for _ in machines]

    def placed(line: str, at: int, host: str = HERE) -> str:
        line = line.replace("-p 7100:7100", f"-p {host}:{ports[at]}:{ports[at]}").replace("n2", f"n{at + 1}")
        return re.sub(r"10\.0\.0\.\d", f"{host}:{ports[at]}", line)

    def write_from_here(lines: set[str]) -> set[str]:
        invite = first.own("docker exec quorate quorate invite app --client --role admin > app.invite")
        wait_until("an invitation", lambda: first.attempt(invite).returncode == 0)
        first.run("./quorate write metrics --invite app.invite --consistency all --precision s", "\n".join(lines))
        return lines

    first.follow(RUN)
    first.wait_serving()
    first.gateway.write(points := batch(0))
    assert "--advertise" in first.attempt(first.own(placed(INVITE, 1))).stderr
    first.follow(STOP)
    first.follow(placed(ADVERTISE, 0, "127.0.0.1"))
    first.wait_serving()
    first.follow("docker exec quorate quorate status --wait healthy")
    points |= write_from_here(batch(8_000, 5_000))
    assert exported(first.run("./quorate export metrics --invite app.invite")) == points
    first.follow(STOP)

    with other_host(first) as there:
        first.follow(placed(ADVERTISE, 0))
        first.wait_serving()
        first.follow("docker exec quorate quorate status --wait healthy")
        for at, machine in list(enumerate(machines))[1:]:
            first.follow(placed(INVITE, at))
            first.run(f"mv n{at + 1}.invite {machine.home}")
            machine.follow(placed(INSTALL, at))
            machine.follow(placed(JOIN, at))
            machine.wait_serving()
        first.follow(f"docker exec quorate {WAIT}")

        # A member restarts without its invitation.
        machines[1].run("rm invitations/n2")
        machines[1].follow("docker restart quorate")
        # These batches take many full packets.
        with Load([it.gateway for it in machines], size=2_000) as load:
            load.wait_for()
        [network] = machines[1].inspect()["NetworkSettings"]["Networks"].values()
        assert ways(first, network["IPAddress"], ports[0]) == {"proxy"}

        first.follow(f"docker exec quorate quorate invite n4 --advertise {THERE} > n4.invite")
        first.run(f"{there} ./quorate join n4.invite --dir n4")
        first.follow(f"docker exec quorate {WAIT.replace('3', '4')}")
        points |= load.promised() | write_from_here(batch(9_000, 5_000))
        for source in [HERE, THERE]:
            assert ways(first, source, ports[1]) == {"NAT"}, source
        for reader in ["./quorate export --invite app.invite", f"{there} env QUORATE_DIR=n4 ./quorate export"]:
            assert points <= exported(first.run(f"{reader} metrics --consistency all")), reader
    return f"{len(points)} points have passed the proxy and NAT"
