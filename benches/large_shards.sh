#!/usr/bin/env bash
# Loads that make large shards, on one node.
#
#   large_shards.sh WORKDIR overwrites|growth [OPTION]...
#
# Needs Python 3. `large_shards.py` has the loads, and --help lists its options. QUORATE_BIN names a directory that has quorate
# already.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 2 ] || { sed -n 2,7p "$0" >&2; exit 2; }
[ -n "${QUORATE_BIN:-}" ] || (cd "$here/.." && cargo build --release -q -p quorate)
exec python3 "$here/large_shards.py" "${QUORATE_BIN:-${CARGO_TARGET_DIR:-$here/../target}/release}/quorate" "$@"
