// What a user does with the page, and what the page must then show.
//
// Invariant: a scene waits for what it expects to see, never for a fixed time.

"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

/**
 * @typedef {import("playwright-core").Page} Page
 * @typedef {{page: Page, url: string, quorate: (...words: string[]) => string, browser: import("playwright-core").Browser}} Stage
 */

/** Markup, and everything that ends a name, a text or a regular expression in InfluxQL. */
const HOSTILE = `<script>alert(1)</script><img src=x onerror=alert(2)>"';\\/$from--`;
/** 2023-11-14 23:00 in Berlin, in seconds. */
const START = 1_699_999_200;
const ROOMS = "db=home&m=room&field=temperature&by=floor&range=2023-11-14T22:00:00Z..2023-11-14T22:20:00Z";

/**
 * @param {string} url
 * @param {string} db
 * @param {string[]} lines
 */
async function write(url, db, lines) {
  const response = await fetch(`${url}write?db=${db}&precision=s`, { method: "POST", body: lines.join("\n") });
  assert.equal(response.status, 204, await response.text());
}

/**
 * Waits until an element shows a text.
 * @param {Page} page
 * @param {string} selector
 * @param {string} hasText
 */
async function sees(page, selector, hasText) {
  const shown = page.locator(selector, { hasText }).filter({ visible: true }).first();
  await shown.waitFor({ timeout: 15_000 }).catch(async () => {
    assert.fail(`${selector} does not show ${hasText}; the page shows:\n${await page.innerText("body")}`);
  });
}

/**
 * @param {Page} page
 * @param {string[]} keys
 */
async function press(page, ...keys) {
  for (const key of keys) await page.keyboard.press(key);
}

/**
 * Closes the open list. The browser reports that in a later task, and the page then moves the focus.
 * @param {Page} page
 */
async function closeList(page) {
  const picker = page.locator("#picker");
  await picker.evaluate((dialog) => {
    dialog.reported = new Promise((resolve) => dialog.addEventListener("close", () => resolve(), { once: true }));
  });
  await press(page, "Escape");
  await picker.evaluate((dialog) => dialog.reported);
}

/**
 * @param {Page} page
 * @param {string} statement
 */
async function run(page, statement) {
  await page.getByLabel("InfluxQL").fill(statement);
  await press(page, "Enter");
}

/**
 * @param {Page} page
 * @param {string} secret A password, or without a name a token.
 */
async function enter(page, secret, name = "") {
  await page.getByLabel("User name").fill(name);
  await page.getByLabel("Password or token").fill(secret);
  await press(page, "Enter");
}

/**
 * Types, waits for a suggestion to come first, and accepts it with Tab.
 * @param {Page} page
 * @param {string} typed
 * @param {string} first
 */
async function complete(page, typed, first) {
  await page.keyboard.type(typed);
  await sees(page, "#suggestions li:first-child", first);
  await press(page, "Tab");
}

/**
 * Asserts that an element lies within the window.
 * @param {Page} page
 * @param {string} selector
 */
async function fits(page, selector) {
  const [{ x, y, width, height }, view] = [await page.locator(selector).boundingBox(), page.viewportSize()];
  assert.ok(x >= 0 && y >= 0 && x + width <= view.width && y + height <= view.height, `${selector} is cut off`);
}

/**
 * Opens the view of the cluster, and runs `look` while the page gets the status that `change` has edited.
 * @param {Pick<Stage, "page" | "url">} stage
 * @param {(status: any) => void} change
 * @param {() => Promise<void>} look
 */
async function withCluster({ page, url }, change, look) {
  const json = await (await fetch(`${url}api/cluster`)).json();
  change(json);
  await page.route("**/api/cluster", (route) => route.fulfill({ json }));
  await page.goto(`${url}#view=cluster`);
  await page.reload();
  await look();
  await page.unroute("**/api/cluster");
}

/** @type {Record<string, (stage: Stage) => Promise<void>>} */
module.exports = {
  async "a first visit says how to write, and then finds old data by itself"({ page, url }) {
    await page.goto(url);
    await sees(page, "#notice pre", `${url}write?db=metrics`);
    const minutes = [0, 1, 2, 3, 4, 15, 16, 17, 18, 19];
    const rooms = [1, 2].flatMap((floor) =>
      minutes.map((at) => `room,floor=${floor} temperature=${floor * 20 + at}.5 ${START + at * 60}`),
    );
    await write(url, "home", [...rooms, `total bytes=9223372036854775807i ${START}`]);
    await page.getByRole("button", { name: "Look again" }).click();
    await sees(page, "#legend tr", "floor=2");
    assert.match(page.url(), /#db=home&m=room&field=temperature&fn=mean&by=floor&range=2023-11-14T/);
  },

  async "the plot draws its lines with their gaps, and the legend hides them"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await page.reload();
    await sees(page, "#legend tr", "floor=1" + "20.50" + "30.00" + "39.50" + "39.50");
    // Whether a part of the plot's width has a pixel in the blue of the first line.
    const inked = (/** @type {number[]} */ part) =>
      page.locator("#lines").evaluate((/** @type {HTMLCanvasElement} */ canvas, [from, to]) => {
        const { data } = canvas
          .getContext("2d")
          .getImageData(from * canvas.width, 0, (to - from) * canvas.width, canvas.height);
        return data.some((red, at) => at % 4 === 0 && data[at + 2] - red > 100);
      }, part);
    assert.deepEqual([await inked([0.1, 0.2]), await inked([0.4, 0.6])], [true, false]);
    await page.getByRole("button", { name: "floor=1" }).click();
    assert.equal(await inked([0.1, 0.2]), false);
    await page.getByRole("button", { name: "floor=1" }).click();
  },

  async "the pointer reads values, a drag zooms, and Back undoes it"({ page }) {
    const { x, y, width } = await page.locator("#plot").boundingBox();
    await page.mouse.move(x + width * 0.4, y + 50);
    await sees(page, "#tip", "2023-11-14 23:04:00" + "floor=2" + "44.50" + "floor=1" + "24.50");
    await page.mouse.down();
    await page.mouse.move(x + width - 2, y + 50);
    await page.mouse.up();
    await sees(page, "#facts", "2 series · 10 rows");
    await page.goBack();
    await sees(page, "#facts", "2 series · 20 rows");
    await page.mouse.move(0, 0);
  },

  async "the keyboard alone reads values, filters, and picks a measurement"({ page }) {
    await page.getByLabel("Refresh every").focus();
    await press(page, "Tab", "Home", "ArrowRight", "ArrowDown");
    await sees(page, "#spoken", "floor=2: 41.50 at 2023-11-14 23:01:00");
    await page.getByRole("button", { name: "Add a filter" }).press("Enter");
    await press(page, "Enter");
    await sees(page, "#options li", "2");
    await press(page, "ArrowDown", "Enter");
    await sees(page, "#facts", "1 series · 10 rows");
    await closeList(page);
    await page.locator("#m").press("Enter");
    await page.keyboard.type("TOT\n");
    await sees(page, "#legend", "bytes");
    assert.equal(await page.evaluate(() => document.activeElement.id), "m");
  },

  async "integers keep every digit in the legend, the table and the CSV"({ page }) {
    await page.getByLabel("Function").selectOption("raw");
    await sees(page, "#legend", "9,223,372,036,854,775,807");
    await page.getByRole("button", { name: "Table" }).click();
    await sees(page, "#tables tr", "2023-11-14 23:00:00" + "9223372036854775807");
    const [download] = await Promise.all([page.waitForEvent("download"), page.click("#csv")]);
    assert.match(
      await text(await download.createReadStream()),
      /^name,tags,time,bytes\ntotal,.*,2023-11-14T22:00:00Z,9223372036854775807\n/,
    );
  },

  async "names and values stay text, in the page and in its statements"({ page, url }) {
    const [measurement, key] = [HOSTILE.replace(/[ ,]/g, "\\$&"), HOSTILE.replace(/[ ,=]/g, "\\$&")];
    const tag = `t${key}`;
    await write(url, "hostile", [
      `${measurement},${tag}=${key} ${key}=1,words=${JSON.stringify(HOSTILE)} ${START}`,
      `${measurement},${tag}=plain ${key}=2 ${START}`,
    ]);
    await page.goto(`${url}#db=hostile`);
    await page.getByRole("button", { name: "Show the newest data" }).click();
    await sees(page, "#facts", "2 series");
    await page.getByRole("button", { name: "Add a filter" }).click();
    await page.getByRole("option", { name: HOSTILE }).click();
    await sees(page, "#options li", "plain");
    await page.locator("#search").fill(HOSTILE);
    await press(page, "Enter");
    await sees(page, "#facts", "1 series");
    await press(page, "Escape");
    await page.reload();
    await sees(page, "#legend", HOSTILE);
    await page.locator("#plot").press("End");
    for (const place of ["#m", "#field", "#by", "#filters", "#legend", "#tip"]) await sees(page, place, HOSTILE);
    await run(page, "SELECT words FROM /script/");
    await sees(page, "#tables td", HOSTILE);
    await run(page, `SELECT 1 FROM m "<script>alert(3)</script>"`);
    await sees(page, "#notice .error", "<script>alert(3)</script>");
    assert.equal(await page.locator("main script, main img, dialog script, dialog img").count(), 0);
  },

  async "no stored text turns the direction of the page, or runs in a spreadsheet"({ page, url }) {
    const [turned, shown] = ["a\u202eb\u2067c\u200f", String.raw`a\u{202e}b\u{2067}c\u{200f}`];
    await write(url, "turned", [`${turned},${turned}=${turned} ${turned}=-1,words="=1+1${turned}" ${START}`]);
    const isPlain = async () => assert.doesNotMatch(await page.innerText("body"), /\p{Bidi_Control}/u);
    await page.goto(`${url}#db=turned`);
    await page.getByRole("button", { name: "Show the newest data" }).click();
    await sees(page, "#legend", shown);
    await page.locator("#plot").press("End");
    for (const place of ["#m", "#field", "#tip"]) await sees(page, place, shown);
    await page.getByRole("button", { name: "Add a filter" }).click();
    await page.getByRole("option", { name: shown }).click();
    await page.getByPlaceholder(`Search values of ${shown}`).waitFor();
    await sees(page, "#options li", shown);
    await isPlain();
    await closeList(page);
    await run(page, `DROP MEASUREMENT "${turned}"`);
    await sees(page, "#change", shown);
    await press(page, "Enter");
    await run(page, "SELECT words FROM /a/");
    await sees(page, "#tables td", shown);
    await isPlain();
    const [download] = await Promise.all([page.waitForEvent("download"), page.click("#csv")]);
    assert.ok((await text(await download.createReadStream())).endsWith(`,'=1+1${turned}\n`));
  },

  async "an address only reads, and a change needs Run and a confirmation"({ page, url, quorate }) {
    const changes = [
      "CREATE DATABASE planted",
      "SELECT * INTO copy FROM /script/",
      "SHOW DATABASES; DROP DATABASE hostile",
    ];
    for (const q of changes) {
      await page.goto(`${url}#${new URLSearchParams({ db: "hostile", q, refresh: "5s", mayChange: "true" })}`);
      await page.reload();
      await sees(page, "#notice", "The statement was not run");
    }
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await sees(page, "#change", "DROP DATABASE hostile");
    // The button that has the focus is the harmless one.
    await press(page, "Enter");
    assert.doesNotMatch(quorate("db", "ls") + quorate("schema", "hostile"), /planted|copy/);
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await page.getByRole("button", { name: "Run it" }).click();
    await sees(page, "#tables", "home");
    assert.doesNotMatch(quorate("db", "ls"), /hostile/);
    // The words that a statement takes without quotes come from fixed lists.
    await page.goto(`${url}#${ROOMS}&fn=constructor&every=1s);DROP`);
    await sees(page, "#facts", "2 series · 20 rows");
  },

  async "an answer that ends early is an error, not a shorter plot"({ page }) {
    const series = [{ name: "room", columns: ["time", "v"], values: [["2023-11-14T22:00:00Z", 1]], partial: true }];
    const body = `${JSON.stringify({ results: [{ statement_id: 0, series, partial: true }] })}\n`;
    await page.route("**/query", (route) => route.fulfill({ body }), { times: 1 });
    await page.getByRole("button", { name: "Refresh now" }).click();
    await sees(page, "#notice", "before the answer was complete");
    await page.getByRole("button", { name: "Try again" }).click();
    await sees(page, "#facts", "2 series · 20 rows");
  },

  async "the policy forbids markup and frames"({ url, browser }) {
    const site = createServer((_, response) =>
      response.setHeader("Content-Type", "text/html").end(`<iframe src="${url}"></iframe>`),
    );
    await once(site.listen(0, "127.0.0.1"), "listening");
    const page = await browser.newPage();
    try {
      await page.goto(`http://127.0.0.1:${site.address().port}/`);
      assert.match(page.frames()[1].url(), /^chrome-error:/);
      await page.goto(url);
      await assert.rejects(
        page.evaluate(() => (document.body.innerHTML = "<b>")),
        /TrustedHTML/,
      );
    } finally {
      await page.close();
      site.close();
    }
  },

  async "axes have exact labels for any values, and follow the clock when it changes"({ page }) {
    const { values, prefixed, times } = await page.evaluate(async () => {
      const { timeTicks, valueTicks } = await import("./page/axes.js");
      const ranges = [
        [0, 0],
        [-5, -5],
        [0.1, 0.3],
        [1e6, 1e6 + 1],
        [2 ** 63, 2 ** 63],
        [-1.4e308, 1.4e308],
        [1e-9, 3e-9],
        [0, 5e-324],
      ];
      const day = { from: Date.parse("2023-03-25T23:00:00Z"), to: Date.parse("2023-03-26T22:00:00Z") };
      return {
        values: ranges.map(([low, high]) => ({ low, high, ticks: valueTicks(low, high, 6) })),
        prefixed: [4e4, 1.5e6, 7e9, 3e12].map((high) => valueTicks(0, high, 4).map(({ label }) => label).join(" ")),
        times: timeTicks(day, 4),
      };
    });
    assert.deepEqual(prefixed, ["0 10k 20k 30k 40k", "0 500k 1M 1.5M", "0 2G 4G 6G 8G", "0 1T 2T 3T"]);
    const read = (label) => label.replaceAll(",", "").replace(/[kMGTPE]/, (it) => `e${" kMGTPE".indexOf(it) * 3}`);
    for (const { low, high, ticks } of values) {
      const isExact = ({ at, label }) => Math.abs(read(label) - at) <= Math.abs(at) * 1e-14;
      assert.ok(ticks[0].at <= low && high <= ticks.at(-1).at && ticks.length > 1, JSON.stringify(ticks));
      assert.ok(ticks.every(isExact), JSON.stringify(ticks));
    }
    assert.deepEqual(
      times.map(({ label }) => label),
      ["Mar 26", "06:00", "12:00", "18:00", "Mar 27"],
    );
  },

  async "an empty result names a mistyped field or measurement"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await run(page, 'SELECT mean("temprature") AS t FROM room WHERE time > 0');
    await sees(page, "#result", "room has no field temprature.");
    await sees(page, "#result", "temperature");
    await run(page, "SELECT * FROM rom");
    await sees(page, "#result", "There is no measurement rom.");
    await run(page, "SELECT mean(temperature) AS t FROM room WHERE time < 0");
    await sees(page, "#result", "nothing matched it");
  },

  async "the keyboard completes keywords, measurements, fields, tags and their values"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await sees(page, "#facts", "2 series · 20 rows");
    const editor = page.getByLabel("InfluxQL");
    await editor.fill("");
    await complete(page, "sel", "SELECT");
    await complete(page, "mea", "mean()");
    await complete(page, "tem", "temperature");
    await complete(page, ") fr", "FROM");
    await complete(page, "ro", "room");
    await complete(page, " wh", "WHERE");
    await complete(page, "fl", "floor");
    await page.keyboard.type(" = '");
    await sees(page, "#suggestions li:first-child", "1value");
    await fits(page, "#suggestions");
    await press(page, "ArrowDown", "ArrowDown", "Enter");
    assert.equal(await editor.inputValue(), "SELECT mean(temperature) FROM room WHERE floor = '2'");
    await press(page, "Enter");
    await sees(page, "#result", "50");

    // Enter runs the statement although the list is open, and Escape gives Tab back to the browser.
    await editor.fill("SELECT * FROM ro");
    await sees(page, "#suggestions", "room");
    await press(page, "Enter");
    await sees(page, "#result", "There is no measurement ro.");
    await press(page, "Control+Space");
    await sees(page, "#suggestions", "room");
    await press(page, "Escape", "Tab");
    assert.equal(await page.evaluate(() => document.activeElement.textContent), "Run");
  },

  async "suggestions follow the place in the statement, and quote what needs it"({ page, url }) {
    const many = Array.from({ length: 300 }, (_, at) => `m${at},id=${at} v=1 ${START}`);
    const hosts = Array.from({ length: 300 }, (_, at) => `cpu,host=h${at} idle=1 ${START}`);
    await write(url, "names", [...many, ...hosts, `disk\\ io,name=it's a"b=1,limit=2,read_bytes=3 ${START}`]);
    const signs = ["servers.web2.load,host=web-1.lan if-in=1,out=2", "if-octets v=1", "°C v=1", "km/h v=1", "5xx.rate v=1"];
    await write(url, "names", signs.map((line) => `${line} ${START}`));
    const cases = {
      "SELECT * FROM servers.web2|": ['SELECT * FROM "servers.web2.load"'],
      "SELECT * FROM servers.|": ['SELECT * FROM "servers.web2.load"'],
      "SELECT * FROM cpu,autogen.servers.w|": ['SELECT * FROM cpu,autogen."servers.web2.load"'],
      "SELECT * FROM autogen.cp|": ["SELECT * FROM autogen.cpu"],
      "SELECT * FROM if-oct| LIMIT 1": ['SELECT * FROM "if-octets" LIMIT 1'],
      "SELECT * FROM if-cp|": [],
      "SELECT * FROM °|": ['SELECT * FROM "°C"'],
      "SELECT * FROM km/|": ['SELECT * FROM "km/h"'],
      "SELECT * FROM 5xx.r|": ['SELECT * FROM "5xx.rate"'],
      'SELECT max(if-i|) FROM "servers.web2.load"': ['SELECT max("if-in") FROM "servers.web2.load"'],
      'SELECT 1-ou| FROM "servers.web2.load"': ['SELECT 1-out FROM "servers.web2.load"'],
      'SELECT * FROM "servers.web2.load" WHERE host=web-1|': [`SELECT * FROM "servers.web2.load" WHERE host='web-1.lan'`],
      "SHOW TAG |": ["SHOW TAG KEYS ", "SHOW TAG VALUES "],
      "SHOW MEASUREMENTS ON nam|": ["SHOW MEASUREMENTS ON names"],
      "SHOW TAG VALUES FROM cpu WITH KEY = |": ["SHOW TAG VALUES FROM cpu WITH KEY = host"],
      "SELECT * FROM dis|": ['SELECT * FROM "disk io"'],
      "SELECT * FROM m99|": ["SELECT * FROM m99"],
      "SELECT * FROM home..ro|": ["SELECT * FROM home..room"],
      'SELECT li| FROM "disk io"': ['SELECT "limit" FROM "disk io"'],
      'SELECT "a"| FROM "disk io"': [],
      'SELECT "a\\"| FROM "disk io"': ['SELECT "a\\"b" FROM "disk io"'],
      'SELECT "byt|es" FROM "disk io"': ['SELECT "read_bytes" FROM "disk io"'],
      'SELECT * FROM "disk io" WHERE "name"::tag = |': [`SELECT * FROM "disk io" WHERE "name"::tag = 'it\\'s'`],
      "SELECT * FROM cpu WHERE host = 'h99|": ["SELECT * FROM cpu WHERE host = 'h99'"],
      "SELECT * FROM m1; SELECT 2 * idl| FROM /^cp/": ["SELECT * FROM m1; SELECT 2 * idle FROM /^cp/"],
      "SELECT max(x) FROM (SELECT idl| FROM cpu)": ["SELECT max(x) FROM (SELECT idle FROM cpu)"],
      "SELECT * FROM cpu GROUP BY time(1m), ho|": ["SELECT * FROM cpu GROUP BY time(1m), host"],
      "SELECT * FROM cpu GROUP BY host fill(pre|": [
        "SELECT * FROM cpu GROUP BY host fill(previous",
        "SELECT * FROM cpu GROUP BY host fill(previous, 30d",
      ],
      "SELECT * FROM cpu GROUP BY time(1|)": ["SELECT * FROM cpu GROUP BY time(1mo)", "SELECT * FROM cpu GROUP BY time(1y)"],
      "SELECT * FROM cpu WHERE time > $f|": ["SELECT * FROM cpu WHERE time > $from"],
      "SELECT sum(idle OFF|) FROM cpu": ["SELECT sum(idle OFFSET ) FROM cpu"],
      "SELECT sum(v FROM m99|) FROM cpu": ["SELECT sum(v FROM m99) FROM cpu"],
      "SELECT sum(idl| FROM cpu) FROM m1": ["SELECT sum(idle FROM cpu) FROM m1"],
      "SELECT sum(v FROM m1) * max(idl|) FROM cpu": ["SELECT sum(v FROM m1) * max(idle) FROM cpu"],
      "SELECT sum(idle WHERE host = 'h99|) FROM cpu": ["SELECT sum(idle WHERE host = 'h99') FROM cpu"],
      "SELECT sum(idle IGN|) FROM cpu": ["SELECT sum(idle IGNORING ) FROM cpu"],
      "SELECT sum(v FROM m1 IGNORING hos|) FROM cpu": ["SELECT sum(v FROM m1 IGNORING host) FROM cpu"],
      "SELECT last(idle IGNORING host fill(|)) FROM cpu": [
        "SELECT last(idle IGNORING host fill(previous)) FROM cpu",
        "SELECT last(idle IGNORING host fill(previous, 30d)) FROM cpu",
      ],
      "SELECT cas| FROM cpu": ["SELECT CASE WHEN  FROM cpu"],
      "SELECT CASE WHEN idl| FROM cpu": ["SELECT CASE WHEN idle FROM cpu"],
      "SELECT CASE WHEN idle > 1 THEN 1 E|": ["SELECT CASE WHEN idle > 1 THEN 1 ELSE ", "SELECT CASE WHEN idle > 1 THEN 1 END "],
      "SELECT CASE WHEN idle > 1 THEN 1 END FR|": ["SELECT CASE WHEN idle > 1 THEN 1 END FROM "],
      "SELECT * FROM cpu WHERE date_|": ["SELECT * FROM cpu WHERE date_part("],
      "SELECT * FROM cpu WHERE date_part('ho|": ["SELECT * FROM cpu WHERE date_part('hour', time)"],
      "SELECT max(idle) FROM cpu ORDER BY me|": ["SELECT max(idle) FROM cpu ORDER BY mean("],
      "SELECT * FROM cpu WHERE host =~ /h|": [],
      "SELECT * FROM cpu -- whe|": [],
      "CREATE USER a WITH PASSWORD 'se|": [],
    };
    const found = await page.evaluate(async (texts) => {
      const [{ placesOf }, { suggestions }] = await Promise.all([import("./page/syntax.js"), import("./page/suggestions.js")]);
      const completed = async (marked) => {
        const text = marked.replace("|", "");
        const { place, found: all } = await suggestions(placesOf(text, marked.indexOf("|")), { db: "names", m: "", rp: "" });
        return [marked, all.map(({ insert }) => text.slice(0, place.start) + insert + text.slice(place.end))];
      };
      // No beginning of a statement makes the page fail.
      for (const text of texts) for (let at = 0; at <= text.length; at++) placesOf(text, at);
      const results = [];
      for (const text of texts) results.push(await completed(text));
      return Object.fromEntries(results);
    }, Object.keys(cases));
    assert.deepEqual(found, cases);
  },

  async "the history outlasts a reload, only reads, and has no passwords"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await sees(page, "#facts", "2 series · 20 rows");
    const editor = page.getByLabel("InfluxQL");
    await run(page, "SHOW TAG KEYS");
    await sees(page, "#tables", "floor");
    await run(page, "SHOW MEASUREMENTS");
    await sees(page, "#tables", "total");
    await run(page, "CREATE USER nobody WITH PASSWORD 'hidden'");
    await sees(page, "#change", "CREATE USER");
    await press(page, "Enter");
    assert.doesNotMatch(await page.evaluate(() => JSON.stringify(localStorage) + location.href), /hidden/);
    await page.goto(`${url}#db=names&q=SHOW+DATABASES`);
    await page.reload();
    await sees(page, "#tables", "home");
    await editor.focus();
    for (const [key, expected] of [
      ["Control+ArrowUp", "SHOW MEASUREMENTS"],
      ["ArrowUp", "SHOW TAG KEYS"],
      ["ArrowDown", "SHOW MEASUREMENTS"],
      ["ArrowDown", "SHOW DATABASES"],
    ]) {
      await press(page, key);
      assert.equal(await editor.inputValue(), expected);
    }
    await press(page, "Tab", "Tab", "Enter");
    await sees(page, "#options li", "SHOW MEASUREMENTS" + "home");
    await fits(page, "#picker");
    await page.keyboard.type("tag keys\n");
    await sees(page, "#tables", "floor");
    assert.match(page.url(), /db=home/);
    await page.getByRole("button", { name: "History" }).click();
    await page.getByRole("option", { name: "DROP DATABASE hostile" }).click();
    await sees(page, "#notice", "The statement was not run");
    await page.getByRole("button", { name: "History" }).click();
    await page.getByRole("button", { name: "Clear" }).click();
    await sees(page, "#picker-note", "No statements");
    await closeList(page);
  },

  async "a finger completes and recalls statements on a phone"({ url, browser }) {
    const page = await browser.newPage({ viewport: { width: 360, height: 640 }, hasTouch: true, isMobile: true });
    try {
      await page.goto(`${url}#${ROOMS}`);
      await sees(page, "#facts", "2 series · 20 rows");
      await page.getByLabel("InfluxQL").tap();
      await page.getByLabel("InfluxQL").fill("SHOW FIELD KEYS FROM ");
      await sees(page, "#suggestions", "total");
      await fits(page, "#suggestions");
      await page.getByRole("option", { name: "total" }).tap();
      await page.getByRole("button", { name: "Run", exact: true }).tap();
      await sees(page, "#tables", "bytes");
      await page.getByRole("button", { name: "History" }).tap();
      await sees(page, "#options li", "SHOW FIELD KEYS FROM total");
      await fits(page, "#picker");
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
    } finally {
      await page.close();
    }
  },

  async "the cluster view shows each notice once"({ page, url }) {
    const notice = (kind, detail, more) => ({ kind, detail, stops: false, information: false, ...more });
    const full = notice("disk_full", "the disk is full: free some space", { stops: true });
    const clock = notice("clock", "the clock is wrong");
    // The gateway makes no problem of these, although only the first is marked as information.
    const others = [
      notice("refilling", "free some space", { information: true }),
      notice("copies", "keep their other replicas"),
      notice("unreached", "check each address"),
    ];
    const reporting = (notices) => (status) => {
      const [first] = status.nodes;
      status.nodes = [
        { ...first, notices: [full, clock, ...notices] },
        { ...first, id: 2, name: "n2", notices: [full] },
      ];
      status.problems = [
        { severity: "error", text: `n1, n2: ${full.detail}` },
        { severity: "warning", text: `n1: ${clock.detail}` },
      ];
    };
    await withCluster({ page, url }, reporting(others), async () => {
      await sees(page, "#problems", `n1, n2: ${full.detail}`);
      await sees(page, "#problems", `n1: ${clock.detail}`);
      assert.deepEqual(
        await page.locator("#notices tbody tr").allTextContents(),
        others.map(({ kind, detail }) => `n1${kind}${detail}`),
      );
    });
    await withCluster({ page, url }, reporting([]), () => sees(page, "#notices", "All notices are among the problems"));
  },

  async "a certificate that does not expire ends never"({ page, url }) {
    const ends = [Date.parse("9999-12-31T23:59:59Z") / 1000, START, null];
    const change = (status) => {
      status.nodes = ends.map((end, id) => ({ ...status.nodes[0], id, name: `n${id}`, certificate_expires_s: end }));
    };
    await withCluster({ page, url }, change, async () => {
      await sees(page, "#nodes", "n2");
      assert.deepEqual(await page.locator("#nodes td:last-child").allTextContents(), ["never", "2023-11-14", ""]);
    });
  },

  async "a switch shows all times in UTC, and is remembered"({ page, url }) {
    const toggle = () => page.getByRole("button", { name: "Times are in" }).press("Enter");
    const picture = () => page.locator("#lines").evaluate((canvas) => canvas.toDataURL());
    await page.goto(`${url}#${ROOMS}`);
    await sees(page, "#facts", "2 series · 20 rows");
    await sees(page, "#zone", "Europe/Berlin");
    await sees(page, "#range", "2023-11-14 23:00:00 to 23:20:00");
    const [address, inBerlin] = [page.url(), await picture()];
    await page.getByRole("button", { name: "Usage" }).focus();
    await press(page, "Tab", "Space");
    await sees(page, "#zone", "UTC");
    await sees(page, "#range", "2023-11-14 22:00:00 to 22:20:00");
    assert.ok((await picture()) !== inBerlin, "the axis was not drawn again");
    assert.equal(page.url(), address);

    await page.reload();
    await sees(page, "#legend", "floor=1");
    await page.locator("#plot").press("End");
    for (const place of ["#tip", "#spoken"]) await sees(page, place, "2023-11-14 22:19:00");
    const ticks = await page.evaluate(async () => {
      const { timeTicks } = await import("./page/axes.js");
      const between = (from, to) =>
        timeTicks({ from: Date.parse(from), to: Date.parse(to) }, 4).map(
          ({ at, label }) => `${label} = ${new Date(at).toISOString().slice(5, 16)}`,
        );
      return [between("2023-03-25T23:00Z", "2023-03-26T13:00Z"), between("2023-11-15", "2024-02-15")];
    });
    assert.deepEqual(ticks, [
      ["Mar 26 = 03-26T00:00", "06:00 = 03-26T06:00", "12:00 = 03-26T12:00"],
      ["Dec = 12-01T00:00", "2024 = 01-01T00:00", "Feb = 02-01T00:00"],
    ]);

    await page.getByLabel("Time range").selectOption("custom");
    await sees(page, "#range-dialog", "Times are in UTC.");
    assert.equal(await page.inputValue("#from"), "2023-11-14T22:00");
    await page.fill("#from", "2023-11-14T22:10");
    await press(page, "Enter");
    await sees(page, "#facts", "2 series · 10 rows");
    assert.match(page.url(), /range=2023-11-14T22:10:00Z\.\.2023-11-14T22:20:00Z/);
    await page.getByRole("button", { name: "Table" }).click();
    await sees(page, "#tables th", "time (UTC)");
    await sees(page, "#tables td", "2023-11-14 22:15:00");
    await toggle();
    await sees(page, "#tables th", "time (Europe/Berlin)");
    await sees(page, "#tables td", "2023-11-14 23:15:00");

    // The other views follow too, although their data stays the same.
    const change = (status) => Object.assign(status.shards[0], { start: START * 1e9 });
    await withCluster({ page, url }, change, async () => {
      await sees(page, "#shards", "2023-11-14 23:00");
      await toggle();
      await sees(page, "#shards", "2023-11-14 22:00");
    });
    const json = await (await fetch(`${url}api/usage?db=home`)).json();
    json.usage.measured = "2023-11-14T22:00:00Z";
    await page.route("**/api/usage*", (route) => route.fulfill({ json }));
    await page.getByRole("button", { name: "Usage" }).click();
    await sees(page, "#totals", "Measured at 22:00:00");
    await toggle();
    await sees(page, "#totals", "Measured at 23:00:00");
    await page.unroute("**/api/usage*");
  },

  async "the switch for UTC fits a phone, even with a long name"({ url, browser }) {
    const phone = { viewport: { width: 390, height: 740 }, hasTouch: true, isMobile: true };
    const page = await browser.newPage({ ...phone, timezoneId: "America/North_Dakota/New_Salem" });
    try {
      await page.goto(`${url}#${ROOMS}`);
      await sees(page, "#facts", "2 series · 20 rows");
      assert.equal(await page.innerText("#zone"), "New_Salem");
      await fits(page, "#zone");
      const isCut = (all) => all.some((it) => it.scrollWidth > it.clientWidth);
      assert.equal(await page.locator("html, nav button, #zone-name").evaluateAll(isCut), false);
      await page.locator("#account").evaluate((it) => (it.hidden = false));
      await fits(page, "#log-out");
      assert.equal(await page.locator("html, nav button, #zone-name").evaluateAll(isCut), false);
      await page.tap("#zone");
      await sees(page, "#range", "2023-11-14 22:00:00");
    } finally {
      await page.close();
    }
  },

  async "the editor colours a statement, and leaves names plain"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await sees(page, "#highlights .function", "mean");
    const editor = page.getByLabel("InfluxQL");
    // Each coloured part is written as its kind's first letter, and its text in brackets.
    const marked = () =>
      page.locator("#highlights").evaluate((layer) => {
        const mark = ({ className, textContent }) => (className ? `${className[0]}[${textContent}]` : textContent);
        return [...layer.childNodes].map(mark).join("");
      });
    for (const expected of [
      `k[select] f[MEAN]("from") / n[2.5] k[FROM] r[/a\\/--b/] k[WHERE] h = t['it\\'s'] k[AND] time > f[now]() - n[1h30m]`,
      "c[-- SELECT 'a']\nk[SELECT] f[max] c[/* 1 */] (v::k[float]) k[FROM] m k[GROUP] k[BY] f[time](n[1mo]) c[/* open]",
      "k[SELECT] k[CASE] k[WHEN] f[date_part](t['hour'], time) < n[7] k[THEN] f[coalesce](case, n[0]) k[ELSE] else k[END]",
      "k[SELECT] case, when + then, coalesce, date_part, float, maen(v) k[FROM] case k[WHERE] else = t['open]",
      "k[SELECT] f[sum](v k[FROM] m k[WHERE] h =~ r[/a/] k[OFFSET] n[1w]) k[FROM] m\n\n",
      "k[SELECT] f[last](ignoring k[IGNORING] ignoring, h f[fill](previous, n[30d])) k[FROM] ignoring",
      "<img src=x onerror=alert(n[1])> t['<b>&amp;']",
    ]) {
      await editor.fill(expected.replace(/[kftnrc]\[(.*?)\]/g, "$1"));
      assert.equal(await marked(), `${expected}\n`);
    }

    // The layer also follows completion, Undo and the history.
    await run(page, "SHOW DATABASES");
    await sees(page, "#tables", "home");
    await editor.fill("");
    await complete(page, "sel", "SELECT");
    assert.equal(await marked(), "k[SELECT] \n");
    await press(page, "Control+z");
    assert.equal(await page.textContent("#highlights"), `${await editor.inputValue()}\n`);
    await press(page, "Control+ArrowUp");
    assert.equal(await marked(), "k[SHOW] k[DATABASES]\n");

    // A later scene expects the history to be empty.
    await page.getByRole("button", { name: "History" }).click();
    await page.getByRole("button", { name: "Clear" }).click();
    await closeList(page);
  },

  async "the colours wrap and scroll with the text, and the text is always legible"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await sees(page, "#facts", "2 series · 20 rows");
    const editor = page.getByLabel("InfluxQL");
    const line = `SELECT\tmax(${"long_".repeat(40)}),  1h FROM /m/ WHERE a = '${"° 温度 ".repeat(20)}' -- note\n`;
    await editor.fill(line.repeat(10));
    const areAligned = () => {
      const [layer, text] = ["highlights", "statement"].map((id) => {
        const it = document.getElementById(id);
        return JSON.stringify([it.getBoundingClientRect(), it.clientWidth, it.scrollHeight, it.scrollTop]);
      });
      return layer === text;
    };
    for (const width of [390, 777, 1280]) {
      await page.setViewportSize({ width, height: 720 });
      for (const top of [45, 1e6]) {
        assert.ok(await editor.evaluate((it, to) => Object.assign(it, { scrollTop: to }).scrollTop > 0, top));
        for (let tries = 0; !(await page.evaluate(areAligned)); tries++) assert.ok(tries < 500, `at ${width} pixels`);
      }
    }

    const styles = (selector, property) =>
      page.locator(selector).evaluateAll((all, name) => all.map((it) => getComputedStyle(it)[name]), property);
    const luminance = (colour) => {
      const linear = (part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4);
      const [red, green, blue] = colour.match(/\d+/g).map((part) => linear(part / 255));
      return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
    };
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      const [background] = await styles("#editor", "backgroundColor");
      const colours = new Set(await styles("#highlights span", "color"));
      assert.equal(colours.size, 6);
      for (const colour of colours) {
        const [darker, lighter] = [colour, background].map(luminance).sort((a, b) => a - b);
        assert.ok((lighter + 0.05) / (darker + 0.05) >= 4.5, `${colour} on ${background}`);
      }
    }

    // Wherever the layer is not in use, the textarea shows its own text.
    const isTransparent = async () => (await styles("#statement", "color"))[0] === "rgba(0, 0, 0, 0)";
    assert.equal(await isTransparent(), true);
    await page.emulateMedia({ forcedColors: "active" });
    assert.deepEqual([await isTransparent(), await page.isVisible("#highlights")], [false, false]);
    await page.emulateMedia({ forcedColors: "none" });
    for (const plain of ["SELECT 1 ".repeat(600), "SELECT 'a\u202eb'", ""]) {
      await editor.fill(plain);
      assert.deepEqual([await isTransparent(), await page.textContent("#highlights")], [false, ""]);
    }
  },

  async "all views fit a phone, and follow dark mode"({ page, url }) {
    await page.goto(`${url}#${ROOMS}`);
    await page.setViewportSize({ width: 360, height: 740 });
    await page.emulateMedia({ colorScheme: "dark" });
    for (const [view, place, expected] of [
      ["Cluster", "#policies", "home"],
      ["Usage", "#measurements", "room"],
      ["Explore", "#legend", "floor=1"],
    ]) {
      await page.getByRole("button", { name: view }).click();
      await sees(page, place, expected);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
    }
    assert.match(
      await page.evaluate(() => getComputedStyle(document.body).backgroundColor),
      /^rgb\(\d\d, \d\d, \d\d\)/,
    );
  },

  async "the page asks for a token, keeps it out of addresses, and obeys its rights"({ page, url, quorate }) {
    const reader = quorate("token", "create", "reader", "--database", "home", "--role", "read");
    const admin = quorate("token", "create", "boss", "--role", "admin");
    // The gateway hears of new tokens a moment later. Until then it serves anybody, or refuses them.
    const status = async (/** @type {string} */ token) =>
      (await fetch(`${url}api/cluster`, { headers: { Authorization: `Bearer ${token}` } })).status;
    for (let tries = 0; (await status(reader)) !== 403 || (await status(admin)) !== 200; tries++)
      assert.ok(tries < 5000);
    /** @type {string[]} */
    const addresses = [];
    page.on("request", (request) => addresses.push(request.url()));
    page.on("framenavigated", (frame) => addresses.push(frame.url()));

    await page.reload();
    await enter(page, "mistyped");
    await sees(page, "#login-error", "does not know that token");
    await enter(page, reader);
    await sees(page, "#legend", "floor=1");
    await page.reload();
    await sees(page, "#legend", "floor=1");
    await page.getByRole("button", { name: "Usage" }).click();
    await sees(page, "#measurements tr", "floor");
    assert.equal(await page.locator("#senders").isVisible(), false);
    await page.getByRole("button", { name: "Cluster" }).click();
    await sees(page, "#cluster-notice", "token 'reader' may not");
    await page.locator("#cluster-notice button").click();
    await enter(page, admin);
    await sees(page, "#nodes tr", "n1" + "up" + "leader");
    const forget = page.getByRole("button", { name: "Log out" });
    await page.setViewportSize({ width: 360, height: 740 });
    assert.ok(await forget.evaluate((it) => it.scrollWidth <= it.clientWidth && it.getBoundingClientRect().right <= 360));
    await fits(page, "#zone");
    await forget.click();
    await sees(page, "#login-dialog", "Log in");
    assert.equal(await page.locator("#overview").isVisible(), false);
    assert.ok(
      addresses.length > 10 && !addresses.some((address) => address.includes(reader) || address.includes(admin)),
    );
  },

  async "a user logs in with a name and a password, and has a history of their own"({ page, url, quorate }) {
    const [name, password] = ["zoë", " pä:ss €"];
    quorate("ql", "home", `CREATE USER "${name}" WITH PASSWORD '${password}' WITH ALL PRIVILEGES`);
    const headers = { Authorization: `Basic ${Buffer.from(`${name}:${password}`).toString("base64")}` };
    // An early try would count as a wrong guess, so a token tells when the gateway has heard of the user.
    const later = { Authorization: `Bearer ${quorate("token", "create", "later", "--role", "admin")}` };
    for (const shown of [later, headers]) {
      for (let tries = 0; !(await fetch(`${url}api/cluster`, { headers: shown })).ok; tries++) assert.ok(tries < 5000);
    }
    for (const width of [1280, 360]) {
      await page.setViewportSize({ width, height: 740 });
      await page.goto(`${url}#${ROOMS}`);
      await page.reload();
      await sees(page, "#login-dialog", "Log in");
      await fits(page, "#login-dialog");
      await page.keyboard.type(name);
      await press(page, "Tab");
      await page.keyboard.type("wrong\n");
      await sees(page, "#login-error", "The name or the password is wrong.");
      assert.equal(await page.evaluate(() => sessionStorage.length), 0);
      await page.keyboard.type(`${password}\n`);
      await sees(page, "#legend", "floor=1");
      await page.reload();
      await sees(page, "#legend", "floor=1");
      await run(page, "SHOW USERS");
      await sees(page, "#tables", name);
      await page.getByRole("button", { name: "Log out" }).click();
      await sees(page, "#login-dialog", "Log in");
      assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    }
    await enter(page, later.Authorization.slice("Bearer ".length));
    await page.getByRole("button", { name: "History" }).click();
    await sees(page, "#picker-note", "No statements");
  },
};
