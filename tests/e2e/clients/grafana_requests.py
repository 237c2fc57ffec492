"""Sends the requests of Grafana's InfluxDB data source to `quorate dev`, and reads the answers as it does. Grafana itself is not run."""

import json
import os
import subprocess
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request

from gateway import Gateway

MINUTE_MS = 60_000
# Grafana's proxy adds these for a data source without a login, and a browser on its own machine.
HEADERS = {"X-Forwarded-For": "127.0.0.1, 127.0.0.1", "Authorization": "Basic Og==", "Sec-Fetch-Site": "same-origin"}


def ask(gateway: Gateway, statement: str, method: str) -> list[dict]:
    """The series of a statement. The data source can send it in the URL or as a form."""
    url = gateway.url(f"/query?db={gateway.database}&epoch=ms")
    form = urllib.parse.urlencode({"q": statement})
    request = (f"{url}&{form}", None) if method == "GET" else (url, form.encode())
    with urllib.request.urlopen(urllib.request.Request(*request, HEADERS), timeout=30) as response:
        result = json.load(response)["results"][0]
    assert "error" not in result, (statement, result)
    return result.get("series", [])


def check_editor(gateway: Gateway, method: str) -> None:
    """Checks "Save & test", and the lists of the query editor and of variables."""
    for statement, expected in {
        "SHOW measurements": ["cpu", "room"],
        f'SHOW RETENTION POLICIES on "{gateway.database}"': ["autogen"],
        "SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)RO/ LIMIT 100": ["room"],
        "SHOW MEASUREMENTS WHERE \"host\"::tag = 'a' LIMIT 100": ["cpu"],
        'SHOW FIELD KEYS FROM "autogen"."room"': ["temperature"],
        "SHOW FIELD KEYS FROM /^c/": ["idle"],
        'SHOW TAG KEYS FROM "room"': ["floor", "wing"],
        'SHOW TAG VALUES WITH KEY = "host"': ["a"],
        'SHOW TAG VALUES FROM "room" WITH KEY = "floor" WHERE "wing"::tag = \'east\'': ["2"],
        'SHOW TAG VALUES FROM "room" WITH KEY = "floor" WHERE time > now() - 1h': ["1", "2"],
    }.items():
        column = 1 if "TAG VALUES" in statement else 0
        found = [row[column] for series in ask(gateway, statement, method) for row in series["values"]]
        assert found == expected, (statement, found)


def check_panel(gateway: Gateway, method: str, start: int) -> None:
    """Checks the query of a panel, and that a mistake in it has a message."""
    times = f"time >= {start}ms and time <= {start + 2 * MINUTE_MS}ms"
    statement = (
        f'SELECT mean("temperature") FROM "room" WHERE ("floor"::tag =~ /^(1|2)$/) AND {times} '
        'GROUP BY time(1m), "floor"::tag, "wing"::tag fill(null) ORDER BY time ASC'
    )
    found = [(series["tags"], series["values"]) for series in ask(gateway, statement, method)]
    windows = [start + at * MINUTE_MS for at in range(3)]
    assert found == [
        ({"floor": "1", "wing": ""}, [list(row) for row in zip(windows, [20.5, None, None])]),
        ({"floor": "2", "wing": "east"}, [list(row) for row in zip(windows, [None, 23, None])]),
    ], found
    try:
        ask(gateway, "SELECT FROM room", method)
    except urllib.error.HTTPError as error:
        assert error.code == 400 and "FROM" in json.load(error)["error"], error
    else:
        raise AssertionError("a statement without fields gave an answer")


def main(gateway: Gateway) -> None:
    """Writes a few points, and asks for them with both methods."""
    start = (int(time.time()) // 60 - 5) * MINUTE_MS
    lines = f"""room,floor=1 temperature=20 {start}
room,floor=1 temperature=21 {start + 1}
room,floor=2,wing=east temperature=23 {start + MINUTE_MS}
cpu,host=a idle=99 {start}"""
    urllib.request.urlopen(gateway.url(f"/write?db={gateway.database}&precision=ms"), lines.encode(), timeout=30).close()
    for method in ("GET", "POST"):
        check_editor(gateway, method)
        check_panel(gateway, method, start)
    print("the editor's lists and a panel, by GET and by POST")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        command = [os.environ["QUORATE"], "dev", "--dir", directory, "--listen", "127.0.0.1:0", "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
            try:
                host, port = json.loads(dev.stdout.readline())["addr"].split(":")
                main(Gateway(host, int(port), "metrics", "", ""))
            finally:
                dev.terminate()
