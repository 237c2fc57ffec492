# Builds Quorate, and starts and stops one server at a time. The benchmark scripts include this file, after they have set
# `here` and `work`. QUORATE_BIN names a directory that has quorate, fleet, http_load and plots already.
# NODE_CONFIG names a file of settings for the nodes.
[ -n "${QUORATE_BIN:-}" ] || (cd "$here/.." && cargo build --release -q -p quorate-benches --bins && cargo build --release -q -p quorate)
bin=${QUORATE_BIN:-${CARGO_TARGET_DIR:-$here/../target}/release}

# The process that answers, and the nodes behind it.
server="" node=""
stop() {
  for process in $server $node; do kill "$process" 2>/dev/null && wait "$process" || true; done
  server="" node=""
}
clean() { stop; rm -rf "$work"/{influx,vm,http,gateway,three,quorate} "$work"/*.requests; }
trap clean EXIT

up() { for _ in $(seq 100); do curl -s -o /dev/null "$1" && return; sleep 0.2; done; echo "$1 did not come up" >&2; exit 1; }
start() {
  local dir=$work/$1
  rm -rf "$dir"; mkdir -p "$dir"
  case $1 in
  influx)
    printf '%s\n' 'reporting-disabled = true' 'bind-address = "127.0.0.1:18288"' '[meta]' "dir = \"$dir/meta\"" \
      '[data]' "dir = \"$dir/data\"" "wal-dir = \"$dir/wal\"" 'wal-fsync-delay = "0s"' 'max-values-per-tag = 0' \
      'query-log-enabled = false' '[http]' 'bind-address = "127.0.0.1:18286"' 'log-enabled = false' \
      'max-body-size = 0' '[monitor]' 'store-enabled = false' > "$dir/influx.conf"
    influxd run -config "$dir/influx.conf" > "$dir/log" 2>&1 & server=$!
    up http://127.0.0.1:18286/ping
    curl -sf -o /dev/null -XPOST http://127.0.0.1:18286/query --data-urlencode 'q=CREATE DATABASE bench' ;;
  vm)
    victoria-metrics -storageDataPath="$dir/data" -httpListenAddr=127.0.0.1:18528 -retentionPeriod=100y > "$dir/log" 2>&1 &
    server=$!
    up http://127.0.0.1:18528/health ;;
  http | gateway | three)
    local certs=$dir/pki serve=(--gateway 127.0.0.1:18586)
    [ "$1" != gateway ] || serve=()
    "$bin/quorate" certs ca --dir "$certs" --cluster bench > /dev/null
    "$bin/quorate" certs node --dir "$certs" --name n1 --san 127.0.0.1 > /dev/null
    "$bin/quorate" certs client --dir "$certs" --name admin --role admin > /dev/null
    "$bin/quorate" node --data "$dir/data" --listen 127.0.0.1:18500 --certs "$certs/n1" --bootstrap "${serve[@]}" \
      ${NODE_CONFIG:+--config "$NODE_CONFIG"} > "$dir/log" 2>&1 &
    server=$!
    local cluster=(--connect 127.0.0.1:18500 --certs "$certs/admin")
    "$bin/quorate" status --wait healthy "${cluster[@]}" > /dev/null
    local members=1
    [ "$1" != three ] || for members in 2 3; do
      "$bin/quorate" certs node --dir "$certs" --name n$members --san 127.0.0.1 > /dev/null
      "$bin/quorate" node --data "$dir/data$members" --listen 127.0.0.1:1850$members --certs "$certs/n$members" \
        --join 127.0.0.1:18500 ${NODE_CONFIG:+--config "$NODE_CONFIG"} > "$dir/log$members" 2>&1 & node+=" $!"
      "$bin/quorate" status --wait healthy --members $members "${cluster[@]}" > /dev/null
    done
    "$bin/quorate" db create bench --replication $members "${cluster[@]}" > /dev/null
    if [ "$1" = gateway ]; then
      node=$server
      "$bin/quorate" gateway --listen 127.0.0.1:18586 "${cluster[@]}" > "$dir/gateway.log" 2>&1 & server=$!
    fi
    up http://127.0.0.1:18586/ping ;;
  esac
}

# The processor time of a process so far, in seconds.
cpu() { awk -v hz="$(getconf CLK_TCK)" '{print ($14 + $15) / hz}' "/proc/$1/stat"; }

# Keeps the most anonymous memory that the server has had in $work/peak, in MiB. That leaves out the page cache.
watch_memory() {
  local most=0 name kib
  while [ -e "/proc/$server" ]; do
    while read -r name kib _; do
      if [ "$name" = RssAnon: ] && [ "$kib" -gt $most ]; then most=$kib; echo $((most / 1024)) > "$work/peak"; fi
    done 2> /dev/null < "/proc/$server/status" || true
    sleep 0.1
  done
}

# Writes settings with which a node begins a dense pass after so many milliseconds without writes, and prints their path.
dense_after() { printf 'shard.%s\n' "dense_idle_ms = $1" "${@:2}" > "$work/dense.toml"; echo "$work/dense.toml"; }

# Waits until a process has used less than 5 % of a core for so many seconds. Prints its processor time before those.
settle() {
  local busy now last quiet=0
  busy=$(cpu "$1") last=$busy
  while [ $quiet -lt "$2" ]; do
    sleep 1
    now=$(cpu "$1")
    if awk "BEGIN{exit !($now - $last < 0.05)}"; then quiet=$((quiet + 1)); else quiet=0 busy=$now; fi
    last=$now
  done
  echo "$busy"
}

# Quorate, and the peers that are installed.
systems=(http)
for system in influx:influxd vm:victoria-metrics; do
  if command -v "${system#*:}" > /dev/null; then systems+=("${system%:*}"); else
    echo "${system#*:} is not installed and left out" >&2
  fi
done
