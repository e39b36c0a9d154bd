// @ts-check
// An application process of bench/large/shared-connection. It answers each input line with JSON.
//
//   fill PORT MODE
//   serve PORT MODE REQUESTS SECONDS     MODE is default, concurrent or wait
const assert = require("node:assert/strict");
const { randomInt } = require("node:crypto");
const { createInterface } = require("node:readline");
const { setImmediate: nextIteration } = require("node:timers/promises");
const { Redis } = require("ioredis");

const KEYS = 10_000;
const TTL_SECONDS = 86_400;
const WARM_UP_MS = 500;
const RATE_LIMIT = `local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], 60) end
return count`;

/** @param {string} key */
const valueOf = (key) => key.padEnd(200, ".");

/** Draws a rank from a Zipf distribution with exponent 1, by rejection from a log-uniform one. */
function popularRank() {
  for (;;) {
    const rank = Math.floor((KEYS + 1) ** Math.random());
    if (Math.random() * rank * Math.log2(1 + 1 / rank) < 1) return rank;
  }
}

/**
 * Returns a function that waits until a replica has all writes sent so far. A `WAIT` blocks the
 * connection for a round trip, so all writes sent meanwhile share the next one.
 * @param {Redis} redis
 */
function sharedWait(redis) {
  let latest = Promise.resolve();
  let isSent = true;
  return () => {
    if (isSent) {
      isSent = false;
      latest = latest.then(async () => {
        await nextIteration();
        isSent = true;
        assert.equal(await redis.wait(1, 10_000), 1);
      });
    }
    return latest;
  };
}

/** @param {Redis} redis */
async function fill(redis) {
  const keys = Array.from({ length: KEYS }, (_, index) => [`session:${index + 1}`, `page:${index + 1}`]).flat();
  while (keys.length) await Promise.all(keys.splice(-500).map((key) => redis.setex(key, TTL_SECONDS, valueOf(key))));
  return {};
}

/**
 * A `MULTI` counts as one command, and a `WAIT` as part of its writes.
 * @param {Redis} redis
 * @param {{mode: string, requests: number, seconds: number}} turn
 */
async function serve(redis, { mode, requests, seconds }) {
  const script = String(await redis.script("LOAD", RATE_LIMIT));
  const replicated = mode === "wait" ? sharedWait(redis) : () => undefined;
  const start = performance.now() + WARM_UP_MS;
  const end = start + seconds * 1000;
  /** @type {number[]} */
  const latencies = [];
  let completed = 0;

  /** @type {<T>(command: () => Promise<T>) => Promise<T>} */
  const measure = async (command) => {
    const sent = performance.now();
    const reply = await command();
    const now = performance.now();
    if (now >= start) latencies.push(now - sent);
    if (now >= start && now < end) completed++;
    return reply;
  };
  /** @type {typeof measure} */
  const write = (command) => measure(async () => (await Promise.all([command(), replicated()]))[0]);
  /** @param {string} key */
  const load = async (key) => assert.equal(await measure(() => redis.get(key)), valueOf(key));
  /** @param {string} key */
  const store = async (key) => assert.equal(await write(() => redis.setex(key, TTL_SECONDS, valueOf(key))), "OK");

  async function countRequest() {
    const key = `limit:${popularRank()}`;
    const isScript = Math.random() < 0.5;
    const count = await write(() => (isScript ? redis.evalsha(script, 1, key) : redis.incr(key)));
    assert.ok(Number(count) >= 1);
    if (count === 1 && !isScript) await write(() => redis.expire(key, 60));
  }
  async function loadPage() {
    const key = `page:${popularRank()}`;
    await load(key);
    if (Math.random() < 0.05) await store(key);
  }
  /** @param {string} session */
  async function sampleView(session) {
    if (Math.random() >= 0.1) return;
    const multi = redis.multi().hincrby(`views:${popularRank()}`, "total", 1).hset(`last:${session}`, "time", Date.now());
    assert.ok((await write(() => multi.exec()))?.every(([error]) => !error));
  }
  /** @param {string} session */
  async function renew(session) {
    if (Math.random() < 0.2) await store(session);
    else assert.equal(await write(() => redis.expire(session, TTL_SECONDS)), 1);
  }

  const request = [load, countRequest, loadPage, sampleView, renew];
  const loops = Array.from({ length: requests }, async (_, index) => {
    // The first requests are partial, so that the connection carries a mix of commands.
    for (let steps = request.slice(index % request.length); ; steps = request) {
      const session = `session:${randomInt(KEYS) + 1}`;
      for (const step of steps) {
        if (performance.now() >= end) return;
        await step(session);
      }
    }
  });
  await Promise.all(loops);
  return { completed, latencies };
}

// A rejection ends the process.
createInterface({ input: process.stdin }).on("line", async (line) => {
  const [action, port, mode, requests, seconds] = line.split(" ");
  const redis = new Redis(Number(port), "127.0.0.1", { retryStrategy: null });
  if (mode === "concurrent") await redis.call("DYNAMO", "PIPELINE", "CONCURRENT");
  const turn = { mode, requests: Number(requests), seconds: Number(seconds) };
  console.log(JSON.stringify(await (action === "fill" ? fill(redis) : serve(redis, turn))));
  redis.disconnect();
});
