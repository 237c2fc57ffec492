"""Faults of one node's process, disk and link.

Invariant: a fault lasts for a `with` block. Afterwards the node's disk and link are well, but its process may have ended.
"""

import errno
import itertools
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path

from .launcher import Cluster, Node
from .process import FailedError, execute
from .sandbox import WORK

Lasting = AbstractContextManager[None]
Fault = Callable[[Cluster, Node], Lasting]


def disk_library() -> Path:
    """Compiles the library that a cluster must preload for the faults of disks."""
    library = WORK / "disk.so"
    execute("cc", "-shared", "-fPIC", "-pthread", "-o", library, Path(__file__).with_name("disk.c"))
    return library


def none(_cluster: Cluster, _node: Node) -> Lasting:
    return nullcontext()


@contextmanager
def killed(_cluster: Cluster, node: Node) -> Iterator[None]:
    node.kill()
    yield


@contextmanager
def frozen(_cluster: Cluster, node: Node) -> Iterator[None]:
    node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


@contextmanager
def disk(kind: str, value: int, _cluster: Cluster, node: Node) -> Iterator[None]:
    order, met = node.home / "disk-fault", node.home / "disk-fault-met"
    order.write_text(f"{kind} {value}")
    try:
        yield
    finally:
        node.kill()
        order.unlink()
    if not met.exists():
        raise FailedError(f"{node.name} never met the fault of its disk, so the run shows nothing; let the fault last longer")
    met.unlink()


@contextmanager
def narrow_link(_cluster: Cluster, node: Node) -> Iterator[None]:
    ends = [((), node.name), (node.host.enter, "eth0")]
    for enter, device in ends:
        execute(*enter, *f"tc qdisc add dev {device} root tbf rate 256kbit burst 4k latency 400ms".split())
    try:
        yield
    finally:
        for enter, device in ends:
            execute(*enter, *f"tc qdisc del dev {device} root".split())


@contextmanager
def dropping(condition: str, cluster: Cluster, node: Node) -> Iterator[None]:
    """Drops the node's UDP packets that meet a condition of nftables. The receivers drop them, so that no sender gets an error."""
    rules = "".join(f"iif != lo ip {end} {node.host.address} meta l4proto udp {condition} drop; " for end in ("saddr", "daddr"))
    hosts = [(), *(other.host.enter for other in cluster.nodes)]
    for enter in hosts:
        execute(*enter, "nft", f"table ip fault {{ chain arriving {{ type filter hook input priority 0; {rules} }}; }}")
    try:
        yield
    finally:
        for enter in hosts:
            execute(*enter, "nft", "delete table ip fault")


@contextmanager
def repeated(begin: Callable[[], object], bad_seconds: float, end: Callable[[], object], good_seconds: float) -> Iterator[None]:
    over = threading.Event()

    def cycle() -> None:
        while not over.is_set():
            begin()
            over.wait(bad_seconds)
            end()
            over.wait(good_seconds)

    with ThreadPoolExecutor(1) as thread:
        cycling = thread.submit(cycle)
        try:
            yield
        finally:
            over.set()
        cycling.result()


def pauses(_cluster: Cluster, node: Node) -> Lasting:
    send = node.process.send_signal
    return repeated(partial(send, signal.SIGSTOP), 3, partial(send, signal.SIGCONT), 7)


def crash_loop(_cluster: Cluster, node: Node) -> Lasting:
    return repeated(node.kill, 2, node.start, 3)


def flapping_link(_cluster: Cluster, node: Node) -> Lasting:
    link = partial(execute, "ip", "link", "set", node.name)
    return repeated(partial(link, "down"), 2, partial(link, "up"), 3)


def rolling_restart(cluster: Cluster, node: Node) -> Lasting:
    """Restarts this node and the first other one in turn, each when the cluster is healthy again."""
    turns = itertools.cycle([node, next(other for other in cluster.nodes if other is not node)])

    def restart() -> None:
        turn = next(turns)
        turn.stop()
        turn.start()

    return repeated(restart, 0, cluster.wait_healthy, 2)


slow_syncs: Fault = partial(disk, "sync-ms", 500)
very_slow_syncs: Fault = partial(disk, "sync-ms", 5_000)
hanging_syncs: Fault = partial(disk, "sync-ms", 86_400_000)
failing_syncs: Fault = partial(disk, "error", errno.EIO)
read_only_disk: Fault = partial(disk, "error", errno.EROFS)
hanging_reads: Fault = partial(disk, "reads-hang", 0)
black_hole: Fault = partial(dropping, "")
lossy_link: Fault = partial(dropping, "numgen random mod 100 < 20")
small_packets_only: Fault = partial(dropping, "meta length > 1300")
