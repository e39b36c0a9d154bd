// ioredis against an encrypted ring: AUTHORITY PORT…
"use strict";
const assert = require("node:assert/strict");
const fs = require("node:fs");
const Redis = require("ioredis");

const [authority, ...ports] = process.argv.slice(2);

async function main() {
  const tls = { ca: fs.readFileSync(authority) };
  const clients = ports.map((port) => new Redis(Number(port), "127.0.0.1", { tls }));
  assert.equal(await clients[0].set("io", "encrypted"), "OK");
  const read = await Promise.all(clients.map((client) => client.get("io")));
  assert.ok(read.every((value) => value === "encrypted"), read.join());
  await Promise.all(clients.map((client) => client.quit()));
  console.log("ok - ioredis over TLS");

  const stranger = new Redis(Number(ports[0]), "127.0.0.1", { tls: {}, retryStrategy: null });
  stranger.on("error", () => {});
  await assert.rejects(stranger.get("io"));
  stranger.disconnect();
  console.log("ok - ioredis refuses a node whose authority it does not know");
}

main().catch((error) => {
  console.log(`not ok - ioredis over TLS: ${String(error.message).replaceAll("\n", " ")}`);
  process.exitCode = 1;
});
