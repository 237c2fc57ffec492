"""The commands of the pages on containers.

Invariant: a check gets each command from the page, and `unclaimed` names those that no check has asked for.
"""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CONTAINERS = ROOT / "docs/operating/containers.md"
CHANGING = ROOT / "docs/migrating/changing-the-image.md"
GOING_BACK = ROOT / "docs/migrating/going-back.md"


def commands(page: Path) -> list[str]:
    """The lines of the shell blocks, and the commands of Docker and Quorate in the prose."""
    pieces = page.read_text().split("```")
    blocks = "".join(piece.partition("\n")[2] for piece in pieces[1::2] if piece.startswith("sh\n"))
    lines = [re.sub(r" +# .*", "", line).removesuffix(" &&") for line in re.sub(r"\\\n *", "", blocks).splitlines()]
    inline = re.findall(r"`([^`]+)`", "".join(pieces[::2]))
    return lines + [code for code in inline if re.match(r"docker \S+ |quorate \S+ \S+.*(/|--)", code)]


CLAIMED: set[str] = set()


def command(pattern: str, page: Path = CONTAINERS) -> str:
    """The only command in which this regular expression is found."""
    found = {it for it in commands(page) if re.search(pattern, it)}
    assert len(found) == 1, f"{pattern!r} must match one command of the page, and matches {found}"
    CLAIMED.update(found)
    return found.pop()


def unclaimed() -> list[str]:
    return [it for page in [CONTAINERS, CHANGING, GOING_BACK] for it in commands(page) if it not in CLAIMED]


def added_lines(page: Path) -> list[str]:
    """The lines that a page's diff adds to a service, without their indentation."""
    diff = page.read_text().split("```diff\n")[1].split("```")[0]
    return [line[1:].strip() for line in diff.splitlines() if line.startswith("+")]
