"""Exports metrics with OpenTelemetry's SDK for Python, over HTTP. It is configured as the manual says."""

import os
import re
from pathlib import Path

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.resources import Resource

from gateway import Gateway, tell

MANUAL = Path(__file__).resolve().parents[3] / "docs/using/http.md"


def main() -> None:
    """Counts, and measures."""
    gateway = Gateway.from_env()
    for name, value in re.findall(r"^export (OTEL_\w+)=(.*)", MANUAL.read_text(), re.MULTILINE):
        os.environ[name] = value.replace("=metrics", f"={gateway.database}").replace("http://127.0.0.1:8086", gateway.url())
    if gateway.token:
        os.environ["OTEL_EXPORTER_OTLP_HEADERS"] += f",Authorization=Bearer%20{gateway.token}"
    exporter = OTLPMetricExporter(certificate_file=gateway.authority or None)
    reader = PeriodicExportingMetricReader(exporter)
    provider = MeterProvider([reader], Resource({"service.name": "shop"}))
    meter = provider.get_meter("orders")
    orders = meter.create_counter("orders", "1", "orders so far")
    orders.add(3, {"kind": "paper"})
    orders.add(4, {"kind": "paper"})
    orders.add(100, {"kind": "ink", "status": 200})
    orders.add(7, {"kind": "ink", "status": "200", "coupon": ""})
    meter.create_gauge("temperature", "Cel").set(21.5, {"room": "cellar"})
    # It is sent as an integer first, and as a double later.
    cost = meter.create_counter("cost")
    cost.add(0, {"path": "C:\\"})
    provider.force_flush()
    cost.add(0.5, {"path": "C:\\"})
    # It says that all went well even if nobody took the metrics.
    provider.force_flush()
    tell("cost", {"path": "C:%5C", "__escaped__": "path"}, {"counter": 0.5})
    tell("orders", {"kind": "paper"}, {"counter": 7.0})
    tell("orders", {"kind": "ink", "status": "200"}, {"counter": 107.0})
    tell("temperature", {"room": "cellar"}, {"*": 21.5})
    provider.shutdown()


if __name__ == "__main__":
    main()
