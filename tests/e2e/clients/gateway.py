"""Where the gateway is, and how a program says what its client has written.

Invariant: a row is told only once the client took it for written. `compare.py` reads what is told here.
"""

import json
import os
from typing import NamedTuple, Self

Value = float | int | bool | str


class Gateway(NamedTuple):
    """What `run` says about the gateway."""

    host: str
    port: int
    database: str
    # Empty while nobody needs one.
    token: str
    # The file of the authority, for TLS; empty without.
    authority: str

    @classmethod
    def from_env(cls) -> Self:
        """The gateway that this program shall write to."""
        env = os.environ
        return cls(
            env["GATEWAY_HOST"],
            int(env["GATEWAY_PORT"]),
            env["GATEWAY_DATABASE"],
            env.get("GATEWAY_TOKEN", ""),
            env.get("GATEWAY_AUTHORITY", ""),
        )

    def url(self, path: str = "") -> str:
        """The address of an endpoint."""
        scheme = "https" if self.authority else "http"
        return f"{scheme}://{self.host}:{self.port}{path}"


def tell(measurement: str, tags: dict[str, str], fields: dict[str, Value], time: int | None = None) -> None:
    """Says that a row must be there: with these tags and fields at least, and at this time if there is one.

    A field `*` may have any name.
    """
    row = {"measurement": measurement, "tags": tags, "fields": fields}
    if time is not None:
        row["time"] = str(time)
    print(json.dumps(row), flush=True)
