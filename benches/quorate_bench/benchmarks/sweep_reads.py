"""Makes the cases of the sweep that only read: statements, forms of output, commands and remote read.

Invariant: all calls of a case select the same points. VictoriaMetrics answers without its cache of results.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from string import Template
from urllib.parse import urlencode

from ..harness.gateway import REMOTE_WRITE
from ..harness.setup import PEERS
from ..loads import sweep_answers as answers
from ..loads.questions import windows
from ..loads.shape_data import message, snappy_literal, varint
from ..loads.sweep_answers import Answer
from ..loads.sweep_data import Dataset
from ..loads.sweep_statements import FAMILIES, ONE, OTHER_NAMES, PART, Api, Statement, Windows, export, label_values
from .sweep_testbed import QUORATE, Command, Read, Request


@dataclass(frozen=True)
class Form:
    """A form in which the gateway and InfluxDB give the rows of `ALL_ROWS`."""

    decode: Callable[[bytes], Answer]
    headers: dict[str, str] = field(default_factory=dict)
    parameters: dict[str, str] = field(default_factory=lambda: {"epoch": "ms"})
    victoria: Api | None = None


ALL_ROWS = "SELECT $f FROM $m GROUP BY *"
CSV_EXPORT = Api("/api/v1/export/csv", "$metric")
JSON = Form(answers.influx_json, victoria=export("$metric"))
FORMS = {
    "JSON": JSON,
    "JSON with dates": Form(answers.influx_json, parameters={}),
    "compressed JSON": Form(answers.influx_gzip, {"Accept-Encoding": "gzip"}),
    "chunked JSON": Form(answers.influx_json, parameters={"epoch": "ms", "chunked": "true"}, victoria=export("$metric")),
    "CSV": Form(answers.csv_numbers, {"Accept": "text/csv"}, victoria=CSV_EXPORT),
    "MessagePack": Form(answers.influx_msgpack, {"Accept": "application/x-msgpack"}),
}
FORM_SHAPES = ["devices", "trades"]


@dataclass(frozen=True)
class Tool:
    """A command of Quorate, and the statement that asks the peers for the same."""

    words: list[str]
    decode: Callable[[bytes], Answer]
    peers: Statement


def query(flags: str, peers: Statement) -> Tool:
    """`quorate query` is a thin layer over the reads of the client library."""
    return Tool(f"query bench $m --field $f --format csv {flags}".split(), answers.csv_numbers, peers)


TOOLS = [
    Tool(["ql", "bench", ALL_ROWS, "--format", "csv"], answers.csv_numbers, Statement("ql with all rows", ALL_ROWS, CSV_EXPORT)),
    Tool(["export", "bench"], answers.line_numbers, Statement("export", "SELECT * FROM /.*/ GROUP BY *", export('{__name__!=""}'))),
    query("--tag $tag=$one", Statement("query of one series", "SELECT $f FROM $m WHERE $tag = '$one'", export(ONE))),
    query("--last", Statement("query of the last rows", "SELECT last($f) FROM $m GROUP BY *", "last_over_time($metric[$span])")),
    query(
        "--every $step --agg mean --tag $coarse=$part",
        Statement(
            "query of windows",
            "SELECT mean($f) FROM $m WHERE $coarse = '$part' AND $range GROUP BY time($step), * fill(none)",
            Windows(f"avg_over_time({PART}[$step])"),
        ),
    ),
    query(
        "--newest-first --limit-per-series 5",
        Statement("query of the newest rows", "SELECT $f FROM $m GROUP BY * ORDER BY time DESC LIMIT 5"),
    ),
    Tool(
        ["series", "bench", "$m"],
        answers.line_names,
        Statement("series", "SHOW SERIES FROM $m", Api("/api/v1/series", "$metric"), victoria_by_size=OTHER_NAMES),
    ),
    Tool(
        ["series", "bench", "$m", "--tag-values", "$tag"],
        answers.line_tag_values,
        Statement("tag values", "SHOW TAG VALUES FROM $m WITH KEY = $tag", label_values("$tag", "$metric")),
    ),
]
TOOL_SHAPES = ["hosts", "devices", "trades"]


@dataclass(frozen=True)
class Selector:
    """The series with one value of a label, in all of the data or its last seconds."""

    label: str
    value: str
    seconds: int | None = None


SELECTORS = {
    "one metric": Selector("__name__", "$metric"),
    "all metrics of one pod": Selector("pod", "$one"),
    "a namespace": Selector("namespace", "$part"),
    "five minutes of all series": Selector("job", "kubelet", 300),
}
UNDECODED = "the samples of streamed chunks are counted, but not decoded"


def fill(text: str, data: Dataset) -> str:
    return Template(text).substitute(data.names)


def influxql_request(text: str, form: Form = JSON, database: str = "bench") -> Request:
    return Request("/query?" + urlencode({"db": database, "q": text, **form.parameters}), form.decode, form.headers)


def instant_request(metricsql: str, end: int) -> Request:
    """A range of MetricsQL includes its end, so it is evaluated a millisecond earlier."""
    return Request("/api/v1/query?" + urlencode({"query": metricsql, "time": f"{end - 1}.999", "nocache": 1}), answers.victoria_json)


def victoria_request(question: str | Windows | Api, data: Dataset) -> Request:
    if isinstance(question, str):
        return instant_request(fill(question, data), data.end)

    if isinstance(question, Windows):
        ranged = windows("", fill(question.metricsql, data), data.start, data.end, data.shape.step)
        return Request(f"{ranged.path}?{urlencode({**ranged.parameters, 'nocache': 1})}", answers.victoria_json)

    start = data.end - question.seconds if question.seconds else data.start
    target = f"{fill(question.path, data)}?" + urlencode({"match[]": fill(question.selector, data), "start": start, "end": data.end})
    if question.path == CSV_EXPORT.path:
        return Request(f"{target}&format=__value__,__timestamp__,{data.names['tag']},{data.names['coarse']}", answers.victoria_csv)
    return Request(target, answers.victoria_json)


def statement_case(family: str, statement: Statement, data: Dataset, form: Form = JSON, command: Command | None = None) -> Read:
    """With a command, Quorate runs that instead of the statement."""
    text = fill(statement.influxql, data)
    request = influxql_request(text, form)
    calls: dict[str, Request | Command] = {QUORATE: command or request, "influx": request}
    if statement.victoria:
        calls["vm"] = victoria_request(statement.victoria, data)

    reasons = {"influx": statement.by_size, "vm": statement.by_size or statement.victoria_by_size}
    return Read(
        title=f"{family}: {statement.name}",
        text=" ".join(["quorate", *command.words]) if command else text,
        calls=calls,
        by_size={peer: reason for peer, reason in reasons.items() if reason},
        is_unordered=statement.is_unordered,
    )


def remote_read_case(name: str, selector: Selector, data: Dataset, is_streamed: bool) -> Read:
    """Prometheus 3 prefers streamed chunks, and Prometheus 2 gets samples. InfluxDB has only those, and VictoriaMetrics an export."""
    value = fill(selector.value, data)
    start = data.end - selector.seconds if selector.seconds else data.start
    times = b"\x08" + varint(1_000 * start) + b"\x10" + varint(1_000 * data.end)
    content = message(1, times + message(3, message(2, selector.label.encode()) + message(3, value.encode())))

    target = "/api/v1/prom/read?db=bench"
    samples = Request(target, answers.remote_samples, REMOTE_WRITE, snappy_literal(content))
    chunks = Request(target, answers.remote_chunks, REMOTE_WRITE, snappy_literal(content + message(2, b"\x01\x00")))

    promql = f'{{{selector.label}="{value}"}}'
    victoria = victoria_request(export(promql, selector.seconds), data)
    return Read(
        title=f"remote read: {name}, {'streamed' if is_streamed else 'as samples'}",
        text=promql,
        calls={QUORATE: chunks if is_streamed else samples, "influx": samples, "vm": victoria},
        by_size=dict.fromkeys(PEERS, UNDECODED) if is_streamed else {},
    )


def cases(shape: str, data: Dataset) -> Iterator[Read]:
    for name, family in FAMILIES.items():
        if shape in family.shapes:
            yield from (statement_case(name, statement, data) for statement in family.statements)

    if shape in FORM_SHAPES:
        for name, form in FORMS.items():
            yield statement_case("output", Statement(name, ALL_ROWS, form.victoria), data, form)

    if shape in TOOL_SHAPES:
        for tool in TOOLS:
            yield statement_case("commands", tool.peers, data, command=Command([fill(word, data) for word in tool.words], tool.decode))

    if data.shape.is_remote_write:
        for name, selector in SELECTORS.items():
            yield from (remote_read_case(name, selector, data, is_streamed) for is_streamed in (True, False))
