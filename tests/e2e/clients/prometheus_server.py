"""Runs Prometheus, which reads metrics here and writes them on by remote write."""

import http.server
import json
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gateway import Gateway, tell

METRICS = b"""# TYPE lamps gauge
lamps{floor="1"} 4
lamps{floor="2 \\"attic\\""} 7.5
# TYPE opened_total counter
opened_total 12
# TYPE ratio gauge
ratio{path="C:\\\\"} +Inf
"""
SETTINGS = """
global: {{ scrape_interval: 1s }}
scrape_configs:
  - job_name: house
    static_configs: [{{ targets: ["127.0.0.1:{port}"] }}]
remote_write:
  - url: "{url}"
    queue_config: {{ batch_send_deadline: 500ms }}
    {credentials}
"""
PATIENCE_S = 30.0
# Values of each series that are enough.
VALUES = 3


class Metrics(http.server.BaseHTTPRequestHandler):
    """What Prometheus reads. The time of the samples stands still after a few scrapes, so that their number is known."""

    times: list[int] = []

    def do_GET(self) -> None:
        if len(self.times) < VALUES:
            self.times.append(time.time_ns() // 1_000_000)
        stamp = b" %d" % self.times[-1]
        lines = [line + stamp if line and not line.startswith(b"#") else line for line in METRICS.splitlines()]
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(b"\n".join(lines) + b"\n")

    def log_message(self, *_: object) -> None:
        """Says nothing."""


def free_port() -> int:
    """A port that nobody listens on."""
    with http.server.HTTPServer(("127.0.0.1", 0), Metrics) as server:
        return server.server_port


@contextmanager
def prometheus(settings: str) -> Iterator[int]:
    """Runs a Prometheus with these settings, and yields the port on which it will listen."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "prometheus.yml"
        file.write_text(settings)
        port = free_port()
        words = ["prometheus", f"--config.file={file}", f"--storage.tsdb.path={directory}/data"]
        # By default, Prometheus learns its targets only after five seconds.
        words.append("--scrape.discovery-reload-interval=100ms")
        process = subprocess.Popen([*words, f"--web.listen-address=127.0.0.1:{port}"], stdout=sys.stderr)
        try:
            yield port
        finally:
            # It sends what it has left.
            process.terminate()
            process.wait(PATIENCE_S)


def samples(port: int, metric: str) -> list[dict]:
    """All that Prometheus itself has of a metric, as series with their values."""
    query = urllib.parse.urlencode({"query": f"{metric}[5m]"})
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query?{query}", timeout=5) as answer:
            return json.load(answer)["data"]["result"]
    except OSError:
        # It does not listen yet.
        return []


def wait_for_samples(port: int) -> list[dict]:
    """The series of both metrics, once each has a few values."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        series = samples(port, "lamps") + samples(port, "opened_total")
        if len(series) == 3 and all(len(one["values"]) >= VALUES for one in series):
            return series
        time.sleep(0.2)
    sys.exit("Prometheus does not read the metrics")


def wait_until_sent(port: int, seconds: float) -> None:
    """Waits until Prometheus has sent a later sample. When it stops, it drops what it has not yet read from its log."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as answer:
            lines = answer.read().decode().splitlines()
        name = "prometheus_remote_storage_queue_highest_sent_timestamp_seconds"
        if any(line.startswith(name) and float(line.split()[-1]) > seconds for line in lines):
            return
        time.sleep(0.2)
    sys.exit("Prometheus does not send its samples")


def main() -> None:
    """Lets Prometheus write for a few seconds, and tells each value that it has."""
    gateway = Gateway.from_env()
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Metrics)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = gateway.url(f"/api/v1/write?db={gateway.database}")
    credentials = f"authorization: {{ credentials: {gateway.token} }}" if gateway.token else ""
    with prometheus(SETTINGS.format(port=server.server_port, url=url, credentials=credentials)) as port:
        series = wait_for_samples(port)
        wait_until_sent(port, max(one["values"][-1][0] for one in series))
    tell("ratio", {"path": "C:%5C", "__escaped__": "path"}, {"value_bits": 0x7FF0_0000_0000_0000})
    for one in series:
        tags = {name: value for name, value in one["metric"].items() if name != "__name__"}
        for seconds, value in one["values"]:
            tell(one["metric"]["__name__"], tags, {"*": float(value)}, round(seconds * 1_000) * 1_000_000)


if __name__ == "__main__":
    main()
