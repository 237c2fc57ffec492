#!/usr/bin/env bash
# The same rows into InfluxDB 1.x, VictoriaMetrics and Quorate, in turn.
#
#   compare.sh WORKDIR [REPETITIONS] [ROWS] [PART]...
#
# Needs influxd 1.x and victoria-metrics in the path (Debian packages `influxdb` and `victoria-metrics`) and curl; one that
# is not there is left out, and said so. Each repetition (3) begins each system with a fresh directory below WORKDIR, on this
# machine over loopback. InfluxDB syncs its log before it answers (wal-fsync-delay 0s); VictoriaMetrics does not
# sync; Quorate's answers are synced on every copy that counts. A load that is not done after DURATION ends there.
# PEERS may name the other systems (influx vm). The parts, all but `minute` unless some are named:
#
#   long     line protocol over HTTP for DURATION seconds (100): 4,000 hosts, two decimals, 5,000 rows a request, 4 under
#            way. Each system gets the very same requests, and as many of them as it takes. Processor time counts until
#            the server has been idle for IDLE seconds (12). That includes Quorate's dense pass, which is set to begin
#            within that time. `minute` is the same for 60 s, without waiting
#   rest     ROWS rows (2,000,000) of 100 hosts. Each system then compacts them as far as it can, and must have them all.
#            `disk_bytes` is the size of its data and indexes, without its write-ahead log
#   lines    ROWS rows (2,000,000; ten fields each) of 1,000 and of 100,000 hosts as line protocol over HTTP, 5,000 rows
#            a request, 4 under way: the very same requests to each system
#   own      the same rows by Quorate's own protocol, as columns and as text, into one node and three. They go on to ten
#            times as many by columns and twice as many as text, since they would be done before anything could be measured
#   remote   five times ROWS samples by Prometheus remote write, 2,000 a request, 4 and 16 under way, to VictoriaMetrics and
#            Quorate. The requests repeat their lists of series
#   prom     ten times ROWS samples of 10,000 series as a real Prometheus with 4 queues sends them, 16 requests under way
#   churn    the same from 100,000 series, a tenth of which is replaced every minute, for MINUTES (30), to Quorate. These
#            are minutes in the samples' time, sent as fast as possible; with MINUTE_S each lasts that many seconds
#   three    three nodes at quorum by Quorate's own protocol: a hundred times ROWS rows in shards of a day, so that
#            dense passes run beside the load. BASELINE names another `quorate`, which then gets the same load
#   senders  2,000 senders with a request of 10 lines a second each, for 30 s, to a gateway in a process of its own
#
# Prints a RES line per run, which WORKDIR/compare.txt keeps, and then the table of ratios, of medians.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 1 ] || { sed -n '2,/^set /s/^#//p' "$0" >&2; exit 2; }
work=$1 repetitions=${2:-3} rows=${3:-2000000}
shift $(($# < 3 ? $# : 3))
parts=" ${*:-long rest lines own remote prom churn three senders} "
duration=${DURATION:-100} minutes=${MINUTES:-30}
mkdir -p "$work"
# Each of the senders takes a file, and most shells allow 1,024.
ulimit -Sn "$(ulimit -Hn)"
. "$here/servers.sh"
[ -z "${PEERS+set}" ] || read -ra systems <<< "http $PEERS"
results=$work/compare.txt
: > "$results"

# Adds the rate since the last line, and the server's memory, to each line of progress. Passes other lines on.
progress() {
  local line rows=0 seconds=0
  while read -r line; do
    if [[ $line =~ ^AT\ rows=([0-9]+)\ seconds=(.*) ]]; then
      echo "$line rows_per_s=$(awk "BEGIN{printf \"%d\", (${BASH_REMATCH[1]} - $rows) / (${BASH_REMATCH[2]} - $seconds)}")" \
        "server_mib=$(awk '/^RssAnon/ {print int($2 / 1024)}' "/proc/$server/status")" | tee -a "$results" >&2
      rows=${BASH_REMATCH[1]} seconds=${BASH_REMATCH[2]}
    else
      echo "$line"
    fi
  done
}

# Lets a system compact all that it can, and prints the bytes of its data and indexes: system port
compacted() {
  local data
  case $1 in http) data=data/shards ;; *) data=data ;; esac
  [ "$1" != vm ] || for step in flush merge; do curl -sf -o /dev/null "http://127.0.0.1:$2/internal/force_$step"; sleep 3; done
  settle "$server" "$idle" > /dev/null
  du -sB1 --exclude=cache "$work/$1/$data" | cut -f1
}

has_all_rows() { # system port
  local count
  if [ "$1" = vm ]; then
    count=$(curl -sf "http://127.0.0.1:$2/api/v1/query" -d 'query=sum(count_over_time(cpu_usage_user[60d]))' -d time=2016-02-01T00:00:00Z)
  else
    count=$(curl -sf "http://127.0.0.1:$2/query?db=bench" --data-urlencode 'q=SELECT count(usage_user) FROM cpu')
  fi
  grep -Eq "[,\"]$rows[]\"]" <<< "$count" || { echo "$1 does not have $rows rows: $count" >&2; exit 1; }
}

# Sends the requests of a file to a system: system set repetition path options...
# With `idle` set, processor time counts until the server has been idle for so many seconds.
post() {
  local system=$1 set=$2 run=$3 path=$4 port=18586 before loaded found idle=${idle:-}; shift 4
  case $system in influx) port=18286 ;; vm) port=18528 ;; esac
  NODE_CONFIG=${NODE_CONFIG:-${idle:+$(dense_after 4000 'fold_age_ms = 2000')}} start "$system"
  watch_memory &
  before=$(cpu "$server")
  found=$("$bin/http_load" "$work/$set.requests" 127.0.0.1:$port "$path" --seconds "$duration" "$@" | progress)
  loaded=$(cpu "$server")
  [ "$set" != rest ] || { found+=" disk_bytes=$(compacted "$system" $port)"; idle=0; }
  echo "RES system=$system set=$set run=$run $found load_cpu_s=$(awk "BEGIN{print $loaded - $before}")" \
    "server_cpu_s=$(awk "BEGIN{print $(settle "$server" "${idle:-0}") - $before}")" \
    "server_anon_mib=$(cat "$work/peak")" | tee -a "$results"
  [ "$set" != rest ] || has_all_rows "$system" $port
  stop; wait; rm -rf "${work:?}/$system"
}

quorate() { # name set repetition hosts options...; `program` names another build
  local name=$1 set=$2 run=$3 hosts=$4; shift 4
  mkdir -p "$work/quorate"
  local found; found=$(env -u QUORATE_CONNECT "${program:-$bin/quorate}" bench write --hosts "$hosts" --dir "$work/quorate" --json "$@")
  # One key of a flat object; lists keep their brackets.
  get() { sed -E "s/.*\"$1\":(\[[^]]*\]|[^,}]*).*/\1/" <<< "$found"; }
  echo "RES system=$name set=$set run=$run rows=$(get rows) errors=$(get errors) seconds=$(get seconds)" \
    "rows_per_s=$(get rows_per_s) p50_ms=$(get ack_p50_ms) p99_ms=$(get ack_p99_ms)" \
    "server_cpu_s=$(get node_cpu_s) missing=$(get missing_rows) limit_share=$(get limit_share)" | tee -a "$results"
}

has() { [[ $parts = *" $1 "* ]]; }
# These are 500 reports of each host, 10 s apart, so each further pass over the file is 5,000 s later.
! { has long || has minute; } || "$bin/fleet" 2000000 --hosts 4000 --values decimal --framed 5000 > "$work/long.requests"
! has minute || ln -sf long.requests "$work/minute.requests"
! has rest || "$bin/fleet" "$rows" --hosts 100 --values decimal --framed 5000 > "$work/rest.requests"
prometheus=(--values decimal --framed 200 --remote-write --queues 4)
! has prom || "$bin/fleet" "$rows" "${prometheus[@]}" > "$work/prom.requests"
# A minute has six reports of each host, and so 600,000 samples in 300 requests.
! has churn || "$bin/fleet" $((minutes * 60000)) --hosts 10000 "${prometheus[@]}" --churn > "$work/churn.requests"
! has lines || for set in 1k:1000 100k:100000; do
  "$bin/fleet" "$rows" --hosts "${set#*:}" --framed 5000 > "$work/${set%:*}.requests"
done
! has remote || "$bin/fleet" $((rows / 2)) --framed 200 --remote-write > "$work/remote.requests"
! has remote || ln -sf remote.requests "$work/remote16.requests"
! has senders || "$bin/fleet" 600000 --hosts 20000 --framed 10 > "$work/senders.requests"
# Or the system would write these files out during a measurement.
sync
remote=(--header 'Content-Encoding: snappy' --header 'Content-Type: application/x-protobuf' --header 'X-Prometheus-Remote-Write-Version: 0.1.0')
for run in $(seq "$repetitions"); do
  for system in "${systems[@]}"; do
    ! has long || idle=${IDLE:-12} post "$system" long "$run" '/write?db=bench&precision=ns' --again 5000
    ! has rest || INFLUXDB_DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION=3s INFLUXDB_DATA_COMPACT_FULL_WRITE_COLD_DURATION=6s \
      duration=3600 idle=${IDLE:-12} post "$system" rest "$run" '/write?db=bench&precision=ns'
    ! has minute || duration=60 post "$system" minute "$run" '/write?db=bench&precision=ns' --again 5000
    ! has prom || [ "$system" = influx ] ||
      idle=${IDLE:-12} post "$system" prom "$run" '/api/v1/write?db=bench' --connections 16 "${remote[@]}"
  done
  ! has churn || duration=$((minutes * ${MINUTE_S:-60} + 1)) post http churn "$run" '/api/v1/write?db=bench' --report 600000 \
    ${MINUTE_S:+--every $((MINUTE_S * 4000 / 300))} "${remote[@]}"
  ! has three || {
    load=(three "$run" 1000 --nodes 3 --rows $((rows * 100)) --shard-duration 1d --read-consistency one)
    quorate three-nodes "${load[@]}"
    [ -z "${BASELINE:-}" ] || program=$BASELINE quorate baseline "${load[@]}"
  }
  for set in 1k:1000 100k:100000; do
    name=${set%:*} hosts=${set#*:}
    ! has lines || for system in "${systems[@]}"; do post "$system" "$name" "$run" '/write?db=bench&precision=ns'; done
    ! has own || {
      quorate one-node "$name" "$run" "$hosts" --nodes 1 --rows $((rows * 10))
      quorate one-node-lines "$name" "$run" "$hosts" --nodes 1 --input lines --rows $((rows * 2))
      quorate three-nodes "$name" "$run" "$hosts" --nodes 3 --rows $((rows * 10))
    }
  done
  ! has remote || for system in "${systems[@]}"; do
    [ "$system" = influx ] || for set in remote:4 remote16:16; do
      post "$system" "${set%:*}" "$run" '/api/v1/write?db=bench' --connections "${set#*:}" "${remote[@]}"
    done
  done
  ! has senders || post gateway senders "$run" '/write?db=bench&precision=ns' --connections 2000 --every 1000 --seconds 30
done

awk '
  function median(key,   n, i, j, t, list) {
    n = split(values[key], list, " ")
    for (i = 2; i <= n; i++) for (j = i; j > 1 && list[j - 1] + 0 > list[j] + 0; j--) { t = list[j]; list[j] = list[j - 1]; list[j - 1] = t }
    return n ? (n % 2 ? list[(n + 1) / 2] : (list[n / 2] + list[n / 2 + 1]) / 2) : 0
  }
  function ratio(value, key) { return median(key) ? sprintf("%.1f", value / median(key)) : "-" }
  /^RES/ {
    for (i = 2; i <= NF; i++) { split($i, part, "="); field[part[1]] = part[2] }
    values[field["set"] "/" field["system"]] = values[field["set"] "/" field["system"]] " " field["rows_per_s"]
    # Several nodes have a list of processor times.
    spent = 0; for (i = split(field["server_cpu_s"], each, /[][,]/); i; i--) spent += each[i]
    if (spent) values[field["set"] "/" field["system"] "/cpu"] = values[field["set"] "/" field["system"] "/cpu"] " " field["rows"] / spent
  }
  END {
    printf "%-8s %-15s %14s %9s %9s %14s %9s\n", "load", "system", "rows/s", "/ influx", "/ vm", "rows/CPU-s", "/ vm"
    loads = split("long minute rest 1k 100k remote remote16 prom churn three senders", sets, " ")
    kinds = split("influx vm http gateway one-node one-node-lines three-nodes baseline", systems, " ")
    for (s = 1; s <= loads; s++) for (y = 1; y <= kinds; y++) {
      rate = median(sets[s] "/" systems[y]); if (!rate) continue
      work = median(sets[s] "/" systems[y] "/cpu")
      printf "%-8s %-15s %14.0f %9s %9s %14.0f %9s\n", sets[s], systems[y], rate, ratio(rate, sets[s] "/influx"),
        ratio(rate, sets[s] "/vm"), work, ratio(work, sets[s] "/vm/cpu")
    }
  }' "$results"
