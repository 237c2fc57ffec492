"""Runs `quorate bench write` against one node, and samples the node's disk, memory and read time meanwhile.

`overwrites` writes the same rows again and again, and compares the shard with one that got them once. `growth` fills one policy
with weekly groups, and shows rate and memory for each tenth of the run.

Invariants: the values do not compress, so a row takes about 80 bytes. Every row is read back, and a failed write or a missing row
fails the run. The node and the load always end, and their data is removed.
"""

import argparse
import json
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import urlopen

ROW_BYTES, BATCH_ROWS, GB = 80, 5_000, 1e9
SAMPLE_S, READ_EVERY_S = 2, 15


class Sample(NamedTuple):
    at_s: float
    shards: list[dict[str, Any]]
    """The runs, bytes and fresh bytes of each shard."""
    disk: int
    memory: int
    stored: int
    """The bytes of all runs."""


def free_address(kind: socket.SocketKind) -> str:
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


@contextmanager
def running(command: list[Any], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([str(word) for word in command], **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Node:
    def __init__(self, quorate: str, directory: Path) -> None:
        self.quorate, self.directory, self.pid = quorate, directory, 0
        self.address, self.http = free_address(socket.SOCK_DGRAM), free_address(socket.SOCK_STREAM)
        self.connect = ["--connect", self.address, "--certs", str(directory / "pki/admin")]

    def run(self, *words: str) -> str:
        return subprocess.run([self.quorate, *words], check=True, capture_output=True, text=True).stdout

    def shards(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.run("shard", "ls", "--json", *self.connect).splitlines()]

    def sample(self, began: float) -> Sample:
        disk = 0
        for file in (self.directory / "data/shards").rglob("*.mdb"):
            with suppress(FileNotFoundError):
                disk += 512 * file.stat().st_blocks
        status = dict(line.split(":", 1) for line in Path(f"/proc/{self.pid}/status").read_text().splitlines())
        memory = 1024 * int(status["RssAnon"].split()[0])
        shards = [shard["replicas"][0] for shard in self.shards()]
        return Sample(time.monotonic() - began, shards, disk, memory, self.count("quorate_shard_run_bytes"))

    def read_s(self) -> float:
        """The time for the mean of every field by host and hour, which decodes all rows."""
        database, began = self.shards()[0]["database"], time.monotonic()
        self.run("query", database, "cpu", "--every", "1h", "--agg", "mean", "--format", "lp", *self.connect)
        return time.monotonic() - began

    def count(self, metric: str) -> int:
        with urlopen(f"http://{self.http}/metrics") as answer:
            lines = answer.read().decode().splitlines()
        return sum(int(float(line.split()[-1])) for line in lines if line.startswith(metric))

    def load(self, rows: int, *options: Any) -> list[Any]:
        return [self.quorate, "bench", "write", "--values", "full", "--rows", rows, "--json", *options, *self.connect]


@contextmanager
def started(args: argparse.Namespace) -> Iterator[Node]:
    args.work.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.work) as name, open(args.work / "node.log", "w") as log:
        node, pki = Node(args.quorate, Path(name)), f"{name}/pki"
        node.run("certs", "ca", "--dir", pki, "--cluster", "bench")
        node.run("certs", "node", "--dir", pki, "--name", "n1", "--san", "127.0.0.1")
        node.run("certs", "client", "--dir", pki, "--name", "admin", "--role", "admin")
        settings = node.directory / "node.toml"
        settings.write_text("\n".join(args.set))
        command = [args.quorate, "node", "--config", settings, "--data", f"{name}/data", "--certs", f"{pki}/n1", "--bootstrap"]
        with running([*command, "--listen", node.address, "--http", node.http], stdout=log, stderr=log) as process:
            node.pid = process.pid
            node.run("status", "--wait", "healthy", *node.connect)
            yield node


def watch(node: Node, command: list[Any], result: Path) -> Iterator[tuple[Sample, subprocess.Popen[bytes]]]:
    """Runs a load, and yields samples for as long as it has shards."""
    with open(result, "w") as out, running(command, stdout=out) as load:
        began = time.monotonic()
        while load.poll() is None:
            time.sleep(SAMPLE_S)
            if (sample := node.sample(began)).stored:
                yield sample, load
        if load.returncode != 0:
            raise SystemExit(f"the load failed; see {result}")


def whole_batches(gigabytes: float) -> int:
    return round(gigabytes * GB / ROW_BYTES / BATCH_ROWS) * BATCH_ROWS


def written_once(args: argparse.Namespace, rows: int) -> tuple[Sample, float]:
    """The shard that got the rows once, after its merges, and its read time."""
    with started(args) as node:
        recent: list[Sample] = []
        for sample, _ in watch(node, node.load(rows, "--read-after", "1h"), args.work / "once.json"):
            recent = [*recent[-4:], sample]
            if len(recent) == 5 and all(it.shards == sample.shards for it in recent) and not sample.shards[0]["fresh_bytes"]:
                return sample, statistics.median(node.read_s() for _ in range(3))
    raise SystemExit("the shard never came to rest")


def overwrites(args: argparse.Namespace, rate: list[str]) -> None:
    rows = whole_batches(args.gigabytes or 1)
    once, once_s = written_once(args, rows)
    print(f"written once: {once.stored / GB:.2f} GB in runs, a file of {once.disk / GB:.2f} GB, read in {once_s:.2f} s")
    print(f"{'s':>5} {'runs':>5} {'GB in runs':>11} {'GB on disk':>11} {'read, s':>8}", flush=True)
    disk, slowest, due, result = 0, 0.0, READ_EVERY_S, args.work / "overwrites.json"
    with started(args) as node:
        for sample, load in watch(node, node.load(rows * args.rounds, "--distinct", rows, *rate), result):
            disk = max(disk, sample.disk)
            if sample.at_s < due:
                continue
            # The load rests during the read, so that the time does not depend on the processor that it leaves.
            load.send_signal(signal.SIGSTOP)
            with suppress(subprocess.CalledProcessError, IndexError):  # The load drops its database when it ends.
                read_s = node.read_s()
                slowest, due, runs = max(slowest, read_s), sample.at_s + read_s + READ_EVERY_S, sample.shards[0]["runs"]
                print(f"{sample.at_s:5.0f} {runs:5} {sample.stored / GB:11.2f} {sample.disk / GB:11.2f} {read_s:8.2f}", flush=True)
            load.send_signal(signal.SIGCONT)
        pruned = node.count("quorate_shard_pruned_runs_total")
    print(f"{args.rounds} rounds at {json.loads(result.read_text())['rows_per_s']:,.0f} rows/s, {pruned} runs pruned")
    print(f"largest file: {disk / once.stored:.2f} times the runs and {disk / once.disk:.2f} times the file that was written once")
    print(f"slowest read: {slowest / once_s:.2f} times as long")


def growth(args: argparse.Namespace, rate: list[str]) -> None:
    result = args.work / "growth.json"
    with started(args) as node:
        load = node.load(whole_batches(args.gigabytes or 30), "--hosts", 10_000, "--shard-duration", "7d", *rate)
        samples = [sample for sample, _ in watch(node, load, result)]
        ended, dense = node.count("quorate_groups_ended_early_total"), node.count("quorate_shard_dense_passes_total")
    figures = json.loads(result.read_text())
    rows, step_s = figures["timeline_rows"], figures["timeline_step_s"]
    print(f"{'s':>5} {'rows/s':>10} {'slowest, ms':>12} {'memory, MB':>11} {'shards':>7} {'largest, GB':>12} {'GB on disk':>11}")
    for tenth in range(10):
        first, end = (len(rows) * part // 10 for part in (tenth, tenth + 1))
        within = [sample for sample in samples if first * step_s <= sample.at_s < end * step_s]
        if within:
            last, memory = within[-1], max(sample.memory for sample in within)
            largest = max(shard["bytes"] or 0 for shard in last.shards)
            print(
                f"{end * step_s:5.0f} {statistics.mean(rows[first:end]) / step_s:10,.0f} "
                f"{max(figures['timeline_worst_ms'][first:end]):12.0f} {memory / 1e6:11.0f} "
                f"{len(last.shards):7} {largest / GB:12.2f} {last.disk / GB:11.2f}"
            )
    print(f"{figures['verified_rows']:,} rows read back, {ended} groups ended early, {dense} dense passes")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate")
    parser.add_argument("work", type=Path)
    parser.add_argument("load", choices=["overwrites", "growth"])
    parser.add_argument("--gigabytes", type=float, help="size of the distinct rows (default: 1 for overwrites, 30 for growth)")
    parser.add_argument("--rounds", type=int, default=6, help="how often the rows are overwritten (default: 6)")
    parser.add_argument("--rate", help="rows per second, such as 500k (default: as many as possible)")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of the node; may repeat")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    {"overwrites": overwrites, "growth": growth}[args.load](args, ["--rate", args.rate] if args.rate else [])


if __name__ == "__main__":
    main()
