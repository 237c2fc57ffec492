// The pickers for database, measurement, fields, function, grouping and tags.
//
// Invariant: the pickers keep no state of their own. They show the address, and change it.

/** @import { State } from "./address.js" */
import { go, readAddress } from "./address.js";
import { byId, element, fill, offer, visible } from "./dom.js";
import { FOR_ANY_TYPE, FUNCTIONS, valuesByKey } from "./influxql.js";
import { pick } from "./picker.js";
import { WINDOWS } from "./range.js";
import * as schema from "./schema.js";

const panel = byId("builder", HTMLDetailsElement);
const fn = byId("fn", HTMLSelectElement);
const every = byId("every", HTMLSelectElement);
const addFilter = byId("filter", HTMLButtonElement);

/** The choices that belong to one measurement. */
const RESET = { field: [], fn: "mean", by: [], tags: [] };

/** The database whose policies have been counted. */
let counted = "";

/** @param {State} state */
export function showBuilder(state) {
  const label = (
    /** @type {string} */ id,
    /** @type {string[]} */ names,
    /** @type {string} */ none,
    isEnabled = true,
  ) => {
    const text = visible(names.join(", "));
    Object.assign(byId(id), { textContent: text || none, title: text, disabled: !isEnabled });
    byId(id).classList.toggle("unset", !text);
  };
  label("db", [state.db], "Choose");
  label("rp", [state.rp], "Default");
  label("m", state.q ? [] : [state.m], "Choose", Boolean(state.db));
  label("field", state.field, "Choose", Boolean(state.m));
  label("by", state.by, "Nothing", Boolean(state.m));
  offer(
    fn,
    Object.keys(FUNCTIONS).map((name) => [name, name === "rate" ? "rate per s" : name]),
    state.fn,
  );
  offer(
    every,
    ["", ...WINDOWS].map((window) => [window, window || "auto"]),
    state.every,
  );
  every.disabled = state.fn === "raw";
  addFilter.disabled = !state.m;
  fill(byId("filters"), ...valuesByKey(state.tags).map(([key, values]) => chip(key, values)));
  panel.classList.toggle("edited", Boolean(state.q));
  const path = [state.db, ...(state.q ? [] : [state.m, state.field.join(", ")])];
  fill(byId("summary"), path.filter(Boolean).join(" › ") || "Query");
  showPolicies(state);
}

/**
 * Offers the picker of policies only where there is a choice.
 * @param {State} state
 */
async function showPolicies(state) {
  if (state.db === counted) return;
  counted = state.db;
  const policies = state.db ? await schema.policies(state).catch(() => []) : [];
  if (state.db === counted) byId("rp-row").hidden = policies.length < 2 && !state.rp;
}

/**
 * @param {string} key
 * @param {string[]} values
 */
function chip(key, values) {
  const edit = element("button", { ariaHasPopup: "dialog" }, element("b", {}, key), ` = ${values.join(", ")}`);
  edit.onclick = () => pickValues(edit, key);
  const remove = element("button", { ariaLabel: `Remove the filter on ${key}` }, "×");
  remove.onclick = () => {
    addFilter.focus();
    filter(key, []);
  };
  return element("div", { className: "chip" }, edit, remove);
}

/**
 * @param {string} key
 * @param {string[]} values
 */
function filter(key, values) {
  const others = readAddress().tags.filter(([other]) => other !== key);
  go({ tags: others.concat(values.map((value) => [key, value])) });
}

/**
 * @param {HTMLElement} anchor
 * @param {string} key
 */
async function pickValues(anchor, key) {
  const state = readAddress();
  const chosen = new Map(valuesByKey(state.tags)).get(key) ?? [];
  const list = (/** @type {string} */ search) => schema.tagValues(state, key, search);
  await pick({
    anchor,
    noun: `values of ${key}`,
    list,
    chosen,
    isMultiple: true,
    onChange: (values) => filter(key, values),
  });
  addFilter.focus();
}

/**
 * Makes a button open a picker.
 * @param {string} id
 * @param {(state: State) => Omit<import("./picker.js").Choice, "anchor">} choice
 */
function opens(id, choice) {
  byId(id).onclick = () => pick({ anchor: byId(id), ...choice(readAddress()) });
}

opens("db", (state) => ({
  noun: "databases",
  list: schema.databases,
  chosen: [state.db].filter(Boolean),
  onChange: ([db]) => db !== state.db && go({ ...RESET, db, rp: "", m: "" }),
}));
opens("rp", (state) => ({
  noun: "retention policies",
  list: () => schema.policies(state),
  chosen: [state.rp].filter(Boolean),
  onChange: ([rp]) => go({ rp }),
}));
opens("m", (state) => ({
  noun: "measurements",
  list: (search) => schema.measurements(state, search),
  chosen: [state.m].filter(Boolean),
  onChange: ([m]) => go(m === state.m ? { q: "" } : { ...RESET, m, q: "" }),
}));
opens("field", (state) => {
  /** @type {Map<string, boolean> | undefined} */
  let isNumber;
  let current = state.field;
  return {
    noun: "fields",
    list: async () => [...(isNumber ??= await schema.fields(state)).keys()],
    chosen: state.field,
    isMultiple: true,
    onChange: (field) => {
      // Without a field there is nothing to ask, so the last one stays until another is chosen.
      current = field.length ? field : current;
      const fits = FOR_ANY_TYPE.includes(state.fn) || current.every((name) => isNumber?.get(name));
      go({ field: current, fn: fits ? state.fn : "raw" });
    },
  };
});
opens("by", (state) => ({
  noun: "tags",
  list: () => schema.tagKeys(state),
  chosen: state.by,
  isMultiple: true,
  onChange: (by) => go({ by }),
}));

addFilter.addEventListener("click", async () => {
  let key = "";
  const list = () => schema.tagKeys(readAddress());
  await pick({ anchor: addFilter, noun: "tags", list, chosen: [], onChange: (chosen) => ([key] = chosen) });
  if (key) await pickValues(addFilter, key);
});
fn.addEventListener("change", () => go({ fn: fn.value }));
every.addEventListener("change", () => go({ every: every.value }));
byId("rebuild").addEventListener("click", () => {
  byId("m").focus();
  go({ q: "" });
});
addEventListener("loginchange", () => (counted = ""));

// On a narrow screen the pickers fold away, so that the plot comes first.
const narrow = matchMedia("(max-width: 760px)");
narrow.addEventListener("change", () => (panel.open = !narrow.matches));
panel.open = !narrow.matches;
