#!/usr/bin/env bash
# Moves of shards between two nodes, against a bare file copy.
#
#   moves.sh WORKDIR [ROWS]
#
# ROWS (default 8000000) take 66 bytes each. LOAD_RATE (default 100000) is the rows per second of the steady load, and LOAD_S
# (default 6) its seconds, which a rebalance should outlast. ROUNDS (default 5) repeats the measurements of finished shards.
# NODE_SETTINGS is a line for the configuration of the nodes. Needs Python 3 and curl; servers.sh lists further variables.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,8p "$0" >&2; exit 2; }
mkdir -p "$1"
work=$(cd "$1" && pwd) rows=${2:-8000000}
LOAD_S=${LOAD_S:-6}
. "$here/transfers.sh"

# The memory of a process without the files that it maps, in KiB.
memory() { awk '/^RssAnon/ {print $2}' "/proc/$1/status"; }

# Runs a command that begins moves to the node `to`, and waits for their end. The time runs from the beginning of the first
# copy to the end of the last.
measure() {
  local title=$1 process=${processes[$to]} log=${logs[$to]} lines before most now
  shift
  lines=$(wc -l < "$log") before=$(memory "$process") most=$before
  "$quorate" "$@" > /dev/null
  "$quorate" node-ctl moves --watch > /dev/null 2>&1 &
  while kill -0 $! 2> /dev/null; do
    now=$(memory "$process")
    most=$((now > most ? now : most))
    sleep 0.2
  done
  tail -n +$((lines + 1)) "$log" | sed -n 's/^\([^ ]*\) .*has filled up.* bytes=\([0-9]*\) .*ms=\([0-9]*\).*/\1 \2 \3/p' |
    while read -r at bytes ms; do echo "$(date -d "$at" +%s%3N) $bytes $ms"; done |
    awk -v title="$title" -v bare="$bare" -v added=$(((most - before) / 1024)) '
      {bytes += $2; last = $1; if (!first || $1 - $3 < first) first = $1 - $3}
      END {s = (last - first) / 1000
        printf "%s: %.0f MB in %.2f s, %.0f MB/s, %.2f of a bare copy, %d MiB more memory\n",
          title, bytes / 1e6, s, bytes / 1e6 / s, bytes / s / bare, added}'
}

# Moves everything to the node `to`.
move_to() {
  to=$1
  measure "$2" node-ctl drain n$((3 - to))
  "$quorate" node-ctl drain n$((3 - to)) --stop > /dev/null
  rest
}

# Waits until both nodes have deleted and compacted what they have to.
rest() { settle "$server" 1 > /dev/null; settle "$node" 1 > /dev/null; sync; }

fill finished 1h "$rows"
"$quorate" certs node --dir "$dir/pki" --name n2 --san 127.0.0.1 > /dev/null
"$quorate" node --data "$dir/data2" --listen 127.0.0.1:18502 --certs "$dir/pki/n2" --join 127.0.0.1:18500 \
  --config "$NODE_CONFIG" > "$dir/log2" 2>&1 & node=$!
"$quorate" status --wait healthy --members 2 > /dev/null
processes=("" "$server" "$node") logs=("" "$dir/log" "$dir/log2")

for round in $(seq "${ROUNDS:-5}"); do
  echo "round $round"
  measure_bare
  rest
  move_to 2 "finished shards"
  move_to 1 "finished shards"
  # Each write waits for both nodes: for the one that sends and deletes files, and for the one that fills.
  echo "load alone: $(steady 2)"
  rest
  steady 2 > "$dir/load" &
  loader=$! to=2
  # The load first measures the machine and creates its shards.
  sleep 2
  measure "a rebalance beside the load" node-ctl rebalance
  wait $loader
  echo "load beside the rebalance: $(cat "$dir/load")"
  move_to 1 "" > /dev/null
done

"$quorate" db drop finished --yes > /dev/null 2>&1
# The rows are from 2016, and this shard lasts until the end of the century.
"$quorate" node-ctl drain n2 > /dev/null
fill unfinished 100y $((rows / 2))
"$quorate" node-ctl drain n2 --stop > /dev/null
move_to 2 "an unfinished shard"
