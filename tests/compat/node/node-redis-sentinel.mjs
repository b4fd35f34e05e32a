// Appends numbers to the list "node_redis" through Sentinel, with the arguments and output of ioredis-sentinel.mjs.
import { setTimeout as sleep } from "node:timers/promises";
import { createSentinel } from "redis";

const sentinelRootNodes = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const redis = createSentinel({ name: "mymaster", sentinelRootNodes, replicaPoolSize: 1 });
redis.on("error", (error) => console.error(`connection: ${error.message}`));
await redis.connect();

for (let number = 1; ; number++) {
  try {
    await redis.rPush("node_redis", String(number));
    console.log(`${number} ${redis.getMasterNode()?.port}`);
  } catch (error) {
    console.error(`command: ${error.message}`);
  }
  await sleep(50);
}
