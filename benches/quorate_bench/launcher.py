"""Starts a cluster in a sandbox as the deployment guide arranges it: each host has a node with a gateway, TLS and tokens.

Invariant: the nodes have their default settings, and every wait has a deadline.
"""

import json
import select
import shutil
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .gateway import PORT, Gateway
from .sandbox import WORK, FailedError, Host, execute, retry

PKI = WORK / "pki"
MONITORING = "127.0.0.1:7180"
# The TimeoutStopSec of the systemd unit.
STOP_SECONDS = 30


class Node(Host):
    """A host with its node, which starts at once."""

    def __init__(self, number: int, program: Path, preload: Path | None) -> None:
        super().__init__(number)
        self.home, self.log = WORK / self.name, WORK / "logs" / f"{self.name}.log"
        self.home.mkdir()
        execute(program, "certs", "node", "--dir", PKI, "--name", self.name, "--san", self.address)
        (self.home / "node.toml").write_text(f'gateway_settings.tls_cert = "{PKI / self.name}"\n')
        flags = f"--config node.toml --data data --certs {PKI / self.name} --listen {self.address}:7100 --http {MONITORING}"
        flags += f" --gateway {self.address}:{PORT} " + ("--bootstrap" if number == 1 else "--join 10.0.0.1:7100")
        self.words = [*self.enter, "env", f"LD_PRELOAD={preload or ''}", str(program), "node", *flags.split()]
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.words, cwd=self.home, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)

    def wait_ready(self) -> None:
        output = self.process.stdout
        if not (output and select.select([output], [], [], 90)[0] and output.readline()):
            raise FailedError(f"{self.name} did not start:\n{self.log.read_text()[-2000:]}")

    def is_running(self) -> bool:
        return self.process.poll() is None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        """Stops the node as systemd does, and fails if that takes SIGKILL."""
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise FailedError(f"{self.name} still ran {STOP_SECONDS} s after SIGTERM") from None

    def health(self) -> tuple[int, dict[str, Any]]:
        """The status and the body of the node's own `/health`."""
        answer = execute(*self.enter, "curl", "-sS", "--noproxy", "*", "-m", "5", "-w", "%{http_code}", f"{MONITORING}/health")
        return int(answer[-3:]), json.loads(answer[:-3])


class Cluster:
    """A healthy cluster, which ends with its sandbox."""

    def __init__(self, program: Path, size: int = 3, preload: Path | None = None) -> None:
        self.program = program
        (WORK / "logs").mkdir()
        execute(program, "certs", "ca", "--dir", PKI)
        execute(program, "certs", "client", "--dir", PKI, "--name", "admin", "--role", "admin")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(PKI / "ca.crt")
        self.nodes: list[Node] = []
        for number in range(1, size + 1):
            self.nodes.append(Node(number, program, preload))
            self.nodes[-1].wait_ready()
        self.wait_healthy()
        self.token = self.command("token", "create", "bench", "--role", "admin").strip()

    def command(self, *words: str, text: str = "", seconds: float = 120) -> str:
        """Runs `quorate` as a new client that knows all addresses, with that of n1 first."""
        seeds = ",".join(f"{node.address}:7100" for node in self.nodes)
        return execute(self.program, *words, "--connect", seeds, "--certs", PKI / "admin", text=text, seconds=seconds)

    def gateway(self, node: Node) -> Gateway:
        return Gateway(node.address, self.token, self.tls)

    def wait_healthy(self) -> None:
        self.command("status", "--wait", "healthy", "--members", str(len(self.nodes)), "--timeout", "90s")

    def status(self, node: Node) -> dict[str, Any]:
        """The node's entry in `quorate status`, with the further keys `leads` and `unreached`."""
        status = json.loads(self.command("status", "--json"))
        entry = next(entry for entry in status["nodes"] if entry["name"] == node.name)
        unreached = any(direction["to"] == entry["id"] for direction in status["unreached"])
        return {**entry, "leads": status["leader"] == entry["id"], "unreached": unreached}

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


def keep_logs(directory: Path) -> None:
    """Copies the logs of the nodes out of the sandbox."""
    shutil.copytree(WORK / "logs", directory, dirs_exist_ok=True)
