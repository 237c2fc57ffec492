// The view of the cluster: problems, nodes, replicas, hints and notices.
//
// Invariant: the gateway judges what is sound and what is a problem, as `quorate status` does. This file only shows it.

import { go } from "./address.js";
import { RequestError, cluster as fetchCluster } from "./api.js";
import { byId, element, fill, section } from "./dom.js";
import { failure } from "./failure.js";
import { brief, count, localTime, size } from "./format.js";

/**
 * The parts of the gateway's answer that the view uses. `quorate status --help` explains most keys.
 * @typedef {{kind: string, detail: string, stops: boolean, information: boolean}} Notice
 * @typedef {{id: number, name: string, addr: string, zone: ?string, state: string, role: ?string, lag: ?number,
 *   version: ?string, poisoned: ?boolean, shard_bytes: ?number, journal_bytes: ?number,
 *   certificate_expires_s: ?number, notices: ?Notice[]}} Member
 * @typedef {{name: string, state: string, behind: boolean, compared: boolean}} Replica
 * @typedef {{id: number, database: string, policy: string, start: number, end: number, replicas: Replica[]}} Shard
 * @typedef {{database: string, policy: string, shards: number, replicas: number, sound: number, behind: number,
 *   without_quorum: number}} Policy
 * @typedef {{holder: number, target: number, pending: number, quarantined: number, bytes: number,
 *   pending_bytes: ?number, in_quarantine: ?number, oldest_ns: number}} Queue
 * @typedef {{shard: number, from: ?string, to: ?string, reason: string, step: ?string, bytes: number,
 *   copied_bytes: number, waits_for: ?string}} Move
 * @typedef {{count: number, bytes: number, seconds: number, moves: Move[]}} Plan
 * @typedef {{database: string, name: string, lag_s: number, error: ?string, backfill_percent: ?number,
 *   runner: ?string, warnings: string[]}} Continuous
 * @typedef {{id: number, query: string, database: string, seconds: number}} Running
 * @typedef {{cluster: string, leader: ?number, nodes: Member[], shards: Shard[], policies: Policy[], queues: Queue[],
 *   moves: ?Plan, advice: ?string, notes: string[], continuous_queries: Continuous[], running_queries?: Running[],
 *   hints: {pending: number, delivered: number}, problems: {severity: Tone, text: string}[]}} Status
 * @typedef {"good" | "plain" | "warning" | "error"} Tone
 */

/** Milliseconds between two looks. */
const REFRESH = 2000;
const MAX_SHARDS = 100;
const MAX_MOVES = 20;
/** The last second of the year 9999, which RFC 5280 takes for the end of a certificate that does not expire. */
const NEVER_EXPIRES_S = 253_402_300_799;

/** The answer on display. An equal one is not drawn again, so that selected text stays selected. */
let drawn = "";
addEventListener("zonechange", () => drawn && show(JSON.parse(drawn)));

/**
 * @param {AbortSignal} signal
 * @returns {Promise<number>} Milliseconds until the next refresh; NaN for none.
 */
export async function cluster(signal) {
  try {
    /** @type {Status} */
    const status = await fetchCluster(signal);
    fill(byId("cluster-notice"));
    byId("overview").hidden = false;
    if (JSON.stringify(status) !== drawn) show(status);
    drawn = JSON.stringify(status);
  } catch (error) {
    if (signal.aborted) return NaN;
    byId("overview").hidden = true;
    fill(
      byId("cluster-notice"),
      failure(error, () => go({})),
    );
    if (error instanceof RequestError && error.isDenied) return NaN;
  }
  return REFRESH;
}

/**
 * @param {Tone} tone
 * @param {string} text
 */
const badge = (tone, text) => element("span", { className: `badge ${tone}` }, text);

/** @param {number} ns */
const minute = (ns) => localTime(ns / 1e6).slice(0, 16);

/** @param {Status} status */
function show(status) {
  fill(byId("figures"), ...figures(status));
  const problems = status.problems.map(({ severity, text }) =>
    element("li", { className: severity }, element("b", {}, severity), text),
  );
  fill(byId("problems"), ...problems);
  const sizes = [">Shard files", ">Journal"];
  const nodes = ["Node", "State", "Role", "Address", "Zone", "Version", ">Lag", ...sizes, "Certificate ends"];
  section("nodes", nodes, status.nodes.map(nodeRow), "There are no nodes.");
  showMoves(status);
  showQueries(status);
  const policies = ["Database", "Policy", "Replicas in sync", ">Shards", ">Behind", ">Without quorum"];
  section(
    "policies",
    policies,
    status.policies.map(policyRow),
    "There are no replicas yet. They come with the first writes.",
  );
  const queues = ["Kept on", "For", ">Pending", ">Quarantined", ">Size", "Oldest"];
  section("queues", queues, queueRows(status), "No node that is up keeps writes for another node.");
  const notes = status.notes.map((note) => ["all", badge("plain", "note"), note]);
  const notices = [...status.nodes.flatMap((node) => noticeRows(node, status.problems)), ...notes];
  const none = status.nodes.some((node) => node.notices?.length)
    ? "All notices are among the problems above."
    : "No node has anything to report.";
  section("notices", ["Node", "Kind", "Notice"], notices, none);
  section(
    "shards",
    ["Shard", "Database", "Policy", "From", "To", "Replicas"],
    shardRows(status.shards),
    "There are no shards yet.",
  );
  if (status.shards.length > MAX_SHARDS) {
    const hidden = count(status.shards.length - MAX_SHARDS, "more shard");
    byId("shards").append(element("p", {}, `'quorate shard ls' lists ${hidden}.`));
  }
}

/**
 * Shows the moves that are left, or else whether a rebalance would help. The section is hidden if there is neither.
 * @param {Status} status
 */
function showMoves({ moves: plan, advice }) {
  byId("moving").hidden = !plan?.count && !advice;
  const headings = ["Shard", "From", "To", "Reason", ">Size", "Step", "Waits for"];
  section("moves", headings, plan?.moves.slice(0, MAX_MOVES).map(moveRow) ?? [], advice ?? "");
  if (!plan?.count) return;
  const time = count(Math.ceil(Math.max(plan.seconds, 1) / 60), "minute");
  const summary = `${count(plan.count, "move")} with ${size(plan.bytes)} to copy, in about ${time}.`;
  byId("moves").append(element("p", {}, summary));
}

/**
 * Shows the continuous queries if there are any, and to an admin the queries that this gateway is running.
 * @param {Status} status
 */
function showQueries({ continuous_queries: continuous, running_queries: running }) {
  byId("continuous").hidden = !continuous.length;
  const scheduled = continuous.map(({ database, name, lag_s: lag, error, warnings, backfill_percent: percent, runner }) => [
    database,
    element("b", {}, name),
    error ? badge("error", "failing") : runner ? badge("good", "running") : badge("warning", "no gateway"),
    `${lag} s`,
    percent !== null && `${percent}%`,
    error ?? warnings[0],
  ]);
  section("continuous-queries", ["Database", "Name", "State", ">Lag", ">Backfill", "Problem"], scheduled, "");
  byId("running").hidden = !running;
  const rows = (running ?? []).map(({ id, database, seconds, query }) => [
    String(id),
    database,
    `${seconds.toFixed(1)} s`,
    query,
  ]);
  section("running-queries", ["Id", "Database", ">Time", "Query"], rows, "This gateway is running no query.");
}

/** @param {Move} move */
function moveRow({ shard, from, to, reason, step, bytes, copied_bytes: copied, waits_for: waits }) {
  const percent = step === "filling" ? ` ${Math.min(99, Math.floor((100 * copied) / Math.max(bytes, 1)))}%` : "";
  const state = step ? badge(waits ? "warning" : "good", step + percent) : "planned";
  return [String(shard), from, to, reason, size(bytes), state, waits];
}

/** @param {Status} status */
function figures({ cluster: name, nodes, leader, policies, hints, problems }) {
  const figure = (/** @type {string} */ title, /** @type {string} */ value, /** @type {string} */ detail, tone = "") =>
    element(
      "div",
      { className: "card" },
      element("h2", {}, title),
      element("b", { className: tone }, value),
      element("span", {}, detail),
    );
  const sum = (/** @type {"sound" | "replicas" | "shards"} */ key) =>
    policies.reduce((all, policy) => all + policy[key], 0);
  const up = nodes.filter(({ state }) => state === "alive").length;
  const leading = nodes.find(({ id }) => id === leader);
  return [
    figure(
      "Cluster",
      problems.length ? count(problems.length, "problem") : "Healthy",
      name,
      problems[0]?.severity ?? "good",
    ),
    figure("Nodes up", `${up} of ${nodes.length}`, leading ? `${leading.name} leads` : "no leader"),
    figure(
      "Replicas in sync",
      `${brief(sum("sound"))} of ${brief(sum("replicas"))}`,
      `in ${count(sum("shards"), "shard")}`,
    ),
    figure("Pending hints", brief(hints.pending), `${brief(hints.delivered)} delivered`),
  ];
}

/** @param {Member} node */
function nodeRow(node) {
  const state =
    node.state !== "alive" ? badge("error", "down") : node.poisoned ? badge("error", "stopped") : badge("good", "up");
  const journal = node.journal_bytes !== null && size(node.journal_bytes);
  const expires = node.certificate_expires_s;
  const expiry = expires !== null && (expires >= NEVER_EXPIRES_S ? "never" : localTime(expires * 1000).slice(0, 10));
  return [
    element("b", {}, node.name),
    state,
    node.role,
    node.addr,
    node.zone,
    node.version,
    brief(node.lag),
    node.shard_bytes !== null && size(node.shard_bytes),
    journal,
    expiry,
  ];
}

/** @param {Policy} policy */
function policyRow({ database, policy, shards, replicas, sound, behind, without_quorum: lost }) {
  const state = badge(lost ? "error" : sound < replicas ? "warning" : "good", `${brief(sound)} of ${brief(replicas)}`);
  return [element("b", {}, database), policy, state, brief(shards), brief(behind), brief(lost)];
}

/** @param {Status} status */
function queueRows({ nodes, queues }) {
  const name = (/** @type {number} */ wanted) => nodes.find(({ id }) => id === wanted)?.name ?? `id ${wanted}`;
  // Until a node has counted a quarantine, it reports only how many hints were ever put there.
  const open = queues
    .map((queue) => ({ ...queue, quarantined: queue.in_quarantine ?? queue.quarantined }))
    .filter(({ pending, quarantined }) => pending || quarantined)
    .sort((a, b) => b.pending - a.pending);
  return open.map(({ holder, target, pending, quarantined, bytes, pending_bytes: waiting, oldest_ns: oldest }) => [
    name(holder),
    name(target),
    brief(pending),
    brief(quarantined),
    size(waiting ?? bytes),
    oldest > 0 && minute(oldest),
  ]);
}

/**
 * Whether a problem is this notice of this node. The gateway words such a problem as "n1, n2: detail".
 * @param {string} problem
 * @param {string} name
 * @param {Notice} notice
 */
function repeats(problem, name, { detail }) {
  const [names] = problem.split(": ", 1);
  return problem === `${names}: ${detail}` && names.split(", ").includes(name);
}

/**
 * The notices of a node that are not among the problems. The texts decide that, because the gateway also leaves
 * some kinds of warnings out of the problems.
 * @param {Member} node
 * @param {Status["problems"]} problems
 */
function noticeRows({ name, notices }, problems) {
  const others = (notices ?? []).filter((notice) => !problems.some(({ text }) => repeats(text, name, notice)));
  return others.map(({ kind, detail, stops, information }) => [
    name,
    badge(stops ? "error" : information ? "plain" : "warning", kind),
    detail,
  ]);
}

/**
 * @param {Replica} replica
 * @returns {[Tone, string]}
 */
function condition({ name, state, behind, compared }) {
  if (state !== "ok" && state !== "empty") return ["error", `${name} ${state}`];
  if (behind || !compared) return ["warning", `${name} ${behind ? "behind" : "not compared"}`];
  return ["good", name];
}

/**
 * The shards with the most faults, and then the newest.
 * @param {Shard[]} shards
 */
function shardRows(shards) {
  const faults = (/** @type {Shard} */ { replicas }) =>
    replicas.filter((replica) => condition(replica)[0] !== "good").length;
  const first = [...shards].sort((a, b) => faults(b) - faults(a) || b.start - a.start).slice(0, MAX_SHARDS);
  return first.map(({ id, database, policy, start, end, replicas }) => {
    const badges = element("span", {}, ...replicas.map((replica) => badge(...condition(replica))));
    return [String(id), database, policy, minute(start), minute(end), badges];
  });
}
