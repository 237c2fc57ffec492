#!/usr/bin/env bash
# What deletions cost, on one node.
#
#   deletion.sh WORKDIR million [SERIES]            deletes series of a hot shard, and waits until their space is free
#   deletion.sh WORKDIR records [RECORDS [ROWS]]    writes and reads other data, with and without many deletions
#
# Needs curl. QUORATE_BIN names a directory that has quorate, fleet and http_load already.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[[ $# -ge 2 && $2 =~ ^(million|records)$ ]] || { sed -n 2,7p "$0" >&2; exit 2; }
mkdir -p "$1"
work=$(cd "$1" && pwd)
. "$here/servers.sh"
url=http://127.0.0.1:18586

quorate() { "$bin/quorate" "$@" --connect 127.0.0.1:18500 --certs "$work/http/pki/admin"; }
ms() { echo $(($(date +%s%N) / 1000000)); }
median() { sort -g | awk '{v[NR] = $1} END {print (v[int((NR + 1) / 2)] + v[int(NR / 2) + 1]) / 2}'; }
number() { grep -o "\"$1\":[0-9]*" | head -1 | cut -d: -f2; }
disk_mb() { du -sm "$work/http/data/shards" | cut -f1; }
stored_series() { quorate shard ls --json | number series; }

# Waits until the shard stores at most so many series, and has no copy of its file.
wait_for_series() {
  local deadline=$((SECONDS + 300))
  until [ "$(stored_series)" -le "$1" ] && ! compgen -G "$work/http/data/shards/*/dense.new" > /dev/null; do
    [ $SECONDS -lt $deadline ] || { echo "the series were not freed; see $work/http/log" >&2; exit 1; }
    sleep 0.2
  done
}

# Deletes the series with a tag while the shard is written and read, and prints a row of the table.
delete_and_free() {
  local tag=$1 left=$2 before began returned
  before=$(disk_mb)
  while :; do
    curl -sf -o /dev/null -w '%{time_total}\n' "$url/write?db=bench" --data-binary "m,id=0,fifth=0 v=$RANDOM $now" || echo failed
    curl -sf -o /dev/null -w '%{time_total}\n' -G "$url/query?db=bench" --data-urlencode "q=SELECT v FROM m WHERE id = '0'" || echo failed
    sleep 0.05
  done > "$work/beside.requests" & node=$!
  began=$(ms)
  quorate delete bench --measurement m --tag "$tag" --yes > /dev/null
  returned=$(ms)
  wait_for_series "$left"
  echo "| $tag | $((returned - began)) ms | $(($(ms) - began)) ms | $before MB | $(disk_mb) MB |" \
    "$(sort -g "$work/beside.requests" | awk 'END {printf "%.0f", 1000 * $1}') ms |"
  kill "$node"; wait "$node" || true; node=""
  ! grep -q failed "$work/beside.requests" || { echo "a request beside the purge failed" >&2; exit 1; }
}

million() {
  local series=$1
  now=$(date +%s%N)
  start http
  awk -v n="$series" -v now="$now" 'BEGIN {for (i = 0; i < n; i++) print "m,id=" i ",fifth=" i % 5 " v=" i, now}' | quorate write bench > /dev/null
  until [ "$(stored_series)" -ge "$series" ]; do sleep 0.5; done
  echo "| deleted, of $series series | returned after | freed after | disk before | disk after | slowest write or read meanwhile |"
  echo "|---|---|---|---|---|---|"
  delete_and_free id=1 $((series - 1))
  delete_and_free fifth=2 $((series - 1 - series / 5))
}

# Writes the rows once, and prints their rate and the node's processor time with the folds.
write_rows() {
  local before line
  before=$(cpu "$server")
  line=$("$bin/http_load" "$work/rows.requests" 127.0.0.1:18586 "/write?db=$1")
  [[ $line == *" errors=0 "* ]] || { echo "a write failed: $line" >&2; exit 1; }
  line=${line#*rows_per_s=}
  echo "${line%% *} $(awk "BEGIN {print $(settle "$server" 1) - $before}")"
}

# The median of one column of the measured times, for one database.
median_of() { grep "^$1 " "$work/times.requests" | cut -d' ' -f"$2" | median; }

# Runs each query on both databases in turn, and prints its name and the two median times in ms.
read_both() {
  local name query database
  while IFS='|' read -r name query; do
    for _ in $(seq 50); do for database in plain bench; do
      curl -sf -o /dev/null -w "$database %{time_total}\n" -G "$url/query?db=$database" --data-urlencode "q=$query"
    done; done | awk '{print $1, 1000 * $2}' > "$work/times.requests"
    echo "$name|$(median_of plain 2)|$(median_of bench 2)"
  done << 'END'
last value of every host|SELECT last(usage_user) FROM cpu GROUP BY hostname
mean of all rows|SELECT mean(usage_user) FROM cpu
rows of one host|SELECT usage_user FROM cpu WHERE hostname = 'host_7'
values of a tag|SHOW TAG VALUES FROM cpu WITH KEY = hostname
END
}

# Prints a row with the medians of one column of the measured writes.
compare_writes() {
  awk -v a="$(median_of plain "$2")" -v b="$(median_of bench "$2")" "BEGIN {printf \"| $1 | %.2f | %.2f | %.3f |\n\", a, b, b / a}"
}

records() {
  local records=$1 rows=$2 began order
  # Folds and purges are due sooner, so that their time falls into the right round. No dense pass changes the runs.
  printf '[shard]\nfold_age_ms = 300\ndense_idle_ms = 3600000\n' > "$work/settings.requests"
  NODE_CONFIG=$work/settings.requests start http
  quorate db create plain --replication 1 > /dev/null
  "$bin/fleet" "$rows" --framed 5000 > "$work/rows.requests"
  for database in plain bench; do write_rows $database > /dev/null; done
  settle "$server" 3 > /dev/null
  read_both > "$work/before.requests"

  # The deletions name the measurement and the tag of the load, but other hosts.
  began=$(ms)
  curl -sf -Z --parallel-max 8 -X POST "$url/query?db=bench&q=DELETE+FROM+cpu+WHERE+hostname%3D%27gone[1-$records]%27" > "$work/deleted.requests" 2> /dev/null
  ! grep -q error "$work/deleted.requests" || { grep -m 1 error "$work/deleted.requests" >&2; exit 1; }
  echo "$(quorate deletions bench --json | wc -l) deletions are kept; they took $(($(ms) - began)) ms."
  settle "$server" 1 > /dev/null

  # The runs of the two databases differ, so each is compared with itself. The plain one shows how the machine has drifted.
  echo "| median read, ms | before the deletions | after them | ratio | ratio in the other database |"
  echo "|---|---|---|---|---|"
  read_both | paste -d'|' "$work/before.requests" - |
    awk -F'|' '{printf "| %s | %.2f | %.2f | %.3f | %.3f |\n", $1, $3, $6, $6 / $3, $5 / $2}'

  for order in "plain bench" "bench plain" "plain bench" "bench plain"; do for database in $order; do
    echo "$database $(write_rows "$database")"
  done; done > "$work/times.requests"
  echo "| median of four loads | no deletions | with deletions | ratio |"
  echo "|---|---|---|---|"
  compare_writes "rows written per second" 2
  compare_writes "processor time with the folds, s" 3
}

case $2 in
million) million "${3:-1000000}" ;;
records) records "${3:-10000}" "${4:-1000000}" ;;
esac
