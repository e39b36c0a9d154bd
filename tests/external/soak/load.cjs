// @ts-check
// The load generator, with one application instance per node. Each input line is a JSON array with
// one of `actions` and its argument, and gets one line of JSON.
//
//   node load.cjs entities|plain PORT...
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Redis } = require("ioredis");
const jobs = require("./jobs.cjs");
const { isNotApplied, trackResends, violations } = require("./model.cjs");
const requests = require("./requests.cjs");

const CONCURRENCY = 128;
const BACKLOG_SECONDS = 10;
const ATTEMPTS = 10;

const hasEntities = process.argv[2] === "entities";
const ports = process.argv.slice(3).map(Number);

const emptyTally = () => ({
  offered: 0,
  served: 0,
  failed: 0,
  shed: 0,
  /** @type {Record<string, number>} The requests by their milliseconds, failed ones included. */
  latencies: {},
  /** @type {Record<string, number>} */
  errors: {},
  /** @type {Record<string, number>} */
  error_replies: {},
});
let tally = emptyTally();
let serial = 0;
/** @type {NodeJS.Timeout | undefined} */
let timer;
/** @type {Set<Promise<void>>} */
const inFlight = new Set();
const backlog = () => inFlight.size + jobs.waiting.size;

/** @param {Error} error */
function countError(error) {
  const kind = error.message.replace(/\d+/g, "N").slice(0, 200);
  tally.errors[kind] = (tally.errors[kind] ?? 0) + 1;
  if (error.name === "ReplyError") tally.error_replies[kind] = (tally.error_replies[kind] ?? 0) + 1;
}

/** @param {Error} error */
function checkError(error) {
  countError(error);
  const isExpected = error.name !== "ReplyError" || isNotApplied(error) || error.message.startsWith("UNKNOWN ");
  if (!isExpected) violations.push(`unexpected error: ${error.message}`);
}

/** @param {number} home the index of the preferred node */
function connect(home) {
  const sentinels = ports.map((_, index) => ({ host: "127.0.0.1", port: ports[(home + index) % ports.length] }));
  // Time-outs, retries and resends have the libraries' defaults.
  const connection = { name: "mymaster", sentinels };
  const redis = trackResends(new Redis(connection)).on("error", countError);
  return { redis, ...jobs.connect(connection, countError) };
}
const instances = ports.map((_, home) => connect(home));

/** @param {number} scheduled */
function begin(scheduled) {
  const { redis, queue } = instances[serial++ % instances.length];
  const choice = Math.random();
  const step = hasEntities && choice >= 0.8 ? requests.entityCall : requests.webRequest;
  const request = (choice < 0.1 ? jobs.add(queue) : step(redis))
    .then(() => void tally.served++)
    .catch((error) => {
      tally.failed++;
      checkError(error);
    })
    .finally(() => {
      const milliseconds = (performance.now() - scheduled).toPrecision(3);
      tally.latencies[milliseconds] = (tally.latencies[milliseconds] ?? 0) + 1;
      inFlight.delete(request);
    });
  inFlight.add(request);
}

/** @param {import("./requests.cjs").Step[]} steps */
async function perform(steps) {
  const loops = Array.from({ length: CONCURRENCY }, async (_, index) => {
    for (let step; (step = steps.pop()); ) {
      for (let attempt = 1; ; attempt++) {
        try {
          await step(instances[index % instances.length].redis);
          break;
        } catch (error) {
          if (attempt === ATTEMPTS) throw error;
          await sleep(100 * attempt);
        }
      }
    }
  });
  await Promise.all(loops);
}

/** @type {Record<string, (argument: number) => unknown>} */
const actions = {
  fill: () => perform(requests.writesOfAllKeys(hasEntities)),
  verify: () => perform(requests.readsOfAllKeys(hasEntities)),
  useTables: () => perform(requests.useTables()),
  forgetJobs: jobs.forget,
  audit: () => jobs.audit(instances[0].queue).catch(checkError),
  isDrained: () => jobs.isDrained(instances[0].queue).catch(checkError),

  async undelivered() {
    /** @type {string[]} */
    const keys = [];
    await perform(requests.readsOfAllTables(keys));
    return keys;
  },

  // A closed loop. Waiting jobs count, so that producers cannot outrun the workers.
  saturate() {
    timer = setInterval(() => {
      for (; backlog() < CONCURRENCY; tally.offered++) begin(performance.now());
    }, 1);
  },

  // An open loop. Each request in flight needs a session of its own.
  offer(rate) {
    const backlogMax = Math.min(rate * BACKLOG_SECONDS, requests.SESSIONS);
    let scheduled = performance.now();
    timer = setInterval(() => {
      for (const now = performance.now(); scheduled <= now; scheduled += 1000 / rate) {
        tally.offered++;
        if (backlog() < backlogMax) begin(scheduled);
        else tally.shed++;
      }
    }, 1);
  },

  async stop() {
    clearInterval(timer);
    await Promise.all(inFlight);
  },

  // Sentinel clients stay where they failed over to, and would gather at one node.
  failBack(recoveredPort) {
    instances.forEach(({ redis, queue, worker }, home) => {
      if (ports[home] !== recoveredPort && ports[home] === redis.stream?.remotePort) return;
      instances[home] = connect(home);
      Promise.all(inFlight)
        .then(() => Promise.all([redis.disconnect(), queue.close(), worker.close()]))
        .catch(countError);
    });
  },

  report() {
    const report = { ...tally, backlog: backlog(), jobs: jobs.started.size };
    tally = emptyTally();
    return report;
  },

  async control() {
    const [{ redis, queue }] = instances;
    const expected = [...(await requests.control(redis, hasEntities)), await jobs.control(queue)];
    return { expected, found: violations.splice(0) };
  },
};

// A rejection ends the process.
createInterface({ input: process.stdin })
  .on("close", () => process.exit())
  .on("line", async (line) => {
    const [action, argument] = JSON.parse(line);
    const result = (await actions[action](argument)) ?? null;
    console.log(JSON.stringify({ result, violations: violations.splice(0).slice(0, 50) }));
  });
