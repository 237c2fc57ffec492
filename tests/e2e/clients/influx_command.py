"""Uses the shell `influx` of InfluxDB 1: it inserts a point, imports a file, and reads in each of its formats."""

import json
import subprocess
import tempfile

from gateway import Gateway, tell

SECOND = 1_000_000_000
START = 1_700_000_000


def influx(gateway: Gateway, *args: str) -> str:
    """Runs the command, which must succeed, and returns what it prints."""
    words = ["influx", "-host", gateway.host, "-port", str(gateway.port), *args]
    done = subprocess.run(words, capture_output=True, text=True, timeout=30, check=False)
    said = done.stdout + done.stderr
    assert done.returncode == 0 and "ERR" not in said, said
    return said


def read(gateway: Gateway) -> None:
    """Reads what was written. The shell asks for chunked answers."""

    def ask(statement: str, form: str) -> str:
        return influx(gateway, "-database", gateway.database, "-precision", "s", "-format", form, "-execute", statement)

    said = ask("SELECT sum(n) FROM imported WHERE part =~ /[01]/ GROUP BY part", "csv")
    assert [line for line in said.splitlines() if line.startswith("imported")] == [
        "imported,part=0,0,1740",
        "imported,part=1,0,1770",
    ], said
    said = ask("SELECT * FROM valve", "json")
    [series] = json.loads(said)["results"][0]["series"]
    assert series["columns"] == ["time", "by", "open", "site", "turns"], said
    assert series["values"] == [[START, 'J "K"', True, "east 2", 3]], said
    said = ask("SHOW FIELD KEYS FROM imported; SELECT last(n) FROM imported", "column")
    rows = [line.split() for line in said.splitlines()]
    assert ["n", "integer"] in rows and [str(START + 119), "119"] in rows, said


def main() -> None:
    """Inserts, imports and reads."""
    gateway = Gateway.from_env()
    assert gateway.database in influx(gateway, "-execute", "SHOW DATABASES")
    line = rf'valve,site=east\ 2 open=true,turns=3i,by="J \"K\"" {START}'
    influx(gateway, "-database", gateway.database, "-precision", "s", "-execute", f"INSERT {line}")
    tell("valve", {"site": "east 2"}, {"open": True, "turns": 3, "by": 'J "K"'}, START * SECOND)

    points = [f"imported,part={n % 4} n={n}i {START + n}" for n in range(120)]
    head = f"# DDL\nCREATE DATABASE {gateway.database}\n# DML\n# CONTEXT-DATABASE: {gateway.database}\n"
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write(head + "\n".join(points) + "\n")
        file.flush()
        said = influx(gateway, "-import", f"-path={file.name}", "-precision", "s")
    assert "Processed 120 inserts" in said and "Failed 0 inserts" in said, said
    for n in range(120):
        tell("imported", {"part": str(n % 4)}, {"n": n}, (START + n) * SECOND)
    read(gateway)


if __name__ == "__main__":
    main()
