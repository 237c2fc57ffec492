#!/usr/bin/env bash
# A node with a gateway in 256 MiB (benches/operations.md, "A small machine").
#
#   small_machine.sh WORKDIR [ROWS]
#
# Loads ROWS rows of 10,000 hosts into one shard as fast as the node takes them; the default is a week of 1,000 rows a
# second. During that shard's dense pass, the gateway takes 1,000 further rows a second, and ten dashboards of three panels
# read them and the week every ten seconds. Prints the node's highest anonymous memory in each phase. Needs curl.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n '2,/^set /s/^#//p' "$0" >&2; exit 2; }
work=$1 rows=${2:-604800000}
mkdir -p "$work"
NODE_CONFIG=$work/small.toml
printf '%s\n' 'memory = "256MiB"' 'shard.dense_idle = "10s"' > "$NODE_CONFIG"
. "$here/servers.sh"
start http
url=http://127.0.0.1:18586

# Notes the memory of the node up to a hundred times a second.
while sleep 0.01; do
  while read -r name kib _; do [ "$name" != RssAnon: ] || echo "$kib"; done < "/proc/$server/status"
done >> "$work/memory" 2> /dev/null &
node+=" $!"
phase() {
  echo "$1: at most $(sort -n "$work/memory" | awk 'END { print int($1 / 1024) }') MiB, after $SECONDS s"
  : > "$work/memory"
}
metric() { curl -s $url/metrics | awk -v name="$1" '$1 == name { sum += $2 } END { printf "%d", sum }'; }
: > "$work/memory"
sleep 2
phase idle

# The benchmark keeps its database until it has read the rows back, which this script does not wait for.
"$bin/quorate" bench write --connect 127.0.0.1:18500 --certs "$work/http/pki/admin" --hosts 10000 --rows "$rows" \
  --timeout 5m --shard-duration 70d --read-after 10h > "$work/load" 2>&1 &
node+=" $!"
panel() { curl -s "$url/query?db=$1" --data-urlencode "q=$2" | grep '"values"' > /dev/null && echo answered || echo FAILED; }
until week=$(curl -s "$url/query?q=SHOW+DATABASES" | grep -o 'bench_[0-9a-f]*'); do sleep 1; done
last="SELECT usage_user FROM cpu WHERE hostname = 'host_9999' AND time >= $((1451606400 + rows / 1000 - 10))s"
until [ "$(panel "$week" "$last")" = answered ]; do sleep 2; done
phase "loading $rows rows"

dashboard() {
  panel bench "SELECT mean(v) FROM cpu WHERE host = 'h$1' AND time > now() - 1h GROUP BY time(10s)"
  panel bench "SELECT last(v) FROM cpu WHERE time > now() - 5m GROUP BY rack"
  panel "$week" "SELECT mean(usage_user) FROM cpu WHERE hostname = 'host_$1' AND time >= '2016-01-01' AND time < '2016-01-08' GROUP BY time(10m)"
}
: > "$work/outcomes"
passes=$(metric quorate_shard_dense_passes_total) second=0 requests=()
while [ "$(metric quorate_shard_dense_passes_total)" = "$passes" ]; do
  awk -v first=$((second % 10 * 1000)) 'BEGIN { for (n = first; n < first + 1000; n++) print "cpu,host=h" n ",rack=r" n % 100 " v=" n }' |
    curl -s -o /dev/null -w 'write %{http_code}\n' "$url/write?db=bench" --data-binary @- >> "$work/outcomes"
  dashboard $((second % 10)) >> "$work/outcomes" &
  requests+=($!) second=$((second + 1))
  sleep 1
done
wait "${requests[@]}"
phase "dense pass, writes and dashboards"
sort "$work/outcomes" | uniq -c
curl -s "$url/query?db=$week" --data-urlencode 'q=SELECT count(usage_user) FROM cpu'
sleep 150
: > "$work/memory"
sleep 2
phase "idle again"
