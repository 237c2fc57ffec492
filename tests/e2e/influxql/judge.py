#!/usr/bin/env python3
"""Compares a server's answers to InfluxQL with those of InfluxDB 1.x, live or recorded. See README.md.

    judge.py URL                                        against cases.jsonl.gz
    judge.py URL --reference URL2 --seed N --count N    against a running InfluxDB
    judge.py URL2 --record FILE --seed N --count N      records what URL2 answers

Drops and makes the databases `judge` and `judge_w` on every server that it is given.
"""
import argparse, collections, datetime, gzip, http.client, json, math, os, random, re, sys, urllib.parse
from typing import Any, Callable, Optional

Json = dict[str, Any]
Batches = list[tuple[str, list[str]]]

S = 10**9
M, H, D = 60 * S, 3600 * S, 86400 * S
DB, SCRATCH = "judge", "judge_w"
# Five days each, from 2024-03-29 and 2024-10-25: Berlin changes its clocks 49 hours in, a shard group ends 72 hours in.
PERIODS, SPAN, CHANGE = (1711670400 * S, 1729814400 * S), 5 * D, 49 * H
TZ = " tz('Europe/Berlin')"

# ---- data

# Only in `mem` do series share times, as Telegraf's do; only there has every series a point at every time.
TABLES = {
    "cpu": dict(floats=["usage", "idle"], ints=["procs"], other=["up", "note"], series=[
        {"host": "a", "region": "eu", "core": "0"}, {"host": "a", "region": "eu", "core": "1"},
        {"host": "b", "region": "us", "core": "0"}, {"host": "B2", "region": "us", "core": "10"}, {"host": "web 1", "core": "2"}]),
    "net": dict(floats=["load"], ints=["bytes", "drops"], other=[], series=[
        {"host": "a", "iface": "eth0"}, {"host": "a", "iface": "lo"}, {"host": "b", "iface": "eth0"}]),
    "mem": dict(floats=["usage"], ints=["used", "total"], other=[], series=[{"host": "a"}, {"host": "b"}, {"host": "c"}]),
    "°C": dict(floats=["value"], ints=[], other=["state"], series=[
        {"domain": "sensor", "entity_id": "attic"}, {"domain": "sensor", "entity_id": "küche"}, {"domain": "climate", "entity_id": "o'neil"}]),
    "disk io": dict(floats=["busy %", "read.rate"], ints=["from"], other=[], series=[
        {"host": "a", "path": "/"}, {"host": "a", "path": "/var/log"}, {"path": "a,b=c"}]),
}


def line(name: str, tags: dict[str, str], fields: Json, time: int) -> str:
    def key(text: str) -> str: return re.sub(r"([ ,=])", r"\\\1", text)
    def value(v: Any) -> str:
        if isinstance(v, str): return '"%s"' % v.replace("\\", "\\\\").replace('"', '\\"')
        return str(v).lower() if isinstance(v, bool) else f"{v}i" if isinstance(v, int) else repr(v)
    head = re.sub(r"([ ,])", r"\\\1", name) + "".join(f",{key(k)}={key(v)}" for k, v in sorted(tags.items()))
    return f"{head} {','.join(f'{key(k)}={value(v)}' for k, v in fields.items())} {time}"


def dataset(seed: int) -> Batches:
    """Batches of lines as (policy, lines). A later batch overwrites fields of an earlier one."""
    r = random.Random(f"data {seed}")
    pool = iter(r.sample(range(1, 100000), 60000))  # no float twice, so no ties between them
    def real() -> float: return next(pool) / 1000
    main, late, long = [], [], []
    for n, (name, table) in enumerate(TABLES.items()):
        for i, tags in enumerate(table["series"]):
            counter = r.randrange(10**6)
            for start in PERIODS:
                if name == "cpu" and i == 3 and start == PERIODS[0]: continue  # a series that begins late
                gaps = [(g, g + r.randint(2, 9) * H) for g in (start + r.randrange(120) * H for _ in range(3))]
                for t in range(start, start + SPAN, 20 * M):
                    if name != "mem":
                        if any(a <= t < b for a, b in gaps) or r.random() < (0.5 if name == "°C" else 0.04): continue
                        t += i * 61 * S + (r.randrange(1, 60 * S) if name == "°C" else 0)
                    if name == "cpu":
                        f = {"usage": real(), "idle": real(), "procs": r.randint(-2, 9), "up": r.random() < 0.8,
                             "note": r.choice(["ok", "ok", "warn", 'say "hi"', "", "größe"])}
                        f = {k: v for k, v in f.items() if r.random() > (0.05 if k == "usage" else 0.25)} or {"usage": real()}
                    elif name == "net":
                        counter = r.randrange(1000) if r.random() < 0.02 else counter + r.randrange(1, 10**6)
                        f = {"bytes": counter, "drops": r.choice([0] * 6 + [1, 2, 7]), "load": real()}
                        if r.random() < 0.25: f["big"] = 2**53 + 1 + 2 * next(pool)  # odd: no float holds it
                    elif name == "mem": f = {"usage": real(), "used": next(pool), "total": 2**17 << i}
                    elif name == "°C": f = {"value": round(real() - 30.0005, 4), "state": r.choice(["on", "off", "unknown"])}
                    else: f = {"busy %": real(), "read.rate": real(), "from": r.randrange(50)}
                    main.append(line(name, tags, f, t))
                    if r.random() < 0.02: late.append(line(name, tags, {table["floats"][0]: real()}, t))
                    if name == "cpu" and r.random() < 0.4: long.append(line(name, tags, {"usage": real(), "idle": real(), "procs": r.randint(0, 5), "up": True, "note": "ok"}, t))
    return [("autogen", main), ("long", long), ("autogen", late)]


# ---- queries

UNITS = {"w": 7 * D, "d": D, "h": H, "m": M, "s": S}
def length(text: str) -> int: return sum(int(n) * UNITS[u] for n, u in re.findall(r"(\d+)(\w)", text))
def text(value: str) -> str: return "'%s'" % value.replace("'", "\\'")
def stamp(t: int, form: str = "%Y-%m-%dT%H:%M:%SZ") -> str: return datetime.datetime.fromtimestamp(t // S, datetime.timezone.utc).strftime(form)


class Generator:
    """The weights follow a count of 100 public dashboards, with a floor under what is rare."""

    def __init__(self, seed: int) -> None: self.r, self.n = random.Random(f"queries {seed}"), 0
    def chance(self, p: float) -> bool: return self.r.random() < p
    def one(self, *items: Any) -> Any: return self.r.choice(items)
    def pick(self, weights: dict[Any, float]) -> Any: return self.r.choices(list(weights), list(weights.values()))[0]
    def name(self, n: str) -> str: return n if re.fullmatch("[a-z_]+", n) and n != "from" and self.chance(0.25) else f'"{n}"'

    def table(self, *names: str) -> None:
        self.m = self.one(*names) if names else self.pick({"cpu": 35, "net": 20, "mem": 20, "°C": 15, "disk io": 10})
        self.t = TABLES[self.m]
        self.keys = sorted({k for s in self.t["series"] for k in s})

    def field(self, floats: bool = False) -> str:
        return self.name(self.r.choice(self.t["floats"] * 2 + ([] if floats else self.t["ints"]))) + ("::field" if self.chance(0.02) else "")

    def source(self) -> str:
        m = self.name(self.m)
        if self.chance(0.04): return "/^%s$/" % self.m
        if self.m == "cpu" and self.chance(0.2): return self.one('"long".', f'{DB}."long".') + m
        return self.pick({"": 75, '"autogen".': 20, f'"{DB}"."autogen".': 3, f"{DB}..": 2}) + m

    def span(self, width: int, change: bool = False) -> str:
        """A time condition about `width` long. Its ends often fall on points, windows and shard groups."""
        start = self.r.choice(PERIODS)
        if change: a = start + CHANGE - self.r.randint(1, max(1, min(width, 3 * D) // H - 1)) * H
        elif self.chance(0.1): a = start + 3 * D
        else: a = start - 2 * H + self.r.randrange(max(1, (SPAN + 4 * H - width) // (20 * M))) * 20 * M
        if self.chance(0.4): a += self.r.randrange(1, 1200) * S
        b = a + width
        form = self.pick({"ms": 70, "s": 6, "ns": 4, "rfc": 10, "plain": 4, "zone": 3, "sum": 3})
        if form == "plain" and change: form = "ms"
        def show(t: int) -> str:
            return {"ms": f"{t // 10**6}ms", "s": f"{t // S}s", "ns": str(t), "rfc": text(stamp(t)), "plain": text(stamp(t, "%Y-%m-%d %H:%M:%S")),
                    "zone": text(stamp(t + 2 * H, "%Y-%m-%dT%H:%M:%S+02:00")), "sum": f"{(t + 90 * M) // 10**6}ms - 1h30m"}[form]
        return f"time {self.pick({'>=': 8, '>': 2})} {show(a)} and time {self.pick({'<=': 7, '<': 3})} {show(b)}"

    def on_tag(self) -> str:
        k = self.r.choice(self.keys)
        values = sorted({s[k] for s in self.t["series"] if k in s})
        v, op = self.r.choice(values), self.pick({"=~": 48, "=": 38, "!=": 8, "!~": 6})
        key = self.name(k) + ("::tag" if self.chance(0.1) else "")
        if "~" not in op: return f"{key} {op} {text(self.pick({v: 92, '': 6, 'nobody': 2}))}"
        def quoted(s: str) -> str: return re.sub(r"([./])", r"\\\1", s)
        some = "|".join(map(quoted, self.r.sample(values, min(2, len(values)))))
        forms = [f"^{quoted(v)}$"] * 4 + [f"^({some})$"] * 4 + [quoted(v[0]), f"(?i)^{quoted(v.upper())}", ".*", ".+", "^$", r"\d$"]
        return f"{key} {op} /{self.r.choice(forms)}/"

    def on_field(self) -> str:
        forms = [f"{self.field(True)} {self.one('>', '<', '>=', '<=')} {self.one(20, 35.5, 50, 60)}"] * 4
        forms += [f"{self.name(f)} {self.one('>', '!=', '>=', '<=', '<>')} {self.one(0, 1, 2.5)}" for f in self.t["ints"] if f in ("procs", "drops", "from")] * 2
        forms += {"cpu": ["up = true", '"up" != true', "note = 'ok'", "\"note\" != 'ok'", "note =~ /^(ok|warn)$/", "procs = 3", "usage > idle", "usage + idle > 90"],
                  "°C": ["state = 'on'", "value < -5", "abs(value) > 10"], "net": ["big > 9007199254840992"]}.get(self.m, [])
        return self.r.choice(forms)

    def where(self, span: str, fields: float = 0.08) -> str:
        parts = [self.on_tag() for _ in range(self.pick({0: 30, 1: 58, 2: 12}))]
        if self.chance(fields): parts.append(self.on_field())
        if self.chance(0.04): parts = [f"{self.on_tag()} OR {self.on_field() if fields and self.chance(0.3) else self.on_tag()}"]
        both = ([f"({' AND '.join(parts)})"] if parts else []) + ([span] if span else [])
        return " WHERE " + " AND ".join(both[::self.one(1, 1, 1, -1)]) if both else ""

    def tags(self, each_series: bool = False) -> list[str]:
        if each_series: return ["*"] if self.chance(0.3) else [self.name(k) for k in self.keys]
        if self.chance(0.55): return []
        if self.chance(0.1): return [self.pick({"*": 8, "/^(host|domain)$/": 1, '"absent"': 1, f'("{self.keys[-1]}"::tag)': 2})]
        return [self.name(k) + ("::tag" if self.chance(0.1) else "") for k in self.r.sample(self.keys, min(len(self.keys), self.one(1, 1, 1, 2)))]

    def by(self, dims: list[str]) -> str: return " GROUP BY " + ", ".join(dims) if dims else ""

    def call(self, floats: bool = False, ties: bool = False) -> str:
        """`ties`: points of several series may have one time, so nothing is first or last."""
        f = self.pick({"mean": 45, "last": 0 if ties else 18, "sum": 9, "max": 6, "count": 0 if floats else 5, "min": 4, "median": 3,
                       "percentile": 3, "first": 0 if ties else 3, "spread": 2, "stddev": 1.5})
        if f == "percentile": return f"percentile({self.field(True)}, {self.one(50, 90, 95, 99.9, 75)})"
        if f in ("last", "first", "count") and self.t["other"] and self.any_type and self.chance(0.2): return f"{f}({self.name(self.r.choice(self.t['other']))})"
        return f"{f}({self.field(floats and f != 'mean')})"

    def transform(self, inner: str) -> str:
        f = self.pick({"non_negative_derivative": 45, "derivative": 15, "non_negative_difference": 10, "difference": 10, "cumulative_sum": 12, "moving_average": 8})
        if f == "moving_average": return f"{f}({inner}, {self.one(2, 3, 5)})"
        return f"{f}({inner}{self.one(', 1s', ', 1s', ', 1m', ', 1h', '') if 'deriv' in f else ''})"

    def scaled(self, e: str) -> str:
        return self.pick({f"{e} * 8": 4, f"{e} / 1024": 4, f"{e} *-1": 3, f"100 - {e}": 2, f"({e} - 32) * 5 / 9": 1, f"{e} + 2 * 0.25": 1,
                          f"abs({e} - 50.5)": 1.5, f"round({e} * 1.0137)": 1, f"{self.one('floor', 'ceil')}({e} / 7.0137)": 0.5, f"pow({e}, 2)": 0.3})

    def columns(self, make: Callable[[], str], several: bool = True) -> str:
        out = []
        for i in range(self.pick({1: 88, 2: 9, 3: 3}) if several else 1):
            e = make()
            if not self.any_type:
                if several and self.chance(0.1): e = f"{e} {self.one('+', '-', '/', '/' if 'bytes' in e else '*')} {make()}"
                elif self.chance(0.17): e = self.scaled(e)
            out.append(e + (f' AS "{self.one("v", "Load avg", "x_")}{i}"' if self.chance(0.14) else ""))
        return ", ".join(out)

    def page(self, desc: bool = True) -> str:
        return (" ORDER BY time DESC" if desc and self.chance(0.6) else self.one("", " ORDER BY time ASC")) + f" LIMIT {self.one(1, 1, 3, 10)}" + (" OFFSET 2" if self.chance(0.25) else "")

    def windows(self) -> str:
        self.table()
        zone = self.chance(0.12)
        # Across a change of clocks the reference is sound only for windows of a day, or of an hour and less.
        step = self.one("1d", "1d", "1h", "30m") if zone else self.one("10m", "20m", "30m", "1h", "1h", "2h", "1h30m", "6h", "1d", "420s", "1w")
        offset = f", {self.one('5m', '-5m', '2m')}" if not zone and self.chance(0.04) else ""
        span = self.span(min(length(step) * self.r.randint(4, 24), 4 * D), zone)
        fill = self.pick({"null": 32, "none": 29, "": 15, "previous": 9, "0": 6, "-1": 2, "linear": 6})
        dims, changes = self.tags(), self.chance(0.2)
        self.any_type = fill in ("null", "none", "", "previous") and not changes and self.chance(0.3)
        def make() -> str:
            c = self.call(fill == "linear", self.m == "mem" and not any("host" in d or d == "*" for d in dims))
            if not changes: return c
            # Means of small integers can be equal but for rounding, and one point has no deviation.
            return self.transform(re.sub(r'^stddev|^mean(?=\("?(procs|drops|total|from))', "max", c))
        several = fill in ("null", "none", "") if changes else fill != "previous" or not dims
        paged = self.chance(0.06)
        if paged and (changes or fill == "none"): several = False  # the reference would count each call's rows apart
        q = f"SELECT {self.columns(make, several)} FROM {self.source()}{self.where(span)}{self.by([f'time({step}{offset})'] + dims)}"
        if fill: q += f" fill({fill})"
        if paged: q += self.page(not changes and fill not in ("previous", "linear") and not zone)
        return q + (TZ if zone else "")

    def totals(self) -> str:
        self.table()
        dims, self.any_type = self.tags(), self.chance(0.3)
        span = self.pick({self.span(self.r.randint(1, 96) * H): 80, "": 10, f"time >= {PERIODS[1] + D} AND time < now()": 5, f"time < '{stamp(PERIODS[0] + 2 * D, '%Y-%m-%d')}'": 5})
        ties = self.m == "mem" and not any("host" in d or d == "*" for d in dims)
        return f"SELECT {self.columns(lambda: self.call(ties=ties))} FROM {self.source()}{self.where(span)}{self.by(dims)}"

    def raw(self) -> str:
        self.table()
        self.any_type, span, tail = False, self.span(self.r.randint(1, 6) * H), ""
        kind = self.pick({"fields": 55, "mixed": 15, "*": 12, "transform": 14, "regex": 4})
        paged = self.chance(0.3)
        dims = self.tags(self.m == "mem" and (paged or kind == "transform") or kind == "transform" and self.chance(0.6))
        if kind == "transform":
            columns = f"elapsed({self.field()}, {self.one('1s', '1m')})" if self.chance(0.12) else self.columns(lambda: self.transform(self.field()), False)
        elif kind == "mixed":
            names = self.r.sample(self.t["floats"] + self.t["ints"] + self.t["other"], 2) + [self.r.choice(self.keys)]
            columns = self.one("", "", "time, ") + ", ".join(map(self.name, names))
        elif kind == "fields": columns = self.columns(self.field)
        else: columns = "/^(us|val|by|bu)/" if kind == "regex" else self.one("*", "*", "*", "*::field")
        if paged:
            tail = self.page(kind != "transform")
            if self.chance(0.5): span = self.one("", "time > now() - 2000w", "time <= now()")
        return f"SELECT {columns} FROM {self.source()}{self.where(span, 0.25)}{self.by(dims)}{tail}" + (TZ if self.chance(0.05) and " 2024" not in span.replace("'", " ") else "")

    def special(self) -> str:
        self.table("cpu", "net", "°C", "disk io")
        self.any_type = False
        f, k, dims = self.field(True), self.name(self.r.choice(self.keys)), self.tags()
        rest = f" FROM {self.name(self.m)}{self.where(self.span(self.r.randint(6, 40) * H))}"
        step = [f"time({self.one('2h', '6h', '1d')})"]
        few = self.name(self.r.choice([n for n in self.t["ints"] + self.t["other"] if n != "bytes"]))
        end, span = self.one("top", "top", "bottom"), self.span(self.r.randint(4, 12) * H)
        return self.pick({
            f"SELECT distinct({few}){rest}{self.by(self.one([], step) + dims)}": 14,
            f"SELECT count(distinct({few})){rest}{self.by(self.one([], step) + dims)}": 8,
            f"SELECT {end}({f}, {self.one(1, 3, 5)}){self.one('', ', ' + k)}{rest}{self.by(self.one([], [], step))}": 9,
            f"SELECT {end}({f}, {k}, 2){rest}": 6,
            f"SELECT {self.one('last', 'last', 'first', 'max', 'min')}({f}), {k}, {few}{rest}{self.by(dims)}": 10,
            f"SELECT integral({f}{self.one('', ', 1h', ', 1m')}){self.one('', ' / 1000')}{rest}{self.by(self.tags(True))}": 7,
            f"SELECT integral(usage, 1h) FROM mem WHERE {self.span(2 * D)} GROUP BY {step[0]}, host": 5,
            f"SELECT integral(usage) / 3600 FROM mem WHERE host = 'b' AND {self.span(3 * D, True)} GROUP BY time(1d){TZ}": 3,
            f"SELECT {self.one('mean', 'sum', 'max', 'count', 'last')}({self.one('*', '*', '/^us/')}) FROM {self.one('mem', 'cpu')} WHERE {span} GROUP BY {self.one('time(2h), ', '')}host": 8,
            f"SELECT mean(usage) FROM {self.one('cpu, mem', 'mem, cpu', '/^(cpu|mem)$/', '/m/', 'cpu, nothing')} WHERE {span} GROUP BY time(2h){self.one('', ', host')}": 8,
            f"SELECT {self.one('mean', 'max')}(usage) FROM mem WHERE {self.span(6 * H).replace('>=', '>')} GROUP BY time(2h), host SLIMIT {self.one(1, 2)}{self.one('', ' SOFFSET 1')}": 4,
            f"SELECT {self.one('sum', 'min', 'max', 'first', 'last', 'spread')}(big) FROM net WHERE {self.span(2 * D)}{self.by(self.one([], ['time(12h)'], ['host']))}": 8,
            f"SELECT {self.one('big', 'big + 2', 'big - bytes', 'difference(big)', 'big % 10', 'bytes & 255')} FROM net WHERE {span}": 6,
            f"SELECT mode(drops) FROM net WHERE time >= {PERIODS[1]} GROUP BY {self.one('host', 'iface')}": 1,
            f"SELECT count({f}) FROM {self.name(self.m)} WHERE time >= {PERIODS[0] + D} GROUP BY time({self.one('1d', '1w')}) fill(none)": 2,
            self.one(f"SELECT mean(nothing){rest}", "SELECT * FROM nothing", f"SELECT {k}{rest}", f"SELECT {f}, nothing FROM {self.name(self.m)} WHERE {span}"): 3,
        })

    def subquery(self) -> str:
        self.table()
        self.any_type = False
        step, outer = self.one(("30m", "2h"), ("1h", "1h"), ("1h", "6h"), ("2h", "2h"))
        skew = self.one(0, 0, 7 * M)
        a = self.r.choice(PERIODS) + self.r.randrange(16) * 6 * H + skew
        total = " GROUP BY time(6h)" if skew else ""  # the reference has no total of windows that begin before the range
        span = f"time >= {a // 10**6}ms and time <= {(a + self.r.randint(2, 4) * 6 * H) // 10**6 - 1}ms"
        m, f, k = self.name(self.m), self.field(), self.r.choice(self.keys)
        over, inner = self.pick({"sum": 5, "mean": 2, "max": 1, "count": 1}), self.one("mean", "mean", "last", "max")
        each, where = ", ".join(self.tags(True)), self.where(span)
        per = f'(SELECT {inner}({f}) AS "x" FROM {m}{where} GROUP BY time({step}), {each}{self.one("", " fill(none)", " fill(null)")})'
        filled = f'(SELECT {inner.replace("last", "min")}({f}) AS "x" FROM {m}{where} GROUP BY time({step}) fill({self.one("0", "previous")}))'
        first = self.r.choice(PERIODS)  # nothing lies before it, so nothing depends on looking back
        early = f"time >= {first // 10**6}ms and time < {(first + 12 * H) // 10**6}ms"
        latest = f"(SELECT last({self.field(True)}) FROM {m}{where} GROUP BY {each})"
        day = f"time >= {(self.r.choice(PERIODS) - H) // 10**6}ms and time < {(PERIODS[1] + SPAN) // 10**6}ms"
        return self.pick({
            f'SELECT {over}("x") FROM {per} WHERE {span} GROUP BY time({outer}){self.one("", f", {self.name(k)}")}{self.one("", " fill(null)", " fill(none)")}': 28,
            f'SELECT {over}("x") FROM {per} WHERE {span}{total}': 8,
            f'SELECT {over}("x") FROM {per} GROUP BY time({outer}) fill(none)': 6,
            f'SELECT sum(mean) FROM (SELECT mean({f}) FROM {m}{where} GROUP BY {each}) WHERE {span} GROUP BY time({outer})': 4,
            f'SELECT {over}("x") FROM {filled} WHERE {span}{total}': 8,
            f'SELECT {self.one("sum", "mean", "count")}("last") FROM {latest}{self.one("", f" GROUP BY {self.name(k)}")}': 14,
            f'SELECT top("last", {self.name(min(self.t["series"][-1]))}, 2) FROM {latest}': 4,
            f'SELECT {self.scaled("x")} AS y FROM (SELECT mean({self.field(True)}) AS x FROM {m}{where} GROUP BY time({step})) WHERE x > 40': 8,
            f'SELECT {over}(d) FROM (SELECT {self.one(f"non_negative_difference({f})", f"non_negative_derivative({f}, 1s)", f"difference({f})")} AS d FROM {m}{where} GROUP BY {each}) WHERE {span} GROUP BY time({outer})': 9,
            f'SELECT sum(d) FROM (SELECT non_negative_derivative(max({f}), 1s) AS d FROM {m}{self.where(early)} GROUP BY time({step}), {each}) WHERE {early} GROUP BY time({step}) fill(none)': 7,
            f'SELECT {self.one("max", "mean", "sum")}(y) * 2 FROM (SELECT sum(x) AS y FROM {per} WHERE {span} GROUP BY time({outer})) WHERE {span} GROUP BY time(6h)': 7,
            f'SELECT sum(a) - sum(b) FROM (SELECT mean(usage) AS a FROM mem WHERE host = \'a\' AND {span} GROUP BY time({step})), (SELECT mean(usage) AS b FROM mem WHERE host = \'b\' AND {span} GROUP BY time({step})) WHERE {span} GROUP BY time({outer})': 5,
            f'SELECT mean(p) FROM (SELECT 100.0 * used / total AS p FROM mem) WHERE {span} GROUP BY time({outer}){self.one("", ", host")}': 5,
            f'SELECT sum(e) / 1000 FROM (SELECT integral(usage, 1h) AS e FROM mem WHERE {span} GROUP BY time({outer}), host) WHERE {span}{total}': 3,
            f'SELECT sum(x) FROM (SELECT count({f}) AS x FROM {m} WHERE {day} GROUP BY time(1h) fill(none){TZ}) WHERE {day} GROUP BY time(1d) fill(none){TZ}': 3,
        })

    def show(self) -> str:
        self.table()
        m = self.one(self.name(self.m), self.name(self.m), f'"autogen".{self.name(self.m)}', "/^(cpu|mem)$/" if self.m in ("cpu", "mem") else f'"{self.m}"')
        k, on = self.r.choice(self.keys), self.pick({"": 9, f' ON "{DB}"': 1})
        source, where = self.pick({f" FROM {m}": 3, "": 1}), self.one("", f" WHERE {self.on_tag()}")
        where = where.replace("::tag", "") if self.chance(0.5) else where
        # The reference looks at times only shard by shard, so this condition takes in all the data.
        if self.chance(0.08): where += (" AND " if where else " WHERE ") + "time > now() - 2000w"
        key = self.pick({f"= {self.name(k)}": 16, f'IN ("{k}", "host")': 2, "=~ /^(host|path)$/": 1, '!= "host"': 1})
        return self.pick({
            f"SHOW TAG VALUES{on}{source} WITH KEY {key}{where}": 50,
            f"show tag values from {m} with key={self.name(k)} limit 2{self.one('', ' offset 1')}": 4,
            f"SHOW TAG KEYS{on}{source}": 8,
            f"SHOW TAG KEYS FROM cpu WHERE host = {text(self.one('a', 'web 1'))}": 2,
            f"SHOW FIELD KEYS{on}{source}": 9,
            f"SHOW MEASUREMENTS{on}" + self.one("", " LIMIT 1", " WITH MEASUREMENT =~ /(?i)E/ LIMIT 100", " WITH MEASUREMENT = cpu", " WHERE host = 'b' LIMIT 100", " LIMIT 2 OFFSET 1"): 12,
            f"SHOW SERIES{on}{source}{self.one('', ' WHERE host = ' + text('a'))}": 7,
            self.one(f'SHOW RETENTION POLICIES on "{DB}"', "SHOW RETENTION POLICIES"): 4,
        })

    def refused(self) -> str:
        return self.one("SELECT mean(usage), idle FROM cpu", "SELECT usage FROM cpu GROUP BY time(1h)", "SELECT mean(note) FROM cpu", "SELECT nosuch(usage) FROM cpu",
                        "SELECT mean(usage) FROM", "SELECT usage FROM cpu WHERE host =~ /(/", "SELECT usage FROM nopolicy.cpu", "SELECT usage FROM nodb.autogen.cpu",
                        "SELECT percentile(usage) FROM cpu", "SELECT top(usage, 2), mean(idle) FROM cpu", "SELECT usage FROM cpu ORDER BY usage", "SELECT time FROM cpu",
                        "SELECT derivative(mean(usage)) FROM cpu", "SELECT usage FROM cpu LIMIT 1 tz('Nowhere/Land')", "SELECT usage FROM cpu WHERE time > 'soon'", "SHOW TAG VALUES FROM cpu")

    def change(self) -> list[Json]:
        """Writes a measurement of its own, removes or copies part of it, reads, writes again and reads."""
        m, a = f"m{self.n}", PERIODS[0] + 3 * D - 3 * H
        points = [line(m, {"host": h, "dc": dc}, {"v": self.r.randrange(1000) / 8}, a + j * H + i * S) for i, (h, dc) in enumerate(("ax", "bx", "cy")) for j in range(6)]
        cut, host = a + self.r.randint(1, 4) * H, self.one("host = 'a'", "host =~ /^(a|c)$/", "host != 'b'", "dc = 'x' AND host = 'b'", "host = 'nobody'")
        whole = f"time >= {a} AND time < {a + 6 * H}"
        act = self.pick({f"DELETE FROM {m} WHERE time {self.one('<', '<=', '>', '>=', '=')} {cut}": 3, f"DELETE FROM {m} WHERE {host} AND time >= {cut} AND time < {cut + 2 * H}": 3,
                         f"DELETE FROM {m} WHERE {host}": 2, f"DELETE FROM {m}": 1, f"DROP SERIES FROM {m} WHERE {host}": 4, f"DROP SERIES FROM /^{m}$/": 1, f"DROP MEASUREMENT {m}": 4,
                         f"SELECT mean(v) AS v INTO {m}_2h FROM {m} WHERE {whole} GROUP BY time(2h){self.one(', *', ', host', '')}": 4,
                         f'SELECT * INTO "long".:MEASUREMENT FROM {m} WHERE {host} GROUP BY *': 2})
        read = f"{m}_2h" if "_2h" in act else f'"long".{m}' if "INTO" in act else m
        reads = [{"q": f"SELECT v FROM {read} GROUP BY host"}, {"q": f"SELECT count(v) FROM {read} WHERE {whole} GROUP BY time(2h)"}]
        if act.startswith("DROP"): reads += [{"q": f"SHOW TAG VALUES FROM {m} WITH KEY = host WHERE dc != ''"}, {"q": f"SHOW SERIES FROM {m}"}]
        if "MEASUREMENT " + m in act: reads += [{"q": f"SHOW MEASUREMENTS WITH MEASUREMENT = {m}"}, {"q": f"SHOW FIELD KEYS FROM {m}"}]
        # A point written after a removal is there, also at a time that was removed; a dropped measurement forgets its types.
        again = line(m, {"host": "a", "dc": "x"}, {"v": 7 if "MEASUREMENT " + m in act else 7.5}, cut)
        return [{"write": points}, {"q": act}] + reads + [{"write": [again]}, reads[0]]

    def case(self) -> Json:
        self.n += 1
        kind = self.pick({"windows": 42, "totals": 8, "raw": 11, "special": 14, "subquery": 9, "show": 9, "change": 4, "refused": 2, "several": 1})
        steps = self.change() if kind == "change" else [{"q": f"{self.totals()}; {self.show()};" if kind == "several" else getattr(self, kind)()}]
        params = {"db": SCRATCH if kind == "change" else DB}
        params.update(self.r.choices([{"epoch": "ms"}, {}, {"epoch": "ns"}, {"epoch": "s"}, {"epoch": "ns", "chunked": "true", "chunk_size": "7"}], [66, 20, 5, 2, 7])[0])
        q = steps[1 if kind == "change" else 0]["q"]
        found = ["refused"] if kind == "refused" else constructs(q, params)
        if kind != "change" and self.chance(0.08):  # as people type it
            q = re.sub(r"\b[a-z_]+\(", lambda m: m[0].upper(), re.sub(r"\b(SELECT|FROM|WHERE|AND|GROUP BY|AS)\b", lambda m: m[0].lower(), q))
            steps = [{"q": q.replace(" where ", self.one("\n  where ", " -- a remark\nwhere "))}]
        return {"n": self.n, "constructs": found, "params": params, "steps": steps}


SIGNS = {"subquery": r"\(SELECT", "subquery, nested": r"\(SELECT[^()]*\([^()]*\)[^()]*\(SELECT", "regex source": r"FROM /", "several sources": r"FROM \w+, |\), \(SELECT",
         "policy in source": r'(autogen|long)"?\.|\.\.', "GROUP BY time": r"time\(", "GROUP BY time offset": r"time\(\w+, ", "GROUP BY *": r"GROUP BY (time\(.*?\), )?\*",
         "GROUP BY tag": r'GROUP BY (time\([^)]*\), )?(?!time\()["a-z/(]', "tz()": r"tz\(", "AS": " AS ", "OR": " OR ", "WHERE regex": r"WHERE.*[=!]~", "::type": "::", "ORDER BY time DESC": "DESC",
         "LIMIT": r"(?i) LIMIT", "OFFSET": r"(?i) OFFSET", "SLIMIT": "SLIMIT", "wildcard": r"SELECT (\w+\()?[*/]", "INTO": " INTO ", "several statements": ";", "beyond 2^53": r"\bbig\b",
         "WHERE on field": r'WHERE.*\b(usage|idle|procs|up|note|load|drops|value|state|big|from|rate|x)"?(::field)? (<|>|=|!)', "arithmetic": r"^SELECT ((?!FROM).)* [-+*/%&]((?!FROM).)*[\w)\"] (AS|FROM)"}


def constructs(q: str, params: dict[str, str]) -> list[str]:
    found = {name for name, sign in SIGNS.items() if re.search(sign, q)} | ({"chunked"} if "chunked" in params else set())
    found |= {f + "()" for f in re.findall(r"\b([a-z_]+)\(", q) if f not in ("time", "fill", "tz")}
    found |= {"fill(%s)" % (f if f.isalpha() else "number") for f in re.findall(r"fill\((.*?)\)", q)}
    found |= set(re.findall(r"SHOW (?:TAG \w+|FIELD KEYS|RETENTION POLICIES|\w+)|^DELETE|^DROP \w+", q.upper()))
    if re.match(r"SELECT [^(]* FROM [^(]", q): found.add("raw rows")
    return sorted(found)


# ---- asking and comparing

class Server:
    def __init__(self, url: str) -> None:
        self.url, self.link = urllib.parse.urlsplit(url), None

    def post(self, path: str, params: dict[str, str], body: str, kind: str) -> tuple[int, str]:
        for last in (False, True):  # once more only if a kept connection had been closed
            fresh = self.link is None
            if fresh: self.link = (http.client.HTTPSConnection if self.url.scheme == "https" else http.client.HTTPConnection)(self.url.netloc, timeout=30)
            try:
                self.link.request("POST", f"{self.url.path.rstrip('/')}{path}?{urllib.parse.urlencode(params)}", body.encode(), {"Content-Type": kind})
                reply = self.link.getresponse()
                return reply.status, reply.read().decode("utf-8", "replace")
            except (OSError, http.client.HTTPException) as error:
                self.link.close()
                self.link = None
                if fresh or last or isinstance(error, TimeoutError): return 0, repr(error)

    def write(self, db: str, policy: str, lines: list[str]) -> Json:
        for i in range(0, len(lines), 5000):
            status, body = self.post("/write", {"db": db, "rp": policy}, "\n".join(lines[i:i + 5000]), "text/plain")
            if status != 204: return {"broken": f"write: {status} {body[:200]}"}
        return {"results": []}

    def ask(self, q: str, params: dict[str, str]) -> Json:
        """{"results": [...]} with chunks joined, {"error": ...} for a 400, or {"broken": ...}."""
        status, body = self.post("/query", params, urllib.parse.urlencode({"q": q}), "application/x-www-form-urlencoded")
        try:
            if status == 400: return {"error": json.loads(body)["error"]}
            if status != 200: return {"broken": f"{status} {body[:200]}"}
            results, is_cut = {}, False
            for chunk in [json.loads(l) for l in body.split("\n") if l.strip()] if "chunked" in params else [json.loads(body)]:
                for part in chunk["results"]:
                    result = results.setdefault(part["statement_id"], {"series": []})
                    if "error" in part: result["error"] = part["error"]
                    for s in part.get("series") or []:
                        if is_cut: result["series"][-1]["values"] += s["values"]
                        else: result["series"].append({"name": s.get("name"), "tags": s.get("tags") or {}, "columns": s["columns"], "values": s.get("values") or []})
                        is_cut = bool(s.get("partial"))
            return {"results": [results[i] for i in range(len(results))]}
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            return {"broken": f"{error!r} in {body[:200]}"}

    def load(self, batches: Batches, shuffle: bool = False) -> None:
        for db in (DB, SCRATCH):
            self.ask(f"DROP DATABASE {db}", {})
            for q in (f"CREATE DATABASE {db} WITH DURATION INF SHARD DURATION {'1d' if shuffle else '7d'} NAME autogen", f'CREATE RETENTION POLICY "long" ON {db} DURATION INF REPLICATION 1'):
                answer = self.ask(q, {})
                if "results" not in answer or any("error" in r for r in answer["results"]): print(f"setup: {q}: {answer}")
        for policy, lines in batches:
            answer = self.write(DB, policy, random.Random(0).sample(lines, len(lines)) if shuffle else lines)
            if "broken" in answer: print(f"setup: {policy}: {answer['broken']}")

    def run(self, case: Json) -> list[Json]:
        return [self.write(case["params"]["db"], "", s["write"]) if "write" in s else self.ask(s["q"], case["params"]) for s in case["steps"]]


def normal(series: Json, q: str) -> tuple[list[Any], list[list[Any]]]:
    """Takes out what InfluxQL leaves open: see README.md."""
    columns, rows, tags = series["columns"], series["values"], series["tags"]
    keep = range(len(columns))
    if "shardGroupDuration" in columns:
        keep, rows = [i for i in keep if columns[i] in ("name", "duration", "default")], sorted(rows, key=str)
    elif re.search(r"(?i)(select|,)\s*(\w+\(\s*)*(\*|/)", q):
        keep = [i for i in keep if any(row[i] is not None for row in rows)]
    rows = [[row[i] for i in keep] for row in rows]
    if columns == ["key"]: rows.sort()
    if columns[:1] == ["time"]:
        runs = []
        for row in rows:
            if runs and runs[-1][0][0] == row[0]: runs[-1].append(row)
            else: runs.append([row])
        def order(row: list[Any]) -> list[tuple[int, float, str]]: return [(0, v, "") if type(v) in (int, float) else (1, 0, json.dumps(v)) for v in row]
        rows = [row for run in runs for row in sorted(run, key=order)]
    return [series["name"], tags, [columns[i] for i in keep]], rows


def mended(all_series: list[Json], q: str) -> list[Json]:
    """The same for a result's series together."""
    if re.search(r"(?is)group by.*[*/]", q):
        used = {k for s in all_series for k, v in s["tags"].items() if v}
        all_series = [{**s, "tags": {k: v for k, v in s["tags"].items() if k in used}} for s in all_series]
    if "integral(" not in q.lower(): return all_series
    # The reference sends the last row of each group's integral late and in any order.
    whole = {}
    for s in all_series: whole.setdefault((s["name"] or "", *sorted(s["tags"].items())), {**s, "values": []})["values"] += s["values"]
    return [whole[key] for key in sorted(whole)]


def same(got: Any, want: Any, is_float: bool) -> bool:
    """JSON does not tell a large float from an integer, so `is_float` says whether the query can make floats."""
    if type(got) not in (int, float) or type(want) not in (int, float): return type(got) is type(want) and got == want
    if type(want) is int and abs(want) >= 2**53 and not is_float: return type(got) is int and got == want
    if type(want) is int and type(got) is int and (abs(want) < 10**12 or not is_float): return got == want
    return math.isclose(got, want, rel_tol=1e-9, abs_tol=1e-12)


def differs(got: Any, want: Any, q: str) -> Optional[str]:
    """None, or the first difference in words."""
    if "broken" in got or "broken" in want: return f"got {got.get('broken')}" if "broken" in got else f"the reference: {want['broken']}"
    if "error" in got or "error" in want:
        return None if "error" in got and "error" in want else f"400: got {got.get('error')!r}, want {want.get('error')!r}"
    if len(got["results"]) != len(want["results"]): return f"{len(got['results'])} results, want {len(want['results'])}"
    is_float = bool(re.search(r"(?i)mean|median|stddev|pow|deriv|average|integral|/|\d\.\d|usage|load", q))
    for g, w in zip(got["results"], want["results"]):
        if ("error" in g) != ("error" in w): return f"error: got {g.get('error')!r}, want {w.get('error')!r}"
        if "error" in w: continue
        try: g, w = ([normal(s, q) for s in mended(result["series"], q)] for result in (g, w))
        except (LookupError, TypeError) as error: return f"rows do not fit their columns: {error!r}"
        if [s[0] for s in g] != [s[0] for s in w]: return f"series {[s[0] for s in g]}, want {[s[0] for s in w]}"
        for (head, got_rows), (_, want_rows) in zip(g, w):
            for i, (a, b) in enumerate(zip(got_rows, want_rows)):
                if not all(same(x, y, is_float) for x, y in zip(a, b)) or head[2][:1] == ["time"] and a[0] != b[0]: return f"{head} row {i}: {a}, want {b}"
            if len(got_rows) != len(want_rows): return f"{head}: {len(got_rows)} rows, want {len(want_rows)}"


def main() -> int:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("url")
    p.add_argument("--reference", metavar="URL2")
    p.add_argument("--record", metavar="FILE", help="keep the data, the cases and the answers of the reference (or else of URL)")
    p.add_argument("--recorded", metavar="FILE", default=os.path.join(os.path.dirname(os.path.abspath(__file__)), "cases.jsonl.gz"))
    p.add_argument("--seed", type=int, default=1)
    p.add_argument("--count", type=int, default=600)
    p.add_argument("--only", action="append", default=[], metavar="CONSTRUCT", help="only cases with this construct; may be repeated")
    p.add_argument("--without", action="append", default=[], metavar="CONSTRUCT", help="no cases with this construct; may be repeated")
    p.add_argument("--shuffle", action="store_true", help="load URL in another order, into shard groups of a day")
    p.add_argument("--show", type=int, default=10, metavar="N", help="how many failing queries to print")
    a = p.parse_args()
    def wanted(case: Json) -> bool: return (not a.only or set(a.only) & set(case["constructs"])) and not set(a.without) & set(case["constructs"])

    if a.reference or a.record:
        batches, generator, reference = dataset(a.seed), Generator(a.seed), Server(a.reference or a.url)
        cases = list(filter(wanted, [generator.case() for _ in range(a.count)]))
        reference.load(batches)
        for case in cases: case["answers"] = reference.run(case)
        if a.record:
            rows = "".join(json.dumps(row, ensure_ascii=False, separators=(",", ":")) + "\n" for row in [{"seed": a.seed, "batches": batches}] + cases)
            with open(a.record, "wb") as file: file.write(gzip.compress(rows.encode(), mtime=0))
            if not a.reference: return print(f"judge: recorded {len(cases)} cases")
    else:
        with gzip.open(a.recorded, "rt", encoding="utf-8") as file: head, *cases = map(json.loads, file)
        batches, cases = head["batches"], list(filter(wanted, cases))

    server, failures, tally = Server(a.url), [], collections.defaultdict(lambda: [0, 0])
    server.load(batches, a.shuffle)
    for case in cases:
        found = ((s.get("q", "(write)"), differs(g, w, s.get("q", ""))) for s, g, w in zip(case["steps"], server.run(case), case["answers"]))
        q, why = next(((q, why) for q, why in found if why), (None, None))
        if why:
            act = case["steps"][1]["q"] if len(case["steps"]) > 1 else q
            failures.append((q if act == q else f"{act}  ...then...  {q}", case["n"], case["params"], why))
        for name in case["constructs"]:
            tally[name][0] += not why
            tally[name][1] += 1
    for name, (good, total) in sorted(tally.items(), key=lambda item: (-item[1][1], item[0])):
        print(f"{good:5} of {total:<5} {100 * good // total:3} %  {name}")
    for q, n, params, why in sorted(failures, key=lambda f: (len(f[0]), f[1]))[:a.show]:
        print(f"\ncase {n} ({urllib.parse.urlencode(params)}): {q}\n    {why[:500]}")
    good = len(cases) - len(failures)
    print(f"\njudge: {good} of {len(cases)} agree ({100 * good / max(1, len(cases)):.1f} %)")
    return 1 if failures or not cases else 0


if __name__ == "__main__":
    sys.exit(main())
