// Tests the gateway's web page in headless Chromium, against a `quorate dev` of its own. `tests/e2e/clients/run page` runs it.
//
// Invariants: the scenes run in order and share one cluster. Any exception in the page, any dialog of the browser, any
// breach of the content security policy and any request to another origin fails the scene. Nothing is left running.

"use strict";

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { mkdtempSync, rmSync } = require("node:fs");
const { tmpdir } = require("node:os");
const { createInterface } = require("node:readline");
const scenes = require("./scenes.js");

/** @type {typeof import("playwright-core")} */
const { chromium } = require(process.env.PLAYWRIGHT_CORE ?? "playwright-core");
const QUORATE = process.env.QUORATE ?? "quorate";
/** Chromium must not contact its maker. */
const OFFLINE = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"];

/**
 * @param {{page: string, connect: string, certs: string}} dev What `quorate dev --json` has printed.
 * @returns {Promise<void>}
 */
async function play({ page: url, connect, certs }) {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", ...OFFLINE] });
  try {
    const page = await browser.newPage({ timezoneId: "Europe/Berlin" });
    /** @type {string[]} */
    const faults = [];
    page.on("pageerror", (error) => faults.push(String(error.stack)));
    page.on("dialog", (dialog) => faults.push(`a script has opened a dialog: ${dialog.message()}`));
    page.on("console", (message) => /Content Security|Trusted/.test(message.text()) && faults.push(message.text()));
    page.on("request", (request) => request.url().startsWith(url) || faults.push(`request for ${request.url()}`));
    const env = { ...process.env, QUORATE_CONNECT: connect, QUORATE_CERTS: certs };
    const quorate = (/** @type {string[]} */ ...words) =>
      execFileSync(QUORATE, words, { env, encoding: "utf8", stdio: "pipe" }).trim();
    for (const [name, scene] of Object.entries(scenes)) {
      console.error(name);
      await scene({ page, url, quorate, browser });
      assert.deepEqual(faults, []);
    }
  } finally {
    await browser.close();
  }
}

async function main() {
  const dir = mkdtempSync(`${tmpdir()}/quorate-page-`);
  const flags = ["dev", "--dir", `${dir}/dev`, "--listen", "127.0.0.1:0", "--json"];
  const dev = spawn(QUORATE, flags, { stdio: ["ignore", "pipe", "inherit"] });
  const ended = once(dev, "exit");
  try {
    const { value: line } = await createInterface(dev.stdout)[Symbol.asyncIterator]().next();
    assert.ok(line, "quorate dev has ended before it was ready");
    await play(JSON.parse(line));
    console.log(`${Object.keys(scenes).length} scenes in Chromium`);
  } finally {
    dev.kill();
    await ended;
    rmSync(dir, { recursive: true });
  }
}

main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
