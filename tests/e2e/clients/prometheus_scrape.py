"""Runs the scrape example of docs/operating/monitoring.md against a gateway with TLS and tokens.

Invariant: the command and the settings are read from the page. Only the token, the host and the CA's directory are replaced.
"""

import os
import re
import shlex
import subprocess
import time
from pathlib import Path

from gateway import Gateway
from prometheus_server import PATIENCE_S, prometheus, samples

PAGE = (Path(__file__).parents[3] / "docs/operating/monitoring.md").read_text()


def main() -> None:
    """Waits until Prometheus has a metric of the gateway."""
    gateway = Gateway.from_env()
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", PAGE.split("## From another host")[1], re.S))
    token = subprocess.check_output([os.environ["QUORATE"], *shlex.split(blocks["sh"])[1:]], text=True).strip()
    settings = blocks["yaml"].replace("TOKEN", token).replace("/etc/quorate-ca.crt", gateway.authority)
    settings = settings.replace("n1.example.org:8086", f"{gateway.host}:{gateway.port}")
    deadline = time.monotonic() + PATIENCE_S
    with prometheus("global: { scrape_interval: 2s }\n" + settings) as port:
        while not samples(port, "quorate_memory_limit_bytes"):
            assert time.monotonic() < deadline, samples(port, "up")
            time.sleep(0.5)
    print("the manual's example scrapes a gateway")


if __name__ == "__main__":
    main()
