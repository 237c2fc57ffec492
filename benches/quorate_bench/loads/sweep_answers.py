"""Decodes the forms in which the systems answer, and compares two answers.

Invariant: answers that both have rows are compared row by row, with their names, tags, times and order, unless the case is unordered.
Any other pair is compared by its sorted values. An empty answer agrees with nothing.
"""

import csv
import gzip
import json
import math
import re
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from io import BytesIO
from typing import Any

from ..harness.process import FailedError, check

# The systems add floats in different orders.
TOLERANCE = 1e-7
NUMBER = re.compile(r"-?\d+(\.\d+)?(e[-+]?\d+)?")


@dataclass(frozen=True)
class Answer:
    # The sorted numbers without the times, or the distinct names of a list.
    values: list[Any]
    # The number of values, which is known even if they are not decoded.
    size: int
    rows: list[list[Any]] | None = None


def of_values(values: Iterable[Any], rows: list[list[Any]] | None = None) -> Answer:
    ordered = sorted(values)
    return Answer(ordered, len(ordered), rows)


def of_results(documents: Iterable[Any]) -> Answer:
    """Joins the documents of an answer in InfluxDB's structure."""
    rows: list[list[Any]] = []
    numbers: list[float] = []
    names: set[str] = set()
    for document in documents:
        result = document["results"][0] if "results" in document else document
        check("error" not in result, result.get("error", ""))

        for series in result.get("series", []):
            own = series.get("values") or []
            rows += ([series.get("name"), series.get("tags"), *row] for row in own)

            has_time = series["columns"][0] == "time"
            numbers += (cell for row in own for cell in row[has_time:] if type(cell) in (int, float))
            if not has_time:
                names.update(row[-1] for row in own)

    return of_values(numbers or names, rows)


def influx_json(body: bytes) -> Answer:
    return of_results(map(json.loads, body.splitlines()))


def influx_gzip(body: bytes) -> Answer:
    """A short answer may come without compression."""
    return influx_json(gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body)


def influx_msgpack(body: bytes) -> Answer:
    return of_results([read_msgpack(BytesIO(body))])


MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
MSGPACK_NUMBERS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))
# The types whose length follows in a number, with the type that has a short length in its own byte.
MSGPACK_LENGTHS = {0xD9: ("B", 0xA0), 0xDA: ("H", 0xA0), 0xDB: ("I", 0xA0), 0xDC: ("H", 0x90), 0xDD: ("I", 0x90), 0xDE: ("H", 0x80)}


def read_msgpack(stream: BytesIO) -> object:
    """Reads one value of MessagePack. An answer with `epoch` has no extension types."""

    def read_number(code: str) -> Any:  # noqa: ANN401
        return struct.unpack(f">{code}", stream.read(struct.calcsize(f">{code}")))[0]

    marker = read_number("B")
    if marker < 0x80 or marker >= 0xE0:
        return marker if marker < 0x80 else marker - 256
    if marker in MSGPACK_CONSTANTS:
        return MSGPACK_CONSTANTS[marker]
    if marker in MSGPACK_NUMBERS:
        return read_number(MSGPACK_NUMBERS[marker])

    if marker in MSGPACK_LENGTHS:
        code, kind = MSGPACK_LENGTHS[marker]
        length = read_number(code)
    elif marker < 0xC0:
        kind = min(marker & 0xF0, 0xA0)
        length = marker - kind
    else:
        raise FailedError(f"the answer has the unknown type {marker:#x} of MessagePack")

    if kind == 0xA0:
        return stream.read(length).decode()
    if kind == 0x90:
        return [read_msgpack(stream) for _ in range(length)]
    return {read_msgpack(stream): read_msgpack(stream) for _ in range(length)}


def csv_numbers(body: bytes) -> Answer:
    """The numbers in all columns but `time`."""
    table = csv.reader(body.decode().splitlines())
    time_column = next(table, ["time"]).index("time")
    return of_values(float(cell) for row in table for column, cell in enumerate(row) if column != time_column and NUMBER.fullmatch(cell))


def line_numbers(body: bytes) -> Answer:
    """The numeric fields of line protocol. No tag of the sweep is a number."""
    return of_values(map(float, re.findall(rb"=(-?[\d.]+)i?[, ]", body)))


def line_names(body: bytes) -> Answer:
    return of_values(body.decode().splitlines())


def line_tag_values(body: bytes) -> Answer:
    return of_values(line.rpartition("=")[2] for line in body.decode().splitlines())


def victoria_csv(body: bytes) -> Answer:
    """The numbers in the first column."""
    cells = (line.partition(",")[0] for line in body.decode().splitlines())
    return of_values(float(cell) for cell in cells if NUMBER.fullmatch(cell))


def victoria_json(body: bytes) -> Answer:
    """An export, a list of names or series, or the result of MetricsQL."""
    if body.startswith(b'{"metric"'):
        return of_values(value for line in body.splitlines() for value in json.loads(line)["values"])

    data = json.loads(body)["data"] if body else []
    if isinstance(data, list):
        return of_values(map(str, data))
    return of_values(float(value) for series in data["result"] for _, value in series.get("values") or [series["value"]])


def read_varint(stream: BytesIO) -> int:
    byte = stream.read(1)[0]
    return byte if byte < 128 else (byte & 127) | (read_varint(stream) << 7)


def protobuf_path(message: bytes, *path: int) -> Iterator[bytes]:
    """The nested messages, bytes or doubles to which these numbers of fields lead."""
    if not path:
        yield message
        return

    stream = BytesIO(message)
    while stream.tell() < len(message):
        number, wire_type = divmod(read_varint(stream), 8)
        if wire_type == 0:
            read_varint(stream)
            continue

        content = stream.read(8 if wire_type == 1 else read_varint(stream))
        if number == path[0]:
            yield from protobuf_path(content, *path[1:])


def decompress_snappy(block: bytes) -> bytes:
    stream, content = BytesIO(block), bytearray()
    total = read_varint(stream)
    while len(content) < total:
        upper, kind = divmod(stream.read(1)[0], 4)
        if kind == 0:
            length = upper if upper < 60 else int.from_bytes(stream.read(upper - 59), "little")
            content += stream.read(length + 1)
            continue

        if kind == 1:
            length, distance = upper % 8 + 4, upper // 8 * 256 + stream.read(1)[0]
        else:
            length, distance = upper + 1, int.from_bytes(stream.read(2 * kind - 2), "little")

        # A copy that is longer than its distance repeats itself.
        start = len(content) - distance
        content += (content[start : start + length] * math.ceil(length / distance))[:length]
    return bytes(content)


def remote_samples(body: bytes) -> Answer:
    """The values in the results, series and samples of a `ReadResponse`. Protobuf would leave out a zero, which the data never has."""
    return of_values(struct.unpack("<d", value)[0] for value in protobuf_path(decompress_snappy(body), 1, 1, 2, 1))


def remote_chunks(body: bytes) -> Answer:
    """Counts the samples of a streamed answer. Each frame follows its length and a checksum, and each chunk begins with its count."""
    stream, count = BytesIO(body), 0
    while stream.tell() < len(body):
        frame = stream.read(read_varint(stream) + 4)[4:]
        count += sum(int.from_bytes(chunk[:2]) for chunk in protobuf_path(frame, 1, 2, 4))
    return Answer([], count)


def is_close(ours: object, theirs: object) -> bool:
    if isinstance(ours, list) and isinstance(theirs, list):
        return len(ours) == len(theirs) and all(map(is_close, ours, theirs))
    if isinstance(ours, int | float) and isinstance(theirs, int | float):
        # Times are integers, and must be equal.
        are_integers = isinstance(ours, int) and isinstance(theirs, int)
        return ours == theirs if are_integers else math.isclose(ours, theirs, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return ours == theirs


def difference(ours: Answer, theirs: Answer, by_size: bool, is_unordered: bool) -> str:
    """Describes the first difference, with Quorate's side first. The text is empty if the answers agree."""
    if ours.rows is not None and theirs.rows is not None and not (is_unordered and ours.values):
        unit, own, other = "row", ours.rows, theirs.rows
        if is_unordered:
            own, other = sorted(own), sorted(other)
        own_size, other_size = len(own), len(other)
    else:
        unit, own, other = "sorted value", ours.values, theirs.values
        own_size, other_size = ours.size, theirs.size

    if own_size == other_size == 0:
        return "both answers are empty"

    findings = [] if own_size == other_size else [f"{own_size} {unit}s against {other_size}"]
    if not by_size and own != other:
        for place, (left, right) in enumerate(zip(own, other, strict=False), start=1):
            if left != right and not is_close(left, right):
                findings.append(f"{unit} {place} of {own_size} is {left} against {right}")
                break
    return "; ".join(findings)
