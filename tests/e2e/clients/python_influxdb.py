"""Writes and reads with PyPI's `influxdb`, as Home Assistant and many scripts do."""

from influxdb import InfluxDBClient
from influxdb.exceptions import InfluxDBClientError

from gateway import Gateway, Value, tell

SECOND = 1_000_000_000
START = 1_700_000_000


def connect(gateway: Gateway, *, gzip: bool) -> InfluxDBClient:
    """A client; without a token it sends the credentials that it has by default."""
    credentials = {"username": "clients", "password": gateway.token} if gateway.token else {}
    tls = {"ssl": True, "verify_ssl": gateway.authority} if gateway.authority else {}
    return InfluxDBClient(gateway.host, gateway.port, database=gateway.database, gzip=gzip, **credentials, **tls)


def look_around(client: InfluxDBClient, database: str) -> None:
    """Does what programs do when they start."""
    assert client.ping().startswith("1.8")
    for _ in range(2):
        client.create_database(database)
    names = [entry["name"] for entry in client.get_list_database()]
    assert database in names, names
    try:
        client.write_points([{"measurement": "m", "fields": {"v": 1}}], database="nowhere")
    except InfluxDBClientError as error:
        assert error.code == 404 and "database not found" in str(error), error
    else:
        raise AssertionError("a database that is not there took a point")


def read(client: InfluxDBClient, tags: dict[str, str], fields: dict[str, Value]) -> None:
    """Reads what was written: all types, windows with bound parameters, chunks, the schema, and an error."""
    rows = list(client.query("SELECT * FROM unit_ms").get_points())
    assert rows == [{"time": "2023-11-14T22:13:20.001000Z", **tags, **fields}], rows

    # A whole float stays a float, so that it can be written back.
    assert client.write_points([{"measurement": "whole", "time": START * SECOND, "fields": {"v": 21.0}}])
    for result in [client.query("SELECT v FROM whole"), *client.query("SELECT v FROM whole", chunked=True)]:
        (row,) = result.get_points()
        assert client.write_points([{"measurement": "whole", "time": row["time"], "fields": {"v": row["v"]}}])
    tell("whole", {}, {"v": 21.0}, START * SECOND)

    statement = "SELECT max(n) FROM many WHERE time >= $first AND time < $end GROUP BY time(100s)"
    bound = {"first": START * SECOND, "end": (START + 400) * SECOND}
    rows = list(client.query(statement, bind_params=bound, epoch="s").get_points())
    assert rows == [{"time": START + 100 * at, "max": most} for at, most in enumerate([99, 199, 249, None])], rows

    chunks = client.query("SELECT n FROM many", chunked=True, chunk_size=100)
    numbers = [[row["n"] for row in chunk.get_points()] for chunk in chunks]
    assert numbers == [list(range(first, min(first + 100, 250))) for first in (0, 100, 200)], numbers

    assert {"name": "many"} in client.get_list_measurements()
    assert client.get_list_series(measurement="text") == ["text,by=hand"]
    try:
        client.query("SELECT nonsense(n) FROM many")
    except InfluxDBClientError as error:
        assert "nonsense" in str(error), error
    else:
        raise AssertionError("an unknown function gave an answer")


def main() -> None:
    """Writes all types, in three units of time, in batches, packed or not, and as text."""
    gateway = Gateway.from_env()
    client = connect(gateway, gzip=False)
    if not gateway.token:
        look_around(client, gateway.database)
    assert client.write_points([]), "Home Assistant begins so"

    tags = {"room": "north wing", "floor": "2,5"}
    fields: dict[str, Value] = {"heated": True, "note": 'say "hi", ok', "people": 3, "temperature": 21.5}
    for unit, factor in (("s", 1), ("ms", 1_000), ("u", 1_000_000), ("n", SECOND)):
        time = START * factor + 1
        point = {"measurement": f"unit_{unit}", "tags": tags, "time": time, "fields": fields}
        assert client.write_points([point], time_precision=unit)
        tell(f"unit_{unit}", tags, fields, time * SECOND // factor)

    packed = connect(gateway, gzip=True)
    many = [{"measurement": "many", "time": (START + n) * SECOND, "fields": {"n": n}} for n in range(250)]
    assert packed.write_points(many, batch_size=100)
    for point in many:
        tell("many", {}, point["fields"], point["time"])

    assert client.write([f"text,by=hand v=1.25 {START * SECOND}"], params={"db": gateway.database}, protocol="line")
    tell("text", {"by": "hand"}, {"v": 1.25}, START * SECOND)
    if not gateway.token:
        read(packed, tags, fields)


if __name__ == "__main__":
    main()
