"""What the tests of the import of files share: a node of their own, and an InfluxDB whose files stay as it has left them.

Invariant: the node is never the cluster of the other checks, because an import of files brings users and passwords.
"""

import contextlib
import hashlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

# InfluxDB then removes no expired points, and adds no results, so its files change only when the test says so.
STILL = "[retention]\nenabled = false\n[continuous_queries]\nenabled = false\n"


@contextlib.contextmanager
def own_node(directory: Path) -> Iterator[str]:
    """Starts `quorate dev`, makes all commands use it and a state file of its own, and yields the URL of its gateway."""
    command = [os.environ["QUORATE"], "dev", "--dir", directory / "dev", "--listen", "127.0.0.1:0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dev:
        try:
            ready = json.loads(dev.stdout.readline())
            os.environ.update(QUORATE_CONNECT=ready["connect"], QUORATE_CERTS=ready["certs"], XDG_STATE_HOME=str(directory / "state"))
            yield f"http://{ready['addr']}"
        finally:
            dev.terminate()


def fingerprint(root: Path) -> dict[Path, tuple]:
    """The mode, the time and the content of everything below a directory. A file that came and went shows in its directory's time."""

    def describe(path: Path) -> tuple:
        status = path.stat()
        return status.st_mode, status.st_mtime_ns, hashlib.sha256(path.read_bytes()).digest() if path.is_file() else None

    return {path: describe(path) for path in [root, *root.rglob("*")]}
