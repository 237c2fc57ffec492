"""A service with a configuration file and a health check of its own gets Quorate's image."""

import json
import os
import re
import signal
import socket
import time

from gateway import START
from machine import Machine, free_port, wait_until
from page import CHANGING
from stack import AS_ROOT, OPEN, Stack, children
from swap import with_fleet

CONFIGURATION = """\
[meta]
  dir = "/var/lib/influxdb/db/meta"
[data]
  dir = "/var/lib/influxdb/db/data"
  wal-dir = "/var/lib/influxdb/db/wal"
  index-version = "tsi1"
[http]
  auth-enabled = false
  https-enabled = true
  https-certificate = "/etc/ssl/web/tls.crt"
  https-private-key = "/etc/ssl/web/tls.key"
[[udp]]
  enabled = true
  database = "metrics"
  precision = "s"
  batch-timeout = "100ms"
"""
CHECK_OF_PAGE = dict(re.findall(r"^ +(test|start_period): (.*)", CHANGING.read_text(), re.M))
SECURE = ["-ssl", "-unsafeSsl"]


def configured(machine: Machine) -> str:
    stack, udp_port = Stack(machine), free_port()
    stack.gateway.is_secure = True
    (machine.home / "influxdb.conf").write_text(CONFIGURATION)
    machine.run("./quorate certs ca --dir pki; ./quorate certs node --dir pki --name web --san influxdb; chmod 755 pki/web")
    mounts = ["influxdb:/var/lib/influxdb", "./influxdb.conf:/etc/influxdb/influxdb.conf:ro", "./pki/web:/etc/ssl/web:ro"]
    service = {"volumes": mounts, "ports": [f"127.0.0.1:{machine.port}:8086", f"127.0.0.1:{udp_port}:8089/udp"]}

    def arrives(value: int) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(f"datagram v={value} {START + value}".encode(), ("127.0.0.1", udp_port))
        return [START + value, value] in stack.gateway.ask("SELECT v FROM datagram")

    stack.start_influxdb(**service)
    stack.fill()
    wait_until("InfluxDB's listener", lambda: arrives(1))
    answers = stack.dashboard()

    # Only root could read the key.
    stack.start_quorate([AS_ROOT], **service)
    assert "'chown 1500 FILE'" in stack.refusal()[0]
    machine.run("chown 1500 pki/web/*")

    count = ["influx", *SECURE, "-host", "influxdb", "-database", "metrics", "-format", "csv", "-execute", "SELECT count(v) FROM load"]
    condition = {"influxdb": {"condition": "service_healthy"}}
    stack.services["report"] = {"entrypoint": count, "depends_on": condition, "healthcheck": {"disable": True}}
    check = {"test": json.loads(CHECK_OF_PAGE["test"]) + SECURE, "start_period": CHECK_OF_PAGE["start_period"], "interval": "2s"}
    stack.start_quorate([AS_ROOT], **service, healthcheck=check)
    assert "load,0,300" in stack.compose("run --rm -T report")

    stack.expect(answers)
    assert stack.gateway.ask("SELECT v FROM datagram") == [[START + 1, 1]]
    wait_until("Quorate's listener", lambda: arrives(2))
    assert "no effect: [data] index-version," in machine.log() and not stack.notices()
    stack.compose("exec -T influxdb wget -q --spider --no-check-certificate https://localhost:8086/ping")
    stack.compose("exec -T influxdb quorate backup /backup/quorate")
    stack.compose("exec -T -u 1500 influxdb quorate backup /backup/quorate")
    stack.check_owners()
    return "the history, HTTPS, the listener and the dependent service work as before"


def health(machine: Machine) -> str:
    """The image's check outlasts a long import, and a service's check that can never pass does not."""
    stack, _ = with_fleet(machine, 1_000_000)
    stack.start_quorate([AS_ROOT, OPEN])
    wait_until("the import", lambda: "importing InfluxDB's files" in machine.log())

    # This is longer than the start period and all retries.
    [reader] = map(int, children(machine.inspect()["State"]["Pid"]))
    os.kill(reader, signal.SIGSTOP)
    time.sleep(120)
    state = machine.inspect()["State"]["Health"]
    assert state["Status"] == "starting" and state["FailingStreak"] == 0, state
    os.kill(reader, signal.SIGCONT)
    machine.wait_healthy()
    assert stack.gateway.send("/ping")[0] == 204

    stack.start_quorate([OPEN], healthcheck={"test": ["CMD", "false"]})
    begun = time.monotonic()
    wait_until("the verdict", lambda: machine.inspect()["State"]["Health"]["Status"] == "unhealthy")
    return f"a check that can never pass is unhealthy after {time.monotonic() - begun:.0f} s"
