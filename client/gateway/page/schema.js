// Finds out which databases, measurements, fields and tags there are, and chooses among them for a first look.
//
// Invariant: lists that can be long are searched and limited by the gateway, not in the browser.

/** @import { State } from "./address.js" */
import { query } from "./api.js";
import { FOR_ANY_TYPE, conditions, containing, name, source, where } from "./influxql.js";
import { rangeAround } from "./range.js";

/** A list has at most this many entries; the user narrows it by typing. */
export const MAX_LISTED = 200;
/** A first look groups by a tag with at most this many values, and tries as many tags. */
const FEW = 10;

/**
 * The rows of a statement.
 * @param {string} db
 * @param {string} q
 */
export async function rows(db, q) {
  const { series } = await query({ db, q });
  return series.flatMap(({ values }) => values.map((row) => row.map(String)));
}

/** @param {Promise<string[][]>} all */
const column = async (all, at = 0) => [...new Set((await all).map((row) => row[at]))];

export const databases = () => column(rows("", "SHOW DATABASES"));

/** @param {State} state */
export const policies = ({ db }) => column(rows(db, `SHOW RETENTION POLICIES ON ${name(db)}`));

/** @param {State} state */
export function measurements({ db }, search = "") {
  const filter = search && ` WITH MEASUREMENT =~ ${containing(search)}`;
  return column(rows(db, `SHOW MEASUREMENTS${filter} LIMIT ${MAX_LISTED + 1}`));
}

/**
 * The fields, each with whether it holds numbers.
 * @param {State} state
 */
export async function fields(state) {
  const all = await rows(state.db, `SHOW FIELD KEYS FROM ${source(state)}`);
  return new Map(all.map(([field, type]) => [field, type !== "string" && type !== "boolean"]));
}

/** @param {State} state */
export const tagKeys = (state) => column(rows(state.db, `SHOW TAG KEYS FROM ${source(state)}`));

/**
 * @param {State} state
 * @param {string} key
 * @param {string[]} filters
 * @param {number} limit
 */
function showValues(state, key, filters, limit) {
  return `SHOW TAG VALUES FROM ${source(state)} WITH KEY = ${name(key)}${where(filters)} LIMIT ${limit}`;
}

/**
 * The values of a tag in the series that the filters on other tags leave.
 * @param {State} state
 * @param {string} key
 */
export function tagValues(state, key, search = "") {
  const filters = conditions(state.tags.filter(([other]) => other !== key));
  if (search) filters.push(`${name(key)}::tag =~ ${containing(search)}`);
  return column(rows(state.db, showValues(state, key, filters, MAX_LISTED + 1)), 1);
}

/**
 * The tag that splits a measurement into the most lines that are still easy to tell apart, if there is one.
 * @param {State} state
 */
async function grouping(state) {
  const keys = (await tagKeys(state)).slice(0, FEW);
  if (!keys.length) return [];
  const found = await rows(state.db, keys.map((key) => showValues(state, key, [], FEW + 1)).join(";"));
  const counted = keys.map((key) => ({ key, count: found.filter((row) => row[0] === key).length }));
  const few = counted.filter(({ count }) => count > 1 && count <= FEW).sort((a, b) => b.count - a.count);
  return few.slice(0, 1).map(({ key }) => key);
}

/**
 * A range with the newest data of the chosen field; null if it has none.
 * @param {State} state
 */
export async function newestRange(state) {
  const end = (/** @type {string} */ selector) =>
    `SELECT ${selector}(${name(state.field[0])}) FROM ${source(state)}${where(conditions(state.tags))}`;
  const [first, last] = (await rows(state.db, `${end("first")};${end("last")}`)).map(([time]) => Date.parse(time));
  return last === undefined ? null : rangeAround(first, last);
}

/**
 * The first database that has data, or else the first of all.
 * @param {State} state
 */
async function firstDatabase(state) {
  const all = await databases();
  for (const db of all.slice(0, FEW)) {
    // A token may write to a database that it may not read.
    if ((await measurements({ ...state, db }).catch(() => [])).length) return db;
  }
  return all[0] ?? "";
}

/**
 * Chooses what a state leaves open, so that there is something to see. The first visit also gets a range with data.
 * @param {State} given
 */
export async function complete(given) {
  const state = { ...given };
  if (state.q) return state;
  state.db ||= await firstDatabase(state);
  if (state.db) state.m ||= (await measurements(state))[0] ?? "";
  if (!state.m || state.field.length) return state;
  const [types, by] = await Promise.all([fields(state), state.by.length ? state.by : grouping(state)]);
  const [field, isNumber] = [...types].find(([, numeric]) => numeric) ?? [...types][0] ?? [];
  if (field === undefined) return state;
  Object.assign(state, { field: [field], by, fn: isNumber || FOR_ANY_TYPE.includes(state.fn) ? state.fn : "raw" });
  if (!given.db) state.range = (await newestRange(state)) ?? state.range;
  return state;
}
