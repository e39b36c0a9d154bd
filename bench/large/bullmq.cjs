// @ts-check
// The BullMQ clients of bench/large/job-queue.
//
//   node bullmq.cjs fill PORT JOBS
//   node bullmq.cjs work PORT[,PORT ...] SECONDS CONCURRENCY WORKLOAD
//
// `work` prints the jobs per second, all completed jobs, and whether a worker found its queue empty.
const { setTimeout: sleep } = require("node:timers/promises");
const { FlowProducer, Queue, Worker } = require("bullmq");

const WORKERS = 8;
const PRODUCERS = 4;
const [mode, portList, amount, concurrency, workload] = process.argv.slice(2);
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

/** The names of the workload's queues. */
function queueNames() {
  if (workload === "twenty-queues") return Array.from({ length: 20 }, (_, index) => `queue-${index}`);
  return workload === "flows" ? ["parents", "children"] : ["jobs"];
}

/**
 * @param {string} queueName
 * @param {number} client
 * @returns {{add(): Promise<unknown>, close(): Promise<void>}}
 */
function producer(queueName, client) {
  if (workload === "flows") {
    const flows = new FlowProducer(options(client));
    const children = ["first", "second"].map((name) => ({ name, queueName: "children" }));
    return { add: () => flows.add({ name: "parent", queueName: "parents", children }), close: () => flows.close() };
  }
  const queue = new Queue(queueName, options(client));
  return { add: () => queue.add("job", { client }), close: () => queue.close() };
}

/** @param {number} seconds */
async function work(seconds) {
  const names = queueNames();
  let completed = 0;
  let drained = false;
  let running = true;
  const workers = Array.from({ length: Math.max(WORKERS, names.length) }, (_, client) =>
    new Worker(names[client % names.length], async () => {}, { ...options(client), concurrency: Number(concurrency) })
      .on("completed", () => completed++)
      .on("drained", () => (drained ||= running))
      .on("error", fail),
  );
  const producers = Array.from({ length: Math.max(PRODUCERS, names.length) }, async (_, client) => {
    const { add, close } = producer(names[client % names.length], client);
    while (running) await add().catch(fail);
    await close();
  });
  await sleep(1000);
  const warm = completed;
  await sleep(seconds * 1000);
  const rate = (completed - warm) / seconds;
  running = false;
  await Promise.all([...producers, ...workers.map((worker) => worker.close())]);
  console.log(`${rate} ${completed} ${drained}`);
}

(mode === "fill" ? fill : work)(Number(amount)).catch(fail);
