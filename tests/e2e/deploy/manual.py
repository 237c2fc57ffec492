"""Takes texts from the pages of the manual.

Invariant: a text that is not on its page fails the test that asks for it.
"""

import re

from hosts import ROOT


def section(page: str, heading: str) -> str:
    """The text below a heading, up to the next one."""
    found = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    assert found, f"{page} has no section {heading!r}"
    return found[1]


def blocks(page: str, heading: str, language: str) -> list[str]:
    """The code blocks of a section that are in one language."""
    found = re.findall(rf"^```{language}\n(.*?)^```", section(page, heading), re.MULTILINE | re.DOTALL)
    assert found, f"the section {heading!r} of {page} has no block of {language}"
    return found


def inline(page: str, heading: str, beginning: str) -> str:
    """The first code within the sentences of a section that begins in this way."""
    found = re.search(rf"`({re.escape(beginning)}[^`]*)`", section(page, heading))
    assert found, f"the section {heading!r} of {page} has no `{beginning}…`"
    return " ".join(found[1].split())
