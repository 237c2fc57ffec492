"""Writes with PyPI's `influxdb-client`, the client of InfluxDB 2."""

from influxdb_client import InfluxDBClient, Point, WriteOptions, WritePrecision
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

from gateway import Gateway, tell

SECOND = 1_000_000_000
START = 1_700_000_000


def write_each(client: InfluxDBClient, bucket: str) -> None:
    """Writes point by point, in every unit that the client has."""
    api = client.write_api(write_options=SYNCHRONOUS)
    units = ((WritePrecision.S, 1), (WritePrecision.MS, 1_000), (WritePrecision.US, 1_000_000), (WritePrecision.NS, SECOND))
    for unit, factor in units:
        point = Point(f"pump_{unit}").tag("site", "eu west").field("running", True).field("volts", 229.5)
        point = point.field("starts", 4).field("state", 'all "well"').time(START * factor + 1, unit)
        api.write(bucket=bucket, record=point, write_precision=unit)
        fields = {"running": True, "volts": 229.5, "starts": 4, "state": 'all "well"'}
        tell(f"pump_{unit}", {"site": "eu west"}, fields, (START * factor + 1) * SECOND // factor)
    api.write(bucket=bucket, record=b"")
    try:
        api.write(bucket="nowhere", record="m v=1")
    except ApiException as error:
        # 403 if the token is for another one.
        assert error.status in (403, 404), error
    else:
        raise AssertionError("a bucket that is not there took a point")


def write_batches(client: InfluxDBClient, bucket: str) -> None:
    """Writes in the background, as the client does by default."""
    failures: list[str] = []
    times = [(START + n) * SECOND for n in range(100)]
    with client.write_api(
        write_options=WriteOptions(batch_size=30, flush_interval=500),
        error_callback=lambda _, __, error: failures.append(str(error)),
    ) as api:
        for n, time in enumerate(times):
            api.write(bucket=bucket, record=Point("batched").tag("odd", str(n % 2)).field("n", n).time(time))
    assert not failures, failures
    for n, time in enumerate(times):
        tell("batched", {"odd": str(n % 2)}, {"n": n}, time)


def main() -> None:
    """Looks whether the server is well, and writes in both ways."""
    gateway = Gateway.from_env()
    tls = {"ssl_ca_cert": gateway.authority} if gateway.authority else {}
    token = gateway.token or "user:password"
    with InfluxDBClient(gateway.url(), token, org="-", **tls) as client:
        assert client.ping() and client.version().startswith("1.8")
        assert client.health().status == "pass" and client.ready().status == "ready"
        write_each(client, gateway.database)
    with InfluxDBClient(gateway.url(), token, org="-", enable_gzip=True, **tls) as client:
        write_batches(client, gateway.database)


if __name__ == "__main__":
    main()
