#!/usr/bin/env bash
# The same data and questions for Quorate, InfluxDB 1.x and VictoriaMetrics, in turn.
#
#   queries.sh WORKDIR [SYSTEM]...
#
# Needs Python 3, and the peers as `compare.sh` does. `queries.py` has the data and the questions. Prints the median times, draws
# them into WORKDIR/queries.svg, and fails if the answers differ. The default is all of these systems that are installed:
#
#   http, influx, vm   one node of Quorate, InfluxDB or VictoriaMetrics. The shards of Quorate get no dense pass
#   finished           one node of Quorate, after the dense pass of every shard
#   three              three nodes of Quorate, which are written and read at quorum
#   rows, series       one node of Quorate with ten times the rows for each host, or with ten times the hosts
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,11p "$0" >&2; exit 2; }
work=$1
shift
mkdir -p "$work"
. "$here/servers.sh"
if [ $# -gt 0 ]; then systems=("$@"); else systems+=(finished three rows series); fi

for system in "${systems[@]}"; do
  setup=$system port=18586 hosts=4000 dense_ms=86400000
  [ "$system" != finished ] || setup=http dense_ms=10000
  case $system in influx) port=18286 ;; vm) port=18528 ;; rows) setup=http ;; series) setup=http hosts=40000 ;; esac
  NODE_CONFIG=${NODE_CONFIG:-$(dense_after $dense_ms)} start "$setup"
  # The fleet ends when its rows are no longer read, and its complaint about that is of no interest.
  python3 -B "$here/queries.py" measure "$system" $port "$server" \
    <("$bin/fleet" 1000000000 --hosts $hosts --values decimal --framed 5000 2> /dev/null) > "$work/queries-$system.json"
  stop
done
python3 -B "$here/queries.py" report "$work" "${systems[@]}"
"$bin/plots" "$work/queries.jsonl"
