"""Chooses cases, and holds the differences that they find against the list of intended ones.

Invariant: an entry of the list excuses a difference only if its line stands in the changelog, under a version that is later than
the older program's and not later than the newer one's. So every entry ends with its release.
"""

import re
import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from quorate_bench.harness.process import FailedError, check, execute

from . import ROOT

INTENDED = ROOT / "tests/compatibility/intended.toml"
Version = tuple[int, ...]


@dataclass(frozen=True)
class Result:
    """What one case has found."""

    case: str
    # Each is a request, with one way in which the newer program differs from the older one.
    differences: list[tuple[str, str]]
    remark: str = ""


@dataclass(frozen=True)
class Entry:
    """An intended change. The last three fields are regular expressions, each of which must match its whole text."""

    changelog: str
    case: str
    request: str
    what: str

    def names(self, case: str, request: str, what: str) -> bool:
        pairs = [(self.case, case), (self.request, request), (self.what, what)]
        return all(re.fullmatch(pattern, text, re.DOTALL) for pattern, text in pairs)


@dataclass(frozen=True)
class Choice:
    """The cases to run. Names are paths, and a pattern chooses all cases below the paths that it matches."""

    patterns: list[str]

    def has(self, name: str) -> bool:
        """Whether this case is chosen, or any below this path."""
        return not self.patterns or any(all(map(fnmatchcase, name.split("/"), it.strip("/").split("/"))) for it in self.patterns)


def version(text: str) -> Version:
    return tuple(map(int, text.split(".")))


def version_of(program: Path) -> Version:
    return version(re.findall(r"\d+\.\d+\.\d+", execute(program, "--version"))[0])


def intended(old: Path, new: Path) -> list[Entry]:
    """The entries that apply between these programs."""
    _, *parts = re.split(r"^## (\d+\.\d+\.\d+).*", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    # A line of the changelog is an item of a list, which may be wrapped.
    lines = [
        (" ".join(item.split()), version(name))
        for name, section in zip(parts[::2], parts[1::2], strict=True)
        for item in re.findall(r"^- (.*(?:\n  .*)*)", section, re.MULTILINE)
    ]
    first, last, entries = version_of(old), version_of(new), []
    for table in tomllib.loads(INTENDED.read_text()).get("change", []):
        try:
            entry = Entry(**table)
        except TypeError:
            raise FailedError(
                f"an entry of {INTENDED.name} needs the keys changelog, case, request and what, and has {list(table)}"
            ) from None
        start = " ".join(entry.changelog.split())
        versions = [name for line, name in lines if line.startswith(start)]
        check(len(versions) == 1, f"{len(versions)} lines of CHANGELOG.md begin with {start!r}; quote one of them in {INTENDED.name}")
        if first < versions[0] <= last:
            entries.append(entry)
    return entries
