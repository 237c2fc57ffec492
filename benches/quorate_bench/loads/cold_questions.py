"""The questions of the benchmark `cold`.

Invariant: a question is about another host, time or field in each turn, so that no server answers it from a cache of results.
Questions that cannot vary are marked, and need a new start of the server for each turn.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .cold_data import FLEET, MONTH, SENSORS, SERIES, YEAR, DataSet
from .questions import DAY, HOUR, Question, Reader, between, windows

# A panel has at most this many windows.
PANEL_WINDOWS = 750


@dataclass(frozen=True)
class Case:
    title: str
    question: Callable[[DataSet, int], Question]
    is_remembered: bool = False
    # What the answers of all systems must agree on.
    content: Callable[[Reader, Question], list[float]] = Reader.values


def period(data: DataSet, turn: int, seconds: int) -> tuple[int, int]:
    """The start and the end of a time range that goes back by its own length in each turn."""
    end = data.end - turn % (data.span // seconds) * seconds
    return end - seconds, end


def one_host(data: DataSet, turn: int, seconds: int | None = None, database: str = "bench") -> Question:
    """A panel of so many seconds, or of all data."""
    host = (57 + 37 * turn) % data.hosts
    start, end = period(data, turn, seconds) if seconds else (data.start, data.end)
    step = next(step for step in (600, 2 * HOUR, DAY) if step >= data.step and (end - start) // step <= PANEL_WINDOWS)
    text = f"SELECT mean(f0) FROM m WHERE host = 'h{host}' AND {between(start, end)} GROUP BY time({step}s)"
    return windows(text, f'avg_over_time(m_f0{{host="h{host}"}}[{step}s])', start, end, step, database)


def all_hosts(data: DataSet, turn: int, seconds: int) -> Question:
    start, end = period(data, turn, seconds)
    step = max(data.step, seconds // 24)
    text = f"SELECT max(f0) FROM m WHERE {between(start, end)} GROUP BY time({step}s)"
    return windows(text, f"max(max_over_time(m_f0[{step}s]))", start, end, step)


def all_fields(data: DataSet, turn: int) -> Question:
    start, end = period(data, turn, DAY)
    text = f"SELECT max(*) FROM m WHERE {between(start, end)} GROUP BY time(1h)"
    return windows(text, 'max(max_over_time({__name__=~"m_.*"}[1h]) keep_metric_names) by (__name__)', start, end, HOUR)


def last_values(data: DataSet, turn: int, seconds: int | None = DAY) -> Question:
    """Looks back for so many seconds, or without a limit."""
    condition = f" WHERE time >= {data.end - seconds}s" if seconds else ""
    field = f"f{turn % data.fields}"
    parameters: dict[str, str | float] = {"query": f"last_over_time(m_{field}[{seconds or data.span}s])", "time": data.end}
    return Question(f"SELECT last({field}) FROM m{condition} GROUP BY host", "/api/v1/query", parameters)


def one_rack(data: DataSet, turn: int) -> Question:
    text = f"SELECT max(f0) FROM m WHERE rack = 'r{turn % 10}' AND {between(data.start, data.end)} GROUP BY time(2h)"
    return windows(text, f'max(max_over_time(m_f0{{rack="r{turn % 10}"}}[2h]))', data.start, data.end, 2 * HOUR)


def by_rack(data: DataSet, _turn: int) -> Question:
    text = f"SELECT max(f0) FROM m WHERE {between(data.start, data.end)} GROUP BY rack"
    return windows(text, f"max(max_over_time(m_f0[{data.span}s])) by (rack)", data.start, data.end, data.span)


def tag_values(data: DataSet, _turn: int, key: str, host_ending: str = "") -> Question:
    """The values of a tag, in all series or in those whose host has this ending."""
    condition, selector = (f" WHERE host =~ /{host_ending}$/", f'{{host=~".*{host_ending}"}}') if host_ending else ("", "")
    parameters: dict[str, str | float] = {"match[]": f"m_f0{selector}", "start": data.start, "end": data.end}
    return Question(f"SHOW TAG VALUES FROM m WITH KEY = {key}{condition}", f"/api/v1/label/{key}/values", parameters)


def series_count(_data: DataSet, _turn: int) -> Question:
    return Question("SHOW SERIES EXACT CARDINALITY", "/api/v1/series/count")


def numbers_in_names(reader: Reader, question: Question) -> list[float]:
    return sorted(float(name[1:]) for name in reader.tag_values(question))


def only_number(reader: Reader, question: Question) -> list[float]:
    """Every system ends its answer with the count, as the only element of a list."""
    return [float(reader.ask(question).rpartition(b"[")[2].partition(b"]")[0])]


CASES = {
    MONTH: [
        Case("one host, an hour", partial(one_host, seconds=HOUR)),
        Case("one host, a day", partial(one_host, seconds=DAY)),
        Case("one host, 30 days", one_host),
        Case("all hosts, a day", partial(all_hosts, seconds=DAY)),
        Case("last value of each host", last_values),
        Case("the same without a time range", partial(last_values, seconds=None)),
        Case("all fields of a day", all_fields),
        Case("a variable's first view", partial(tag_values, key="host"), is_remembered=True, content=numbers_in_names),
    ],
    YEAR: [Case("one host, a year", one_host)],
    SENSORS: [Case("one sensor, two years", one_host)],
    FLEET: [
        Case("one host, an hour", partial(one_host, seconds=HOUR)),
        Case("one host, 8 days", one_host),
        Case("all hosts, an hour", partial(all_hosts, seconds=HOUR)),
        Case("last value of each host", last_values),
    ],
    SERIES: [
        Case("one series", one_host),
        Case("one rack of 100", one_rack),
        Case("the 100 values of a tag", partial(tag_values, key="rack"), is_remembered=True, content=numbers_in_names),
        Case("tag values by a pattern", partial(tag_values, key="host", host_ending="17"), is_remembered=True, content=numbers_in_names),
        Case("the number of series", series_count, is_remembered=True, content=only_number),
        Case("maximum of all series by rack", by_rack, is_remembered=True),
    ],
}
