"""Reads all definitions and values of InfluxDB or of a gateway, so that the two can be compared.

Invariant: no number is rounded on the way, because the answers come as MessagePack.
"""

import io
import struct
import urllib.parse
import urllib.request
from collections import defaultdict
from typing import Any

from influxd import PATIENCE_S

# What a key describes, and each value that the server has for it. InfluxDB has two where overlapping shards have one point.
Content = dict[tuple, set]

CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
NUMBERS = {0xCB: ">d", 0xCC: ">B", 0xCD: ">H", 0xCE: ">I", 0xCF: ">Q", 0xD0: ">b", 0xD1: ">h", 0xD2: ">i", 0xD3: ">q"}
# The kind of each marker, and the format of the length that follows it.
SIZED = {0xD9: (bytes, ">B"), 0xDA: (bytes, ">H"), 0xDB: (bytes, ">I"), 0xDC: (list, ">H"), 0xDD: (list, ">I"), 0xDE: (dict, ">H")}
# The same for the markers whose low bits are the length, by their upper four bits.
SHORT = {0x8: (dict, 0x0F), 0x9: (list, 0x0F), 0xA: (bytes, 0x1F), 0xB: (bytes, 0x1F)}


def unpack(stream: io.BytesIO) -> Any:  # noqa: ANN401
    """Reads one value of MessagePack. Strings stay bytes."""

    def number(form: str) -> Any:  # noqa: ANN401
        return struct.unpack(form, stream.read(struct.calcsize(form)))[0]

    marker = stream.read(1)[0]
    if marker < 0x80:
        return marker
    if marker >= 0xE0:
        return marker - 0x100
    if marker in CONSTANTS:
        return CONSTANTS[marker]
    if marker in NUMBERS:
        return number(NUMBERS[marker])

    if marker in SIZED:
        kind, form = SIZED[marker]
        length = number(form)
    else:
        kind, mask = SHORT[marker >> 4]
        length = marker & mask

    if kind is bytes:
        return stream.read(length)
    if kind is list:
        return [unpack(stream) for _ in range(length)]
    return {unpack(stream): unpack(stream) for _ in range(length)}


def quote(name: bytes) -> bytes:
    return b'"' + name.replace(b"\\", b"\\\\").replace(b'"', b'\\"') + b'"'


def ask(url: str, statement: bytes, database: bytes = b"") -> list[dict]:
    """The series of an answer. A long one comes in several pieces."""
    form = urllib.parse.urlencode({"q": statement, "db": database, "epoch": "ns", "chunked": "true"})
    request = urllib.request.Request(f"{url}/query", form.encode(), {"Accept": "application/x-msgpack"})
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
        body = answer.read()

    stream, series = io.BytesIO(body), []
    while stream.tell() < len(body):
        for result in unpack(stream)[b"results"]:
            assert b"error" not in result, (statement, result)
            series += result.get(b"series", [])
    return series


def rows(url: str, statement: bytes, database: bytes = b"") -> list[list]:
    return [row for series in ask(url, statement, database) for row in series.get(b"values", [])]


def comparable(value: bytes | float) -> str:
    """A gateway replaces the bytes of a string that are not UTF-8. The text of a float tells -0 from 0."""
    return value.decode(errors="replace") if isinstance(value, bytes) else repr(value)


def add_values(content: Content, url: str, database: bytes, policy: bytes) -> None:
    """Adds each value with its type. InfluxDB also lists fields that have no value left, and those do not count."""
    keys = ask(url, b"SHOW FIELD KEYS FROM %s./.*/" % quote(policy), database)
    types = {(series[b"name"], field): kind for series in keys for field, kind in series[b"values"]}

    # One statement for several measurements would read each name of a field with only one type.
    statements = [b"SELECT * FROM %s.%s GROUP BY *" % (quote(policy), quote(series[b"name"])) for series in keys]
    for series in ask(url, b";".join(statements), database) if statements else []:
        name = series[b"name"]
        tags = tuple(sorted((key, comparable(value)) for key, value in series.get(b"tags", {}).items() if value))
        for time, *values in series[b"values"]:
            for field, value in zip(series[b"columns"][1:], values, strict=True):
                if value is not None:
                    content["value", database, policy, name, tags, field, time].add((types[name, field], comparable(value)))


def read_content(url: str) -> Content:
    """The databases, policies, values, continuous queries, users and grants of a server."""
    content: Content = defaultdict(set)
    for (database,) in rows(url, b"SHOW DATABASES"):
        content["database", database].add(True)
        for policy, duration, _, _, is_default in rows(url, b"SHOW RETENTION POLICIES", database):
            content["policy", database, policy].add((duration, is_default))
            add_values(content, url, database, policy)

    for series in ask(url, b"SHOW CONTINUOUS QUERIES"):
        for name, text in series.get(b"values", []):
            content["query", series[b"name"], name].add(text)

    for user, is_admin in rows(url, b"SHOW USERS"):
        grants = [tuple(row) for row in rows(url, b"SHOW GRANTS FOR " + quote(user)) if row[1] != b"NO PRIVILEGES"]
        content["user", user].add((is_admin, frozenset(grants)))
    return dict(content)


def assert_copy(copy: Content, original: Content, what: str) -> None:
    """The copy must have the same keys, and for each exactly one of the original's values."""

    def is_right(key: tuple) -> bool:
        return key in copy and key in original and len(copy[key]) == 1 and copy[key] <= original[key]

    wrong = sorted((key for key in copy.keys() | original.keys() if not is_right(key)), key=repr)
    examples = [f"{key}: {copy.get(key)} instead of {original.get(key)}"[:400] for key in wrong[:: len(wrong) // 8 + 1]]
    assert not wrong, "\n".join([*examples, f"{what}: {len(wrong)} of {len(original)} values and definitions differ"])
