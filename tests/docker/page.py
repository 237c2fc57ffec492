"""The commands of docs/operating/containers.md.

Invariant: a check gets each command from the page, and `unclaimed` names those that no check has asked for.
"""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def commands() -> list[str]:
    """The lines of the code blocks, and the commands of Docker and Quorate in the prose."""
    pieces = (ROOT / "docs/operating/containers.md").read_text().split("```")
    blocks = "".join(piece.partition("\n")[2] for piece in pieces[1::2])
    lines = [re.sub(r" +# .*", "", line).removesuffix(" &&") for line in re.sub(r"\\\n *", "", blocks).splitlines()]
    inline = re.findall(r"`([^`]+)`", "".join(pieces[::2]))
    return lines + [code for code in inline if re.match(r"docker \S+ |quorate \S+ \S+.*(/|--)", code)]


CLAIMED: set[str] = set()


def command(pattern: str) -> str:
    """The only command in which this regular expression is found."""
    found = {it for it in commands() if re.search(pattern, it)}
    assert len(found) == 1, f"{pattern!r} must match one command of the page, and matches {found}"
    CLAIMED.update(found)
    return found.pop()


def unclaimed() -> list[str]:
    return [it for it in commands() if it not in CLAIMED]
