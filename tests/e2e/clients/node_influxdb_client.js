// Writes with npm's `@influxdata/influxdb-client`, the client of InfluxDB 2.

"use strict";

const { createRequire } = require("node:module");
const { InfluxDB, Point } = createRequire(`${process.env.CLIENTS}/node/`)("@influxdata/influxdb-client");

const START = 1_700_000_000;

async function main() {
  const { GATEWAY_HOST: host, GATEWAY_PORT: port, GATEWAY_DATABASE: bucket, GATEWAY_TOKEN, GATEWAY_AUTHORITY } = process.env;
  const scheme = GATEWAY_AUTHORITY ? "https" : "http";
  const client = new InfluxDB({ url: `${scheme}://${host}:${port}`, token: GATEWAY_TOKEN || "user:password" });
  // More than 1,000 bytes go packed, a batch at a time.
  const api = client.getWriteApi("org", bucket, "s", { batchSize: 40, maxRetries: 0 });
  const rows = Array.from({ length: 100 }, (_, n) => ({ n, host: `web ${n % 3}`, time: START + n }));
  for (const { n, host: name, time } of rows) {
    const point = new Point("js").tag("host", name).intField("n", n).floatField("half", n / 2).stringField("text", `"${n}"`);
    api.writePoint(point.booleanField("even", n % 2 === 0).timestamp(time));
  }
  // Fails if any batch did.
  await api.close();
  for (const { n, host: name, time } of rows) {
    const fields = { n, half: n / 2, text: `"${n}"`, even: n % 2 === 0 };
    console.log(JSON.stringify({ measurement: "js", tags: { host: name }, fields, time: `${time}000000000` }));
  }
}

main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
