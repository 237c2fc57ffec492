"""The part `late` of the benchmark `cold`: a load with one late sender, into a shard that is larger than the server's memory.

Invariant: the load has a fixed rate, and no query runs beside it, so the server reads only for its own compaction.
"""

import argparse
import time
from functools import partial

from ..harness.block_device import CLOUD_VOLUME, format_image, modelled
from ..harness.cold_server import Contender, serving, wait_quiet
from ..harness.meter import MIB, Call, timed
from ..harness.process import FailedError
from ..loads.cold_data import BUSY_DAY
from ..loads.cold_images import AT_REST, IMAGE_BYTES, Images
from ..loads.cold_traffic import Writes, check_sums, send
from ..tables import number, print_table

LIMIT_BYTES = 192 * MIB
AFTERMATH_SECONDS = 30


def load(images: Images, contender: Contender, rate: int, has_late_sender: bool) -> list[str]:
    data = images.sized(BUSY_DAY)
    settings = {**AT_REST, "memory": "128MiB"} if contender.is_quorate else {}

    with images.setup.home() as home:
        format_image(home / "empty", IMAGE_BYTES)
        with modelled(images.model, home / "empty", home) as disk, serving(contender, home, disk, settings, LIMIT_BYTES) as system:
            system.create_database("bench", data.clause)
            writes = Writes()

            with disk.at(CLOUD_VOLUME):
                before, begun = disk.traffic(), time.monotonic()
                try:
                    send(system.gateway, "bench", data, writes, rate, has_late_sender)
                except FailedError as failure:
                    if contender.is_quorate:
                        raise
                    return [contender.title, f"failed after {writes.count} requests: {failure}"]
                seconds = time.monotonic() - begun
                busy_share = (disk.traffic() - before).busy_ns / 1e9 / seconds

                aftermath = timed(Call("the compaction", partial(wait_quiet, system, disk, 2, AFTERMATH_SECONDS)))
                traffic, stored = disk.traffic() - before, system.size()

            if contender.is_quorate:
                check_sums(system.gateway, "bench", data, writes.count if has_late_sender else 0)

    figures = [data.rows / seconds, 100 * busy_share, stored / MIB, traffic.read_bytes / stored, traffic.written_bytes / stored]
    idle = "not yet" if aftermath.error else number(aftermath.seconds)
    return [contender.title, *map(number, figures), f"{traffic.reads:,}", number(writes.slowest), str(writes.refused), idle]


def late(images: Images, arguments: argparse.Namespace) -> None:
    print(f"The server has {LIMIT_BYTES // MIB} MiB, including its page cache.", end=" ")
    print(f"The bytes count until it is idle, or for {AFTERMATH_SECONDS} s after the load.\n")
    head = ["server", "rows/s", "disk busy, %", "stored, MiB", "read for a byte stored", "written for a byte stored", "read requests"]
    rows = (load(images, contender, arguments.rate, not arguments.on_time) for contender in images.contenders)
    print_table([*head, "slowest write, s", "refused writes", "idle after, s"], rows)
