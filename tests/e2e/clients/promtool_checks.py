"""Lets `promtool` check and test the alert rules, and parse every expression of the Grafana dashboard."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

DEPLOY = Path(__file__).parents[3] / "node" / "deploy"


def promtool(*args: str | Path) -> None:
    """Runs the command, which must succeed."""
    subprocess.run(["promtool", *args], stdout=sys.stderr, timeout=60, check=True)


def main() -> None:
    """Checks both files."""
    promtool("check", "rules", "--lint-fatal", DEPLOY / "alerts.yml")
    promtool("test", "rules", DEPLOY / "alerts.test.yml")

    panels = json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    assert expressions, "the dashboard has no expressions"
    rules = [{"record": f"panel_{at}", "expr": it.replace("$__rate_interval", "1m")} for at, it in enumerate(expressions)]
    # JSON is YAML too.
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"groups": [{"name": "dashboard", "rules": rules}]}, file)
        file.flush()
        promtool("check", "rules", file.name)
    print(f"the alert rules and {len(expressions)} expressions of the dashboard")


if __name__ == "__main__":
    main()
