// The BullMQ workload: `node bullmq.cjs PORT CLIENTS`, with BullMQ in NODE_PATH.
//
// Each client adds a job to one shared Queue and waits until the Worker has completed it. The Worker runs in this
// process, with one slot per client. The input and output are described in __init__.py. The environment variable
// BULLMQ_PREFIX replaces the default key prefix, for example with a hash tag.
//
// The input line `fill` queues a backlog, and is answered with an empty line. The next run only works it off.
const { createInterface } = require("node:readline");
const { Queue, Worker } = require("bullmq");
const { version } = require("bullmq/package.json");

const [port, clients] = process.argv.slice(2).map(Number);
const PAYLOAD = "x".repeat(64);
const KEPT_JOBS = 1000;
const BACKLOG_JOBS = 200;

function fail(error) {
  console.error(`BullMQ: ${error.message}`);
  process.exit(1);
}

async function main() {
  const connection = { host: "127.0.0.1", port, maxRetriesPerRequest: null };
  const options = { connection, prefix: process.env.BULLMQ_PREFIX ?? "bull" };
  const queue = new Queue("bench", { ...options, defaultJobOptions: { removeOnComplete: KEPT_JOBS } });
  const worker = new Worker("bench", async (job) => job.data.payload.length, { ...options, concurrency: clients });
  const waiters = new Map();
  queue.on("error", fail);
  worker.on("error", fail).on("failed", (_, error) => fail(error));
  worker.on("completed", (job) => waiters.get(job.data.client)?.());

  /** Keeps every client busy for `duration` seconds, and returns the latency of each job in ms. */
  async function run(duration) {
    const deadline = performance.now() + duration * 1000;
    const latencies = [];
    async function submitJobs(_, client) {
      do {
        const began = performance.now();
        const completed = new Promise((resolve) => waiters.set(client, resolve));
        await Promise.all([queue.add("length", { client, payload: PAYLOAD }), completed]);
        latencies.push(performance.now() - began);
      } while (performance.now() < deadline);
    }
    await Promise.all(Array.from({ length: clients }, submitJobs));
    return latencies;
  }

  async function fill() {
    await worker.pause();
    const job = { name: "length", data: { client: "backlog", payload: PAYLOAD } };
    for (let added = 0; added < BACKLOG_JOBS; added += 20) await queue.addBulk(Array(20).fill(job));
  }

  /** Returns when each job of the backlog was completed, in ms from now. */
  function drain() {
    const began = performance.now();
    const latencies = [];
    return new Promise((resolve) => {
      waiters.set("backlog", () => latencies.push(performance.now() - began) === BACKLOG_JOBS && resolve(latencies));
      worker.resume();
    });
  }

  console.log(version);
  for await (const line of createInterface({ input: process.stdin })) {
    if (line === "fill") {
      await fill();
      console.log();
    } else {
      console.log(JSON.stringify(await (worker.isPaused() ? drain() : run(Number(line)))));
    }
  }
  await Promise.all([worker.close(), queue.close()]);
}

main().catch(fail);
