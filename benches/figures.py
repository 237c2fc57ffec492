#!/usr/bin/env python3
"""Measures the published figures, and writes the tables of benches/README.md, its plot, and the panels of benches/more.md.

    benches/figures.py [--tiny] WORKDIR [PART]...

The parts are scrapes, remote-write, prometheus, lines, disk, queries, panels and native; all of them take about an hour. Needs
`influxd` and `victoria-metrics`. Every finished part is saved in benches/results/figures.json, so the same command continues an
interrupted one. Delete that file to begin anew. QUORATE_BIN names a directory with quorate, fleet, http_load and plots of this commit;
otherwise they are built. With --tiny, the command only shows that it runs, and writes its results and copies of the pages into WORKDIR.

Invariant: all saved runs come from one commit, one kind of machine and one version of each peer.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from quorate_bench import tables
from quorate_bench.benchmarks import native, panels, queries, remote_write, writes
from quorate_bench.harness.meter import hardware
from quorate_bench.harness.process import FailedError, check
from quorate_bench.harness.setup import NODES, Setup
from quorate_bench.tables import Run

HERE = Path(__file__).resolve().parent
# What the command itself writes, and what it does not run.
NOT_MEASURED = [":!*.md", ":!benches/results", ":!benches/quorate_bench/tables.py"]
PAGES = ["README.md", "more.md"]
PARTS = ["scrapes", "remote-write", "prometheus", "lines", "disk", "queries", "panels", "native"]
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


def circumstances(is_tiny: bool) -> dict[str, str]:
    """What must stay the same for all runs."""
    if not is_tiny and output("git", "status", "--porcelain", "--", *NOT_MEASURED):
        sys.exit("the figures must belong to a commit; commit your changes first")
    commit = output("git", "log", "-1", "--format=%h", "--abbrev=8", "--", *NOT_MEASURED).strip()
    return {"commit": commit, "machine": hardware()} | {name: peer_version(*words) for name, words in PEERS.items()}


def programs() -> Path:
    if "QUORATE_BIN" in os.environ:
        return Path(os.environ["QUORATE_BIN"]).resolve()
    output("cargo", "build", "--release", "--locked", "--bins", "-p", "quorate", "-p", "quorate-benches")
    return HERE.parent / os.environ.get("CARGO_TARGET_DIR", "target") / "release"


def measure(setup: Setup, part: str) -> list[Run]:
    if part == "queries":
        return queries.measure(setup, ["http", "finished", *PEERS], ROUNDS)
    if part == "panels":
        return panels.measure(setup, list(panels.PARTS), [*NODES, *PEERS], ROUNDS)
    if part == "scrapes":
        return remote_write.measure_paced(setup, ["http", "vm"])
    if part == "remote-write":
        return remote_write.measure(setup, ["http", "vm"], ROUNDS)
    return [native.measure(setup) for _ in range(ROUNDS)] if part == "native" else writes.measure(setup, part, ROUNDS)


def write_tables(pages: list[Path], saved: Run) -> None:
    """Replaces only the text between the two comments around each table, on the one page that has them."""
    runs = saved["runs"]
    titles = tables.TITLES | {name: f"{tables.TITLES[name]} {saved['setup'][name]}" for name in PEERS}
    parts = {
        "setup": "The figures are of commit {commit}, on {machine}.".format(**saved["setup"]),
        **{part: tables.writes(part, runs[part], titles) for part in writes.PARTS},
        "scrapes": tables.remote_write(runs["scrapes"], titles),
        "remote-write": tables.remote_write(runs["remote-write"], titles),
        **tables.queries(runs["queries"], titles),
        **tables.panels(runs["panels"], titles),
        "native": tables.native(runs["native"]),
    }
    texts = {page: page.read_text() for page in pages}
    for name, part in parts.items():
        start, places = f"<!-- {name} -->", 0
        for page, text in texts.items():
            texts[page], found = re.subn(f"{start}.*?<!-- end -->", f"{start}\n{part}\n<!-- end -->", text, flags=re.DOTALL)
            places += found
        check(places == 1, f"the pages have {places} places for {name}, and need one")

    for page, text in texts.items():
        page.write_text(text)


def draw(setup: Setup, runs: list[Run], into: Path) -> None:
    """The plot has a bar for each question and system."""
    bars = (
        {"question": question, "system": system, "rest_ms": tables.median(runs, system, "rest", question, "ms")}
        for question in runs[0]["http"]["rest"]
        for system in runs[0]
    )
    (setup.directory / "queries.jsonl").write_text("".join(f"{json.dumps(bar)}\n" for bar in bars))
    output(setup.tool("plots"), setup.directory / "queries.jsonl")
    shutil.copy(setup.directory / "queries.svg", into)


def main(work: Path, parts: list[str], is_tiny: bool) -> None:
    now, home = circumstances(is_tiny), work if is_tiny else HERE
    results = home / "results/figures.json"
    saved: Run = json.loads(results.read_text()) if results.exists() else {"setup": now, "runs": {}}
    if saved["setup"] != now:
        sys.exit(f"the saved runs are of {saved['setup']},\nand this is {now};\ndelete {results} to begin anew")
    tools = programs()
    setup = Setup(tools / "quorate", tools, work, {name: find(program) for name, (program, _) in PEERS.items()}, is_tiny)
    for name in ("quorate", "fleet", "http_load", "plots"):
        setup.tool(name)
    for directory in (work, results.parent):
        directory.mkdir(parents=True, exist_ok=True)
    for part in (part for part in parts if part not in saved["runs"]):
        print(f"{part}: begins", flush=True)
        begun = time.monotonic()
        try:
            saved["runs"][part] = measure(setup, part)
        except FailedError as error:
            print(f"{part}: failed, and the other parts go on: {error}", flush=True)
        print(f"{part}: took {(time.monotonic() - begun) / 60:.1f} minutes", flush=True)
        results.with_suffix(".new").write_text(json.dumps(saved, indent=1) + "\n")
        results.with_suffix(".new").replace(results)
    if missing := [part for part in PARTS if part not in saved["runs"]]:
        check(not set(missing) & set(parts), f"these parts have failed: {' '.join(part for part in parts if part in missing)}")
        print(f"the tables are written when these parts are measured too: {' '.join(missing)}")
        return
    if is_tiny:
        for page in PAGES:
            shutil.copy(HERE / page, home)
    write_tables([home / page for page in PAGES], saved)
    draw(setup, saved["runs"]["queries"], results.parent)
    print("wrote the tables; check the sentences around them, README.md and docs/operating/sizing.md")


if __name__ == "__main__":
    words = [word for word in sys.argv[1:] if word != "--tiny"]
    if not words or words[0].startswith("-") or not set(words[1:]) <= set(PARTS):
        sys.exit(__doc__)
    # SIGTERM must stop the servers and remove their data too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(Path(words[0]).resolve(), words[1:] or PARTS, "--tiny" in sys.argv)
    except (subprocess.CalledProcessError, FailedError) as error:
        sys.exit(f"{error}\nthe finished parts are saved, and the same command continues")
