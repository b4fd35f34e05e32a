// Increments counters with ioredis's cluster client until standard input ends. Argument: the port of a cluster view.
// Any error other than MOVED, and any lost or repeated increment, ends the program with a failure.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";

const redis = new Redis.Cluster([{ host: "127.0.0.1", port: Number(process.argv[2]) }], {
  retryDelayOnFailover: 0, // 0 disables these two retries
  retryDelayOnClusterDown: 0,
  slotsRefreshTimeout: 30_000,
});
redis.on("error", (error) => assert.fail(error));
await once(redis, "ready");
console.log("ready");

let isRunning = true;
process.stdin.on("end", () => (isRunning = false)).resume();
const keys = Array.from({ length: 20 }, (_, n) => `ioredis:${n}`);
for (let round = 1; isRunning; round++) {
  assert.deepEqual(await Promise.all(keys.map((key) => redis.incr(key))), keys.map(() => round));
  await sleep(100);
}
await redis.quit();
console.log("done");
