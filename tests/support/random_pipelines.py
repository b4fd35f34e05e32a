"""Random pipelines of commands, scripts and transactions, and a transcript of what a server makes of them."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha1
from random import Random
from typing import Any

from tests.support.wire import Wire

Command = list[Any]

_TAGS = "{k1}", "{k3}", "{k0}"  # on shards 0, 1 and 2 of three
_LIBRARY = """#!lua name=pipelines
redis.register_function('push', function(keys, args) return redis.call('RPUSH', keys[1], args[1]) end)
redis.register_function{function_name='size', flags={'no-writes'},
    callback=function(keys) return redis.call('LLEN', keys[1]) end}"""
_COUNT = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return redis.call('INCR', ARGV[1])"
_ANNOUNCE = "redis.call('PUBLISH', 'news', ARGV[1]) return redis.call('RPUSH', KEYS[1], ARGV[1])"
_FAIL = "redis.call('INCR', KEYS[1]) return redis.error_reply('FAILED on purpose')"
_END = b"the end"


def _keys(kind: str) -> list[str]:
    return [f"{tag}{kind}{number}" for tag in _TAGS for number in range(2)]


def _command(rng: Random, tags: list[str]) -> Command:
    text, other_text, items, other_items = (f"{rng.choice(tags)}{kind}{rng.randrange(2)}" for kind in "ssll")
    value = rng.randrange(1000)
    fresh = f"return {value} + redis.call('INCR', KEYS[1])"
    return rng.choice([
        ["SET", text, value], ["incr", text], ["Append", text, 1], ["GET", text], ["GET", text], ["DEL", text, items],
        ["MSET", text, value, other_text, 1], ["MGET", text, other_text], ["COPY", text, other_text, "REPLACE"],
        ["RPUSH", items, value], ["RPUSH", items, value, 0], ["LPOP", items], ["LRANGE", items, 0, -1],
        ["LMOVE", items, other_items, "LEFT", "RIGHT"], ["SORT", items, "STORE", other_items], ["LPUSH", text, 1],
        ["PUBLISH", "news", value], ["PUBLISH", "news", value], ["PUBLISH", "nobody", value],
        ["EVAL", _COUNT, 1, text, text], ["EVAL", _COUNT + " ", 1, text, other_text], ["EVAL", _FAIL, 1, text],
        ["EVAL", _COUNT + "  ", 2, text, other_text, text], ["EVAL", _ANNOUNCE, 1, items, value],
        ["EVAL", fresh, 1, text], ["EVALSHA", sha1(_COUNT.encode()).hexdigest(), 1, text, text],
        ["EVALSHA", "0" * 40, 1, text], ["EVAL_RO", "return redis.call('GET', ARGV[1])", 1, text, other_text],
        ["FCALL", "push", 1, items, value], ["FCALL_RO", "size", 1, items], ["EVAL", "return 7", 0],
    ])  # fmt: skip


def _request(rng: Random, tags: list[str]) -> list[Command]:
    block = [["MULTI"], *(_command(rng, tags) for _ in range(rng.choice((0, 1, 2, 2, 4)))), ["EXEC"]]
    watched = f"{rng.choice(tags)}s0"
    rare = [
        [["PING"]], [["GET"]], [["DBSIZE"]], [["EXEC"]], [["SELECT", 1], _command(rng, tags), ["SELECT", 0]],
        [*block[:-1], ["DISCARD"]], [*block[:-1], ["INCR"], ["EXEC"]], [*block[:-1], ["PING"], ["EXEC"]],
        [["WATCH", watched], *block], [["WATCH", watched], ["SET", watched, 5], *block],
    ]  # fmt: skip
    return rng.choices([[_command(rng, tags)], block, rng.choice(rare)], (14, 5, 1))[0]


def _plain(reply: Any) -> Any:
    """Reduces an error to its code, because the texts differ between versions of Redis."""
    if isinstance(reply, list):
        return list(map(_plain, reply))
    return f"-{str(reply).split()[0]}" if isinstance(reply, Exception) else reply


def transcript(seed: int, count: int, connect: Callable[[], Wire], wait: Callable[[Callable[[], bool]], Any]) -> list:
    """Sends `count` pipelines to an empty server. Returns the replies, messages and data after each.

    Another client is blocked on one of the lists meanwhile. `wait(condition)` returns once the condition holds.
    """
    rng, found = Random(seed), []
    with connect() as client, connect() as worker, connect() as subscriber:
        client.pipeline(["FUNCTION", "LOAD", "REPLACE", _LIBRARY], ["SCRIPT", "LOAD", _COUNT])
        subscriber("SUBSCRIBE news")
        for _ in range(count):
            tags = rng.sample(_TAGS, rng.choice((1, 2, 3, 3)))
            pipeline = [command for _ in range(rng.choice((2, 5, 12, 30))) for command in _request(rng, tags)]
            client(["DEL", awaited := f"{rng.choice(tags)}l0"])
            worker.send(["BLPOP", awaited, 0])
            wait(lambda: b"blocked_clients:1" in client("INFO clients"))
            client(["SET", awaited.removesuffix("l0"), 1])  # it follows the worker's command through the shard's log
            found += zip(pipeline, _plain(client.pipeline(*pipeline)), strict=True)
            client.pipeline(["RPUSH", awaited, 0], ["PUBLISH", "news", _END])
            found.append(("popped", worker.reply()))
            found.append(("messages", list(iter(lambda: subscriber.reply()[2], _END))))
            found.append(("strings", client(["MGET", *_keys("s")])))
            found.append(("lists", _plain(client.pipeline(*(["LRANGE", key, 0, -1] for key in _keys("l"))))))
    return found
