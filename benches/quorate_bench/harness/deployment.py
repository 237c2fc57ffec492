"""A cluster in a sandbox as the deployment guide arranges it: each host has a node with a gateway, TLS and tokens.

Invariant: the nodes have their default settings, and end with their sandbox.
"""

import json
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .gateway import Gateway
from .launcher import Cluster, Node
from .process import FailedError, retry
from .sandbox import WORK, bridged_host


class Deployment(Cluster):
    def __init__(self, program: Path, size: int = 3, preload: Path | None = None) -> None:
        super().__init__(program, WORK, {}, ["env", f"LD_PRELOAD={preload or ''}"])
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(self.pki / "ca.crt")
        for number in range(1, size + 1):
            self.add(bridged_host(number), has_gateway=True)
        self.wait_healthy()
        self.token = self.command("token", "create", "bench", "--role", "admin").strip()

    def gateway_of(self, node: Node) -> Gateway:
        return Gateway(node.host.address, self.token, self.tls)

    def status(self, node: Node) -> dict[str, Any]:
        """The node's entry in `quorate status`, with the further keys `leads`, `unreached` and `slow`."""
        status = json.loads(self.command("status", "--json", seconds=120))
        entry = next(entry for entry in status["nodes"] if entry["name"] == node.name)
        unreached = any(direction["to"] == entry["id"] for direction in status["unreached"])
        notices = [notice for other in status["nodes"] for notice in other["notices"] or [] if notice["kind"] == "slow_node"]
        slow = entry["id"] in status.get("slow", []) or any(node.name in notice["detail"] for notice in notices)
        return {**entry, "leads": status["leader"] == entry["id"], "unreached": unreached, "slow": slow}

    def leader(self) -> Node:
        def find() -> Node:
            for node in self.nodes:
                if self.status(node)["leads"]:
                    return node
            raise FailedError("no node leads")

        return retry(find)

    def elect(self, is_wanted: Callable[[Node], bool]) -> Node:
        """Restarts the leader until a wanted node leads, and returns that node."""
        for _ in range(20):
            leader = self.leader()
            if is_wanted(leader):
                return leader
            leader.stop()
            self.leader()
            leader.start()
            self.wait_healthy()
        raise FailedError("no wanted node has won any of 20 elections")
