#!/usr/bin/env bash
# Backups and restores on one node, against a bare file copy.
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
work=$(cd "$1" && pwd) rows=${2:-3000000}
. "$here/transfers.sh"
backup=${BACKUP_DIR:-$dir}/backup

size() { du -sb "$1" | cut -f1; }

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

measure_bare
fill finished 1h "$rows"
measure finished
# The rows are from 2016, and this shard lasts until the end of the century.
fill unfinished 100y $((rows / 4))
measure unfinished

echo "load alone:          $(steady 1)"
steady 1 > "$dir/load" &
loader=$! backups=0
while kill -0 $loader 2> /dev/null; do
  "$quorate" backup "$backup" > /dev/null
  rm -r "$backup"
  backups=$((backups + 1))
done
wait $loader
echo "load during backups: $(cat "$dir/load") ($backups full backups)"
