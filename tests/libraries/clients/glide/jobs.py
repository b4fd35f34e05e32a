"""The job of Valkey GLIDE. The package `tests.libraries.clients` describes the arguments and the output.

GLIDE exports telemetry and looks for AWS credentials only if it is configured to.
"""

import asyncio
import copy
import itertools
import os
import sys
from pathlib import Path  # noqa: F401  # for the manual's example

import glide

MODE, SETTINGS, NETWORK = sys.argv[1:]
IS_CLUSTER = MODE == "cluster"
PREFIX = f"glide:{MODE}:"
CACHED, CHANNEL, SHARD_CHANNEL = PREFIX + "cached", PREFIX + "channel", PREFIX + "shard-channel"
CHANNELS = {CHANNEL, SHARD_CHANNEL} if IS_CLUSTER else {CHANNEL}
SCRIPT = glide.Script("return redis.call('SET', KEYS[1], ARGV[1])")
PAUSE_S = 0.1
password = os.environ["APP_PASSWORD"]


def local(address: str) -> str:
    return address.replace("10.0.0.", NETWORK)


async def connect() -> glide.TGlideClient:
    if SETTINGS == "default" and IS_CLUSTER:
        nodes = [glide.NodeAddress(f"{NETWORK}{number}", 7379) for number in (1, 2, 3)]
        client = await glide.GlideClusterClient.create(glide.GlideClusterClientConfiguration(nodes))
    elif SETTINGS == "default":
        client = await glide.GlideClient.create(glide.GlideClientConfiguration([glide.NodeAddress(f"{NETWORK}1")]))
    elif IS_CLUSTER:
        ...  # manual: Valkey GLIDE, cluster
    else:
        ...  # manual: Valkey GLIDE, standalone
    return client


async def connect_subscriber(client: glide.TGlideClient) -> glide.TGlideClient:
    """Returns a second client with the same settings, subscriptions and a client-side cache."""
    config = copy.copy(client.config)
    config.client_side_cache = glide.ClientSideCache.create(max_cache_kb=64, entry_ttl_ms=0, server_assisted=True)
    subscriber = await type(client).create(config)
    await subscriber.subscribe({CHANNEL})
    if IS_CLUSTER:
        await subscriber.ssubscribe({SHARD_CHANNEL})
    return subscriber


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        print(f"wrong {what}: {found} instead of {wanted}")


async def scan(client: glide.TGlideClient, pattern: str) -> set[str]:
    cursor, found = glide.ClusterScanCursor() if IS_CLUSTER else b"0", set()
    while True:
        cursor, keys = await client.scan(cursor, match=pattern, count=1000)
        found.update(key.decode() for key in keys)
        if cursor.is_finished() if IS_CLUSTER else cursor == b"0":
            return found


async def write_and_read(client: glide.TGlideClient, value: str) -> None:
    keys = plain, piped, atomic, scripted = [f"{PREFIX}{value}:{index}" for index in range(4)]
    batch, reply = glide.ClusterBatch if IS_CLUSTER else glide.Batch, value.encode()
    await client.set(plain, value)
    print("stored", plain, value)
    pipeline = batch(is_atomic=False).set(piped, value).get(plain)
    expect("pipeline", await client.exec(pipeline, raise_on_error=True), ["OK", reply])
    print("stored", piped, value)
    transaction = batch(is_atomic=True).set(atomic, value).get(atomic)
    expect("transaction", await client.exec(transaction, raise_on_error=True), ["OK", reply])
    print("stored", atomic, value)
    await client.invoke_script(SCRIPT, [scripted], [value])
    print("stored", scripted, value)
    expect("MGET", await client.mget(keys), [reply] * len(keys))
    expect("SCAN", await scan(client, f"{PREFIX}{value}:*"), set(keys))


async def notify(client: glide.TGlideClient, subscriber: glide.TGlideClient, value: str) -> None:
    if await subscriber.get(CACHED) != await client.get(CACHED):  # a further invalidation would hide a lost one
        raise TimeoutError("the cache is still stale")
    await client.set(CACHED, value)
    await client.publish(value, CHANNEL)
    if IS_CLUSTER:
        await client.publish(value, SHARD_CHANNEL, sharded=True)
    pending = {CACHED, *CHANNELS}
    for _ in range(20):
        if await subscriber.get(CACHED) == value.encode():
            pending.discard(CACHED)
        while message := subscriber.try_get_pubsub_message():
            if message.message == value.encode():
                pending.discard(message.channel.decode())
        if not pending:
            return
        await asyncio.sleep(PAUSE_S)
    raise TimeoutError(f"no update of {sorted(pending)}")


async def main() -> None:
    glide.Logger.init(glide.LogLevel.OFF)  # it logs to standard output
    client = await connect()
    subscriber = await connect_subscriber(client)
    for value in map(str, itertools.count()):
        try:
            await write_and_read(client, value)
            await notify(client, subscriber, value)
            print("done")
        except (glide.GlideError, TimeoutError) as error:
            print(repr(error))
        await asyncio.sleep(PAUSE_S)


asyncio.run(main())
