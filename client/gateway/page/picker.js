// A list to search and choose from, which opens under a button.
//
// Invariant: the list shows the answer to the newest search, in whatever order the answers arrive.

import { ask, byId, element, fill, visible } from "./dom.js";
import { messageOf } from "./failure.js";
import { MAX_LISTED } from "./schema.js";

/**
 * @typedef {object} Choice
 * @property {HTMLElement} anchor
 * @property {string} noun What is listed, in the plural.
 * @property {(search: string) => Promise<string[]>} list It may leave the search to the picker.
 * @property {string[]} chosen
 * @property {(chosen: string[]) => void} onChange
 * @property {boolean} [isMultiple]
 * @property {(statement: string) => string} [detail] Makes it a list of statements, each with this line under it.
 * @property {() => void} [onClear] Adds a button that empties the list.
 */

/** The pause in typing after which a search starts, in milliseconds. */
const PAUSE = 120;
const dialog = byId("picker", HTMLDialogElement);
const search = byId("search", HTMLInputElement);
const list = byId("options");
const note = byId("picker-note");

/** @type {Choice} */
let choice;
/** @type {string[]} */
let names = [];
let active = 0;
let loading = Promise.resolve();
let searches = 0;

/**
 * Opens the list, and returns when the user has closed it.
 * @param {Choice} next
 */
export async function pick(next) {
  [choice, names] = [next, []];
  Object.assign(search, { value: "", placeholder: `Search ${visible(next.noun)}`, ariaLabel: `Search ${next.noun}` });
  Object.assign(list, { ariaLabel: next.noun, ariaMultiSelectable: String(Boolean(next.isMultiple)) });
  dialog.className = next.detail ? "statements" : "";
  byId("clear").hidden = !next.onClear;
  const { left, right, bottom } = next.anchor.getBoundingClientRect();
  dialog.style.setProperty("--left", `${left}px`);
  dialog.style.setProperty("--right", `${right}px`);
  dialog.style.setProperty("--top", `${bottom + 4}px`);
  note.textContent = "Loading…";
  draw();
  loading = load(0);
  await ask(dialog);
}

/** @param {number} pause */
async function load(pause) {
  const [own, text] = [++searches, search.value];
  await new Promise((resolve) => setTimeout(resolve, pause));
  if (own !== searches) return;
  const found = await choice.list(text).catch(messageOf);
  if (own !== searches) return;
  // Chosen names are listed even if they no longer exist, so that they can be removed.
  const all = typeof found === "string" ? [] : [...choice.chosen.filter((name) => !found.includes(name)), ...found];
  const matches = all.filter((name) => name.toLowerCase().includes(text.toLowerCase()));
  names = matches.slice(0, MAX_LISTED);
  active = Math.max(0, names.indexOf(text || choice.chosen[0]));
  if (typeof found === "string") fill(note, found);
  else if (matches.length > MAX_LISTED) note.textContent = `These are the first ${MAX_LISTED}. Type to find others.`;
  else fill(note, !names.length && `No ${choice.noun} found.`);
  draw();
}

function draw() {
  const option = (/** @type {string} */ name, /** @type {number} */ at) => {
    const ariaSelected = String(choice.chosen.includes(name));
    const className = at === active ? "active" : "";
    return element(
      "li",
      { id: `option-${at}`, role: "option", ariaSelected, className, onclick: () => choose(at) },
      ...(choice.detail ? [element("code", {}, name), element("small", {}, choice.detail(name))] : [name]),
    );
  };
  fill(list, ...names.map(option));
  search.setAttribute("aria-activedescendant", list.children[active]?.id ?? "");
  list.children[active]?.scrollIntoView({ block: "nearest" });
}

/** @param {number} at */
function choose(at) {
  const [name, { chosen, isMultiple }] = [names[at], choice];
  if (name === undefined || !dialog.open) return;
  active = at;
  if (!isMultiple) choice.chosen = [name];
  else choice.chosen = chosen.includes(name) ? chosen.filter((other) => other !== name) : [...chosen, name];
  choice.onChange(choice.chosen);
  if (isMultiple) draw();
  else dialog.close();
}

search.addEventListener("input", () => (loading = load(PAUSE)));
search.addEventListener("keydown", (event) => {
  const step = { ArrowDown: 1, ArrowUp: -1, PageDown: 10, PageUp: -10 }[event.key];
  if (step) {
    active = Math.max(0, Math.min(names.length - 1, active + step));
    draw();
  } else if (event.key === "Enter" && !event.isComposing) {
    // A fast typist means the first match of the whole text, which may still be on its way.
    loading.then(() => choose(active));
  } else return;
  event.preventDefault();
});
// The search keeps the focus while the user clicks on entries.
list.addEventListener("mousedown", (event) => event.preventDefault());
byId("clear").addEventListener("click", () => {
  choice.onClear?.();
  search.focus();
  loading = load(0);
});
byId("picked").addEventListener("click", () => dialog.close());
dialog.addEventListener("click", (event) => {
  if (event.target === dialog) dialog.close();
});
