// Drives the Node.js snippets: driver.js LIBRARY PREFIX.
const { setTimeout: sleep } = require("node:timers/promises");
const { client, queue, startWorker } = require(process.env.SNIPPET);

const [library, prefix] = process.argv.slice(2);
// These tags have slots in all five nodes' shares, with either placement.
const TAGS = [..."abfhk"];
const report = (error) => console.log(String(error));

async function writeAndRead(key) {
  for (const name of library.endsWith("cluster") ? TAGS.map((tag) => `${key}{${tag}}`) : [key]) {
    await client.set(name, key);
    if ((await client.get(name)) !== key) return false;
  }
  return true;
}

const waiting = new Map();

async function runJob(key) {
  const done = new Promise((resolve) => waiting.set(key, resolve));
  await queue.add(key, {}, { removeOnComplete: true });
  if (!(await Promise.race([done, sleep(1000)]))) throw new Error("the job has not run within a second");
  return true;
}

async function main() {
  (queue ?? client).on("error", report);
  if (queue) startWorker(async (job) => waiting.get(job.name)?.(true)).on("error", report);
  if (library === "node-redis" && !client.isReady) await new Promise((resolve) => client.once("ready", resolve));
  for (let number = 0; ; number++) {
    const step = (queue ? runJob : writeAndRead)(`${prefix}-${number}`);
    await step.then((same) => console.log(same ? "ok" : "wrong"), report);
    await sleep(200);
  }
}

main();
