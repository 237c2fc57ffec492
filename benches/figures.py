#!/usr/bin/env python3
"""Measures the published figures, and writes the tables of benches/README.md and its plot.

    benches/figures.py WORKDIR [PART]...

The parts are remote-write, prometheus, lines, disk, queries, panels and native; all of them take over an hour. Needs `influxd` and
`victoria-metrics`. Every finished run is saved in benches/results/figures.json, so the same command continues an interrupted one.
Delete that file to begin anew. QUORATE_BIN names a directory with the programs of this commit; otherwise they are built.

Invariant: all saved runs come from one commit, one kind of machine and one version of each peer.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from quorate_bench import tables
from quorate_bench.benchmarks import native, panels, queries, remote_write, writes
from quorate_bench.harness.meter import hardware
from quorate_bench.harness.process import FailedError, check
from quorate_bench.harness.setup import NODES, Setup
from quorate_bench.loads.questions import Answers
from quorate_bench.tables import Run

HERE = Path(__file__).resolve().parent
RESULTS = HERE / "results/figures.json"
# What the command itself writes, and what it does not run.
NOT_MEASURED = [":!*.md", ":!benches/results", ":!benches/quorate_bench/tables.py"]
PARTS = ["remote-write", "prometheus", "lines", "disk", "queries", "panels", "native"]
PEERS = {"vm": ("victoria-metrics", "--version"), "influx": ("influxd", "version")}
ROUNDS = 3


def output(*command: str | Path) -> str:
    return subprocess.run(command, cwd=HERE.parent, stdout=subprocess.PIPE, text=True, check=True).stdout


def find(program: str) -> Path:
    return Path(shutil.which(program) or sys.exit(f"{program} is not in the path; install it, or see benches/README.md")).absolute()


def peer_version(program: str, flag: str) -> str:
    told = subprocess.run([find(program), flag], capture_output=True, text=True, check=False)
    # Debian's VictoriaMetrics does not know its version.
    found = re.search(r"\d+\.\d+\.\d+", os.environ.get("VM_VERSION", "") * (program != "influxd") + told.stdout + told.stderr)
    return found[0] if found else sys.exit(f"{program} does not tell its version; set VM_VERSION")


def circumstances() -> dict[str, str]:
    """What must stay the same for all runs."""
    if output("git", "status", "--porcelain", "--", *NOT_MEASURED):
        sys.exit("the figures must belong to a commit; commit your changes first")
    commit = output("git", "log", "-1", "--format=%h", "--abbrev=8", "--", *NOT_MEASURED).strip()
    return {"commit": commit, "machine": hardware()} | {name: peer_version(*words) for name, words in PEERS.items()}


def programs() -> Path:
    if "QUORATE_BIN" in os.environ:
        return Path(os.environ["QUORATE_BIN"]).resolve()
    output("cargo", "build", "--release", "--locked", "--bins", "-p", "quorate", "-p", "quorate-benches")
    return HERE.parent / os.environ.get("CARGO_TARGET_DIR", "target") / "release"


def measure(setup: Setup, part: str) -> Run:
    answers = Answers()
    if part == "queries":
        run = queries.measure(setup, ["http", "finished", *PEERS], answers)
    elif part == "panels":
        run = panels.measure(setup, list(panels.PARTS), [*NODES, *PEERS], answers)
    elif part == "remote-write":
        run = remote_write.measure(setup, ["http", "vm"])
    else:
        run = native.measure(setup) if part == "native" else writes.measure(setup, part)
    answers.check()
    return run


def write_tables(page: Path, saved: Run) -> None:
    """Replaces only the text between the two comments around each table."""
    runs = saved["runs"]
    titles = tables.TITLES | {name: f"{tables.TITLES[name]} {saved['setup'][name]}" for name in PEERS}
    parts = {
        "setup": "The figures are of commit {commit}, on {machine}.".format(**saved["setup"]),
        **{part: tables.writes(part, runs[part], titles) for part in writes.PARTS},
        "remote-write": tables.remote_write(runs["remote-write"], titles),
        **tables.queries(runs["queries"], titles),
        **tables.panels(runs["panels"], titles),
        "native": tables.native(runs["native"]),
    }
    text = page.read_text()
    for name, part in parts.items():
        text, found = re.subn(f"<!-- {name} -->.*?<!-- end -->", f"<!-- {name} -->\n{part}\n<!-- end -->", text, flags=re.DOTALL)
        check(found == 1, f"{page} has no place for {name}")
    page.write_text(text)


def draw(setup: Setup, runs: list[Run]) -> None:
    """The plot has a bar for each question and system."""
    bars = (
        {"question": question, "system": system, "rest_ms": tables.median(runs, system, "rest", question, "ms")}
        for question in runs[0]["http"]["rest"]
        for system in runs[0]
    )
    (setup.directory / "queries.jsonl").write_text("".join(f"{json.dumps(bar)}\n" for bar in bars))
    output(setup.tool("plots"), setup.directory / "queries.jsonl")
    shutil.copy(setup.directory / "queries.svg", RESULTS.parent)


def main(work: Path, parts: list[str]) -> None:
    now = circumstances()
    saved: Run = json.loads(RESULTS.read_text()) if RESULTS.exists() else {"setup": now, "runs": {}}
    if saved["setup"] != now:
        sys.exit(f"the saved runs are of {saved['setup']},\nand this is {now};\ndelete {RESULTS} to begin anew")
    tools = programs()
    setup = Setup(tools / "quorate", tools, work, {name: find(program) for name, (program, _) in PEERS.items()})
    for directory in (work, RESULTS.parent):
        directory.mkdir(parents=True, exist_ok=True)
    for part in parts:
        runs = saved["runs"].setdefault(part, [])
        while len(runs) < ROUNDS:
            print(f"{part}: run {len(runs) + 1} of {ROUNDS}", flush=True)
            runs.append(measure(setup, part))
            RESULTS.with_suffix(".new").write_text(json.dumps(saved, indent=1) + "\n")
            RESULTS.with_suffix(".new").replace(RESULTS)
    if missing := [part for part in PARTS if len(saved["runs"].get(part, [])) < ROUNDS]:
        print(f"the tables are written when these parts are measured too: {' '.join(missing)}")
        return
    write_tables(HERE / "README.md", saved)
    draw(setup, saved["runs"]["queries"])
    print("wrote the tables; check the sentences around them, README.md and docs/operating/sizing.md")


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-") or not set(sys.argv[2:]) <= set(PARTS):
        sys.exit(__doc__)
    # SIGTERM must stop the servers and remove their data too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(Path(sys.argv[1]).resolve(), sys.argv[2:] or PARTS)
    except (subprocess.CalledProcessError, FailedError) as error:
        sys.exit(f"{error}\nthe finished runs are saved, and the same command continues")
