// Adds and completes BullMQ jobs through Sentinel connections, and checks that each has completed once.
//
//   node jobs.cjs JOBS PORT...
const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const BULK = 50;
const [total, ...ports] = process.argv.slice(2).map(Number);
const errors = new Set();
const note = (error) => errors.add(error.message.replace(/\d+/g, "N"));

function connection(client) {
  const sentinels = ports.map((_, index) => ({ host: "127.0.0.1", port: ports[(client + index) % ports.length] }));
  return { name: "mymaster", sentinels, socketTimeout: 3000, sentinelCommandTimeout: 1000, maxRetriesPerRequest: null };
}

async function retry(step) {
  for (;;) {
    try {
      return await step();
    } catch (error) {
      note(error);
    }
  }
}

// Returns the id of the job for each `completed` event.
async function completions(client) {
  const ids = [];
  for (let from = "-"; ; ) {
    const events = await retry(() => client.xrange("bull:jobs:events", from, "+", "COUNT", 5000));
    if (events.length === 0) return ids;
    for (const [, [, event, , id]] of events) if (event === "completed") ids.push(id);
    from = `(${events.at(-1)[0]}`;
  }
}

async function main() {
  let runs = 0;
  const handler = async () => void runs++;
  const settings = { concurrency: 16, drainDelay: 1, lockDuration: 10_000, stalledInterval: 5000, maxStalledCount: 10 };
  ports.forEach((_, client) => new Worker("jobs", handler, { connection: connection(client), ...settings }).on("error", note));
  const queue = new Queue("jobs", { connection: connection(0), streams: { events: { maxLen: 10 * total } } }).on("error", note);
  const ids = Array.from({ length: total }, (_, number) => `job-${number}`);
  for (let first = 0; first < total; first += BULK) {
    // The id makes a repeated `add` harmless.
    await retry(() => queue.addBulk(ids.slice(first, first + BULK).map((jobId) => ({ name: "job", opts: { jobId } }))));
  }
  while ((await retry(() => queue.getJobCountByTypes("wait", "active"))) > 0) await sleep(100);
  assert.equal(await retry(() => queue.getCompletedCount()), total);
  assert.deepEqual((await completions(new Redis(connection(0)))).sort(), ids.sort());
  console.log(`each of ${total} jobs has completed once, in ${runs} runs of the handler; the clients' errors:`, [...errors]);
  process.exit(0);
}

main();
