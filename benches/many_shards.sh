#!/usr/bin/env bash
# One node with 2,000 daily shards: what a small query costs, and what stays in memory.
#
#   many_shards.sh WORKDIR
#
# Takes about five minutes, most of them waiting for the dense passes and for the node to become idle.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -eq 1 ] || { sed -n 2,6p "$0" >&2; exit 2; }
work=$1
mkdir -p "$work"
. "$here/servers.sh"
export QUORATE_CONNECT=127.0.0.1:18500 QUORATE_CERTS=$work/http/pki/admin

written() { awk '/^write_bytes/ { print $2 }' "/proc/$server/io"; }
memory() { awk -v when="$1" '/^RssAnon/ { printf "%s: %d MB of anonymous memory\n", when, $2 / 1000 }' "/proc/$server/status"; }

# Ten rows a day for each of five hosts.
rows() {
  local today=$(($(date +%s) / 86400 * 86400))
  awk -v today=$today 'BEGIN {
    for (day = 2000; day > 0; day--) for (hour = 0; hour < 10; hour++) for (host = 0; host < 5; host++)
      printf "cpu,host=%d v=%d %.0f000000000\n", host, day + hour, today - day * 86400 + hour * 3600
  }'
}

# Dense passes begin a minute after the last fold, and are over when the node has stopped writing.
await_compaction() {
  local before=-1
  sleep 90
  until [ "$(written)" -eq "$before" ]; do before=$(written); sleep 8; done
}

# Runs a query several times, and prints the median time of the whole command and the bytes that the node wrote.
measure() {
  local title=$1 runs=$2 expected=$3 before times=() began lines
  shift 3
  before=$(written)
  for _ in $(seq "$runs"); do
    began=$(date +%s%N)
    lines=$("$bin/quorate" query days cpu --format lp "$@" | wc -l)
    times+=($((($(date +%s%N) - began) / 1000000)))
    [ "$lines" -eq "$expected" ] || { echo "$title: $lines rows instead of $expected" >&2; exit 1; }
  done
  echo "$title: $(printf '%s\n' "${times[@]}" | sort -n | sed -n "$((runs / 2 + 1))p") ms, $(($(written) - before)) bytes written"
}

start http
"$bin/quorate" db create days --shard-duration 1d > /dev/null
rows | "$bin/quorate" write days > /dev/null 2>&1
await_compaction
memory "after compaction"
measure "--limit 1, first time" 1 1 --limit 1
measure "--limit 1, median" 5 1 --limit 1
measure "all rows, median" 3 100000
memory "after the queries"
sleep 110
memory "idle"
