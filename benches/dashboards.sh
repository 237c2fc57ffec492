#!/usr/bin/env bash
# Twenty dashboards of ten panels beside a steady load.
#
#   dashboards.sh WORKDIR ROUNDS [SYSTEM]...
#
# A round has 10 s of writes alone, and 10 s of writes beside the dashboards. SYSTEM is as for `queries.sh`. Prints the rate
# and the times of the writes in both cases, and the times of the panels.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 2 ] || { sed -n 2,7p "$0" >&2; exit 2; }
work=$1 rounds=$2
shift 2
mkdir -p "$work"
. "$here/servers.sh"
[ $# -eq 0 ] || systems=("$@")

"$bin/fleet" $((1440000 + rounds * 500000)) --hosts 4000 --values decimal --framed 5000 > "$work/fleet.requests"
for system in "${systems[@]}"; do
  case $system in influx) port=18286 ;; vm) port=18528 ;; *) port=18586 ;; esac
  start "$system"
  python3 -B "$here/dashboards.py" "$system" $port "$work/fleet.requests" "$rounds"
  stop
done
