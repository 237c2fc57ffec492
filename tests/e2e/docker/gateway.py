"""Writes and reads over HTTP, as a sender does.

Invariant: every point has a value that follows from its series and time, and `Load` knows which points were acknowledged.
"""

import base64
import http.client
import json
import ssl
import threading
import time
import urllib.parse
from dataclasses import dataclass
from typing import Any

START = 1_700_000_000
# Once this is set, every part fails at its next step, and cleans up.
INTERRUPTED = threading.Event()


@dataclass
class Gateway:
    port: int
    password: str = "secret"
    is_secure: bool = False

    def send(self, path: str, body: str | None = None, seconds: float = 60, **parameters: str) -> tuple[int, str]:
        """A broken connection counts as 503."""
        link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=seconds)
        if self.is_secure:
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            link = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=seconds, context=context)
        headers = {"Authorization": "Basic " + base64.b64encode(f"admin:{self.password}".encode()).decode()}
        try:
            link.request("GET" if body is None else "POST", f"{path}?{urllib.parse.urlencode(parameters)}", body, headers)
            answer = link.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 503, str(error)
        finally:
            link.close()

    def insist(self, path: str, body: str, **parameters: str) -> str:
        """Repeats a request while the answer is 503."""
        deadline = time.monotonic() + 300
        while (answer := self.send(path, body, db="metrics", **parameters))[0] == 503 and time.monotonic() < deadline:
            assert not INTERRUPTED.is_set()
            time.sleep(0.5)
        assert answer[0] in (200, 204), f"{path} {parameters}: {answer}"
        return answer[1]

    def write(self, lines: set[str]) -> None:
        self.insist("/write", "\n".join(lines), precision="s")

    def ask(self, statement: str) -> list[list[Any]]:
        result = json.loads(self.insist("/query", "", q=statement, epoch="s"))["results"][0]
        assert "error" not in result, f"{statement}: {result}"
        return [row for series in result.get("series", []) for row in series.get("values", [])]

    def points(self) -> set[str]:
        """All points, in the form of `batch`."""
        return {f"load,host={host} v={value}i {at}" for at, host, value in self.ask("SELECT host, v FROM load")}


def batch(number: int, size: int = 100) -> set[str]:
    return {f"load,host=h{host} v={(number * 7919 + host) * 104_729 % 1_000_003}i {START + number}" for host in range(size)}


class Load:
    """A sender for each gateway, which sends a new batch after each answer, and a query after every tenth."""

    def __init__(self, gateways: list[Gateway], size: int = 20, pause: float = 0.2) -> None:
        self.size, self.pause = size, pause
        self.sent: list[int] = []
        # The numbers of the acknowledged batches, for each sender.
        self.acknowledged: list[list[int]] = [[] for _ in gateways]
        self.refusals: list[tuple[int, str]] = []
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.send, args=it, daemon=True) for it in enumerate(gateways)]

    def __enter__(self) -> "Load":
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def send(self, sender: int, gateway: Gateway) -> None:
        number = sender
        while not self.stopped.wait(self.pause):
            number += len(self.threads)
            self.sent.append(number)
            answers = [gateway.send("/write", "\n".join(batch(number, self.size)), 20, db="metrics", precision="s")]
            if answers[0][0] == 204:
                self.acknowledged[sender].append(number)
                if len(self.acknowledged[sender]) % 10 == 0:
                    answers.append(gateway.send("/query", "", 20, db="metrics", q="SELECT max(v) FROM load GROUP BY host"))
            self.refusals += [it for it in answers if it[0] not in (200, 204, 503)]

    def wait_for(self, batches: int = 3, senders: list[int] | None = None) -> None:
        """Waits until these senders, or all, have had so many further batches acknowledged."""
        goals = [(done, len(done) + batches) for at, done in enumerate(self.acknowledged) if senders is None or at in senders]
        deadline = time.monotonic() + 600
        while any(len(done) < goal for done, goal in goals):
            assert not INTERRUPTED.is_set()
            assert not self.refusals, self.refusals[:3]
            assert time.monotonic() < deadline, f"writes are not acknowledged: {[(len(done), goal) for done, goal in goals]}"
            time.sleep(0.1)

    def promised(self) -> set[str]:
        return set().union(*(batch(number, self.size) for done in self.acknowledged for number in list(done)))

    def compare(self, where: str, found: set[str], promised: set[str] | None = None) -> None:
        """Fails unless all acknowledged points were found, and only points that were sent."""
        lost = (self.promised() if promised is None else promised) - found
        invented = found.difference(*(batch(number, self.size) for number in list(self.sent)))
        assert not lost, f"{where} lacks {len(lost)} acknowledged points, such as {min(lost)}"
        assert not invented, f"{where} has {len(invented)} points that were not sent, such as {min(invented)}"
        assert not self.refusals, self.refusals[:3]


def exported(text: str) -> set[str]:
    """The lines of `quorate export`, in the form of `batch`."""
    return {line.removesuffix("000000000") for line in text.splitlines() if line.startswith("load,")}
