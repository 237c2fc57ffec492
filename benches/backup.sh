#!/usr/bin/env bash
# Backups and restores on one node, against a bare file copy (benches/README.md, "How fast are backups?").
#
#   backup.sh WORKDIR [ROWS]
#
# ROWS (default 3000000) take 80 bytes each. LOAD_RATE (default 100000) is the rows per second of the steady load, and LOAD_S
# (default 10) its seconds. BACKUP_DIR is an empty directory on another disk for the backups.
# Needs Python 3 and curl; servers.sh lists further variables.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n 2,7p "$0" >&2; exit 2; }
mkdir -p "$1"
work=$(cd "$1" && pwd) rows=${2:-3000000} load_rate=${LOAD_RATE:-100000} load_s=${LOAD_S:-10}
. "$here/servers.sh"

NODE_CONFIG=$work/node.toml
printf '%s\n' 'housekeeping_s = 1' '[shard]' 'fold_age_ms = 1000' 'dense_after_ms = 0' 'dense_idle_ms = 2000' > "$NODE_CONFIG"
start http
export QUORATE_CONNECT=127.0.0.1:18500 QUORATE_CERTS=$work/http/pki/admin
quorate=$bin/quorate backup=${BACKUP_DIR:-$work/http}/backup

# Prints a Python expression over the JSON document `it` on standard input.
field() { python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }
size() { du -sb "$1" | cut -f1; }

# Writes rows into a new database with shards of this duration, and waits until the node has compacted them.
fill() {
  "$quorate" db create "$1" --replication 1 --shard-duration "$2" > /dev/null
  "$bin/fleet" "$3" --values full | "$quorate" write "$1" > /dev/null
  settle "$server" 4 > /dev/null
}

# Backs a database up twice and restores it.
measure() {
  local rate="f'{it[key] / 1e6:.0f} MB in {it[\"seconds\"]:.2f} s, {(rate := it[key] / it[\"seconds\"]) / 1e6:.0f} MB/s, {rate / $bare:.2f} of a bare copy'"
  local first bytes
  first=$("$quorate" backup "$backup" --database "$1" --json)
  bytes=$(size "$backup")
  echo "$1 shards, $(find "$backup" -name '*.image' | wc -l) as files and $(find "$backup" -name '*.rows' | wc -l) files of rows"
  echo "  backup:  $(field "(key := 'copied_bytes') and $rate" <<< "$first")"
  local second
  second=$("$quorate" backup "$backup" --database "$1" --json)
  echo "  again:   $(field "f'{100 * ($(size "$backup") - $bytes) / $bytes:.4f} % of the bytes, {100 * it[\"seconds\"] / $(field "it['seconds']" <<< "$first"):.1f} % of the time'" <<< "$second")"
  echo "  restore: $("$quorate" restore "$backup" --database "$1" --as copy --json 2> /dev/null | field "(key := 'sent_bytes') and $rate")"
  "$quorate" db drop copy --yes > /dev/null 2>&1
  rm -r "$backup"
}

load() {
  "$quorate" bench write --rate "$load_rate" --batch 1000 --rows $((load_rate * load_s)) --json |
    field "f'{it[\"rows_per_s\"]:,.0f} rows/s, p99 {it[\"ack_p99_ms\"]:.1f} ms'"
}

quic=$("$quorate" bench limits --dir "$work" --seconds 0.3 --json | field "it['quic']['256k_32']['bytes_per_s']")
began=$(date +%s.%N)
dd if=/dev/zero of="$work/http/bare" bs=1M count=256 conv=fdatasync status=none
disk=$(awk "BEGIN{print int(256 * 2^20 / ($(date +%s.%N) - $began))}")
rm "$work/http/bare"
bare=$(awk "BEGIN{printf \"%d\", $quic < $disk ? $quic : $disk}")
awk "BEGIN{printf \"bare copy: QUIC %.0f MB/s, synced write %.0f MB/s\n\", $quic / 1e6, $disk / 1e6}"

fill finished 1h "$rows"
measure finished
# The rows are from 2016, and this shard lasts until the end of the century.
fill unfinished 100y $((rows / 4))
measure unfinished

echo "load alone:          $(load)"
load > "$work/http/load" &
loader=$! backups=0
while kill -0 $loader 2> /dev/null; do
  "$quorate" backup "$backup" > /dev/null
  rm -r "$backup"
  backups=$((backups + 1))
done
wait $loader
echo "load during backups: $(cat "$work/http/load") ($backups full backups)"
