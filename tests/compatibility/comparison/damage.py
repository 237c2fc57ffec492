"""Does the same damage to the files of two programs, and compares what they report and whether they heal.

Each program writes one scene, whose directories are copied for every case.
Invariant: the older program goes first, and the newer one is given time to do as well. A difference counts only if the case shows
it twice, because on a starved machine any command can time out.
"""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import product
from multiprocessing.pool import ThreadPool
from pathlib import Path
from random import Random
from typing import Any

from quorate_bench.harness.process import FailedError, check, wait_until

from .cluster import PATIENCE, Cluster
from .differences import Choice, Result
from .fleet import START
from .injuries import INJURIES, Injury

SIZES = {"one": 1, "three": 3}
SYNCS = {"commit": "commit", "interval": "interval(50ms)"}
DAMAGE_NOTICES = {"damaged", "shards_stopped", "journal_stopped", "copies_lost"}
DAMAGE_STATES = {"damaged", "stopped", "incomplete"}
# A request of the busy shard is folded at once, and all of the quiet shard stays in the journal.
FOLD_BYTES = 8_000
# The writes to the quiet and the busy shard. They fill two segments of the journal, and all but the first two fill two of hints.
WRITES = "qbqbqbqbqbqqq"
SETTINGS = {"shard.fold_bytes": FOLD_BYTES, "shard.merge_runs": 16, "journal.segment_bytes": 48 << 10, "handoff.segment_bytes": 32 << 10}
# How long the newer program is given to report what the older one has, and how long a healing is awaited that need not come.
REPORT_SECONDS, HEAL_SECONDS = 30, 60


class Report(IntEnum):
    NOTHING = 0
    # Such as a hint in quarantine. It does not keep `status --wait healthy` waiting.
    A_WARNING = 1
    DAMAGE = 2

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


@dataclass
class Outcome:
    """What a program has made of one injury."""

    is_injured: bool = False
    runs: bool = False
    at_the_start: Report = Report.NOTHING
    after_verifying: Report = Report.NOTHING
    # The points in which a read that has succeeded differs from what was acknowledged.
    wrong: int = 0
    heals: bool = False
    # Damage to a hint may show only when it is delivered.
    counts_lost_hints: bool = False

    def __str__(self) -> str:
        seen = (
            f"reports {self.at_the_start}, then {self.after_verifying}, reads {self.wrong} wrong, {'heals' if self.heals else 'stays so'}"
        )
        return seen + ", counts lost hints" * self.counts_lost_hints if self.runs else "ends"


def report_in(status: dict[str, Any]) -> Report:
    notices = [it for node in status["nodes"] for it in node["notices"] or [] if it["kind"] in DAMAGE_NOTICES]
    replicas = [it for shard in status["shards"] for it in shard["replicas"]]
    if any(it["stops"] for it in notices) or any(it["state"] in DAMAGE_STATES for it in replicas):
        return Report.DAMAGE
    return Report.A_WARNING if notices or status["hints"]["quarantined"] else Report.NOTHING


def happens(is_done: Callable[[], object], seconds: float) -> bool:
    with suppress(FailedError):
        wait_until("it", is_done, seconds, pause=0.5)
        return True
    return False


class Scene:
    """The directories of a cluster whose first node has a folded shard, a journal, and all hints for the third node."""

    def __init__(self, cluster: Cluster, sync: str, ending: str, seed: int) -> None:
        self.cluster, self.random, self.lines = cluster, Random(seed), set[str]()
        self.first, self.last, others = cluster.nodes[:2], cluster.nodes[2:], cluster.nodes[1:]
        # The first node takes writes while the others are down, for which a gateway that checks logins has only a minute.
        settings = SETTINGS | {"durability": SYNCS[sync], "gateway_settings.open": True}
        # A comparison of replicas would fold the quiet shard in some runs, and not in others.
        cluster.found(settings | {"compare_s": 0})
        cluster.create("d")
        for number in range(2):
            self.write(number, "all")
        # With two nodes up, the client would choose a holder for each hint.
        cluster.stop(others)
        for number in range(2, len(WRITES)):
            self.write(number, "one")
            cluster.wait("the hints", lambda number=number: cluster.metric("hints_accepted_total") >= (number - 1) * len(others))
            if number == WRITES.rindex("b"):
                # The journal's bounds name what the first sync of a segment has covered, so no later write may join that sync.
                cluster.wait("the first sync of the last segment", self.is_at_rest)
        check(cluster.start(self.first[1:]), "the second node has not started again")
        cluster.wait("its hints", lambda: cluster.metric("hints_pending") <= (len(WRITES) - 2) * len(self.last))
        cluster.wait("the last sync", self.is_at_rest)
        cluster.stop(self.first) if ending == "stop" else cluster.kill()
        (cluster.home / "data").rename(cluster.home / "scene")
        cluster.configure(settings)

    def write(self, number: int, level: str) -> None:
        if WRITES[number] == "q":
            lines = [f"door,id={number} open={self.random.randrange(100)}i {START + 86_400}000000000"]
        else:
            # Random numbers do not compress, so each series fills a large block.
            rows = product(range(2), range(START + 1_000 * number, START + 1_000 * number + 700))
            lines = [f"meter,id={series} v={self.random.getrandbits(60)}i {second}000000000" for series, second in rows]
        status, text = self.cluster.post("/write", {"db": "d", "consistency": level}, "\n".join(lines).encode())
        check(status == 204, f"a write got {status} {text!r}")
        self.lines.update(lines)
        self.cluster.wait("the fold", lambda: self.cluster.metric("shard_fresh_bytes") < FOLD_BYTES)

    def is_at_rest(self) -> bool:
        """Whether the journal has stopped changing, so that a kill finds the same state in every run."""

        def journal() -> list[bytes]:
            return [it.read_bytes() for it in sorted(self.cluster.data(1).glob("journal/[0-9]*"))]

        before = journal()
        time.sleep(2)
        return journal() == before

    def is_settled(self, status: dict[str, Any]) -> bool:
        """Whether the running nodes have found damage, or have a leader and compared replicas. Damage can cost a node its vote."""
        is_up = sum(it["state"] == "alive" for it in status["nodes"]) == len(self.first)
        replicas = [it for shard in status["shards"] for it in shard["replicas"] if it["state"] != "down"]
        is_compared = status["leader"] is not None and all(it["compared"] for it in replicas)
        return is_up and (report_in(status) == Report.DAMAGE or is_compared)

    def report(self, least: Report) -> Report:
        """What the status says once it has settled. It is given more time while that is less than expected."""
        reports = []

        def has_settled() -> bool:
            check(self.cluster.is_running(), "a node has ended")
            status = self.cluster.status()
            reports.append(report_in(status))
            return self.is_settled(status)

        # A node turns what it has found into notices in the background.
        time.sleep(1)
        self.cluster.wait("the nodes to settle", has_settled)
        happens(lambda: reports[-1] >= least or (has_settled() and reports[-1] >= least), REPORT_SECONDS)
        is_contradicted = reports[-1] == Report.DAMAGE and not self.last and self.says_healthy(1)
        return Report.A_WARNING if is_contradicted else reports[-1]

    def says_healthy(self, seconds: int) -> bool:
        return self.cluster.attempt("status", "--wait", "healthy", "--timeout", f"{seconds}s").returncode == 0

    def read(self, *flags: str) -> set[str] | None:
        ended = self.cluster.attempt("export", "d", *flags)
        return None if ended.returncode else set(ended.stdout.splitlines())

    def is_healed(self) -> bool:
        is_quiet = self.says_healthy(HEAL_SECONDS) and not self.cluster.metric("hints_pending")
        return is_quiet and all(self.read("--node", f"n{node}") == self.lines for node in self.cluster.nodes)

    def suffer(self, injury: Injury | None, least: Outcome) -> Outcome:
        """Starts the cluster from the damaged scene. The third node starts last, so that no repair can end a report before."""
        cluster = self.cluster
        shutil.rmtree(cluster.home / "data", ignore_errors=True)
        shutil.copytree(cluster.home / "scene", cluster.home / "data")
        outcome = Outcome(is_injured=bool(injury and injury(cluster.data(1))))
        with cluster:
            try:
                cluster.start(self.first)
                outcome.at_the_start = self.report(least.at_the_start)
                cluster.attempt("shard", "verify")
                outcome.after_verifying = self.report(least.after_verifying)
                lines = self.read()
                outcome.wrong = 0 if lines is None else len(lines ^ self.lines)
                cluster.start(self.last)
                # A single node has nowhere to heal from.
                can_heal = least.heals or bool(self.last) or (lines == self.lines and outcome.after_verifying < Report.DAMAGE)
                outcome.heals = can_heal and happens(self.is_healed, PATIENCE if least.heals else HEAL_SECONDS)
                outcome.counts_lost_hints = bool(self.last and cluster.status()["hints"]["quarantined"])
            except FailedError:
                if cluster.is_running():
                    raise
            outcome.runs = cluster.is_running()
        return outcome


def compare(old: Outcome, new: Outcome) -> Iterator[str]:
    """The ways in which the newer program does worse."""
    if old.is_injured and not new.is_injured:
        yield "has nothing at the place of the damage"
    if not new.runs:
        yield from ["ends, where the older program runs"] * old.runs
        return
    if old.runs:
        moments = [("at the start", old.at_the_start, new.at_the_start), ("after verifying", old.after_verifying, new.after_verifying)]
        yield from (f"reports {now} {moment}, where the older program reports {before}" for moment, before, now in moments if now < before)
    elif not (new.after_verifying or new.heals):
        yield "reports nothing, where the older program ends"
    if new.wrong > old.wrong:
        yield f"answers a read with {new.wrong} points missing or wrong, and the older program with {old.wrong}"
    if old.counts_lost_hints and not new.counts_lost_hints:
        yield "counts no hint as lost, where the older program does"
    if old.heals and not new.heals:
        yield "does not heal, where the older program does"


def judge(case: str, injury: Injury | None, old: Outcome, newer: Scene) -> Result:
    new = newer.suffer(injury, old)
    differences = list(compare(old, new))
    if not (old.is_injured if injury else old.heals):
        differences.append("cannot be compared, because the scene of the older program is not what this case needs")
    return Result(case, [("a start", what) for what in differences], f"the older {old}; the newer {new}")


def run(name: str, programs: list[Path], work: Path, seed: int, choice: Choice) -> Iterator[Result]:
    """Runs the cases below one of `GROUPS`."""
    _, layout, sync, ending = name.split("/")
    injuries = {"none": None} | {case: it for case, it in INJURIES.items() if layout != "one" or not case.startswith("hints")}
    cases = [case for case in injuries if choice.has(f"{name}/{case}")]
    if not cases:
        return
    with Cluster(programs[0], work / "old", SIZES[layout]) as cluster:
        older = Scene(cluster, sync, ending, seed)
    with Cluster(programs[1], work / "new", SIZES[layout]) as cluster:
        newer = Scene(cluster, sync, ending, seed)
    suspects = []
    # The older program works ahead, because both mostly wait.
    with ThreadPool(1) as ahead:
        for case, old in zip(cases, ahead.imap(lambda case: older.suffer(injuries[case], Outcome()), cases), strict=True):
            result = judge(f"{name}/{case}", injuries[case], old, newer)
            if result.differences:
                suspects.append(case)
            else:
                yield result
    for case in suspects:
        result = judge(f"{name}/{case}", injuries[case], older.suffer(injuries[case], Outcome()), newer)
        yield replace(result, remark=f"{result.remark}, at the second attempt")


GROUPS = [f"damage/{'/'.join(it)}" for it in product(reversed(SIZES), SYNCS, ("stop", "kill"))]
