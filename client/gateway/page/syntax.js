// Reads enough of a statement that is being typed to tell what may come at the caret, and which parts get a colour.
//
// Invariant: it is pure, and takes any text. The parts before and behind the caret are read separately, so a quote that is
// still open does not swallow the rest.

import { KEYWORDS, name } from "./influxql.js";

/**
 * @typedef {object} Token
 * @property {"keyword" | "name" | "text" | "regex" | "number" | "comment" | "symbol"} kind
 * @property {string} value Without quotes and escapes; a keyword in capitals.
 * @property {number} start
 * @property {number} end
 * @property {string} open The quote that is not closed yet, if any.
 *
 * @typedef {object} Highlight
 * @property {"keyword" | "function" | "text" | "regex" | "number" | "comment"} kind A duration counts as a number.
 * @property {number} start
 * @property {number} end
 *
 * @typedef {object} Place
 * @property {number} start The start of the text that a suggestion replaces.
 * @property {number} end
 * @property {string} typed The part of it before the caret, without its quote.
 * @property {string} quote The quote that the user has opened, if any.
 * @property {string[]} words The keywords, functions and other fixed words that may come.
 * @property {("databases" | "measurements" | "fields" | "tags" | "values")[]} lists The stored names that may come.
 * @property {string} source The measurements that the statement reads, as InfluxQL; empty if it names none yet.
 * @property {string} db The database that the statement names, if any.
 * @property {string} key The tag whose values may come.
 */

const list = (/** @type {string} */ text) => text.trim().split(/,\s+/);
const BEGINNINGS = list(`SELECT, SHOW DATABASES, SHOW MEASUREMENTS, SHOW FIELD KEYS, SHOW TAG KEYS, SHOW TAG VALUES,
  SHOW SERIES, SHOW SERIES CARDINALITY, SHOW RETENTION POLICIES, SHOW CONTINUOUS QUERIES, SHOW SUBSCRIPTIONS, SHOW USERS,
  SHOW GRANTS FOR, SHOW QUERIES, SHOW SHARDS, SHOW SHARD GROUPS, SHOW STATS, SHOW DIAGNOSTICS, CREATE DATABASE,
  CREATE RETENTION POLICY, CREATE CONTINUOUS QUERY, CREATE SUBSCRIPTION, CREATE USER, ALTER RETENTION POLICY, DELETE FROM,
  DROP DATABASE, DROP MEASUREMENT, DROP SERIES, DROP RETENTION POLICY, DROP CONTINUOUS QUERY, DROP SUBSCRIPTION, DROP USER,
  DROP SHARD, GRANT, REVOKE, SET PASSWORD FOR, KILL QUERY, EXPLAIN SELECT, EXPLAIN ANALYZE SELECT`);
const FUNCTIONS = list(`mean, max, min, sum, count, last, first, median, percentile, derivative, non_negative_derivative,
  difference, non_negative_difference, cumulative_sum, moving_average, elapsed, distinct, integral, mode, spread, stddev, top,
  bottom, sample, coalesce, date_part, abs, ceil, floor, round, sqrt, pow, exp, ln, log, log2, log10, sin, cos, tan, asin, acos, atan, atan2,
  holt_winters, holt_winters_with_fit, exponential_moving_average, double_exponential_moving_average,
  triple_exponential_moving_average, triple_exponential_derivative, relative_strength_index, chande_momentum_oscillator,
  kaufmans_efficiency_ratio, kaufmans_adaptive_moving_average`);
/** The functions that can choose their own rows with `FROM`, `WHERE`, `OFFSET`, `IGNORING` and `fill()`. */
const TAKE_CLAUSES = list("count, sum, mean, median, mode, spread, stddev, integral, min, max, first, last, percentile");
const TYPES = list("field, tag, float, integer, unsigned, string, boolean");
const RANKINGS = list("mean(, sum(, min(, max(, first(, last(");
const DATE_PARTS = list(`year, quarter, month, week, day, doy, dow, isodow, hour, minute, second, millisecond, microsecond,
  nanosecond, epoch`);
/** The words that may follow a complete part of a call, by the clause that the part belongs to. */
const AFTER_IN_CALL = new Map([
  ["(", list("FROM, WHERE, OFFSET, IGNORING, fill(")],
  ["FROM", list("WHERE, OFFSET, IGNORING, fill(")],
  ["WHERE", list("AND, OR, OFFSET, IGNORING, fill(")],
  ["OFFSET", list("IGNORING, fill(")],
  ["IGNORING", ["fill("]],
]);
/** The same within `CASE`. */
const AFTER_IN_CASE = new Map([
  ["WHEN", list("THEN, AND, OR")],
  ["THEN", list("WHEN, ELSE, END")],
  ["ELSE", ["END"]],
]);
const PAGING = "LIMIT, OFFSET, SLIMIT, SOFFSET, tz(";
/** The words that may follow a complete part of each clause. */
const AFTER = new Map([
  ["SELECT", list("FROM, AS, INTO")],
  ["INTO", ["FROM"]],
  ["FROM", list(`WHERE, GROUP BY, ORDER BY, ${PAGING}`)],
  ["WHERE", list(`AND, OR, GROUP BY, ORDER BY, ${PAGING}`)],
  ["GROUP", list(`fill(, ORDER BY, ${PAGING}`)],
  ["ORDER", list(`DESC, ASC, ${PAGING}`)],
  ["LIMIT", list(PAGING)],
]);
const AFTER_SHOW = list("FROM, WHERE, WITH KEY =, WITH MEASUREMENT =, ON, AND, OR, LIMIT, OFFSET");
/** The words that may be the argument of a function. */
const ARGUMENTS = new Map([
  ["time", list("$interval, 1mo, 3mo, 1y")],
  ["fill", ["none", "null", "previous", "previous, 30d", "linear"]],
  ["date_part", DATE_PARTS.map((part) => `'${part}', time)`)],
  ["now", []],
  ["tz", []],
]);
const TOKEN = new RegExp(
  String.raw`(?<comment>--.*|/\*[^]*?(?:\*/|$))|(?<quote>["'])(?<inner>(?:(?!\k<quote>)[^\\]|\\[^]?)*)(?<closed>\k<quote>)?` +
    String.raw`|(?<word>[\p{L}_$][\p{L}\w]*)|(?<number>\d[\p{L}\w.]*)|[=!]~|[!<>]=|<>|::|\S`,
  "gu",
);
/** The most beginnings that are tried for a name without quotes. */
const MAX_READINGS = 12;
const REGEX = /\/(?:[^/\\]|\\[^]?)*(\/)?/y;

/** Whether a token is one of these keywords or symbols. */
const is = (/** @type {Token | undefined} */ token, /** @type {string[]} */ ...values) =>
  (token?.kind === "keyword" || token?.kind === "symbol") && values.includes(token.value);

/** Whether the last token ends a value, so that an operator or a keyword comes next. */
function endsValue(/** @type {Token[]} */ tokens) {
  const [before, last] = [tokens.at(-2), tokens.at(-1)];
  if (is(last, "*")) return is(before, "SELECT", "BY", ",", "(");
  if (last?.kind === "keyword") return is(before, "::") || is(last, "TRUE", "FALSE", "ASC", "DESC", "END");
  return last !== undefined && (last.kind !== "symbol" || last.value === ")");
}

/**
 * Whether a word is `IGNORING` or a keyword of `CASE` behind these tokens. Those words are not reserved, so elsewhere they are names.
 * @param {Token[]} tokens
 * @param {string} word In capitals.
 */
function continuesAddition(tokens, word) {
  return (word === "IGNORING" || AFTER_IN_CASE.has(word)) && endsValue(tokens);
}

/**
 * @param {string} text
 * @param {Token[]} comments Receives the comments that the result leaves out, which are all that end before the text does.
 */
function tokensOf(text, comments = []) {
  /** @type {Token[]} */
  const tokens = [];
  TOKEN.lastIndex = 0;
  for (let found; (found = TOKEN.exec(text)); ) {
    const { comment, quote, inner, closed, word, number } = found.groups ?? {};
    /** @type {Token} */
    const token = { kind: "symbol", value: found[0], start: found.index, end: TOKEN.lastIndex, open: "" };
    if (quote) {
      const value = inner.replace(/\\([^])/g, "$1");
      Object.assign(token, { kind: quote === '"' ? "name" : "text", value, open: closed ? "" : quote });
    } else if (word && KEYWORDS.has(word.toUpperCase())) {
      Object.assign(token, { kind: "keyword", value: word.toUpperCase() });
    } else if (word && continuesAddition(tokens, word.toUpperCase())) {
      const last = tokens.at(-1);
      token.kind = "keyword";
      token.value = word.toUpperCase();
      if (token.value === "WHEN" && last?.kind === "name" && last.value.toUpperCase() === "CASE") {
        Object.assign(last, { kind: "keyword", value: "CASE" });
      }
    } else if (token.value === "/" && !endsValue(tokens)) {
      REGEX.lastIndex = token.start;
      const [value = "", end] = REGEX.exec(text) ?? [];
      Object.assign(token, { kind: "regex", value, end: REGEX.lastIndex, open: end ? "" : "/" });
      TOKEN.lastIndex = token.end;
    } else if (comment || word || number) token.kind = comment ? "comment" : word ? "name" : "number";
    if (token.kind !== "comment" || token.end === text.length) tokens.push(token);
    else comments.push(token);
  }
  return tokens;
}

/**
 * The parts of a text that get a colour, in their order. Names and symbols get none.
 * @param {string} text
 * @returns {Highlight[]}
 */
export function highlightsOf(text) {
  /** @type {Token[]} */
  const comments = [];
  const tokens = tokensOf(text, comments);
  const found = [...tokens, ...comments].flatMap(({ kind, start, end }, at) => {
    // The names of functions and types are not reserved, so only their neighbours tell them from fields.
    const word = text.slice(start, end).toLowerCase();
    const isCall = is(tokens[at + 1], "(") && (FUNCTIONS.includes(word) || ARGUMENTS.has(word));
    const isType = is(tokens[at - 1], "::") && TYPES.includes(word);
    /** @type {Token["kind"] | "function"} */
    const shown = isCall ? "function" : isType ? "keyword" : kind;
    return shown === "name" || shown === "symbol" ? [] : [{ kind: shown, start, end }];
  });
  return found.sort((a, b) => a.start - b.start);
}

/**
 * The positions of the tokens that enclose or precede the end, nearest first. Closed parentheses and a closed `CASE` are skipped.
 * @param {Token[]} tokens
 */
function outwards(tokens) {
  const found = [];
  for (let [at, depth] = [tokens.length - 1, 0]; at >= 0; at--) {
    if (is(tokens[at], ")", "END")) depth++;
    else if (depth && is(tokens[at], "(", "CASE")) depth--;
    else if (!depth) found.push(at);
  }
  return found;
}

/**
 * The position of the parenthesis of the call that encloses the end, if that call can choose its own rows.
 * @param {Token[]} tokens
 */
function openCall(tokens) {
  const isCall = (/** @type {Token | undefined} */ token) =>
    token?.kind === "name" && TAKE_CLAUSES.includes(token.value.toLowerCase());
  return outwards(tokens).find((at) => is(tokens[at], "(") && isCall(tokens[at - 1]));
}

/**
 * The measurements behind the first `FROM` that has any and does not belong to a call, with every name quoted anew.
 * @param {Token[]} tokens
 */
function sourceOf(tokens) {
  const isPart = (/** @type {Token | undefined} */ it) => it?.kind === "name" || (it?.kind === "regex" && !it.open);
  const starts = [...tokens.keys()].filter((at) => is(tokens[at], "FROM") && isPart(tokens[at + 1]));
  // While a call is being typed, it lacks its closing parenthesis, and so encloses the statement's own `FROM`.
  const from = starts.find((at) => openCall(tokens.slice(0, at)) === undefined) ?? starts.at(-1) ?? -1;
  let [whole, pending] = ["", ""];
  for (const token of from < 0 ? [] : tokens.slice(from + 1)) {
    if (is(token, ".", ",")) pending += token.value;
    else if (isPart(token) && (pending || !whole)) {
      [whole, pending] = [whole + pending + (token.kind === "name" ? name(token.value) : token.value), ""];
    } else break;
  }
  return whole;
}

/**
 * The measurement that a call names for itself, if it does.
 * @param {Token[]} tokens
 * @param {number | undefined} call The position of its parenthesis.
 */
function sourceOfCall(tokens, call) {
  if (call === undefined) return "";
  const rest = tokens.slice(call + 1);
  const end = rest.findIndex((token) => is(token, "FROM", ")"));
  const own = rest[end + 1];
  return is(rest[end], "FROM") && own?.kind === "name" && !is(rest[end + 2], ".") ? name(own.value) : "";
}

/**
 * What may follow the tokens of a statement.
 * @param {Token[]} before
 * @returns {Partial<Place>}
 */
function expected(before) {
  const begun = before.map((token) => `${token.kind === "keyword" ? token.value : "?"} `).join("");
  const rests = BEGINNINGS.filter((it) => it.startsWith(begun)).map((it) => it.slice(begun.length));
  const isShow = is(before[0], "SHOW");
  if (!begun) return { words: [...new Set(rests.map((it) => it.split(" ")[0]))] };
  if (rests.length) return { words: BEGINNINGS.includes(begun.trim()) ? [...rests, ...AFTER_SHOW] : rests };

  const [second, last] = [before.at(-2), before.at(-1)];
  const around = outwards(before);
  const clause = around.map((at) => before[at]).find((it) => is(it, "WITH", ...AFTER.keys()))?.value ?? "";
  if (is(last, "::")) return { words: TYPES };
  if (is(last, "GROUP", "ORDER")) return { words: ["BY"] };
  if (is(last, "ON") || begun === "DROP DATABASE ") return { lists: ["databases"] };
  if (begun === "DROP MEASUREMENT " || (is(second, "MEASUREMENT") && is(last, "="))) return { lists: ["measurements"] };
  const inner = isShow ? undefined : inAddition(before);
  if (inner) return inner;
  if (is(last, "AS", "LIMIT", "OFFSET", "SLIMIT", "SOFFSET", "PASSWORD")) return {};
  if (isShow && is(last, "WITH")) return { words: ["KEY =", "MEASUREMENT ="] };
  if (isShow && (!clause || endsValue(before))) return { words: AFTER_SHOW };
  if (isShow && clause === "WITH") return is(last, "KEY", "MEASUREMENT") ? {} : { lists: ["tags"] };
  if (!AFTER.has(clause)) return { words: [...KEYWORDS] };
  if (endsValue(before)) return { words: AFTER.get(clause) };

  const call = is(last, "(") && second?.kind === "name" && ARGUMENTS.get(second.value.toLowerCase());
  if (call) return { words: call };
  if (clause === "SELECT") return inValue();
  if (clause === "GROUP") return { lists: ["tags"], words: ["time("] };
  if (clause === "ORDER") return is(last, "(") ? {} : { words: ["time", ...RANKINGS] };
  if (clause === "WHERE") return inCondition(before);
  if (is(last, "(")) return { words: ["SELECT"] };
  if (!is(last, "FROM", "INTO", ",", ".")) return {};
  // In `database.policy.`, and in `database..`, the measurement is one of that database.
  const dots = is(last, ".") ? [-3, -2].find((at) => is(before.at(at), ".")) : undefined;
  return { lists: ["measurements"], ...(dots && { db: before.at(dots - 1)?.value ?? "" }) };
}

/** @returns {Partial<Place>} */
function inValue() {
  return { lists: ["fields", "tags"], words: [...FUNCTIONS.map((word) => `${word}(`), "CASE WHEN"] };
}

/**
 * What may follow within `CASE` or among the clauses of a call, where that differs from the statement's own clause.
 * @param {Token[]} before
 * @returns {Partial<Place> | undefined}
 */
function inAddition(before) {
  const around = outwards(before);
  const call = openCall(before);
  const beginnings = [...AFTER.keys(), "OFFSET", "IGNORING", ...AFTER_IN_CASE.keys()];
  const nearest = around.find((at) => at === call || is(before[at], ...beginnings));
  const part = nearest === undefined ? "" : before[nearest].value;

  if (AFTER_IN_CASE.has(part)) {
    if (endsValue(before)) return { words: AFTER_IN_CASE.get(part) };
    return is(before.at(-1), ...AFTER_IN_CASE.keys()) ? inValue() : undefined;
  }

  if (call === undefined || around.some((at) => is(before[at], "ORDER"))) return undefined;
  if (is(before.at(-1), "(") && before.at(-2)?.value.toLowerCase() === "fill") return { words: ["previous", "previous, 30d"] };
  if (endsValue(before)) return { words: AFTER_IN_CALL.get(part) ?? [] };
  if (part === "IGNORING") return { lists: ["tags"] };
  return is(before.at(-1), "OFFSET") ? { words: list("1d, 1w, 1mo, 1y") } : undefined;
}

/**
 * What may follow a keyword or an operator in a condition.
 * @param {Token[]} before
 * @returns {Partial<Place>}
 */
function inCondition(before) {
  const last = before.at(-1);
  if (is(last, "WHERE", "AND", "OR", "(")) return { lists: ["tags", "fields"], words: ["time", "date_part("] };
  const left = before.at(is(before.at(-3), "::") ? -4 : -2);
  if (left?.kind !== "name") return {};
  if (left.value === "time") return { words: list("now(), $from, $to") };
  return is(last, "=", "!=", "<>") ? { lists: ["values"], key: left.value } : {};
}

/**
 * Completes a place with what the rest of its statement says.
 * @param {string} text
 * @param {Token[]} tokens Those before the place.
 * @param {Place} place
 * @returns {Place}
 */
function described(text, tokens, place) {
  const before = tokens.slice(tokens.findLastIndex((token) => is(token, ";")) + 1);
  const after = tokensOf(text.slice(place.end));
  const end = after.findIndex((token) => is(token, ";"));
  const whole = [...before, ...(end < 0 ? after : after.slice(0, end))];
  const select = outwards(before).find((at) => is(before[at], "SELECT")) ?? 0;
  const named = whole.find((token, at) => token.kind === "name" && is(whole[at - 1], "ON"));
  // A call ignores tags of its statement, which its own measurement usually lacks.
  const isIgnoring = is(before[outwards(before).find((at) => before[at].kind === "keyword") ?? -1], "IGNORING");
  const source = (!isIgnoring && sourceOfCall(whole, openCall(before))) || sourceOf(whole.slice(select));
  return { ...place, source, db: named?.value ?? "", ...expected(before) };
}

/**
 * The ways to read the text at the caret, longest first. `servers.web2` may begin a name that still lacks its quotes, or
 * be a policy and a measurement, and only the stored names can tell. The last place is that of the grammar.
 * @param {string} text
 * @param {number} caret
 * @returns {Place[]}
 */
export function placesOf(text, caret) {
  const [tokens, rest] = [tokensOf(text.slice(0, caret)), text.slice(caret)];
  /** @type {Place} */
  const empty = { start: caret, end: caret, typed: "", quote: "", words: [], lists: [], source: "", db: "", key: "" };
  const wordEnd = caret + rest.search(/[^\p{L}\w]|$/u);
  const last = tokens.at(-1);
  let place = empty;
  if (last?.end !== caret || last.kind === "symbol") place = described(text, tokens, empty);
  else {
    const isWindow = last.kind === "number" && is(tokens.at(-2), "(") && tokens.at(-3)?.value.toLowerCase() === "time";
    const isWord = isWindow || /^[\p{L}_$]/u.test(text.slice(last.start));
    // An odd number of quotes behind the caret means that the first of them closes this one.
    const closing = last.open && rest.split(last.open).length % 2 === 0 ? rest.indexOf(last.open) + 1 : 0;
    const own = { ...empty, start: last.start, end: isWord ? wordEnd : caret + closing, typed: last.value, quote: last.open };
    if (isWord || last.open === '"' || last.open === "'") place = described(text, tokens.slice(0, -1), own);
  }
  const unbroken = text.slice(0, caret).split(/[\s"';]/).at(-1) ?? "";
  const longer = tokens
    .filter(({ start, kind }) => start >= caret - unbroken.length && start < place.start && kind !== "regex")
    .slice(0, MAX_READINGS)
    .map((token) => {
      const own = { ...empty, start: token.start, end: wordEnd, typed: text.slice(token.start, caret) };
      return { ...described(text, tokens.slice(0, tokens.indexOf(token)), own), words: [] };
    });
  return [...longer.filter((it) => it.lists.length), place];
}
