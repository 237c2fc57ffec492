// Builds and finds elements.
//
// Invariants: text enters the document only as text nodes, never as markup. The content security policy enforces that.
// Text from the gateway or from the address passes through `visible`, so it cannot reorder what the user reads.

/** @typedef {Node | string | false | null | undefined} Child */

/**
 * The text with the characters that control the direction of text written as escapes, such as `\u{202e}`.
 * @param {string} text
 */
export const visible = (text) =>
  text.replace(/\p{Bidi_Control}/gu, (control) => `\\u{${control.charCodeAt(0).toString(16)}}`);

/**
 * The element of `index.html` with this id.
 * @template {HTMLElement} [T=HTMLElement]
 * @param {string} id
 * @param {new () => T} [kind]
 * @returns {T}
 */
export function byId(id, kind) {
  const found = document.getElementById(id);
  if (!(found instanceof (kind ?? HTMLElement))) throw new Error(`the page has no such element: ${id}`);
  return /** @type {T} */ (found);
}

/**
 * A new element with these properties and children.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Partial<HTMLElementTagNameMap[K]>} [properties]
 * @param {Child[]} children
 */
export function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  fill(made, ...children);
  return made;
}

/**
 * Replaces the children of an element. If one of its buttons has the focus, the button in the same place gets it.
 * @param {HTMLElement} parent
 * @param {Child[]} children
 */
export function fill(parent, ...children) {
  const buttons = () => [...parent.querySelectorAll("button")];
  const focused = parent.firstChild ? buttons().findIndex((button) => button === document.activeElement) : -1;
  parent.replaceChildren(...children.flatMap((child) => (typeof child === "string" ? visible(child) : child) || []));
  if (focused >= 0) buttons()[focused]?.focus({ preventScroll: true });
}

/**
 * A table. A heading that begins with ">" makes its column one of numbers, aligned to the right.
 * @param {string[]} headings
 * @param {Child[][]} rows
 */
export function grid(headings, rows) {
  const classes = headings.map((heading) => (heading.startsWith(">") ? "number" : ""));
  const head = headings.map((text, at) =>
    element("th", { className: classes[at], scope: "col" }, text.replace(/^[<>]/, "")),
  );
  const body = element("tbody");
  for (const row of rows) {
    body.append(element("tr", {}, ...row.map((cell, at) => element("td", { className: classes[at] }, cell))));
  }
  return element("table", {}, element("thead", {}, element("tr", {}, ...head)), body);
}

/**
 * Fills a section with a table, or with a sentence if there are no rows.
 * @param {string} id
 * @param {string[]} headings
 * @param {Child[][]} rows
 * @param {string} none
 */
export function section(id, headings, rows, none) {
  fill(byId(id), rows.length ? grid(headings, rows) : element("p", {}, none));
}

/**
 * Gives a `select` these options, and selects one. Options that stay are left alone, so an open list stays open.
 * @param {HTMLSelectElement} select
 * @param {[value: string, label: string][]} options
 * @param {string} selected
 */
export function offer(select, options, selected) {
  const present = [...select.options].map((option) => [option.value, option.text]);
  if (String(present) !== String(options)) fill(select, ...options.map(([value, label]) => new Option(visible(label), value)));
  if (select.value !== selected) select.value = selected;
}

/**
 * Opens a dialog, and tells whether the user has closed it with its button for "yes".
 * @param {HTMLDialogElement} dialog
 * @returns {Promise<boolean>}
 */
export function ask(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}

/**
 * A message that stands in place of a result.
 * @param {"empty" | "error"} kind
 * @param {string} title
 * @param {Child[]} details
 */
export function notice(kind, title, ...details) {
  return element("div", { className: `notice ${kind}` }, element("h2", {}, title), ...details);
}
