#!/usr/bin/env bash
# Imports from InfluxDB into one node (benches/operations.md, "The load of an import on InfluxDB").
#
#   import.sh WORKDIR [ROWS]            times an import of rows with ten values, beside InfluxDB sending them to nobody
#   import.sh WORKDIR load [SHAPE...]   measures what a dry run and an import cost InfluxDB, with both of its indexes
#
# A shape is MEASUREMENTSxSERIESxFIELDSxPOINTS, such as 1x600x20x1000. INDEXES=inmem measures only one index.
# Needs influxd and curl. QUORATE_BIN names a directory that has quorate, fleet and http_load already.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,9p "$0" >&2; exit 2; }
work=$1 rows=${2:-600000}
mkdir -p "$work"
# shellcheck source=benches/servers.sh
. "$here/servers.sh"
url=http://127.0.0.1:18286

import() {
  "$bin/quorate" import influx "$url" --state "$work/http/state" --connect 127.0.0.1:18500 --certs "$work/http/pki/admin" "$@"
}

# Writes the points of a shape, ten seconds apart, and waits until InfluxDB has moved them from its log into its files.
fill() {
  local measurements series fields points
  IFS=x read -r measurements series fields points <<< "$1"
  awk -v m="$measurements" -v s="$series" -v f="$fields" -v p="$points" 'BEGIN {
    for (i = 0; i < m; i++) for (j = 0; j < s; j++) for (t = 0; t < p; t++) {
      printf "m%d,dc=d%d,host=h%d ", i, j % 10, j
      for (k = 0; k < f; k++) printf "%sf%d=%d.5", k ? "," : "", k, (j + k + t) % 100
      print " " 1704067200 + 10 * t } }' |
    split -C 1M --filter "curl -sSf '$url/write?db=bench&precision=s' --data-binary @-"
  while [ -n "$(find "$work/influx/wal" -type f -size +0)" ]; do sleep 1; done
}

# The anonymous memory of a process in MB. It leaves out the pages of files.
anonymous() { awk '/^RssAnon/ { print int($2 * 1024 / 1e6) }' "/proc/$1/status"; }

# burden NAME COMMAND...: restarts InfluxDB, and prints its memory before the command, the most that the command adds to
# that, and the processor time of all three processes.
burden() {
  local name=$1 TIMEFORMAT='%U %S' idle most now before watched
  kill "$node" && wait "$node" || true
  influxd run -config "$work/influx/influx.conf" >> "$work/influx/log" 2>&1 & node=$!
  up "$url/ping"
  before="$(settle "$node" 1) $(cpu "$server")" idle=$(anonymous "$node") most=$idle
  { time "${@:2}" > /dev/null 2>&3; } 3>&2 2> "$work/http/times" & watched=$!
  while sleep 0.2; now=$(anonymous "$node"); most=$((now > most ? now : most)); kill -0 "$watched" 2> /dev/null; do :; done
  wait "$watched"
  echo "$(cat "$work/http/times") $before $(cpu "$node") $(cpu "$server")" |
    awk -v name="$name" -v idle="$idle" -v most="$most" '{
      printf "%-34s %8d %8d %10.2f %10.2f %10.2f\n", name, idle, most - idle, $5 - $3, $1 + $2, $6 - $4 }'
}

if [ "$rows" = load ]; then
  shapes=("${@:3}")
  [ $# -gt 2 ] || shapes=(1000x1x1x10 10000x1x1x10 1x10000x1x10 1x100000x1x10 4x20x20x1000)
  export INFLUXDB_DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION=1s INFLUXDB_DATA_INDEX_VERSION
  printf '%-34s %17s %32s\n' '' "InfluxDB's MB" 'processor seconds of'
  printf '%-34s %8s %8s %10s %10s %10s\n' '' idle added InfluxDB 'the import' 'the node'
  for INFLUXDB_DATA_INDEX_VERSION in ${INDEXES:-inmem tsi1}; do
    for shape in "${shapes[@]}"; do
      start influx
      fill "$shape"
      # `stop` ends the processes in `node` too.
      node=$server
      start http
      burden "$INFLUXDB_DATA_INDEX_VERSION $shape dry run" import --dry-run
      burden "$INFLUXDB_DATA_INDEX_VERSION $shape import" import
      stop
    done
  done
  exit
fi

start influx
influx=$server
"$bin/fleet" "$rows" --hosts 100 --values decimal --framed 5000 > "$work/import.requests"
"$bin/http_load" "$work/import.requests" "${url#http://}" '/write?db=bench' --seconds 3600 >&2
# `stop` ends the processes in `node` too.
node=$influx
start http
settle "$influx" 2 > /dev/null

# measure NAME COMMAND...: prints the time that the command takes, and the processor time of all three processes.
measure() {
  local name=$1 TIMEFORMAT='%R %U %S' before times
  before="$(cpu "$influx") $(cpu "$server")"
  times=$({ time "${@:2}" > /dev/null 2>&3; } 3>&2 2>&1)
  # The node's share includes the compaction that follows the writes.
  echo "$times $before $(cpu "$influx") $(settle "$server" 1)" | awk -v name="$name" -v values=$((rows * 10)) '{
    printf "%-28s %8.2f %10.0f %10.2f %10.2f %10.2f\n", name, $1, values / $1, $6 - $4, $2 + $3, $7 - $5 }'
}
read_only() {
  curl -sSf "$url/query" -H 'Accept: application/x-msgpack' -d 'db=bench&epoch=ns&chunked=true&chunk_size=1000' \
    --data-urlencode 'q=SELECT *::field FROM /.*/ GROUP BY *'
}

printf '%-28s %8s %10s %32s\n' '' '' '' 'processor seconds of'
printf '%-28s %8s %10s %10s %10s %10s\n' "$((rows * 10)) values" seconds values/s InfluxDB 'the reader' 'the node'
measure 'curl reads and discards' read_only
measure 'import' import
measure 'import, nothing changed' import
