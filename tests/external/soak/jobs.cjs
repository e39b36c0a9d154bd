// @ts-check
// A BullMQ queue in which each acknowledged job must run, and none may complete twice.
const { Queue, Worker } = require("bullmq");
const { violations } = require("./model.cjs");

// A job's id makes a resent `add` harmless for this long after its completion.
const RETENTION_SECONDS = 60;
const AUDIT_MAX = 100;

/** @type {Set<string>} The acknowledged jobs that have not run, oldest first. */
const waiting = new Set();
const started = new Set();
const completed = new Set();
let serial = 0;

/**
 * @param {import("bullmq").ConnectionOptions} connection
 * @param {(error: Error) => void} onError
 */
function connect(connection, onError) {
  /** @param {import("bullmq").Job} job */
  async function handler({ id, data }) {
    if (data.id !== id) violations.push(`lost job data: ${id} has ${JSON.stringify(data)}`);
    started.add(id);
    waiting.delete(String(id));
  }
  const worker = new Worker("jobs", handler, { connection, concurrency: 8 });
  worker.on("error", onError).on("completed", ({ id }) => {
    if (completed.has(id)) violations.push(`lost completion: ${id} has completed twice`);
    completed.add(id);
  });
  return { worker, queue: new Queue("jobs", { connection }).on("error", onError) };
}

/** @param {Queue} queue */
async function add(queue, delay = 0) {
  const id = `job-${serial++}`;
  await queue.add("job", { id }, { jobId: id, delay, removeOnComplete: { age: RETENTION_SECONDS } });
  if (!started.has(id)) waiting.add(id);
  return id;
}

/**
 * Looks for the oldest waiting jobs in the queue. A lost job soon is among them.
 * @param {Queue} queue
 */
async function audit(queue) {
  for (const id of [...waiting].slice(0, AUDIT_MAX)) {
    const isMissing = waiting.has(id) && (await queue.getJobState(id)) === "unknown";
    if (isMissing && waiting.delete(id)) violations.push(`lost job: ${id}`);
  }
}

/** @param {Queue} queue */
async function isDrained(queue) {
  await audit(queue);
  return waiting.size === 0 && (await queue.getJobCountByTypes("wait", "active", "failed")) === 0;
}

/**
 * The negative control: removes an acknowledged job. Returns the expected violation.
 * @param {Queue} queue
 */
async function control(queue) {
  const id = await add(queue, 3_600_000);
  await queue.remove(id);
  await audit(queue);
  return `lost job: ${id}`;
}

/** Drops the ids of a drained queue, whose garbage collection would slow an old load generator. */
function forget() {
  started.clear();
  completed.clear();
}

module.exports = { add, audit, connect, control, forget, isDrained, started, waiting };
