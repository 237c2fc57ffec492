"""The parts of `compare_releases.py`.

`answers` sends the data of `fleet` and `senders`, and asks the questions of `statements` and `remote_read`. `damage` applies the
`injuries`. Both start a `cluster` of each program, and yield `differences`. `wire` has the binary formats.
Invariant: the generators of benches/ and the judge of tests/e2e/influxql/ are imported, and not copied.
"""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path += [str(ROOT / "benches"), str(ROOT / "tests/e2e/influxql")]
