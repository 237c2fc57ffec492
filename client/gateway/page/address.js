// The state of the page, which lives in the fragment of its address. A browser sends the fragment to no server.
//
// Invariants: an address is a stranger's input, so every word that is not quoted later comes from a fixed list. The
// page writes only the keys of `State` into the address, and a login is not among them. A statement that may hold a
// password stays in memory, and the address has only its number.

import { FUNCTIONS } from "./influxql.js";
import { DEFAULT_RANGE, WINDOWS, isRange } from "./range.js";

/**
 * @typedef {object} State
 * @property {string} view "cluster", "usage", or empty for the queries.
 * @property {string} db
 * @property {string} rp Empty for the default policy.
 * @property {string} m The measurement.
 * @property {string[]} field
 * @property {string} fn A key of `FUNCTIONS`.
 * @property {string} every The length of a window; empty to fit the plot's width.
 * @property {string[]} by The tags to group by.
 * @property {[key: string, value: string][]} tags A series needs one of the listed values for each listed key.
 * @property {string} q A typed statement, which replaces the one that the pickers build.
 * @property {string} range See `range.js`.
 * @property {string} show "table", or empty for the plot.
 * @property {string} refresh One of `REFRESHES`, or empty.
 */

export const REFRESHES = ["5s", "30s", "1m", "5m"];
const TAG = "tag.";
/** Finds a statement that may hold a password. The destination of a subscription may have one too. */
export const SECRET = /\b(PASSWORD|DESTINATIONS)\b/i;
/** @type {string[]} */
const secrets = [];

/** Forgets the statements that may hold a password, so that Back does not show them to the next user. */
export const forgetSecrets = () => void secrets.fill("");

/** @returns {State} */
export function readAddress() {
  const given = new URLSearchParams(location.hash.slice(1));
  const text = (/** @type {string} */ key) => given.get(key) ?? "";
  const oneOf = (/** @type {string} */ key, /** @type {string[]} */ words) =>
    words.includes(text(key)) ? text(key) : "";
  return {
    view: oneOf("view", ["cluster", "usage"]),
    db: text("db"),
    rp: text("rp"),
    m: text("m"),
    field: given.getAll("field"),
    fn: oneOf("fn", Object.keys(FUNCTIONS)) || "mean",
    every: oneOf("every", WINDOWS),
    by: given.getAll("by"),
    tags: [...given].filter(([key]) => key.startsWith(TAG)).map(([key, value]) => [key.slice(TAG.length), value]),
    q: given.has("secret") ? (secrets[Number(text("secret"))] ?? "") : text("q"),
    range: isRange(text("range")) ? text("range") : DEFAULT_RANGE,
    show: oneOf("show", ["table"]),
    refresh: oneOf("refresh", REFRESHES),
  };
}

/**
 * The address of a state, relative to this host.
 * @param {State} state
 */
function addressOf({ tags, ...rest }) {
  const isSecret = SECRET.test(rest.q);
  if (isSecret && !secrets.includes(rest.q)) secrets.push(rest.q);
  const shown = isSecret ? { ...rest, q: "", secret: String(secrets.indexOf(rest.q)) } : rest;
  const pairs = Object.entries(shown).flatMap(([key, value]) =>
    [value]
      .flat()
      .filter(Boolean)
      .map((one) => [key, one]),
  );
  const filters = tags.map(([key, value]) => [TAG + key, value]);
  // Times are easier to read with their colons, which a fragment may contain.
  return `${location.pathname}#${new URLSearchParams([...pairs, ...filters])}`.replaceAll("%3A", ":");
}

/**
 * Changes the state as the user asks, with an entry in the browser's history, and lets the page follow.
 * @param {Partial<State>} change
 */
export function go(change) {
  const address = addressOf({ ...readAddress(), ...change });
  if (address !== location.pathname + location.hash) history.pushState(null, "", address);
  dispatchEvent(new PopStateEvent("popstate"));
}

/**
 * Records a state that the page has completed by itself.
 * @param {State} state
 */
export function settle(state) {
  const address = addressOf(state);
  if (address !== location.pathname + location.search + location.hash) history.replaceState(null, "", address);
}
