"""Limits the memory of servers, including their page cache.

Invariant: a server enters its cgroup before its program starts, so it sees the limit, and all its pages are charged there.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .process import Word

VERSION_1, VERSION_2 = Path("/sys/fs/cgroup/memory"), Path("/sys/fs/cgroup")


@contextmanager
def memory_limit(limit_bytes: int | None) -> Iterator[list[Word]]:
    """Yields the words before a command that shall run within the limit. That command must end within the `with` block."""
    if limit_bytes is None:
        yield []
        return

    root, setting = (VERSION_1, "memory.limit_in_bytes") if VERSION_1.is_dir() else (VERSION_2, "memory.max")
    group = Path(tempfile.mkdtemp(prefix="quorate-bench-", dir=root))
    try:
        (group / setting).write_text(str(limit_bytes))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', group / "cgroup.procs"]
    finally:
        group.rmdir()
