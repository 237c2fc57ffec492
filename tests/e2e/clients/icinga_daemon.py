"""Runs Icinga 2 with both of its writers for InfluxDB.

Invariant: the whole process group ends with this program. Icinga is several processes, and the first may end alone.
"""

import grp
import os
import pwd
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from compare import Row, fault, wait
from gateway import Gateway, tell

SETTINGS = """
include <itl>
object CheckerComponent "checker" {{}}
object Host "box one" {{
  check_command = "dummy"
  check_interval = 1s
  vars.dummy_text = "fine | load1=0.5;5;10 'free space'=12000000B"
}}
object InfluxdbWriter "first" {{
  host = "{host}"
  port = {port}
  username = "clients"
  password = "{token}"
  database = "{database}"
  flush_interval = 1s
  enable_send_thresholds = true
  host_template = {{ measurement = "first", tags = {{ hostname = "$host.name$" }} }}
}}
object Influxdb2Writer "second" {{
  host = "{host}"
  port = {port}
  organization = "monitoring"
  bucket = "{database}"
  auth_token = "{token}"
  flush_interval = 1s
  host_template = {{ measurement = "second", tags = {{ hostname = "$host.name$" }} }}
}}
"""
DIRECTORIES = ("DataDir", "LogDir", "CacheDir", "InitRunDir", "SpoolDir")
PATIENCE_S = 10.0


def start(settings: str, directory: Path) -> subprocess.Popen[bytes]:
    """Starts it as this user, with all its files in a directory."""
    file = directory / "icinga2.conf"
    file.write_text(settings)
    user, group = pwd.getpwuid(os.getuid()).pw_name, grp.getgrgid(os.getgid()).gr_name
    constants = {"RunAsUser": user, "RunAsGroup": group, "NodeName": "box"}
    for name in DIRECTORIES:
        (directory / name).mkdir()
        constants[name] = str(directory / name)
    words = ["icinga2", "daemon", "-c", str(file), *(f"-D{name}={value}" for name, value in constants.items())]
    return subprocess.Popen(words, stdout=sys.stderr, start_new_session=True)


def stop(leader: subprocess.Popen[bytes]) -> None:
    """Ends the group, and waits until nobody is in it any more."""
    end = time.monotonic() + PATIENCE_S
    try:
        os.killpg(leader.pid, signal.SIGTERM)
        while True:
            leader.poll()
            os.killpg(leader.pid, signal.SIGKILL if time.monotonic() > end else 0)
            time.sleep(0.1)
    except ProcessLookupError:
        leader.wait()


def main() -> None:
    """Waits until both writers have written what the check says."""
    gateway = Gateway.from_env()
    settings = SETTINGS.format(
        host=gateway.host, port=gateway.port, database=gateway.database, token=gateway.token or "password"
    )
    rows: list[Row] = []
    for measurement, thresholds in (("first", {"warn": 5.0, "crit": 10.0}), ("second", {})):
        load = {"value": 0.5, **thresholds}
        for metric, fields in (("load1", load), ("free space", {"value": 12_000_000.0, "unit": "bytes"})):
            tags = {"hostname": "box one", "metric": metric}
            rows.append({"measurement": measurement, "tags": tags, "fields": fields})
    with tempfile.TemporaryDirectory() as directory:
        leader = start(settings, Path(directory))
        try:
            for row in rows:
                wait(lambda row=row: fault(gateway.database, row["measurement"], [row]))
        finally:
            stop(leader)
    for row in rows:
        tell(row["measurement"], row["tags"], row["fields"])


if __name__ == "__main__":
    main()
