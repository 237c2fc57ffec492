"""Loads the data of the InfluxQL judge into a real InfluxDB, imports it, and lets the judge query the copy.

    influx_judge.py JUDGE

JUDGE is the judge's `judge.py`. Invariant: the judge's own data reaches the cluster only through the import.
"""

import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

from gateway import Gateway
from influxd import influxd


def main() -> int:
    """Runs the judge, with its step of loading replaced."""
    judge = runpy.run_path(sys.argv[1])
    server_type, load_directly = judge["Server"], judge["Server"].load

    def load_by_import(_: object, batches: list, shuffle: bool) -> None:
        with tempfile.TemporaryDirectory() as directory, influxd(Path(directory), auth=False) as server:
            load_directly(server_type(server.url), batches, shuffle)
            command = [os.environ["QUORATE"], "import", "influx", server.url, "--state", f"{directory}/state"]
            subprocess.run(command, stdout=sys.stderr, timeout=120, check=True)

    server_type.load = load_by_import
    sys.argv = [sys.argv[1], Gateway.from_env().url(), *sys.argv[2:]]
    return judge["main"]()


if __name__ == "__main__":
    sys.exit(main())
