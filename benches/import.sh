#!/usr/bin/env bash
# Imports from InfluxDB into one node, beside the time that InfluxDB needs to send the same points to nobody
# (benches/README.md, "What limits an import from InfluxDB?").
#
#   import.sh WORKDIR [ROWS]
#
# Needs influxd and curl. A row has ten values. QUORATE_BIN names a directory that has quorate, fleet and http_load already.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,7p "$0" >&2; exit 2; }
work=$1 rows=${2:-600000}
mkdir -p "$work"
# shellcheck source=benches/servers.sh
. "$here/servers.sh"
url=http://127.0.0.1:18286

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
import() {
  "$bin/quorate" import influx "$url" --state "$work/http/state" --connect 127.0.0.1:18500 --certs "$work/http/pki/admin" "$@"
}

printf '%-28s %8s %10s %32s\n' '' '' '' 'processor seconds of'
printf '%-28s %8s %10s %10s %10s %10s\n' "$((rows * 10)) values" seconds values/s InfluxDB 'the reader' 'the node'
measure 'curl reads and discards' read_only
measure 'import' import
measure 'import, nothing changed' import
