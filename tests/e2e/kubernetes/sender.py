"""A sender that writes through a Service, and remembers what was acknowledged.

Invariant: each point has a number of its own, so a lost one is noticed.
"""

import base64
import http.client
import itertools
import json
import ssl
import threading
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import get, wait_until

DAY = 86_400
BEGUN = int(time.time())


class Sender:
    """Writes numbered points as Telegraf does: over one connection, to the Service's name, and with the Secret's password and CA."""

    def __init__(self) -> None:
        self.batches = itertools.count()
        self.acknowledged = set[int]()
        self.connect()

    def connect(self, service: str = "quorate", status: int = 401) -> None:
        """Reads the Secret, and waits until this Service answers a request without a login with this status."""
        secret = {key: base64.b64decode(value).decode() for key, value in get("secret/quorate")["data"].items()}
        self.login = {"Authorization": "Basic " + base64.b64encode(f"admin:{secret['password']}".encode()).decode()}
        trust = ssl.create_default_context(cadata=secret["ca.crt"])
        self.link = http.client.HTTPSConnection(f"{service}.default.svc", 8086, context=trust, timeout=30)
        wait_until(f"the Service {service}", lambda: self.post("/write?db=metrics", "m v=1i", {})[0] == status)

    def post(self, path: str, body: str, headers: dict[str, str] | None = None) -> tuple[int, str]:
        """Sends one request. A broken connection has the status 0."""
        try:
            self.link.request("POST", path, body, self.login if headers is None else headers)
            answer = self.link.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.link.close()
            return 0, repr(error)

    def write(self) -> list[tuple[int, str]]:
        """Writes a batch over six weeks, so that there are several shards. It retries once and at once, and returns the failures."""
        batch, failures = next(self.batches), []
        numbers = range(batch * 6, batch * 6 + 6)
        lines = "\n".join(f"m,week={it % 6} v={it}i {BEGUN - it % 6 * 7 * DAY - batch}" for it in numbers)
        while len(failures) < 2:
            answer = self.post("/write?db=metrics&precision=s&consistency=quorum", lines)
            if answer[0] == 204:
                self.acknowledged.update(numbers)
                break
            failures.append(answer)
        return failures

    def read(self) -> set[int]:
        """The numbers that the cluster has."""
        self.link.close()
        status, text = self.post(f"/query?db=metrics&consistency=quorum&q={urllib.parse.quote('SELECT v FROM m')}", "")
        assert status == 200 and '"error"' not in text, text
        return {value for _, value in json.loads(text)["results"][0]["series"][0]["values"]}

    def check(self) -> None:
        """Fails if an acknowledged point is missing."""
        lost = self.acknowledged - self.read()
        assert not lost, f"{len(lost)} acknowledged points are lost"

    @contextmanager
    def during(self, step: str) -> Iterator[None]:
        """Writes up to ten batches a second during a step. None may fail twice."""
        results, ended, begun = list[list[tuple[int, str]]](), threading.Event(), time.monotonic()

        def keep_writing() -> None:
            while not ended.wait(0.1):
                results.append(self.write())

        thread = threading.Thread(target=keep_writing, daemon=True)
        thread.start()
        yield
        ended.set()
        thread.join()
        retried = [it for it in results if it]
        print(f"{step}: {len(results)} writes in {time.monotonic() - begun:.0f} s, {len(retried)} retried {retried}", flush=True)
        assert results and all(len(it) < 2 for it in retried)
        self.check()
