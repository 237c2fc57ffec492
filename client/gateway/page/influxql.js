// Writes the InfluxQL that the pickers stand for.
//
// Invariant: every name, value and searched text is quoted here, so that none of them can change what a statement does.

/** @import { State } from "./address.js" */

/** A statement of the pickers asks for at most this many series, and for this many raw rows of each. */
export const MAX_SERIES = 100;
export const MAX_RAW_ROWS = 5000;

/** A name that is one of these words needs quotes. */
export const KEYWORDS = new Set(
  `ALL ALTER ANALYZE AND ANY AS ASC BEGIN BY CARDINALITY CONTINUOUS CREATE DATABASE DATABASES DEFAULT DELETE DESC
  DESTINATIONS DIAGNOSTICS DISTINCT DROP DURATION END EVERY EXACT EXPLAIN FALSE FIELD FOR FROM GRANT GRANTS GROUP GROUPS IN
  INF INSERT INTO KEY KEYS KILL LIMIT MEASUREMENT MEASUREMENTS NAME OFFSET ON OR ORDER PASSWORD POLICIES POLICY PRIVILEGES
  QUERIES QUERY READ REPLICATION RESAMPLE RETENTION REVOKE SELECT SERIES SET SHARD SHARDS SHOW SLIMIT SOFFSET STATS
  SUBSCRIPTION SUBSCRIPTIONS TAG TO TRUE USER USERS VALUES WHERE WITH WRITE`.split(/\s+/),
);

const call = (/** @type {string} */ name) => (/** @type {string} */ field) => `${name}(${field})`;

/** @type {Record<string, (field: string) => string>} */
export const FUNCTIONS = {
  mean: call("mean"),
  median: call("median"),
  min: call("min"),
  max: call("max"),
  p95: (field) => `percentile(${field}, 95)`,
  sum: call("sum"),
  count: call("count"),
  last: call("last"),
  rate: (field) => `non_negative_derivative(mean(${field}), 1s)`,
  raw: (field) => `${field}::field`,
};
/** The functions that also take texts and booleans. */
export const FOR_ANY_TYPE = ["count", "last", "raw"];

/**
 * @param {string} text
 * @param {string} mark
 */
function quoted(text, mark) {
  return mark + text.replaceAll("\\", "\\\\").replaceAll(mark, `\\${mark}`).replaceAll("\n", "\\n") + mark;
}

/** @param {string} text */
export const name = (text) => quoted(text, '"');

/** @param {string} value */
export const text = (value) => quoted(value, "'");

/**
 * A regular expression that finds this text in any case.
 * @param {string} text
 */
export function containing(text) {
  return `/(?i)${text.replace(/[^\w\x80-\uffff]/g, (it) => `\\x${it.charCodeAt(0).toString(16).padStart(2, "0")}`)}/`;
}

/** @param {State} state */
export const source = ({ rp, m }) => (rp ? `${name(rp)}.${name(m)}` : name(m));

/**
 * The filters of a state, as the values of each key.
 * @param {State["tags"]} tags
 */
export function valuesByKey(tags) {
  /** @type {Map<string, string[]>} */
  const all = new Map();
  for (const [key, value] of tags) all.set(key, [...(all.get(key) ?? []), value]);
  return [...all];
}

/**
 * A condition for each filtered tag.
 * @param {State["tags"]} tags
 */
export function conditions(tags) {
  return valuesByKey(tags).map(([key, values]) => {
    const tests = values.map((value) => `${name(key)}::tag = ${text(value)}`);
    return tests.length === 1 ? tests[0] : `(${tests.join(" OR ")})`;
  });
}

/**
 * A `WHERE` clause behind a space, or nothing without conditions.
 * @param {string[]} all
 */
export const where = (all) => (all.length ? ` WHERE ${all.join(" AND ")}` : "");

/**
 * The statement of a state: the typed one, or else the one of the pickers. It is empty until a field is chosen.
 * @param {State} state
 */
export function statementOf(state) {
  if (state.q || !state.m || !state.field.length) return state.q;
  const isRaw = state.fn === "raw";
  const columns = state.field.map((field) => FUNCTIONS[state.fn](name(field)) + (isRaw ? "" : ` AS ${name(field)}`));
  const groups = [...(isRaw ? [] : [`time(${state.every || "$interval"})`]), ...state.by.map(name)];
  const clauses = [
    groups.length && `GROUP BY ${groups.join(", ")}`,
    isRaw ? `ORDER BY time DESC LIMIT ${MAX_RAW_ROWS}` : "fill(none)",
    state.by.length && `SLIMIT ${MAX_SERIES}`,
  ];
  const filter = where([...conditions(state.tags), "time >= $from", "time < $to"]);
  return `SELECT ${columns.join(", ")} FROM ${source(state)}\n${filter.trimStart()}\n${clauses.filter(Boolean).join(" ")}`;
}

/**
 * Whether the page's range decides what a statement reads.
 * @param {string} statement
 */
export const followsRange = (statement) => /\$(from|to)\b/.test(statement);
