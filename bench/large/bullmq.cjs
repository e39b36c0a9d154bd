// @ts-check
// The BullMQ clients of bench/large/job-queue.
//
//   node bullmq.cjs fill PORT JOBS
//   node bullmq.cjs work PORT[,PORT ...] SECONDS CONCURRENCY     prints the jobs per second
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const WORKERS = 8;
const PRODUCERS = 4;
const [mode, portList, amount, concurrency] = process.argv.slice(2);
const ports = portList.split(",").map(Number);

/** @param {number} client */
function options(client) {
  const connection = { host: "127.0.0.1", port: ports[client % ports.length], maxRetriesPerRequest: null };
  // Kvrocks reports Redis version 4, which BullMQ refuses.
  return { connection, skipVersionCheck: true };
}

/** @param {unknown} error */
function fail(error) {
  console.error(error);
  process.exit(1);
}

/** @param {number} jobs */
async function fill(jobs) {
  const queue = new Queue("jobs", options(0));
  for (let added = 0; added < jobs; added += 1000) {
    await queue.addBulk(Array.from({ length: 1000 }, (_, index) => ({ name: "job", data: { id: added + index } })));
    if (added % 100_000 === 0) console.error(`${added} of ${jobs} jobs added`);
  }
  await queue.close();
}

/** @param {number} seconds */
async function work(seconds) {
  let completed = 0;
  let running = true;
  const workers = Array.from({ length: WORKERS }, (_, client) =>
    new Worker("jobs", async () => {}, { ...options(client), concurrency: Number(concurrency) })
      .on("completed", () => completed++)
      .on("error", fail),
  );
  const producers = Array.from({ length: PRODUCERS }, async (_, client) => {
    const queue = new Queue("jobs", options(client));
    while (running) await queue.add("job", { client }).catch(fail);
    await queue.close();
  });
  await sleep(1000);
  const warm = completed;
  await sleep(seconds * 1000);
  console.log((completed - warm) / seconds);
  running = false;
  await Promise.all([...producers, ...workers.map((worker) => worker.close())]);
}

(mode === "fill" ? fill : work)(Number(amount)).catch(fail);
