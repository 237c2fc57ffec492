"""A client of the HTTP API of Quorate and its peers.

Invariant: only `Connection.deliver` repeats a request. The callers of everything else see every failure.
"""

import http.client
import json
import ssl
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from .process import FailedError, wait_until

PORT = 8086
REMOTE_WRITE = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf", "X-Prometheus-Remote-Write-Version": "0.1.0"}


class RefusedError(FailedError):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status} {text.strip()[:500]}")
        self.status = status


@dataclass(frozen=True)
class Gateway:
    """The address of a server. Each call of these methods is one request on a new connection."""

    address: str
    # A token, or NAME:PASSWORD.
    login: str = ""
    tls: ssl.SSLContext | None = None
    seconds: float = 15
    agent: str = "quorate-bench"
    port: int = PORT

    def request(self, method: str, target: str, body: str = "") -> str:
        with closing(Connection(self)) as connection:
            return connection.request(method, target, body.encode() or None).decode()

    def write(self, database: str, lines: str) -> None:
        self.request("POST", f"/write?db={database}", lines)

    def query(self, database: str, statement: str) -> list[list[Any]]:
        """Returns the rows of all series."""
        result = json.loads(self.request("POST", "/query?" + urlencode({"db": database, "q": statement})))["results"][0]
        if "error" in result:
            raise FailedError(result["error"])
        return [row for series in result.get("series", []) for row in series.get("values", [])]


class Connection:
    """A connection that is kept open. Only one thread may use it."""

    def __init__(self, to: Gateway) -> None:
        self.headers = {"User-Agent": to.agent} | ({"Authorization": f"Token {to.login}"} if to.login else {})
        self.repetitions = 0
        self.link = (
            http.client.HTTPSConnection(to.address, to.port, timeout=to.seconds, context=to.tls)
            if to.tls
            else http.client.HTTPConnection(to.address, to.port, timeout=to.seconds)
        )

    def close(self) -> None:
        self.link.close()

    def request(self, method: str, target: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
        """Returns the body of a successful answer."""
        try:
            self.link.request(method, target, body, self.headers | (headers or {}))
            answer = self.link.getresponse()
            content = answer.read()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            raise FailedError(f"no answer: {error}") from None
        if answer.status not in (200, 204):
            raise RefusedError(answer.status, content.decode(errors="replace"))
        return content

    def deliver(self, body: bytes, target: str = "/write?db=bench", headers: dict[str, str] | None = None) -> None:
        """Repeats a write while the server is busy, as senders do."""

        def is_stored() -> bool:
            try:
                self.request("POST", target, body, headers)
            except RefusedError as refusal:
                if refusal.status not in (429, 503):
                    raise
                self.repetitions += 1
                return False
            return True

        wait_until("a busy server to take a write", is_stored, 120)
