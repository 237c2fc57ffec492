"""Reads and writes protobuf, and reads Snappy and the XOR chunks of Prometheus.

Invariant: this shares no code with the product, and needs no package.
"""

import struct
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from quorate_bench.loads.shape_data import varint

# A time in milliseconds, and the 64 bits of a float, which tell a staleness marker from another NaN.
Sample = tuple[int, int]


def number(field: int, value: int) -> bytes:
    return varint(field << 3) + varint(value)


def fixed(field: int, value: float) -> bytes:
    return varint(field << 3 | 1) + struct.pack("<d" if isinstance(value, float) else "<Q", value)


def nested(field: int, body: bytes | str) -> bytes:
    content = body.encode() if isinstance(body, str) else body
    return varint(field << 3 | 2) + varint(len(content)) + content


def bits_of(value: float) -> int:
    return struct.unpack("<Q", struct.pack("<d", value))[0]


def float_of(bits: int) -> float:
    return struct.unpack("<d", struct.pack("<Q", bits))[0]


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """The number, and the offset behind it."""
    value = shift = 0
    while True:
        byte, at = data[at], at + 1
        value, shift = value | (byte & 127) << shift, shift + 7
        if byte < 128:
            return value, at


def fields(data: bytes) -> dict[int, list[Any]]:
    """The values of each field of a message, as integers or bytes."""
    found, at = defaultdict(list), 0
    while at < len(data):
        key, at = read_varint(data, at)
        if key & 7 == 1:
            value, at = int.from_bytes(data[at : at + 8], "little"), at + 8
        else:
            value, at = read_varint(data, at)
        if key & 7 == 2:
            value, at = data[at : at + value], at + value
        found[key >> 3].append(value)
    return found


def pack(body: bytes) -> bytes:
    """A block of Snappy that is one literal."""
    return varint(len(body)) + b"\xf8" + (len(body) - 1).to_bytes(3, "little") + body


def unpack(block: bytes) -> bytes:
    """The content of a block of Snappy."""
    body, at = bytearray(), read_varint(block, 0)[1]
    while at < len(block):
        kind, size = block[at] & 3, block[at] >> 2
        width = max(0, size - 59) if kind == 0 else 1 << kind - 1
        operand, at = int.from_bytes(block[at + 1 : at + 1 + width], "little"), at + 1 + width
        if kind == 0:
            length = (operand if width else size) + 1
            body += block[at : at + length]
            at += length
        else:
            length, distance = ((size & 7) + 4, size >> 3 << 8 | operand) if kind == 1 else (size + 1, operand)
            # A copy may overlap what it writes.
            source = body[-distance:][:length]
            body += (source * (length // len(source) + 1))[:length]
    return bytes(body)


def frames(stream: bytes) -> Iterator[bytes]:
    """The messages of a streamed answer, each of which follows its length and a checksum."""
    at = 0
    while at < len(stream):
        length, at = read_varint(stream, at)
        at += 4 + length
        yield stream[at - length : at]


def chunk_samples(chunk: bytes) -> Iterator[Sample]:
    """The samples of an XOR chunk, whose times must be after 1970."""
    whole, left = int.from_bytes(chunk), 8 * len(chunk)

    def take(count: int) -> int:
        nonlocal left
        left -= count
        return whole >> left & (1 << count) - 1

    def take_varint() -> int:
        byte = take(8)
        return byte if byte < 128 else byte & 127 | take_varint() << 7

    count, time, bits = take(16), take_varint() >> 1, take(64)
    yield time, bits
    interval = width = trailing = 0
    for index in range(1, count):
        if index == 1:
            interval = take_varint()
        elif size := next((it for it in (0, 14, 17, 20) if not take(1)), 64):
            change = take(size)
            interval += change - (1 << size) * (change > 1 << size - 1)
        if take(1):
            if take(1):
                leading, width = take(5), take(6) or 64
                trailing = 64 - leading - width
            bits ^= take(width) << trailing
        time += interval
        yield time, bits
