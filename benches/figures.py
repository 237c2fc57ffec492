#!/usr/bin/env python3
"""Measures the published figures, and writes the tables of benches/README.md and its plot.

    benches/figures.py WORKDIR [PART]...

The parts are prometheus, lines, disk, queries, panels and native; all of them take about an hour. Needs curl, `influxd` and
`victoria-metrics`. Every finished run is saved in benches/results/figures.json, so the same command continues an interrupted one.
Delete that file to begin anew. QUORATE_BIN names a directory with the programs of this commit; otherwise they are built.

Invariant: all saved runs come from one commit, one kind of machine and one version of each peer.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True
from tables import ROUNDS, Run, median_times, write_tables  # noqa: E402

HERE = Path(__file__).resolve().parent
RESULTS = HERE / "results/figures.json"
# What the command itself writes, and what it does not run.
NOT_MEASURED = [":!*.md", ":!benches/results", ":!benches/tables.py"]
NATIVE = {
    "batches, 4,000 series": "--hosts 4000 --rows 8M",
    "batches, 1 million series": "--hosts 1M --rows 3M",
    "batches, one node down": "--hosts 4000 --rows 5M --fault node-down",
    "single points, one task": "--batch 1 --tasks 1 --rows 5k",
    "single points, 64 tasks with one `Writer`": "--batch 1 --tasks 64 --input writer --rows 100k",
}


def output(*command: str | Path) -> str:
    return subprocess.run(command, cwd=HERE.parent, stdout=subprocess.PIPE, text=True, check=True).stdout


def peer_version(program: str, flag: str) -> str:
    if not shutil.which(program):
        sys.exit(f"{program} is not in the path; install it, or see benches/README.md")
    told = subprocess.run([program, flag], capture_output=True, text=True, check=False)
    # Debian's VictoriaMetrics does not know its version.
    found = re.search(r"\d+\.\d+\.\d+", os.environ.get("VM_VERSION", "") * (program != "influxd") + told.stdout + told.stderr)
    return found[0] if found else sys.exit(f"{program} does not tell its version; set VM_VERSION")


def setup() -> dict[str, str]:
    """What must stay the same for all runs."""
    if output("git", "status", "--porcelain", "--", *NOT_MEASURED):
        sys.exit("the figures must belong to a commit; commit your changes first")
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    gib = round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30)
    return {
        "commit": output("git", "log", "-1", "--format=%h", "--abbrev=8", "--", *NOT_MEASURED).strip(),
        "machine": f"{os.cpu_count()} cores of an {model[1] if model else 'unknown processor'} with {gib} GiB",
        "vm": peer_version("victoria-metrics", "--version"),
        "influx": peer_version("influxd", "version"),
    }


def compare(part: str, rows: int, seconds: int = 3600) -> Callable[[Path], Run]:
    def measure(work: Path) -> Run:
        lines = output("env", f"DURATION={seconds}", HERE / "compare.sh", work, "1", str(rows), part).splitlines()
        found = [dict(word.split("=") for word in line.split()[1:]) for line in lines if line.startswith("RES")]
        if any(it["errors"] != "0" for it in found):
            sys.exit(f"some requests have failed: {found}")
        return {it["system"]: {key: float(value) for key, value in it.items() if key not in ("system", "set", "run")} for it in found}

    return measure


def queries(work: Path) -> Run:
    systems = ["http", "finished", "vm", "influx"]
    output(HERE / "queries.sh", work, *systems)
    found = {system: json.loads((work / f"queries-{system}.json").read_text()) for system in systems}
    return {system: {state: it[state] for state in ("rest", "live")} for system, it in found.items()}


def panels(work: Path) -> Run:
    output("env", "-u", "SHRINK", HERE / "panels.sh", work, "http", "finished", "three", "three-finished", "vm", "influx")
    return json.loads((work / "panels.json").read_text())


def native(work: Path) -> Run:
    kept = ["rows", "rows_per_s", "ack_p50_ms", "ack_p99_ms", "wire_bytes_per_value"]
    command = ["env", "-u", "QUORATE_CONNECT", f"{os.environ['QUORATE_BIN']}/quorate", "bench", "write", "--values", "decimal", "--json"]
    found = {name: json.loads(output(*command, "--dir", work, *options.split())) for name, options in NATIVE.items()}
    busiest = {"cpu_s": "node_cpu_s", "anon_mb": "node_rss_anon_mb"}
    return {name: {key: it[key] for key in kept} | {key: max(filter(None, it[of])) for key, of in busiest.items()} for name, it in found.items()}


PARTS = {
    "prometheus": compare("prom", 2_000_000),
    "lines": compare("long", 2_000_000, seconds=30),
    "disk": compare("rest", 1_000_000),
    "queries": queries,
    "panels": panels,
    "native": native,
}


def main(work: Path, parts: list[str]) -> None:
    now = setup()
    saved: dict[str, Any] = json.loads(RESULTS.read_text()) if RESULTS.exists() else {"setup": now, "runs": {}}
    if saved["setup"] != now:
        sys.exit(f"the saved runs are of {saved['setup']},\nand this is {now};\ndelete {RESULTS} to begin anew")
    if "QUORATE_BIN" not in os.environ:
        output("cargo", "build", "--release", "--locked", "--bins", "-p", "quorate", "-p", "quorate-benches")
        os.environ["QUORATE_BIN"] = f"{os.environ.get('CARGO_TARGET_DIR', HERE.parent / 'target')}/release"
    for directory in (work, RESULTS.parent):
        directory.mkdir(parents=True, exist_ok=True)
    for part in parts:
        runs = saved["runs"].setdefault(part, [])
        while len(runs) < ROUNDS:
            print(f"{part}: run {len(runs) + 1} of {ROUNDS}", flush=True)
            runs.append(PARTS[part](work))
            RESULTS.with_suffix(".new").write_text(json.dumps(saved, indent=1) + "\n")
            RESULTS.with_suffix(".new").replace(RESULTS)
    if missing := [part for part in PARTS if len(saved["runs"].get(part, [])) < ROUNDS]:
        print(f"the tables are written when these parts are measured too: {' '.join(missing)}")
        return
    write_tables(HERE / "README.md", saved)
    (work / "queries.jsonl").write_text("".join(f"{json.dumps(bar)}\n" for bar in median_times(saved)))
    output(f"{os.environ['QUORATE_BIN']}/plots", work / "queries.jsonl")
    shutil.copy(work / "queries.svg", RESULTS.parent)
    print("wrote the tables; check the sentences around them, README.md and docs/operating/sizing.md")


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-") or not set(sys.argv[2:]) <= set(PARTS):
        sys.exit(__doc__)
    try:
        main(Path(sys.argv[1]).resolve(), sys.argv[2:] or list(PARTS))
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error}\nthe finished runs are saved, and the same command continues")
