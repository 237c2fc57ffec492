"""A user's machine with a clone, played in a directory and on the real engine.

Invariants: commands of the page change only in their names, which get the machine's prefix, and in their ports, which become free
ones. Everything that has the prefix is removed at the end, and nothing else. Every wait has a deadline.
"""

import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from gateway import INTERRUPTED, Gateway
from page import ROOT

# Other tests may keep the processors busy, so only a hang reaches this limit.
DEADLINE = 600
BASE, PEERS = "quorate-test-base", "quorate-test-peers"
# The kernel hands out no ports below 32768, so one that is free stays free while its container restarts.
PORTS = itertools.count(20_000 + os.getpid() % 100 * 100)


def wait_until(what: str, holds: Callable[[], object], seconds: float = DEADLINE) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        assert not INTERRUPTED.is_set()
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(0.5)


def free_port() -> int:
    while True:
        port = next(PORTS)
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("", port))
                udp.bind(("", port))
            except OSError:
                continue
        return port


@cache
def share() -> dict[str, str]:
    """The options that give a container the processor share of a process at this one's priority.

    Without systemd, all containers together get that of one process at priority 0, and starve beside other tests.
    """
    driver = subprocess.check_output(["docker", "info", "--format", "{{.CgroupDriver}}"], text=True).strip()
    return {"cgroup-parent": "/", "cpu-shares": str(round(1024 / 1.25 ** os.nice(0)))} if driver == "cgroupfs" else {}


def with_share(services: str) -> str:
    """Adds these options to each service of a Compose file."""
    lines = "".join(rf"\1{name.replace('-', '_')}: {value}\n" for name, value in share().items())
    return re.sub(r"^( +)image: .*\n", rf"\g<0>{lines}", services, flags=re.M)


class Machine:
    def __init__(self, name: str, home: Path, program: Path) -> None:
        """`name` stands for `quorate` as the name of a container, a volume, the image and the Compose project."""
        self.name, self.home, self.port = name, home, free_port()
        self.gateway = Gateway(self.port)
        # These are added to each `docker run` of the page.
        self.flags = ""
        self.env = os.environ | {"COMPOSE_PROJECT_NAME": name, "COMPOSE_PROGRESS": "quiet"}
        shutil.copytree(ROOT / "node/deploy", home / "node/deploy")
        shutil.copy(ROOT / ".dockerignore", home)
        recipe = re.sub(r"^(ARG \w+_IMAGE)=.*", rf"\1={BASE}", (ROOT / "Dockerfile").read_text(), flags=re.M)
        (home / "Dockerfile").write_text(recipe)
        (home / "quorate").hardlink_to(program)
        self.program = program

    def check_out(self, program: Path) -> None:
        """Lets a build without arguments take this program, as if it had compiled it."""
        recipe = self.home / "Dockerfile"
        recipe.write_text(recipe.read_text().replace("ARG PROGRAM=source", "ARG PROGRAM=built"))
        (self.home / "quorate").unlink()
        (self.home / "quorate").hardlink_to(program)

    def another(self, suffix: str) -> "Machine":
        """A further machine with the same image."""
        other = Machine(f"{self.name}-{suffix}", self.home.with_name(f"{self.home.name}-{suffix}"), self.program)
        self.run(f"docker tag {self.name} {other.name}")
        return other

    def attempt(self, script: str, text: str = "", seconds: float = DEADLINE) -> subprocess.CompletedProcess[str]:
        words = ["bash", "-ec", script]
        return subprocess.run(words, cwd=self.home, env=self.env, input=text, capture_output=True, text=True, timeout=seconds, check=False)

    def run(self, script: str, text: str = "", seconds: float = DEADLINE) -> str:
        """The output of a script that must succeed."""
        assert not INTERRUPTED.is_set()
        ended = self.attempt(script, text, seconds)
        assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def own(self, command: str) -> str:
        """A command of the page, with this machine's names and ports."""
        command = re.sub(r"(?<= )(?<!exec quorate )(?<!-it quorate )quorate(?=[ :]|$)", self.name, command)
        command = command.replace("-p 8086:", f"-p 127.0.0.1:{self.port}:").replace("-v backups:", f"-v {self.name}-backups:")
        flags = " ".join(f"--{name} {value}" for name, value in share().items())
        return command.replace("docker run ", f"docker run {flags} {self.flags} ")

    def follow(self, command: str, text: str = "") -> str:
        """Runs a command of the page."""
        return self.run(self.own(command), text)

    def inspect(self, container: str = "") -> dict[str, Any]:
        return json.loads(self.run(f"docker container inspect {container or self.name}"))[0]

    def log(self, container: str = "") -> str:
        return self.run(f"docker logs {container or self.name} 2>&1")

    def wait_healthy(self, container: str = "") -> None:
        """Waits for Docker's verdict."""

        def is_healthy() -> bool:
            state = self.inspect(container)["State"]
            assert state["Status"] != "exited", f"{container or self.name} has exited with {state['ExitCode']}"
            return state["Health"]["Status"] == "healthy"

        wait_until(f"the health of {container or self.name}", is_healthy)

    def wait_serving(self) -> None:
        """Waits for the gateway, which is quicker than the health check's interval."""

        def serves() -> bool:
            assert self.inspect()["State"]["Running"], f"{self.name} has exited"
            return self.gateway.send("/health")[0] == 200

        wait_until(f"the gateway of {self.name}", serves)

    def network(self, mtu: int) -> str:
        name = f"{self.name}-bridge"
        self.run(f"docker network create -o com.docker.network.driver.mtu={mtu} {name}")
        return name

    def listed(self, what: str, field: str) -> list[str]:
        names = self.attempt(f"docker {what} --format '{{{{.{field}}}}}'").stdout.split()
        return [it for it in names if re.fullmatch(rf"{self.name}([-_].*)?", it)]

    def logs(self) -> str:
        """The ends of the logs of all containers."""
        names = self.listed("ps --all", "Names")
        return "".join(f"\n-- {it}\n" + self.attempt(f"docker logs --tail 15 {it} 2>&1 | cut -c -400").stdout for it in names)

    def remove(self) -> None:
        for what, field, removal in [
            ("ps --all", "Names", "rm --force --volumes"),
            ("volume ls", "Name", "volume rm"),
            ("network ls", "Name", "network rm"),
            ("images", "Repository", "rmi"),
        ]:
            if names := self.listed(what, field):
                self.attempt(f"docker {removal} {' '.join(names)}")
