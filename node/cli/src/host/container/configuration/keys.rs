//! The keys of InfluxDB's configuration, each with its default in InfluxDB's image and its class.
//!
//! Invariant: the file and the variables use this one table. An unlisted key has no effect.

use self::ConfigKeyClass::{Followed, Pause, Tuning, Unsupported};

pub(in crate::host::container) const PREFIX: &str = "INFLUXDB_";
pub(in crate::host::container) const AUTHENTICATION: &str = "INFLUXDB_HTTP_AUTH_ENABLED";
pub(in crate::host::container) const HTTP_SWITCH: &str = "INFLUXDB_HTTP_ENABLED";
pub(in crate::host::container) const RETENTION_SWITCH: &str = "INFLUXDB_RETENTION_ENABLED";
pub(in crate::host::container) const QUERIES_SWITCH: &str = "INFLUXDB_CONTINUOUS_QUERIES_ENABLED";
pub(in crate::host::container) const RETENTION_INTERVAL: &str = "INFLUXDB_RETENTION_CHECK_INTERVAL";
pub(in crate::host::container) const QUERIES_INTERVAL: &str =
    "INFLUXDB_CONTINUOUS_QUERIES_RUN_INTERVAL";
/// The limits on writes that Quorate has too, each with the variable of its own setting.
pub(in crate::host::container) const OWN_LIMITS: [(&str, &str); 2] = [
    ("INFLUXDB_HTTP_MAX_BODY_SIZE", "QUORATE__GATEWAY_SETTINGS__MAX_BODY_BYTES"),
    ("INFLUXDB_DATA_MAX_SERIES_PER_DATABASE", "QUORATE__SHARD__MAX_SERIES_PER_DATABASE"),
];
pub(in crate::host::container) const USUAL_CERTIFICATE: &str = "/etc/ssl/influxdb.pem";
/// The sections that a file may have several times.
pub(super) const REPEATED_SECTIONS: [&str; 4] = ["udp", "graphite", "collectd", "opentsdb"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::host::container) enum ConfigKeyClass {
    /// The container does what InfluxDB did, as far as the gateway can express that.
    Followed,
    /// The key decides who can connect, or where points come from. The text says what Quorate does
    /// instead.
    Unsupported(UnsupportedWhen, &'static str),
    /// The key pauses work that changes the data.
    Pause,
    /// The key has no effect.
    Tuning,
}

/// When an unsupported key that has not its default makes a difference. Otherwise it is tuning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::host::container) enum UnsupportedWhen {
    Always,
    /// Authentication is on.
    Logins,
    /// HTTPS is on.
    Https,
    /// HTTPS is on, and the key has another value than this one.
    HttpsUnless(&'static str),
    /// It turns a section of this kind on.
    Section(&'static str),
}

/// Each key as its variable, without the prefix and without the numbers of sections and items.
const KEYS: &[(&str, &str, ConfigKeyClass)] = &[
    ("META_DIR", "/var/lib/influxdb/meta", Followed),
    ("DATA_DIR", "/var/lib/influxdb/data", Followed),
    ("DATA_WAL_DIR", "/var/lib/influxdb/wal", Followed),
    ("HTTP_BIND_ADDRESS", ":8086", Followed),
    ("HTTP_AUTH_ENABLED", "false", Followed),
    ("HTTP_HTTPS_ENABLED", "false", Followed),
    ("HTTP_HTTPS_CERTIFICATE", USUAL_CERTIFICATE, Followed),
    ("HTTP_HTTPS_PRIVATE_KEY", "", Followed),
    ("UDP_ENABLED", "false", Followed),
    ("UDP_BIND_ADDRESS", ":8089", Followed),
    ("UDP_DATABASE", "udp", Followed),
    ("UDP_RETENTION_POLICY", "", Followed),
    ("UDP_PRECISION", "", Followed),
    ("UDP_READ_BUFFER", "0", Followed),
    ("GRAPHITE_ENABLED", "false", Followed),
    ("GRAPHITE_BIND_ADDRESS", ":2003", Followed),
    ("GRAPHITE_DATABASE", "graphite", Followed),
    ("GRAPHITE_RETENTION_POLICY", "", Followed),
    ("GRAPHITE_PROTOCOL", "tcp", Followed),
    ("GRAPHITE_SEPARATOR", ".", Followed),
    ("GRAPHITE_TEMPLATES", "", Followed),
    ("GRAPHITE_TAGS", "", Followed),
    ("GRAPHITE_UDP_READ_BUFFER", "0", Followed),
    ("COLLECTD_ENABLED", "false", Followed),
    ("COLLECTD_BIND_ADDRESS", ":25826", Followed),
    ("COLLECTD_DATABASE", "collectd", Followed),
    ("COLLECTD_RETENTION_POLICY", "", Followed),
    ("COLLECTD_TYPESDB", "/usr/share/collectd/types.db", Followed),
    ("COLLECTD_PARSE_MULTIVALUE_PLUGIN", "split", Followed),
    ("COLLECTD_READ_BUFFER", "0", Followed),
    ("COLLECTD_SECURITY_LEVEL", "none", Followed),
    (
        "HTTP_ENABLED",
        "true",
        Unsupported(UnsupportedWhen::Always, "Quorate serves HTTP on the loopback address"),
    ),
    (
        "HTTP_UNIX_SOCKET_ENABLED",
        "false",
        Unsupported(UnsupportedWhen::Always, "Quorate has no Unix socket"),
    ),
    (
        "HTTP_SHARED_SECRET",
        "",
        Unsupported(UnsupportedWhen::Logins, "Quorate does not support JSON web tokens"),
    ),
    (
        "HTTP_PING_AUTH_ENABLED",
        "false",
        Unsupported(UnsupportedWhen::Logins, "Quorate answers /ping without a login"),
    ),
    ("TLS_CIPHERS", "", Unsupported(UnsupportedWhen::Https, "Quorate chooses its own ciphers")),
    (
        "TLS_MIN_VERSION",
        "",
        Unsupported(UnsupportedWhen::HttpsUnless("tls1.2"), "Quorate speaks TLS 1.2 and 1.3"),
    ),
    (
        "TLS_MAX_VERSION",
        "",
        Unsupported(UnsupportedWhen::HttpsUnless("tls1.3"), "Quorate speaks TLS 1.2 and 1.3"),
    ),
    (
        "OPENTSDB_ENABLED",
        "false",
        Unsupported(UnsupportedWhen::Section("opentsdb"), "Quorate has no OpenTSDB listener"),
    ),
    ("IFQL_ENABLED", "false", Unsupported(UnsupportedWhen::Always, "Quorate has no port for IFQL")),
    ("RETENTION_ENABLED", "true", Pause),
    ("CONTINUOUS_QUERIES_ENABLED", "true", Pause),
    ("BIND_ADDRESS", "127.0.0.1:8088", Tuning),
    ("REPORTING_DISABLED", "false", Tuning),
    ("REPORTING_ENABLED", "false", Tuning),
    ("META_RETENTION_AUTOCREATE", "true", Tuning),
    ("META_LOGGING_ENABLED", "true", Tuning),
    ("DATA_ENGINE", "tsm1", Tuning),
    ("DATA_INDEX_VERSION", "inmem", Tuning),
    ("DATA_WAL_FSYNC_DELAY", "0s", Tuning),
    ("DATA_VALIDATE_KEYS", "false", Tuning),
    ("DATA_STRICT_ERROR_HANDLING", "false", Tuning),
    ("DATA_QUERY_LOG_ENABLED", "true", Tuning),
    ("DATA_CACHE_MAX_MEMORY_SIZE", "1g", Tuning),
    ("DATA_CACHE_SNAPSHOT_MEMORY_SIZE", "25m", Tuning),
    ("DATA_CACHE_SNAPSHOT_WRITE_COLD_DURATION", "10m", Tuning),
    ("DATA_COMPACT_FULL_WRITE_COLD_DURATION", "4h", Tuning),
    ("DATA_COMPACT_THROUGHPUT", "48m", Tuning),
    ("DATA_COMPACT_THROUGHPUT_BURST", "48m", Tuning),
    ("DATA_MAX_SERIES_PER_DATABASE", "1000000", Tuning),
    ("DATA_MAX_VALUES_PER_TAG", "100000", Tuning),
    ("DATA_MAX_CONCURRENT_COMPACTIONS", "0", Tuning),
    ("DATA_MAX_INDEX_LOG_FILE_SIZE", "1m", Tuning),
    ("DATA_SERIES_ID_SET_CACHE_SIZE", "100", Tuning),
    ("DATA_TRACE_LOGGING_ENABLED", "false", Tuning),
    ("DATA_TSM_USE_MADV_WILLNEED", "false", Tuning),
    ("COORDINATOR_WRITE_TIMEOUT", "10s", Tuning),
    ("COORDINATOR_MAX_CONCURRENT_QUERIES", "0", Tuning),
    ("COORDINATOR_QUERY_TIMEOUT", "0s", Tuning),
    ("COORDINATOR_LOG_QUERIES_AFTER", "0s", Tuning),
    ("COORDINATOR_MAX_SELECT_POINT", "0", Tuning),
    ("COORDINATOR_MAX_SELECT_SERIES", "0", Tuning),
    ("COORDINATOR_MAX_SELECT_BUCKETS", "0", Tuning),
    ("RETENTION_CHECK_INTERVAL", "30m", Tuning),
    ("SHARD_PRECREATION_ENABLED", "true", Tuning),
    ("SHARD_PRECREATION_CHECK_INTERVAL", "10m", Tuning),
    ("SHARD_PRECREATION_ADVANCE_PERIOD", "30m", Tuning),
    ("MONITOR_STORE_ENABLED", "true", Tuning),
    ("MONITOR_STORE_DATABASE", "_internal", Tuning),
    ("MONITOR_STORE_INTERVAL", "10s", Tuning),
    ("SUBSCRIBER_ENABLED", "true", Tuning),
    ("SUBSCRIBER_HTTP_TIMEOUT", "30s", Tuning),
    ("SUBSCRIBER_INSECURE_SKIP_VERIFY", "false", Tuning),
    ("SUBSCRIBER_WRITE_CONCURRENCY", "40", Tuning),
    ("SUBSCRIBER_WRITE_BUFFER_SIZE", "1000", Tuning),
    ("HTTP_LOG_ENABLED", "true", Tuning),
    ("HTTP_SUPPRESS_WRITE_LOG", "false", Tuning),
    ("HTTP_WRITE_TRACING", "false", Tuning),
    ("HTTP_FLUX_ENABLED", "false", Tuning),
    ("HTTP_FLUX_LOG_ENABLED", "false", Tuning),
    ("HTTP_PPROF_ENABLED", "true", Tuning),
    ("HTTP_PPROF_AUTH_ENABLED", "false", Tuning),
    ("HTTP_DEBUG_PPROF_ENABLED", "false", Tuning),
    ("HTTP_PROM_READ_AUTH_ENABLED", "false", Tuning),
    ("HTTP_MAX_ROW_LIMIT", "0", Tuning),
    ("HTTP_MAX_CONNECTION_LIMIT", "0", Tuning),
    ("HTTP_REALM", "InfluxDB", Tuning),
    ("HTTP_UNIX_SOCKET_PERMISSIONS", "0777", Tuning),
    ("HTTP_BIND_SOCKET", "/var/run/influxdb.sock", Tuning),
    ("HTTP_MAX_BODY_SIZE", "25000000", Tuning),
    ("HTTP_MAX_CONCURRENT_WRITE_LIMIT", "0", Tuning),
    ("HTTP_MAX_ENQUEUED_WRITE_LIMIT", "0", Tuning),
    ("HTTP_ENQUEUED_WRITE_TIMEOUT", "30s", Tuning),
    ("LOGGING_FORMAT", "auto", Tuning),
    ("LOGGING_LEVEL", "info", Tuning),
    ("LOGGING_SUPPRESS_LOGO", "false", Tuning),
    ("IFQL_LOG_ENABLED", "true", Tuning),
    ("IFQL_BIND_ADDRESS", ":8082", Tuning),
    ("UDP_BATCH_SIZE", "5000", Tuning),
    ("UDP_BATCH_PENDING", "10", Tuning),
    ("UDP_BATCH_TIMEOUT", "1s", Tuning),
    ("GRAPHITE_BATCH_SIZE", "5000", Tuning),
    ("GRAPHITE_BATCH_PENDING", "10", Tuning),
    ("GRAPHITE_BATCH_TIMEOUT", "1s", Tuning),
    ("GRAPHITE_CONSISTENCY_LEVEL", "one", Tuning),
    ("COLLECTD_BATCH_SIZE", "5000", Tuning),
    ("COLLECTD_BATCH_PENDING", "10", Tuning),
    ("COLLECTD_BATCH_TIMEOUT", "10s", Tuning),
    ("COLLECTD_AUTH_FILE", "/etc/collectd/auth_file", Tuning),
    ("OPENTSDB_BIND_ADDRESS", ":4242", Tuning),
    ("OPENTSDB_DATABASE", "opentsdb", Tuning),
    ("OPENTSDB_CONSISTENCY_LEVEL", "one", Tuning),
    ("OPENTSDB_TLS_ENABLED", "false", Tuning),
    ("OPENTSDB_CERTIFICATE", USUAL_CERTIFICATE, Tuning),
    ("OPENTSDB_BATCH_SIZE", "1000", Tuning),
    ("OPENTSDB_BATCH_PENDING", "5", Tuning),
    ("OPENTSDB_BATCH_TIMEOUT", "1s", Tuning),
    ("OPENTSDB_LOG_POINT_ERRORS", "true", Tuning),
    ("CONTINUOUS_QUERIES_LOG_ENABLED", "true", Tuning),
    ("CONTINUOUS_QUERIES_QUERY_STATS_ENABLED", "false", Tuning),
    ("CONTINUOUS_QUERIES_RUN_INTERVAL", "1s", Tuning),
];

/// The default and the class of a variable.
fn default_and_class(variable: &str) -> Option<(&'static str, ConfigKeyClass)> {
    let words = variable.strip_prefix(PREFIX)?.split('_');
    let words: Vec<_> = words.filter(|word| word.parse::<usize>().is_err()).collect();
    let name = words.join("_");

    KEYS.iter().find(|(key, ..)| *key == name).map(|&(_, default, class)| (default, class))
}

pub(in crate::host::container) fn class(variable: &str) -> ConfigKeyClass {
    default_and_class(variable).map_or(Tuning, |(_, class)| class)
}

/// The variables of the unsupported keys, with their conditions and what Quorate does instead.
pub(in crate::host::container) fn unsupported_keys()
-> impl Iterator<Item = (String, UnsupportedWhen, &'static str)> {
    KEYS.iter().filter_map(|&(key, _, class)| match class {
        Unsupported(when, instead) => Some((format!("{PREFIX}{key}"), when, instead)),
        Followed | Pause | Tuning => None,
    })
}

/// Whether a value is the default, in any of the forms that InfluxDB reads.
pub(super) fn is_default(variable: &str, value: &str) -> bool {
    let Some((default, _)) = default_and_class(variable) else { return false };
    if value == default {
        return true;
    }

    match default {
        "true" | "false" => boolean(value) == boolean(default),
        _ if variable.ends_with("_DIR") => value.trim_end_matches('/') == default,
        _ => {
            let is_same_size =
                parse_size(default).is_some_and(|size| parse_size(value) == Some(size));
            let is_same_time =
                parse_duration_ns(default).is_some_and(|ns| parse_duration_ns(value) == Some(ns));
            is_same_size || is_same_time
        }
    }
}

pub(super) fn boolean(value: &str) -> Option<bool> {
    match value.to_lowercase().as_str() {
        "false" | "f" | "0" => Some(false),
        "true" | "t" | "1" => Some(true),
        _ => None,
    }
}

/// Reads a size such as `25m`.
fn parse_size(value: &str) -> Option<u64> {
    let value = value.to_lowercase();
    let units = [("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30), ("", 1)];
    let (number, unit) =
        units.into_iter().find_map(|(suffix, unit)| Some((value.strip_suffix(suffix)?, unit)))?;
    number.parse::<u64>().ok()?.checked_mul(unit)
}

/// Reads a duration such as `10m0s`, or a number of nanoseconds.
fn parse_duration_ns(value: &str) -> Option<u128> {
    let with_unit = || Some(humantime::parse_duration(value).ok()?.as_nanos());
    value.parse().ok().or_else(with_unit)
}
