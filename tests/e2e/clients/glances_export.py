"""Exports from glances, which brings both of InfluxDB's clients for Python along."""

import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from compare import quorate, wait
from gateway import Gateway, tell

SETTINGS = """
[influxdb]
host={host}
port={port}
protocol=http
user=clients
password={password}
db={database}
prefix=first

[influxdb2]
host={host}
port={port}
protocol=http
org=clients
bucket={database}
token={password}
interval=1
"""
MEASUREMENTS = ("first.mem", "mem")


def has_rows(gateway: Gateway, measurement: str) -> bool:
    """Whether an export has reached the cluster."""
    return bool(quorate("query", gateway.database, measurement, "--json"))


def main() -> None:
    """Lets it measure this machine until both exports have arrived, and tells what they must know of the memory."""
    gateway = Gateway.from_env()
    settings = SETTINGS.format(
        host=gateway.host, port=gateway.port, database=gateway.database, password=gateway.token or "password"
    )
    glances = str(Path(sys.executable).parent / "glances")
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as file:
        file.write(settings)
        file.flush()
        words = [glances, "-C", file.name, "--export", "influxdb,influxdb2", "--quiet", "--time", "1"]
        with subprocess.Popen(words, stdout=sys.stderr) as process:
            try:
                wait(lambda: "" if all(has_rows(gateway, name) for name in MEASUREMENTS) else "glances exports nothing")
            finally:
                # When glances ends by itself on a busy machine, it can drop its last batch and then hang.
                process.kill()
    total = float(psutil.virtual_memory().total)
    for measurement in MEASUREMENTS:
        tell(measurement, {}, {"total": total})


if __name__ == "__main__":
    main()
