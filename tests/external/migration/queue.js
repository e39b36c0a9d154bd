// A BullMQ producer and worker. Each line of input is a port to work at, "stop" or "check".
const assert = require("node:assert");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const JOBS_PER_SECOND = Number(process.argv[2]);
// How often each job has run.
const runs = [];

async function start(port) {
  const connection = { host: "127.0.0.1", port };
  const queue = new Queue("jobs", { connection });
  const worker = new Worker("jobs", async (job) => ++runs[job.data.number], { connection, concurrency: 8 });
  // Delayed jobs are added at the source and run on the cluster.
  const add = () => {
    const number = runs.push(0) - 1;
    return queue.add("job", { number }, { delay: number % 2 ? 5000 : 0, removeOnComplete: 100 });
  };
  await add();
  let isProducing = true;
  const producing = (async () => {
    while (isProducing) await Promise.all([add(), sleep(1000 / JOBS_PER_SECOND)]);
  })();
  return async (drains) => {
    isProducing = false;
    await producing;
    while (drains && (await queue.getJobCountByTypes("waiting", "delayed", "active"))) await sleep(100);
    await Promise.all([worker.close(), queue.close()]);
  };
}

async function main() {
  let stop;
  for await (const line of readline.createInterface({ input: process.stdin })) {
    if (line === "stop") {
      await stop(false);
      assert(runs.includes(0) && runs.includes(1));
      console.log("stopped");
    } else if (line === "check") {
      await stop(true);
      assert.deepEqual([...runs.entries()].filter(([, count]) => count !== 1), []);
      console.log(`${runs.length} jobs ran once`);
      process.exit(0);
    } else {
      stop = await start(Number(line));
      console.log("working");
    }
  }
}

main();
