// Writes and reads with npm's `influx`, which Node-RED uses for InfluxDB 1.

"use strict";

const assert = require("node:assert/strict");
const { createRequire } = require("node:module");
const { InfluxDB } = createRequire(`${process.env.CLIENTS}/node/`)("influx");

const START = 1_700_000_000;

/** Says that a row must be there; `time` is in seconds. */
function tell(measurement, tags, fields, time) {
  console.log(JSON.stringify({ measurement, tags, fields, time: `${time}000000000` }));
}

/**
 * Reads what was written: all types, groups with a placeholder, several statements, the schema, and an error.
 * @param {InfluxDB} client
 * @param {object} written The tags and fields of the one point of `response`.
 */
async function read(client, written) {
  const [{ time, ...row }] = await client.query("SELECT * FROM response");
  assert.deepEqual([time.getTime(), row], [START * 1_000, written]);

  const placeholders = { method: "GET" };
  const grouped = await client.query("SELECT mean(took) FROM response WHERE method = $method GROUP BY path", { placeholders });
  assert.deepEqual(grouped.groups().map(({ tags, rows }) => [tags, rows[0].mean]), [[{ path: "/a b" }, 1.25]]);

  const [sums, newest] = await client.query(["SELECT sum(n) FROM counted", "SELECT n FROM counted ORDER BY time DESC LIMIT 2"]);
  assert.deepEqual([sums[0].sum, ...newest.map(({ n }) => n)], [1225, 49, 48]);

  assert.deepEqual(await client.getMeasurements(), ["counted", "response"]);
  assert.deepEqual(await client.getSeries({ measurement: "counted" }), ["counted"]);
  await assert.rejects(client.query("SELECT nonsense(n) FROM counted"), /nonsense/);
}

async function main() {
  const { GATEWAY_HOST: host, GATEWAY_PORT: port, GATEWAY_DATABASE: database } = process.env;
  const client = new InfluxDB({ host, port: Number(port), database });
  const [there] = await client.ping(5_000);
  if (!there.online) throw new Error("nobody answers a ping");
  await client.createDatabase(database);
  const names = await client.getDatabaseNames();
  if (!names.includes(database)) throw new Error(`${database} is not among ${names}`);

  const tags = { path: "/a b", method: "GET" };
  const fields = { took: 1.25, user: 'a "b"', cached: true };
  const time = new Date(START * 1_000);
  await client.writePoints([{ measurement: "response", tags, fields, timestamp: time }]);
  tell("response", tags, fields, START);

  const many = Array.from({ length: 50 }, (_, n) => ({ measurement: "counted", fields: { n }, timestamp: START + n }));
  await client.writePoints(many, { precision: "s" });
  for (const point of many) tell("counted", {}, point.fields, point.timestamp);
  await read(client, { ...tags, ...fields });
}

main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
