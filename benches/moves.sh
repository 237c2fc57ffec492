#!/usr/bin/env bash
# Moves of shards between two nodes, against a bare file copy (benches/README.md, "How fast do shards move?").
#
#   moves.sh WORKDIR [ROWS]
#
# ROWS (default 4000000) take 80 bytes each. LOAD_RATE (default 100000) is the rows per second of the steady load, and LOAD_S
# (default 10) its seconds. Needs Python 3 and curl; servers.sh lists further variables.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,7p "$0" >&2; exit 2; }
mkdir -p "$1"
work=$(cd "$1" && pwd) rows=${2:-4000000} load_rate=${LOAD_RATE:-100000} load_s=${LOAD_S:-10}
. "$here/servers.sh"

NODE_CONFIG=$work/node.toml
printf '%s\n' 'housekeeping_s = 1' '[shard]' 'fold_age_ms = 1000' 'dense_after_ms = 0' 'dense_idle_ms = 2000' > "$NODE_CONFIG"
start http
dir=$work/http quorate=$bin/quorate
export QUORATE_CONNECT=127.0.0.1:18500 QUORATE_CERTS=$dir/pki/admin

# Prints a Python expression over the JSON document `it` on standard input.
field() { python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }
# The memory of a process without the files that it maps, in KiB.
memory() { awk '/^RssAnon/ {print $2}' "/proc/$1/status"; }
load() { "$quorate" bench write --replication 1 --rows $((load_rate * load_s)) --json "$@"; }
steady() { load --rate "$load_rate" | field "f'{it[\"rows_per_s\"]:,.0f} rows/s, p99 {it[\"ack_p99_ms\"]:.1f} ms'"; }

# Writes rows into a new database with shards of this duration, and waits until the first node has compacted them.
fill() {
  "$quorate" db create "$1" --replication 1 --shard-duration "$2" > /dev/null
  "$bin/fleet" "$3" --values full | "$quorate" write "$1" > /dev/null
  settle "$server" 4 > /dev/null
}

# Runs a command that begins moves, and waits for their end. $2 and $3 are the process and the log of the receiving node.
measure() {
  local title=$1 process=$2 log=$3 lines before most now began=$SECONDS
  shift 3
  lines=$(wc -l < "$log") before=$(memory "$process") most=$before
  "$quorate" "$@" > /dev/null
  "$quorate" node-ctl moves --watch > /dev/null 2>&1 &
  while kill -0 $! 2> /dev/null; do
    now=$(memory "$process")
    most=$((now > most ? now : most))
    sleep 0.1
  done
  tail -n +$((lines + 1)) "$log" | sed -n 's/.*has filled up.* bytes=\([0-9]*\) .*ms=\([0-9]*\).*/\1 \2/p' |
    awk -v title="$title" -v bare="$bare" -v all=$((SECONDS - began)) -v added=$(((most - before) / 1024)) '
      {bytes += $1; s += $2 / 1000}
      END {printf "%s: %.0f MB copied in %.2f s, %.0f MB/s, %.2f of a bare copy; %d s in all, %d MiB more memory\n",
        title, bytes / 1e6, s, bytes / 1e6 / s, bytes / s / bare, all, added}'
}

quic=$("$quorate" bench limits --dir "$work" --seconds 0.3 --json | field "it['quic']['256k_32']['bytes_per_s']")
began=$(date +%s.%N)
dd if=/dev/zero of="$dir/bare" bs=1M count=256 conv=fdatasync status=none
disk=$(awk "BEGIN{print int(256 * 2^20 / ($(date +%s.%N) - $began))}")
rm "$dir/bare"
bare=$(awk "BEGIN{printf \"%d\", $quic < $disk ? $quic : $disk}")
awk "BEGIN{printf \"bare copy: QUIC %.0f MB/s, synced write %.0f MB/s\n\", $quic / 1e6, $disk / 1e6}"

fill finished 1h "$rows"
"$quorate" certs node --dir "$dir/pki" --name n2 --san 127.0.0.1 > /dev/null
"$quorate" node --data "$dir/data2" --listen 127.0.0.1:18502 --certs "$dir/pki/n2" --join 127.0.0.1:18500 \
  --config "$NODE_CONFIG" > "$dir/log2" 2>&1 & node=$!
"$quorate" status --wait healthy --members 2 > /dev/null
measure "finished shards" "$node" "$dir/log2" node-ctl drain n1

"$quorate" node-ctl drain n1 --stop > /dev/null
echo "load alone:       $(steady)"
steady > "$dir/load" &
loader=$!
measure "beside the load" "$server" "$dir/log" node-ctl drain n2
wait $loader
echo "load beside them: $(cat "$dir/load")"

"$quorate" db drop finished --yes > /dev/null 2>&1
# The rows are from 2016, and this shard lasts until the end of the century.
fill unfinished 100y $((rows / 4))
"$quorate" node-ctl drain n2 --stop > /dev/null
measure "an unfinished shard" "$node" "$dir/log2" node-ctl drain n1

"$quorate" node-ctl drain n1 --stop > /dev/null
while [ ! -e "$dir/healed" ]; do load | field "f'flood: {it[\"rows_per_s\"]:,.0f} rows/s'"; done > "$dir/flood" &
loader=$!
measure "a missing copy of $((rows / 4)) rows under a flood" "$server" "$dir/log" \
  rp alter unfinished autogen --replication 2 --existing
touch "$dir/healed"
wait $loader
sort -t ' ' -k 2 -V "$dir/flood" | tail -1
