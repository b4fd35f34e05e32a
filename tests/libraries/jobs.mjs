// Typical workloads of JavaScript libraries: `node jobs.mjs NAME PORT`. Each function connects in its library's usual
// way, starts its workers, and returns a step that is run repeatedly.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const WAIT_MS = 30_000;

/** Resolves like the promise, or rejects after `WAIT_MS`. */
const inTime = (promise) =>
  Promise.race([promise, sleep(WAIT_MS, undefined, { ref: false }).then(() => assert.fail("no answer in time"))]);

async function connected(port) {
  const { createClient } = await import("redis");
  return createClient({ socket: { port } }).on("error", () => {}).connect();
}

const jobs = {
  async bullmq(port) {
    const { Queue, QueueEvents, Worker } = await import("bullmq");
    const connection = { port };
    const [queue, events] = [new Queue("jobs", { connection }), new QueueEvents("jobs", { connection })];
    const options = { connection: { port, maxRetriesPerRequest: null }, stalledInterval: 2000, lockDuration: 4000 };
    const worker = new Worker("jobs", async (job) => 2 * job.data, options);
    for (const each of [queue, events, worker]) each.on("error", () => {});
    return async (number) => {
      const sent = [await queue.add("double", number), await queue.add("double", 7, { delay: 100, priority: 2 })];
      assert.deepEqual(await Promise.all(sent.map((job) => job.waitUntilFinished(events, WAIT_MS))), [2 * number, 14]);
    };
  },

  async "connect-redis"(port) {
    const [{ default: session }, { RedisStore }, client] = await Promise.all([
      import("express-session"), import("connect-redis"), connected(port),
    ]);
    const visit = session({ store: new RedisStore({ client }), secret: "s", resave: false, saveUninitialized: false });
    const server = createServer((request, response) => {
      visit(request, response, (error) => {
        if (!error) request.session.visits = (request.session.visits ?? 0) + 1;
        response.statusCode = error ? 500 : 200;
        response.end(error ? error.message : String(request.session.visits));
      });
    }).listen(0, "127.0.0.1");
    await once(server, "listening");
    return async () => {
      let cookie = "";
      for (const visits of ["1", "2"]) {
        const response = await fetch(`http://127.0.0.1:${server.address().port}`, { headers: { cookie } });
        const text = await response.text();
        assert.equal(response.status, 200, text);
        assert.equal(text, visits);
        cookie = response.headers.getSetCookie()[0]?.split(";")[0] ?? cookie;
      }
    };
  },

  async ioredis(port) {
    const { default: Redis } = await import("ioredis");
    const redis = new Redis(port).on("error", () => {});
    return async (number) => {
      assert.deepEqual(await redis.multi().set("i:a", number).incr("i:a").exec(), [[null, "OK"], [null, number + 1]]);
      assert.equal(await redis.eval("return redis.call('GET', KEYS[1])", 1, "i:a"), String(number + 1));
    };
  },

  /** Connects to the cluster view at `port`, from which the client discovers the other nodes. */
  async "ioredis-cluster"(port) {
    const { default: Redis } = await import("ioredis");
    const redis = new Redis.Cluster([{ host: "127.0.0.1", port }]).on("error", () => {});
    return async (number) => {
      assert.equal(await redis.set(`key:${number}`, number), "OK");
      assert.equal(await redis.get(`key:${number}`), String(number));
    };
  },

  async keyv(port) {
    const [{ default: Keyv }, { default: KeyvRedis }] = await Promise.all([import("keyv"), import("@keyv/redis")]);
    const cache = new Keyv({ store: new KeyvRedis(`redis://127.0.0.1:${port}`), throwOnErrors: true });
    cache.on("error", () => {});
    return async (number) => {
      assert.equal(await cache.set("key", { number }, 10_000), true);
      assert.deepEqual(await cache.get("key"), { number });
      assert.equal(await cache.delete("key"), true);
    };
  },

  async "node-redis"(port) {
    const client = await connected(port);
    return async (number) => {
      assert.deepEqual(await client.multi().set("n:a", number).incr("n:a").exec(), ["OK", number + 1]);
      assert.equal(await client.get("n:a"), String(number + 1));
    };
  },

  async "rate-limiter-flexible"(port) {
    const [{ RateLimiterRedis }, { default: Redis }] = await Promise.all([
      import("rate-limiter-flexible"), import("ioredis"),
    ]);
    const storeClient = new Redis(port, { enableOfflineQueue: false }).on("error", () => {});
    await once(storeClient, "ready");
    const limiter = new RateLimiterRedis({ storeClient, points: 2, duration: 100 });
    return async (number) => {
      for (const left of [1, 0]) assert.equal((await limiter.consume(number)).remainingPoints, left);
      await assert.rejects(limiter.consume(number), (error) => {
        if (error instanceof Error) throw error;
        return error.remainingPoints === 0;
      });
    };
  },

  async "socket.io"(port) {
    const [{ Server }, { createAdapter }, { io }] = await Promise.all([
      import("socket.io"), import("@socket.io/redis-adapter"), import("socket.io-client"),
    ]);
    const servers = [];
    for (let each = 0; each < 2; each++) {
      const adapter = createAdapter(await connected(port), await connected(port));
      const http = createServer().listen(0, "127.0.0.1");
      await once(http, "listening");
      servers.push({ http, io: new Server(http, { adapter }) });
    }
    const client = io(`http://127.0.0.1:${servers[1].http.address().port}`);
    await new Promise((resolve) => client.on("connect", resolve));
    return async (number) => {
      const heard = new Promise((resolve) => client.once("news", resolve));
      servers[0].io.emit("news", number);
      assert.equal(await Promise.race([heard, sleep(1000).then(() => "a message is lost")]), number);
    };
  },
};

const tell = (error) => console.log(`${error?.name}: ${error?.message}`.replaceAll("\n", " "));
process.on("unhandledRejection", tell); // socket.io's adapter leaves them to the application
const [name, port] = process.argv.slice(2);
const step = await jobs[name](Number(port));
for (let number = 1; ; number++) {
  try {
    await inTime(step(number));
    console.log("done");
  } catch (error) {
    tell(error);
  }
  await sleep(100);
}
