# What backup.sh and moves.sh share. They include this file after they have set `here` and `work`. It starts one node that
# finishes its shards quickly, and points the command at it.
. "$here/servers.sh"
load_rate=${LOAD_RATE:-100000} load_s=${LOAD_S:-10}

NODE_CONFIG=$work/node.toml
printf '%s\n' 'housekeeping_s = 1' ${NODE_SETTINGS:+"$NODE_SETTINGS"} \
  '[shard]' 'fold_age_ms = 1000' 'dense_after_ms = 0' 'dense_idle_ms = 2000' > "$NODE_CONFIG"
start http
dir=$work/http quorate=$bin/quorate
export QUORATE_CONNECT=127.0.0.1:18500 QUORATE_CERTS=$dir/pki/admin

# Prints a Python expression over the JSON document `it` on standard input.
field() { python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }

# Writes rows into a new database with shards of this duration, and waits until the first node has compacted them.
fill() {
  "$quorate" db create "$1" --replication 1 --shard-duration "$2" > /dev/null
  "$bin/fleet" "$3" --values full | "$quorate" write "$1" > /dev/null
  settle "$server" 4 > /dev/null
}

# Runs a steady load with this many copies, and prints its rate and its 99th percentile.
steady() {
  "$quorate" bench write --replication "$1" --rate "$load_rate" --batch 1000 --rows $((load_rate * load_s)) --json |
    field "f'{it[\"rows_per_s\"]:.0f} rows/s, p99 {it[\"ack_p99_ms\"]:.1f} ms'"
}

# Sets `bare` to the bytes per second of a bare file copy: the slower of plain QUIC and a synced write.
measure_bare() {
  local quic began disk
  quic=$("$quorate" bench limits --dir "$work" --seconds 0.3 --json | field "it['quic']['256k_32']['bytes_per_s']")
  began=$(date +%s.%N)
  dd if=/dev/zero of="$dir/bare" bs=1M count=256 conv=fdatasync status=none
  disk=$(awk "BEGIN{print int(256 * 2^20 / ($(date +%s.%N) - $began))}")
  rm "$dir/bare"
  bare=$(awk "BEGIN{printf \"%d\", $quic < $disk ? $quic : $disk}")
  awk "BEGIN{printf \"bare copy: QUIC %.0f MB/s, synced write %.0f MB/s\n\", $quic / 1e6, $disk / 1e6}"
}
