"""A client of the HTTP API.

Invariant: each call is one request on a new connection. Nothing is repeated, so the caller sees every failure.
"""

import http.client
import json
import ssl
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from .sandbox import FailedError

PORT = 8086


@dataclass(frozen=True)
class Gateway:
    address: str
    # A token, or NAME:PASSWORD.
    login: str
    tls: ssl.SSLContext | None = None
    seconds: float = 15
    agent: str = "quorate-bench"

    def request(self, method: str, target: str, body: str = "") -> str:
        """Returns the body of a successful answer."""
        link = (
            http.client.HTTPSConnection(self.address, PORT, timeout=self.seconds, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.address, PORT, timeout=self.seconds)
        )
        try:
            link.request(method, target, body.encode() or None, {"Authorization": f"Token {self.login}", "User-Agent": self.agent})
            answer = link.getresponse()
            text = answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise FailedError(f"no answer: {error}") from None
        finally:
            link.close()
        if answer.status not in (200, 204):
            raise FailedError(f"{answer.status} {text.strip()}")
        return text

    def write(self, database: str, lines: str) -> None:
        self.request("POST", f"/write?db={database}", lines)

    def query(self, database: str, statement: str) -> list[list[Any]]:
        """Returns the rows of all series."""
        result = json.loads(self.request("POST", "/query?" + urlencode({"db": database, "q": statement})))["results"][0]
        if "error" in result:
            raise FailedError(result["error"])
        return [row for series in result.get("series", []) for row in series.get("values", [])]
