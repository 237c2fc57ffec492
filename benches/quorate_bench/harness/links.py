"""Hosts of a sandbox behind links with delay, loss and a limited rate. The sandbox's own namespace is their router.

Invariant: no packet leaves the sandbox, and the emulators of its links end with it.
"""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from .launcher import Cluster, Host
from .process import Process, check, execute, retry, wait_until


@dataclass(frozen=True)
class Link:
    one_way_ms: float = 0
    # In per cent of each direction.
    loss: float = 0
    # The rate from the router to the host, and the length of its queue.
    mbits: int = 0
    queue_ms: int = 50


class Network:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.devices: dict[Host, str] = {}
        # An emulator ends when its object goes, because that closes its standard input.
        self.emulators: list[Process] = []
        execute("sysctl", "-w", "net.ipv4.ip_forward=1")

    def add(self, link: Link) -> Host:
        """Host N has the address 10.77.N.2."""
        number = len(self.devices) + 1
        name, net = f"far{number}", f"10.77.{number}"
        host, hub = Host(f"{net}.2", ("ip", "netns", "exec", name)), self.cluster.home / f"hub{number}"
        self.devices[host] = name
        if link.one_way_ms:
            self.emulators.append(self.cluster.spawn(f"{name}-hub", ["vde_switch", "--hub", "--tap", name, "--sock", hub]))
            wait_until("the emulator's hub", (hub / "ctl").exists, 20)
            options = ["-v", f"{hub}:tap://wire", "-d", str(link.one_way_ms), "-l", str(link.loss)]
            self.emulators.append(self.cluster.spawn(f"{name}-wire", ["wirefilter", *options]))
        else:
            execute("ip", "link", "add", name, "type", "veth", "peer", "name", "wire")
        for device in (name, "wire"):
            retry(partial(execute, "ip", "link", "show", "dev", device), 20, pause=0.05)
        outside = f"netns add {name}\nlink set dev wire netns {name}\naddr add {net}.1/24 dev {name}\nlink set {name} up"
        inside = f"link set lo up\naddr add {net}.2/24 dev wire\nlink set dev wire up\nroute add default via {net}.1"
        execute("ip", "-batch", "-", text=outside)
        execute(*host.enter, "ip", "-batch", "-", text=inside)
        if link.mbits:
            queue = f"tbf rate {link.mbits}mbit burst {max(3, link.mbits // 2)}k latency {link.queue_ms}ms"
            execute(*f"tc qdisc add dev {name} root {queue}".split())
        return host

    def tcp_mbits(self, source: Host, target: Host, seconds: int, control: str = "bbr") -> float:
        """The rate of one TCP flow."""
        with self.cluster.spawn("iperf3", [*target.enter, "iperf3", "--server", "--one-off"]):
            wait_until("iperf3", lambda: ":5201" in execute(*target.enter, "ss", "-ltn"), 20)
            flow = f"iperf3 -c {target.address} --congestion {control} --omit 4 --time {seconds} --json"
            report = json.loads(execute(*source.enter, *flow.split(), seconds=900))
        check("error" not in report, f"iperf3: {report.get('error')}")
        return float(report["end"]["sum_received"]["bits_per_second"]) / 1e6

    def peak_mbits(self, host: Host, work: Callable[[], object]) -> float:
        """The rate to a host between the first and the last tenth of the bytes that some work sends there."""

        def sample() -> tuple[float, int]:
            device = json.loads(execute("ip", "-json", "-stats", "link", "show", "dev", self.devices[host]))[0]
            return time.monotonic(), device["stats64"]["tx"]["bytes"]

        samples = [sample()]
        with ThreadPoolExecutor(1) as thread:
            working = thread.submit(work)
            while not working.done():
                time.sleep(0.1)
                samples.append(sample())
            working.result()
        base, total = samples[0][1], samples[-1][1] - samples[0][1]
        (start, first), (end, last) = (next(it for it in samples if it[1] - base >= total * share) for share in (0.1, 0.9))
        return (last - first) * 8e-6 / max(end - start, 0.1)
