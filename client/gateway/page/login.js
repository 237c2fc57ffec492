// Asks for a name and a password, or for a token, and keeps the answer for this tab.
//
// Invariants: a secret leaves the tab only in the Authorization header of requests to the gateway. A secret that the
// gateway has refused is forgotten, so that a refresh does not repeat a wrong password.

import { forgetSecrets } from "./address.js";
import { ask, byId, fill } from "./dom.js";
import { recall, remember } from "./storage.js";

/** @typedef {{name: string, header: string}} Login The name is empty for a token. */

const NOBODY = { name: "", header: "" };
const dialog = byId("login-dialog", HTMLDialogElement);
const [user, secret] = ["user", "secret"].map((id) => byId(id, HTMLInputElement));

/** @type {Login} */
let login = NOBODY;
/** After the user has closed the dialog, it opens only on request. */
let isDeclined = false;

/** @param {Login} next */
function keep(next) {
  login = next;
  remember("sessionStorage", "login", next.header ? next : null);
  byId("account").hidden = !next.header;
  fill(byId("who"), next.name);
}

/** @param {Login} next */
function change(next) {
  keep(next);
  dispatchEvent(new Event("loginchange"));
}

/** The value of the header Authorization; empty without a login. */
export const authorization = () => login.header;

export const userName = () => login.name;

/** @returns {Login} */
function entered() {
  const name = user.value.trim();
  if (!name) return { name, header: `Bearer ${secret.value.trim()}` };
  const bytes = new TextEncoder().encode(`${name}:${secret.value}`);
  return { name, header: `Basic ${btoa(String.fromCharCode(...bytes))}` };
}

/** Refuses what the header cannot hold. */
function validate() {
  const name = user.value.trim();
  const needsName = !name && !/^\s*[!-~]*\s*$/.test(secret.value);
  const colon = "A name with a colon cannot log in here. Use a token instead.";
  user.setCustomValidity(name.includes(":") ? colon : needsName ? "A password needs a name." : "");
}

export async function askForLogin(complaint = "", name = "") {
  if (dialog.open) return;
  byId("login-error").textContent = complaint;
  user.value = name;
  validate();
  const answer = ask(dialog);
  (complaint ? secret : user).focus();
  isDeclined = !(await answer);
  const next = entered();
  secret.value = "";
  if (!isDeclined) change(next);
}

/** Reacts to an answer that says that the gateway does not know the caller. */
export function loginWasRefused() {
  const { name, header } = login;
  const unknown = "The gateway does not know that token. If it is a password, enter the name too.";
  keep(NOBODY);
  if (!isDeclined) askForLogin(header && (name ? "The name or the password is wrong." : unknown), name);
}

keep({ ...NOBODY, ...recall("sessionStorage", "login") });
dialog.addEventListener("input", validate);
byId("log-out").addEventListener("click", () => {
  forgetSecrets();
  change(NOBODY);
});
