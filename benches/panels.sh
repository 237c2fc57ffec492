#!/usr/bin/env bash
# What the panels of dashboards cost Quorate and its peers: many series and windows, many measurements, and a flood of writes.
#
#   panels.sh WORKDIR [SYSTEM]...
#
# Needs Python 3, and the peers as `compare.sh` does. `panels.py` has the data and the questions. Prints the tables of README.md
# after about five minutes, and fails if the answers differ. SHRINK=20 makes a trial with a twentieth of the series. The
# default is all of these systems that are installed:
#
#   http, three                one node of Quorate, or three that are written and read at quorum. Their shards stay open
#   finished, three-finished   the same after the dense pass of every shard
#   vm                         VictoriaMetrics
#   influx                     InfluxDB, which gets only the many measurements
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,13p "$0" >&2; exit 2; }
work=$1
shift
mkdir -p "$work"
. "$here/servers.sh"
if [ $# -gt 0 ]; then systems=("$@"); else systems+=(finished three three-finished); fi

for system in "${systems[@]}"; do
  setup=$system port=18586 dense_ms=86400000
  case $system in
  influx) port=18286 ;;
  vm) port=18528 ;;
  finished) setup=http dense_ms=4000 ;;
  three-finished) setup=three dense_ms=4000 ;;
  esac
  NODE_CONFIG=${NODE_CONFIG:-$(dense_after $dense_ms 'fold_age_ms = 2000')} start "$setup"
  read -ra processes <<< "$server $node"
  python3 -B "$here/panels.py" measure "$system" $port "$bin/fleet" "${processes[@]}" > "$work/panels-$system.json"
  stop
done
python3 -B "$here/panels.py" report "$work" "${systems[@]}"
