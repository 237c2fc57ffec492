"""The ways in which a file of a stopped node is damaged.

Invariant: an injury finds its place by the formats of docs/spec/, and not by a fixed offset. So it hits the same records or
blocks in the files of both programs.
"""

import os
import shutil
import struct
from collections.abc import Callable
from functools import partial
from pathlib import Path

Injury = Callable[[Path], bool]
SEGMENT_HEADER, RECORD_HEADER, MARK = 128, 44, 8
# LMDB has pages of the system's size. A large value, which in a shard is a block, has pages of its own with this flag.
PAGE, OVERFLOW = os.sysconf("SC_PAGE_SIZE"), 4


def records(segment: Path) -> list[range]:
    """The bytes of each record."""
    content, at, found = segment.read_bytes(), SEGMENT_HEADER, []
    while content[at : at + 4] == b"QREC":
        found.append(range(at, at + (RECORD_HEADER + struct.unpack_from("<I", content, at + 4)[0] + 11) // 8 * 8))
        at = found[-1].stop
    return found


def blocks(file: Path) -> list[int]:
    """An offset within each large block."""
    content = file.read_bytes()
    pages = range(2 * PAGE, len(content), PAGE)
    return [at + PAGE // 4 for at in pages if struct.unpack_from("<QxxH", content, at) == (at // PAGE, OVERFLOW)]


def zero(file: Path, start: int, stop: int) -> None:
    with file.open("r+b") as opened:
        opened.seek(start)
        opened.write(bytes(stop - start))


def flip(file: Path, at: int) -> None:
    with file.open("r+b") as opened:
        opened.seek(at)
        byte = opened.read(1)[0]
        opened.seek(at)
        opened.write(bytes([byte ^ 16]))


def injure_log(directory: Path, kind: str, is_early: bool) -> bool:
    """Damages the oldest or the newest segment, or the first or the last record of the newest one."""
    segments = [it for it in sorted(directory.glob("[0-9]*")) if records(it)]
    if not segments:
        return False
    record = records(segments[-1])[0 if is_early else -1]
    middle = record.start + len(record) // 2
    if kind == "missing":
        segments[0 if is_early else -1].unlink()
    elif kind == "cut":
        os.truncate(segments[-1], middle)
    elif kind == "zeroed":
        zero(segments[-1], record.start, record.stop + MARK * (not is_early))
    else:
        flip(segments[-1], middle)
    return True


def injure_shard(directory: Path, kind: str, is_early: bool) -> bool:
    """An early injury takes the directory, the whole file or its meta pages. A late one takes the file, half of it, or its blocks."""
    file = directory / "data.mdb"
    places = blocks(file) if file.exists() else []
    if not places:
        return False
    if kind == "missing":
        shutil.rmtree(directory) if is_early else file.unlink()
    elif kind == "cut":
        os.truncate(file, 0 if is_early else places[len(places) // 2])
    elif kind == "zeroed":
        for start, stop in [(0, 2 * PAGE)] if is_early else [(at, at + 512) for at in places]:
            zero(file, start, stop)
    else:
        # A meta page begins with LMDB's magic number, behind the header of the page.
        for at in [16, PAGE + 16] if is_early else places:
            flip(file, at)
    return True


def injure(pattern: str, how: Callable[[Path, str, bool], bool], kind: str, is_early: bool, data: Path) -> bool:
    """Damages the directories of one sort in a node's data directory, and returns whether there was anything to damage."""
    return sum(how(it, kind, is_early) for it in sorted(data.glob(pattern))) > 0


TARGETS = {"journal": ("journal", injure_log), "hints": ("handoff/3", injure_log), "shard": ("shards/*", injure_shard)}
INJURIES: dict[str, Injury] = {
    f"{target}/{kind}/{place}": partial(injure, *TARGETS[target], kind, place == "early")
    for target in TARGETS
    for kind in ("missing", "cut", "zeroed", "flipped")
    for place in ("early", "late")
}
