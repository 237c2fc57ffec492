#!/usr/bin/env bash
# What deletions cost, on one node with a gateway (benches/README.md, "What do deletions cost?").
#
#   deletions.sh WORKDIR
#
# SERIES (1000000), DELETIONS (10000), ROWS (400000) and ROUNDS (5) set the sizes. QUORATE_BIN names a directory that has
# quorate, fleet and http_load already. The node listens on the fixed ports of `servers.sh`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -eq 1 ] || { sed -n 2,7p "$0" >&2; exit 2; }
work=$1 series=${SERIES:-1000000} deletions=${DELETIONS:-10000} rows=${ROWS:-400000} rounds=${ROUNDS:-5}
mkdir -p "$work"
. "$here/servers.sh"

cluster=(--connect 127.0.0.1:18500 --certs "$work/http/pki/admin")
quorate() { "$bin/quorate" "$@" "${cluster[@]}"; }
# The time of a command in milliseconds.
took() { local began=$EPOCHREALTIME; "$@" > /dev/null; awk "BEGIN{printf \"%.1f\n\", ($EPOCHREALTIME - $began) * 1000}"; }
median() { sort -n | awk '{all[NR] = $1} END {print all[int((NR + 1) / 2)]}'; }
# Writes a file of requests into a database, and prints the rows per second.
load() {
  local found
  found=$("$bin/http_load" "$work/$1.requests" 127.0.0.1:18586 "/write?db=$2&precision=ns")
  [[ $found =~ errors=0.*rows_per_s=([0-9]+) ]] || { echo "the load failed: $found" >&2; exit 1; }
  echo "${BASH_REMATCH[1]}"
}
ask() { curl -sf 127.0.0.1:18586/query --data-urlencode "db=$1" --data-urlencode "q=$2"; }

start http
"$bin/fleet" "$series" --hosts "$series" --framed 5000 > "$work/many.requests"
load many bench > /dev/null
times=$(for host in 1 2 3 4 5; do took quorate delete bench --measurement cpu --tag hostname=host_$host --yes; done)
left=$(ask bench "SELECT count(usage_user) FROM cpu WHERE hostname = 'host_5' OR hostname = 'host_6'")
[[ $left == *',1]]'* ]] || { echo "one of the two series should be left: $left" >&2; exit 1; }
echo "one series of $series is deleted in" $times "ms, with the start of the command"

# Two databases get the same rows in turn, and one of them has the deletions.
stop
start http
quorate db create deleted --replication 1 > /dev/null
"$bin/fleet" "$rows" --hosts 4000 --framed 5000 > "$work/rows.requests"
for database in bench deleted; do load rows $database > /dev/null; done
# One query may have 100 statements, and eight queries run at once.
drop_all() {
  seq "$deletions" | sed "s/.*/DROP SERIES FROM cpu WHERE hostname = 'gone_&';/" | xargs -d '\n' -n 100 |
    xargs -d '\n' -n 1 -P 8 "$bin/quorate" ql "${cluster[@]}" deleted
}
echo "$deletions deletions take $(took drop_all) ms"
[ "$(quorate deletions deleted --json | wc -l)" -eq "$deletions" ] || { echo "not all deletions are kept" >&2; exit 1; }
rm -f "$work"/{bench,deleted}.{writes,reads}
for _ in $(seq "$rounds"); do for database in bench deleted; do
  settle "$server" 1 > /dev/null
  load rows $database >> "$work/$database.writes"
done; done
settle "$server" 2 > /dev/null
for _ in $(seq $((3 * rounds))); do for database in bench deleted; do
  took ask $database "SELECT max(usage_user) FROM cpu GROUP BY region" >> "$work/$database.reads"
done; done
for figure in writes:rows/s reads:ms; do
  without=$(median < "$work/bench.${figure%:*}") with=$(median < "$work/deleted.${figure%:*}")
  echo "${figure%:*}: $without ${figure#*:} without deletions, $with with them, ratio $(awk "BEGIN{printf \"%.3f\", $with / $without}")"
done
