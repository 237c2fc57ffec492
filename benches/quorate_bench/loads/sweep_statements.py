"""The statements of the sweep by family, each with its counterpart in VictoriaMetrics if there is one.

| placeholder | stands for |
|---|---|
| `$m`, `$f`, `$g`, `$metric` | the main measurement, two of its fields, and the name of the first field in VictoriaMetrics |
| `$tag`, `$one` | the tag that tells its series apart, and one of that tag's values |
| `$coarse`, `$part` | a tag with few values, and one of those |
| `$range`, `$first_half`, `$last_step` | conditions on time: all of the data, its first half, and its last window |
| `$span`, `$step` | the lengths of the data and of a window |

Invariant: a statement and its counterpart have the same values as their answer, unless the row says why they do not.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Api:
    """A request to VictoriaMetrics that is not MetricsQL. It covers the time of the data, or the last seconds of that."""

    path: str
    selector: str
    seconds: int | None = None


def export(selector: str, seconds: int | None = None) -> Api:
    return Api("/api/v1/export", selector, seconds)


def label_values(label: str, selector: str) -> Api:
    return Api(f"/api/v1/label/{label}/values", selector)


@dataclass(frozen=True)
class Windows:
    """MetricsQL that is evaluated for each window. A plain string is evaluated once, at the end of the data."""

    metricsql: str


@dataclass(frozen=True)
class Statement:
    name: str
    influxql: str
    victoria: str | Windows | Api | None = None
    # The reason for which only the sizes of the answers can be compared, with all peers or with VictoriaMetrics.
    by_size: str = ""
    victoria_by_size: str = ""
    # Ties leave open which row is selected, or InfluxDB gives the series in any order. Only the sorted values are then compared.
    is_unordered: bool = False


OTHER_DEFINITION = "VictoriaMetrics defines the function differently"
OTHER_NAMES = "VictoriaMetrics names series differently"
TIED_MODES = "the systems choose differently among equally frequent values"
RANDOM = "the sample is random"
OTHER_MODEL = "the forecasts come from different models"
ESTIMATE = "InfluxDB estimates the number, or adds up those of its shards"
OWN_LAYOUT = "each system describes itself"

BY_SERIES = "FROM $m WHERE $range GROUP BY $tag"
BY_WINDOW = "FROM $m WHERE $range GROUP BY time($step), $coarse"
ONE_BY_WINDOW = "FROM $m WHERE $tag = '$one' AND $range GROUP BY time($step)"
PART_BY_SERIES = "FROM $m WHERE $coarse = '$part' AND $range GROUP BY $tag"
ONE = '$metric{$tag="$one"}'
PART = '$metric{$coarse="$part"}'

AGGREGATES = [
    Statement("count of all", "SELECT count($f) FROM $m", "sum(count_over_time($metric[$span]))"),
    Statement("mean by series", f"SELECT mean($f) {BY_SERIES}", "avg_over_time($metric[$span])"),
    Statement("sum by window", f"SELECT sum($f) {BY_WINDOW}", Windows("sum(sum_over_time($metric[$step])) by ($coarse)")),
    Statement("mean of one series by window", f"SELECT mean($f) {ONE_BY_WINDOW}", Windows(f"avg_over_time({ONE}[$step])")),
    Statement("spread by series", f"SELECT spread($f) {BY_SERIES}", "range_over_time($metric[$span])"),
    Statement("median by series", f"SELECT median($f) {BY_SERIES}", "median_over_time($metric[$span])"),
    Statement("stddev by series", f"SELECT stddev($f) {BY_SERIES}", "stddev_over_time($metric[$span])", victoria_by_size=OTHER_DEFINITION),
    Statement(
        "integral by series",
        f"SELECT integral($f) {BY_SERIES}",
        "integrate($metric[$span])",
        victoria_by_size=OTHER_DEFINITION,
        is_unordered=True,
    ),
    Statement("mode by series", f"SELECT mode($f) {BY_SERIES}", "mode_over_time($metric[$span])", by_size=TIED_MODES),
    Statement("distinct values by series", f"SELECT count(distinct($f)) {BY_SERIES}", "distinct_over_time($metric[$span])"),
]

SELECTORS = [
    Statement("last by series", "SELECT last($f) FROM $m GROUP BY $tag", "last_over_time($metric[$span])"),
    Statement("first by series", f"SELECT first($f) {BY_SERIES}", "first_over_time($metric[$span])"),
    Statement("max by window", f"SELECT max($f) {BY_WINDOW}", Windows("max(max_over_time($metric[$step])) by ($coarse)")),
    Statement("min of the last window", "SELECT min($f) FROM $m WHERE $last_step GROUP BY $tag", "min_over_time($metric[$step])"),
    Statement(
        "percentile by series",
        f"SELECT percentile($f, 95) {BY_SERIES}",
        "quantile_over_time(0.95, $metric[$span])",
        victoria_by_size=OTHER_DEFINITION,
        is_unordered=True,
    ),
    Statement("top series", "SELECT top($f, $tag, 3) FROM $m WHERE $range", "topk(3, max_over_time($metric[$span]))", is_unordered=True),
    Statement("bottom rows", "SELECT bottom($f, 10) FROM $m WHERE $range", is_unordered=True),
    Statement("sample by series", f"SELECT sample($f, 3) {BY_SERIES}", by_size=RANDOM),
]

ROWS = [
    Statement("one series", "SELECT $f FROM $m WHERE $tag = '$one'", export(ONE)),
    Statement("above a threshold", "SELECT $f FROM $m WHERE $f > 40 AND $coarse = '$part' GROUP BY *"),
    Statement("newest of each series", "SELECT $f FROM $m GROUP BY * ORDER BY time DESC LIMIT 1"),
    Statement("newest of all", "SELECT * FROM $m ORDER BY time DESC LIMIT 100"),
    Statement("a later page", "SELECT $f FROM $m WHERE $range LIMIT 100 OFFSET 50"),
]

TRANSFORMATIONS = [
    Statement("derivative of rows", f"SELECT derivative($f, 1s) {PART_BY_SERIES}"),
    Statement("rate by window", f"SELECT non_negative_derivative(max($f), 1s) {BY_WINDOW}"),
    Statement("difference of rows", f"SELECT difference($f) {PART_BY_SERIES}"),
    Statement("increase by window", f"SELECT non_negative_difference(last($f)) {BY_WINDOW}"),
    Statement("cumulative sum", f"SELECT cumulative_sum(sum($f)) {BY_WINDOW}"),
    Statement("moving average of rows", f"SELECT moving_average($f, 5) {PART_BY_SERIES}"),
    Statement("elapsed", f"SELECT elapsed($f, 1ms) {PART_BY_SERIES}"),
]

INDICATORS = [
    "exponential_moving_average",
    "double_exponential_moving_average",
    "triple_exponential_moving_average",
    "triple_exponential_derivative",
    "relative_strength_index",
    "chande_momentum_oscillator",
    "kaufmans_efficiency_ratio",
    "kaufmans_adaptive_moving_average",
]
ANALYSIS = [
    *(Statement(function, f"SELECT {function}(mean($f), 5) {BY_WINDOW} fill(none)") for function in INDICATORS),
    Statement("exponential_moving_average of rows", f"SELECT exponential_moving_average($f, 5) {PART_BY_SERIES}"),
    Statement("holt_winters", f"SELECT holt_winters(mean($f), 10, 0) {ONE_BY_WINDOW}", by_size=OTHER_MODEL),
]

MATH = [
    Statement("arithmetic of two fields", f"SELECT $f * $g + 1, $f / 8 {PART_BY_SERIES}"),
    Statement("rounding", f"SELECT abs($f), ceil($f), floor($f), round($f) {PART_BY_SERIES}"),
    Statement("powers and logarithms", f"SELECT sqrt($f), pow($f, 2), exp($f / 50), ln($f), log2($f), log10($f) {PART_BY_SERIES}"),
    Statement("trigonometry", f"SELECT sin($f), cos($f), atan($f), asin($f / 100), atan2($f, $g) {PART_BY_SERIES}"),
    Statement(
        "arithmetic of aggregates",
        f"SELECT sqrt(max($f) - min($f)) {BY_SERIES}",
        "sqrt(max_over_time($metric[$span]) - min_over_time($metric[$span]))",
    ),
]

SUBQUERIES = [
    Statement("max of means", f"SELECT max(mean) FROM (SELECT mean($f) {BY_SERIES})", "max(avg_over_time($metric[$span]))"),
    Statement(
        "sum of maxima by window",
        "SELECT sum(max) FROM (SELECT max($f) FROM $m GROUP BY time($step), $tag fill(none)) WHERE $range GROUP BY time($step)",
        Windows("sum(max_over_time($metric[$step]))"),
    ),
    Statement(
        "count of last values",
        "SELECT count(last) FROM (SELECT last($f) FROM $m GROUP BY $tag) WHERE last > 35",
        "count(last_over_time($metric[$span]) > 35)",
    ),
    Statement("sum of increases", f"SELECT sum(rise) FROM (SELECT non_negative_difference($f) AS rise {BY_SERIES}) GROUP BY $tag"),
]

FILL_AND_ZONES = [
    *(Statement(f"fill({kind})", f"SELECT mean($f) {PART_BY_SERIES}, time($step) fill({kind})") for kind in ("0", "previous", "linear")),
    Statement("days of a zone", "SELECT mean($f) FROM $m WHERE $range GROUP BY time(1d), $coarse tz('America/New_York')"),
    Statement("windows with an offset", "SELECT max($f) FROM $m WHERE $range GROUP BY time(7d, 4d), $coarse"),
]

FIELDS = [
    Statement("mean of all fields", f"SELECT mean(*) {BY_SERIES}", 'avg_over_time({__name__=~"${m}_.*"}[$span]) keep_metric_names'),
    Statement("pattern of fields", f"SELECT max(/$f|$g/) {BY_WINDOW}"),
    Statement("several calls", f"SELECT first($f), max($f), min($f), last($f), sum($g) {BY_WINDOW}"),
    Statement("condition on another field", "SELECT mean($f) FROM $m WHERE $g > 50 AND $range GROUP BY $coarse"),
    Statement("selector with another field", f"SELECT max($f), $g {BY_SERIES}"),
    Statement("pattern of tags", "SELECT sum($f) FROM $m WHERE $tag =~ /1$$/", 'sum(sum_over_time($metric{$tag=~".*1"}[$span]))'),
]

# InfluxDB applies SLIMIT in each shard, so the answers agree only for a shape with one shard.
SERIES_LIMITS = [
    Statement("a page of means", f"SELECT mean($f) {BY_SERIES} SLIMIT 5 SOFFSET 1"),
    Statement("a page of rows", f"SELECT $f {BY_SERIES} LIMIT 10 SLIMIT 5"),
]

# These shapes have the field `value` in every measurement.
VALUES = '__name__=~".*_value|container_.*"'
MEASUREMENTS = [
    Statement(
        "count of each", "SELECT count(value) FROM /.*/", f"sum(count_over_time({{{VALUES}}}[$span]) keep_metric_names) by (__name__)"
    ),
    Statement("last by series", "SELECT last(value) FROM /.*/ GROUP BY $tag", f"last_over_time({{{VALUES}}}[$span]) keep_metric_names"),
    Statement(
        "last of one tag value",
        "SELECT last(value) FROM /.*/ WHERE $tag = '$one'",
        f'last_over_time({{{VALUES},$tag="$one"}}[$span]) keep_metric_names',
    ),
    Statement("rows of one tag value", "SELECT value FROM /.*/ WHERE $tag = '$one'", export(f'{{{VALUES},$tag="$one"}}')),
    Statement("some by window", "SELECT mean(value) FROM /1[67]/ WHERE $range GROUP BY time($step) fill(none)"),
]

LISTS = [
    Statement("measurements", "SHOW MEASUREMENTS"),
    Statement("measurements of one tag value", "SHOW MEASUREMENTS WHERE $tag = '$one'"),
    Statement("field keys", "SHOW FIELD KEYS"),
    Statement("tag keys", "SHOW TAG KEYS"),
    Statement("tag values", "SHOW TAG VALUES FROM $m WITH KEY = $tag", label_values("$tag", "$metric")),
    Statement(
        "tag values of all measurements",
        "SHOW TAG VALUES WITH KEY = $coarse WHERE $tag = '$one'",
        label_values("$coarse", '{$tag="$one"}'),
    ),
    Statement("series of a part", "SHOW SERIES FROM $m WHERE $coarse = '$part'", Api("/api/v1/series", PART), victoria_by_size=OTHER_NAMES),
    Statement("first series", "SHOW SERIES LIMIT 100"),
    Statement("series cardinality", "SHOW SERIES CARDINALITY", by_size=ESTIMATE),
]

CATALOG = [
    Statement("exact series cardinality", "SHOW SERIES EXACT CARDINALITY", by_size=ESTIMATE),
    Statement("measurement cardinality", "SHOW MEASUREMENT EXACT CARDINALITY"),
    Statement("tag value cardinality", "SHOW TAG VALUES EXACT CARDINALITY WITH KEY = $tag"),
    Statement("field key cardinality", "SHOW FIELD KEY CARDINALITY"),
    Statement("databases", "SHOW DATABASES"),
    Statement("retention policies", "SHOW RETENTION POLICIES", by_size=OWN_LAYOUT),
]

STATES = [
    Statement("distinct states of a switch", 'SELECT distinct(state) FROM "switch.entity200"', is_unordered=True),
    Statement("last state of each switch", "SELECT last(state) FROM /^switch/"),
    Statement("times that a switch was on", "SELECT count(state) FROM \"switch.entity200\" WHERE state = 'on'"),
]

TEXT = [
    Statement("search for a word", "SELECT message FROM log WHERE message =~ /timeout/ AND $range"),
    Statement("search without case", "SELECT count(message) FROM log WHERE message =~ /(?i)LOGIN.*no such/"),
    Statement("newest matches", "SELECT message FROM log WHERE message !~ /served/ ORDER BY time DESC LIMIT 50"),
    Statement("lines with a status", "SELECT * FROM log WHERE status = 404 AND app = 'app1'"),
    Statement("lines by window", f"SELECT count(message) {BY_WINDOW}"),
    Statement("last line by series", "SELECT last(message) FROM log GROUP BY *"),
    Statement("distinct lines", "SELECT count(distinct(message)) FROM log"),
    Statement("distinct statuses", "SELECT distinct(status) FROM log", is_unordered=True),
    Statement("percentiles by window", "SELECT percentile(took, 50), percentile(took, 99) FROM log WHERE $range GROUP BY time($step)"),
    Statement("all lines", "SELECT message FROM log"),
]


@dataclass(frozen=True)
class Family:
    statements: list[Statement]
    shapes: list[str]


NUMERIC = ["home", "hosts", "devices", "trades", "pods", "agents"]
FAMILIES = {
    "aggregates": Family(AGGREGATES, NUMERIC),
    "selectors": Family(SELECTORS, NUMERIC),
    "rows": Family(ROWS, [*NUMERIC, "logs"]),
    "series limits": Family(SERIES_LIMITS, ["trades", "pods"]),
    "transformations": Family(TRANSFORMATIONS, ["hosts", "devices", "trades"]),
    "analysis": Family(ANALYSIS, ["trades"]),
    "math": Family(MATH, ["hosts", "trades"]),
    "subqueries": Family(SUBQUERIES, ["home", "devices", "trades", "agents"]),
    "fill and zones": Family(FILL_AND_ZONES, ["home", "devices"]),
    "fields": Family(FIELDS, ["hosts", "devices", "agents"]),
    "measurements": Family(MEASUREMENTS, ["home", "pods"]),
    "lists": Family(LISTS, ["home", "hosts", "devices", "logs", "pods", "agents"]),
    "catalog": Family(CATALOG, ["home", "pods"]),
    "states": Family(STATES, ["home"]),
    "text": Family(TEXT, ["logs"]),
}


@dataclass(frozen=True)
class Modification:
    """A statement that changes data, and one that shows its effect. The database `copy` exists while both run."""

    name: str
    influxql: str
    read_back: str
    shapes: list[str]


# VictoriaMetrics has no INTO, and its deletions only mark series, so InfluxDB is the only peer of these.
REMAINDER = "SELECT count($f), sum($f) FROM /.*/"
COPIED = "SELECT count($f), sum($f) FROM copy../.*/"
MODIFICATIONS = {
    "into": [
        Modification("copy", "SELECT * INTO copy..:MEASUREMENT FROM /.*/ GROUP BY *", COPIED, ["home", "trades"]),
        Modification(
            "downsample",
            "SELECT mean($f) AS $f INTO copy..$m FROM $m WHERE $range GROUP BY time($step), * fill(none)",
            COPIED,
            ["hosts", "devices"],
        ),
    ],
    "deletions": [
        Modification("series of a part", "DROP SERIES WHERE $coarse = '$part'", REMAINDER, ["devices", "pods"]),
        Modification("range of one series", "DELETE FROM $m WHERE $tag = '$one' AND $first_half", REMAINDER, ["hosts"]),
        Modification("range of all series", "DELETE WHERE $first_half", REMAINDER, ["logs"]),
        Modification("measurement", "DROP MEASUREMENT $m", REMAINDER, ["home"]),
    ],
}
