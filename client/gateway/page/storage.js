// Keeps values in the browser: for this tab in `sessionStorage`, or for later visits in `localStorage`.
//
// Invariant: a storage that is blocked, full or damaged is no error. Its values then last until the next reload.

/** @typedef {"sessionStorage" | "localStorage"} Place */

/** The values that the browser has refused to store. */
const unstored = new Map();

/** Several gateways may share one host behind a proxy. */
const keyOf = (/** @type {string} */ name) => `quorate ${name} ${location.pathname}`;

/**
 * @param {Place} place
 * @param {string} name
 */
export function recall(place, name) {
  try {
    return unstored.has(name) ? unstored.get(name) : JSON.parse(window[place].getItem(keyOf(name)) ?? "null");
  } catch {
    return null;
  }
}

/**
 * @param {Place} place
 * @param {string} name
 * @param {unknown} value Null removes the value.
 */
export function remember(place, name, value) {
  try {
    if (value === null) window[place].removeItem(keyOf(name));
    else window[place].setItem(keyOf(name), JSON.stringify(value));
    unstored.delete(name);
  } catch {
    unstored.set(name, value);
  }
}
