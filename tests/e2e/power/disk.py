"""The guest's disk: an image with a volatile write cache, served to one QEMU over the NBD protocol.

Invariant: a sector is durable only after a flush, or if ext4 has written it past the cache. Once the power is off, no request is answered.
"""

import contextlib
import os
import random
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

SECTOR = 512
READ, WRITE, FLUSH = 0, 1, 3


class Write(NamedTuple):
    """One request, with the bytes that it has replaced."""

    offset: int
    old: bytes
    new: bytes

    def is_forced(self) -> bool:
        """Whether this is a commit block or the superblock of ext4's journal.

        Linux writes those past the cache (FUA), and QEMU's NVMe does not pass that on.
        """
        return len(self.new) == 4096 and self.new[:8] in (b"\xc0\x3b\x39\x98\0\0\0\2", b"\xc0\x3b\x39\x98\0\0\0\4")

    def sectors(self) -> Iterator["Write"]:
        for start in range(0, len(self.new), SECTOR):
            yield Write(self.offset + start, self.old[start : start + SECTOR], self.new[start : start + SECTOR])


class Disk(threading.Thread):
    """Serves an image until the power goes."""

    def __init__(self, image: Path, address: Path) -> None:
        super().__init__(daemon=True)
        self.file = os.open(image, os.O_RDWR)
        # The durable content of each sector that is in the cache, and the writes since the last flush.
        self.durable: dict[int, bytes] = {}
        self.writes: list[Write] = []
        self.flushes = 0
        # The power goes during the flush with this number.
        self.last_flush: int | None = None
        self.on_flush: Callable[[list[Write]], None] = lambda _: None
        self.off = threading.Event()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(str(address))
        self.listener.listen()
        self.start()

    def run(self) -> None:
        # QEMU is killed in the middle of a request.
        with self.listener, self.listener.accept()[0] as peer, contextlib.suppress(OSError, struct.error):
            self.serve(peer, peer.makefile("rb").read)

    def serve(self, peer: socket.socket, read: Callable[[int], bytes]) -> None:
        peer.sendall(b"NBDMAGIC" + struct.pack(">QQI", 0x420281861253, os.fstat(self.file).st_size, 0b101) + bytes(124))
        while True:
            _, _, kind, handle, offset, length = struct.unpack(">IHHQQI", read(28))
            data, answer = read(length) if kind == WRITE else b"", b""
            if kind == FLUSH and self.flushes == self.last_flush:
                self.off.set()
            if self.off.is_set():
                continue
            if kind == READ:
                answer = os.pread(self.file, length, offset)
            elif kind == WRITE and len(data) == length:
                self.write(Write(offset, os.pread(self.file, length, offset), data))
            elif kind == FLUSH:
                self.on_flush(self.writes)
                self.durable, self.writes, self.flushes = {}, [], self.flushes + 1
            else:
                return
            peer.sendall(struct.pack(">IIQ", 0x67446698, 0, handle) + answer)

    def write(self, write: Write) -> None:
        for sector in write.sectors():
            if write.is_forced():
                self.durable.pop(sector.offset, None)
            else:
                self.durable.setdefault(sector.offset, sector.old)
        self.writes.append(write)
        os.pwrite(self.file, write.new, write.offset)

    def lose(self, share: float) -> str:
        """Loses this share of the cache, closes the image, and says what was lost."""
        lost = [offset for offset in self.durable if random.random() < share]
        for offset in lost:
            os.pwrite(self.file, self.durable[offset], offset)
        os.close(self.file)
        return f"{len(lost)} of {len(self.durable)} unflushed sectors lost"
