"""Lets the judge of continuous queries compare the gateway with a real InfluxDB."""

import sys
import tempfile
from pathlib import Path

from gateway import Gateway
from influxd import influxd

sys.path.append(str(Path(__file__).parent.parent / "influxql"))

from continuous import compare  # noqa: E402

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, influxd(Path(directory), auth=False) as server:
        sys.exit(compare(Gateway.from_env().url(), server.url))
