// Appends numbers to the list "ioredis" through Sentinel, for tests/crash/test_sentinel.py. The arguments are the
// Sentinel ports. After each acknowledged write it prints the number and the port of the node that it is connected to.
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";

const sentinels = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const redis = new Redis({ sentinels, name: "mymaster" });
redis.on("error", (error) => console.error(`connection: ${error.message}`));

for (let number = 1; ; number++) {
  try {
    await redis.rpush("ioredis", number);
    console.log(`${number} ${redis.stream.remotePort}`);
  } catch (error) {
    console.error(`command: ${error.message}`);
  }
  await sleep(50);
}
