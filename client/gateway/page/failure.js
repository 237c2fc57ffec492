// Explains a failed request.
//
// Invariant: the gateway's own words are shown, with a button for the next step.

import { RequestError } from "./api.js";
import { element, notice } from "./dom.js";
import { askForLogin } from "./login.js";

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * @param {unknown} error
 * @param {() => void} retry
 */
export function failure(error, retry) {
  if (error instanceof RequestError && error.isChange) {
    const advice =
      "It would change the cluster, and an address may only read. Read it through, and press Run if you mean it.";
    return notice("empty", "The statement was not run", element("p", {}, advice));
  }
  const words = element("p", {}, messageOf(error));
  if (error instanceof RequestError && error.isDenied) {
    const isUnknown = error.status === 401;
    const enter = element("button", { onclick: () => askForLogin() }, isUnknown ? "Log in" : "Log in as somebody else");
    return notice("empty", isUnknown ? "This gateway needs a login" : "You may not see this", words, enter);
  }
  if (error instanceof RequestError && error.status === 400) return notice("error", "The statement failed", words);
  return notice("error", "The request failed", words, element("button", { onclick: retry }, "Try again"));
}
