"""OpenTelemetry's SDK exports the same measurements as deltas and as cumulative values. A real Prometheus reads both.

Invariant: `rate`, `increase` and `histogram_quantile` of the deltas are within 10 % of their cumulative twin, and above 0 wherever
the twin is. The quantiles of an exponential histogram are within the error that the manual states, also beside an explicit one.
The SDK's clock is set by hand, so an hour of exports takes seconds, and a busy machine changes no result.
"""

import json
import math
import random
import sys
import time
from collections.abc import Iterable

from gateway import Gateway
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import Counter, Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, PeriodicExportingMetricReader
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation
from opentelemetry.sdk.resources import Resource
from prometheus_read import READER, evaluate, wait_until
from prometheus_server import prometheus

INTERVAL_S, EXPORTS = 60, 60
# The number of events before each export that has any. The twin cannot show its first export, which is therefore not compared.
SHAPES = {
    "rare": {25: 2, 56: 5},
    "bursts": {14: 40, 15: 3, 16: 25, 30: 1, 32: 9, 41: 60, 42: 1},
    "gaps": {number: 4 + number % 3 for number in range(1, EXPORTS) if number % 20 < 13},
}
BOUNDS = [1, 10, 100]
EXPRESSIONS = [
    "increase(errors_{}[10m])",
    "rate(errors_{}[5m])",
    "rate(errors_{}[2m])",
    "increase(errors_{}[10m:1m])",
    "rate(took_{}_sum[5m])",
    "histogram_quantile(0.9, rate(took_{}_bucket[5m]))",
]


class Clock:
    """Stands in for the clock of the SDK."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        for name, module in sys.modules.items():
            if name.startswith("opentelemetry.sdk.metrics") and hasattr(module, "time_ns"):
                module.time_ns = lambda: round(self.seconds * 1e9)


class Sender:
    """A program that counts errors, and measures how long they took."""

    def __init__(self, gateway: Gateway, temporality: AggregationTemporality) -> None:
        url = gateway.url(f"/v1/metrics?db={gateway.database}")
        exporter = OTLPMetricExporter(url, timeout=60, preferred_temporality={Counter: temporality, Histogram: temporality})
        self.provider = MeterProvider([PeriodicExportingMetricReader(exporter, math.inf)], Resource({}), shutdown_on_exit=False)
        meter, name = self.provider.get_meter("shop"), temporality.name.lower()
        self.errors = meter.create_counter(f"errors_{name}")
        self.took = meter.create_histogram(f"took_{name}", explicit_bucket_boundaries_advisory=BOUNDS)

    def record(self, shape: str, durations: Iterable[float]) -> None:
        """Records one error for each duration."""
        for duration in durations:
            self.errors.add(1, {"shape": shape})
            self.took.record(duration, {"shape": shape})


def export(gateway: Gateway, first: int) -> None:
    """Lets both senders run. Their exports are a little late, by different amounts."""
    dice, clock = random.Random(1), Clock(first - 7)
    senders = [Sender(gateway, it) for it in (AggregationTemporality.DELTA, AggregationTemporality.CUMULATIVE)]
    for number in range(EXPORTS):
        for shape, events in SHAPES.items():
            # The twin begins far above zero in every bucket, as a counter does that has run for some time.
            durations = [0.5, 5, 50, 500] * 100 if number == 0 else [dice.uniform(0, 5) ** 3 for _ in range(events.get(number, 0))]
            for sender in senders:
                sender.record(shape, durations)
        clock.seconds = first + number * INTERVAL_S + dice.uniform(0, 0.3)
        for sender in senders:
            sender.provider.force_flush(60_000)


def compare(port: int, expression: str, start: int, end: int) -> int:
    """Compares the twins at each step, and returns how many values are above 0."""

    def values(name: str) -> dict[tuple[str, float], float]:
        answer = evaluate(port, expression.format(name), start, end, step=20)
        found = {(json.loads(labels)["shape"], at): float(value) for labels, steps in answer.items() for at, value in steps}
        return {step: value for step, value in found.items() if value > 0}

    deltas, twin = values("delta"), values("cumulative")
    assert deltas.keys() == twin.keys(), (expression, start, sorted(deltas.keys() ^ twin.keys()))
    for step, value in twin.items():
        assert abs(deltas[step] - value) <= value / 10, (expression, step, deltas[step], value)
    return len(twin)


def check_exponential(gateway: Gateway, port: int, first: int) -> None:
    """The range of the values grows, so the SDK lowers its scale: to 3 with its default of 160 buckets, and to 0 with 20."""
    dice, clock = random.Random(2), Clock(first)
    for buckets, factor in ((160, 1.19), (20, 2)):
        aggregation = {Histogram: ExponentialBucketHistogramAggregation(max_size=buckets)}
        exporter = OTLPMetricExporter(gateway.url(f"/v1/metrics?db={gateway.database}"), timeout=60, preferred_aggregation=aggregation)
        provider = MeterProvider([PeriodicExportingMetricReader(exporter, math.inf)], Resource({}), shutdown_on_exit=False)
        histogram = provider.get_meter("shop").create_histogram(f"exponential_{buckets}")
        exports = [[2 ** dice.uniform(-spread, spread) for _ in range(201)] for spread in (0.1, 1, 8, 8, 8)]
        for number, values in enumerate(exports):
            for value in values:
                histogram.record(value)
            clock.seconds = first + number * INTERVAL_S
            provider.force_flush(60_000)

        # The range just holds all exports, because PromQL extrapolates buckets that begin at zero less than the others.
        end = first + 4 * INTERVAL_S
        recent = sorted(value for values in exports[1:] for value in values)
        for quantile in (0.1, 0.5, 0.9, 0.99):
            [[(_, found)]] = evaluate(port, f"histogram_quantile({quantile}, rate(exponential_{buckets}_bucket[241s]))", end, end).values()
            exact = recent[int(quantile * len(recent))]
            assert 1 / factor < float(found) / exact < factor, (buckets, quantile, found, exact)


def check_mixed(gateway: Gateway, port: int, first: int) -> None:
    """One service has the SDK's default buckets, and another has exponential ones. Their values are spread evenly up to 250."""
    clock, end = Clock(first), first + 4 * INTERVAL_S
    for temporality in (AggregationTemporality.DELTA, AggregationTemporality.CUMULATIVE):
        name = f"mixed_{temporality.name.lower()}"
        for service, aggregation in (("cart", {}), ("search", {Histogram: ExponentialBucketHistogramAggregation()})):
            clock.seconds = first - INTERVAL_S
            url = gateway.url(f"/v1/metrics?db={gateway.database}")
            exporter = OTLPMetricExporter(
                url, timeout=60, preferred_temporality={Histogram: temporality}, preferred_aggregation=aggregation
            )
            reader = PeriodicExportingMetricReader(exporter, math.inf)
            provider = MeterProvider([reader], Resource({"service.name": service}), shutdown_on_exit=False)
            histogram = provider.get_meter("shop").create_histogram(name)
            for number in range(5):
                for value in range(1, 251):
                    histogram.record(value)
                clock.seconds = first + number * INTERVAL_S
                provider.force_flush(60_000)

        for quantile in (0.2, 0.5, 0.9):
            expression = f"histogram_quantile({quantile}, sum by (le) (rate({name}_bucket[241s])))"
            [[(_, found)]] = evaluate(port, expression, end, end).values()
            assert 1 / 1.19 < float(found) / (250 * quantile) < 1.19, (expression, found)


def main() -> None:
    """Compares panels over the whole time, and single evaluations as an alert makes them."""
    gateway, first = Gateway.from_env(), int(time.time()) - 2 * EXPORTS * INTERVAL_S
    start, end = first + 11 * INTERVAL_S + 5, first + (EXPORTS - 1) * INTERVAL_S + 5
    with prometheus(READER.format(url=gateway.url(f"/api/v1/read?db={gateway.database}"))) as port:
        export(gateway, first)
        wait_until("Prometheus reads the twin", lambda: evaluate(port, "errors_cumulative", end, end))
        compared = 0
        for expression in EXPRESSIONS:
            in_panel = compare(port, expression, start, end)
            in_alerts = sum(compare(port, expression, at, at) for at in range(end, start, -440))
            assert in_panel and in_alerts, expression
            compared += in_panel + in_alerts
        check_exponential(gateway, port, first)
        check_mixed(gateway, port, first)
    print(f"{compared} values agree with their cumulative twins")


if __name__ == "__main__":
    main()
