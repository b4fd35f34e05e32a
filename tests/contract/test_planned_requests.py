"""Tests that both routes agree on the limits, the invalidations and the slow log of the requests that are planned."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.server.clients.slow_path import TIMED
from respkv.server.dispatch.batched import planner, route
from tests.sim.cluster import Sim

REQUESTS = """
RPUSH {k}1 %v %v %v %v; BRPOP {k}1 0.01
LMOVE {k}1 {k}2 LEFT LEFT
BLMOVE {k}1 {k}2 LEFT LEFT 0.01
LMPOP 2 {k}0 {k}1 LEFT
SET {k}3 %v EX 100; RENAME {k}3 {k}4; LCS {k}4 {k}5 LEN
XADD {k}6 1 f %v; XADD {k}6 2 f %v; XGROUP CREATE {k}6 g 0; XREADGROUP GROUP g c STREAMS {k}6 >
XREAD STREAMS {k}6 0
XREAD BLOCK 10 STREAMS {k}6 0
ZADD {k}7 1 a%v 2 b%v; ZUNIONSTORE {k}8 1 {k}7
ZUNION 2 {k}7 {k}8
WATCH {k}9; STRLEN {k}9; MULTI; SETEX {k}9 100 %v; PUBLISH news m; EXEC
MULTI; GET {k}9; GET {k}4; TTL {k}9; EXEC
MULTI; GET {k}9; LLEN {k}9; EXEC
EVAL redis.call('APPEND',KEYS[2],ARGV[1]) 2 {k}1 {k}a %v
SET {k}b 1 NX; EVAL redis.call('APPEND',KEYS[2],ARGV[1]) 2 {k}1 {k}a %v
MGET {k}9 {k}4 other {k}b another
EXISTS {k}9 other another
""".strip().splitlines()
KEYS = [*(f"{{k}}{name}" for name in "0123456789ab"), "other", "another"]
LIMITS = {
    "memory": ("{k}", 1, "CONFIG SET maxmemory 1"),
    "reply size": ("{k}", 40_000, "PING"),
    "key length": ("{k}" + "k" * 70_000, 1, "PING"),
}


def send(wire, request, tag="{k}", value_bytes=1):
    commands = request.replace("%v", "v" * value_bytes).replace("{k}", tag).split("; ")
    return repr(wire.pipeline(*commands)).replace("v" * value_bytes, "v")


def on_both_routes(observe, **options):
    seen = []
    for is_general in (False, True):
        with Sim(nodes=1, **options) as sim, sim.connect("a") as wire:

            def choose_route(sim=sim, is_general=is_general):
                sim["a"].server.clients.set_slow_path(TIMED, is_general)

            seen.append(observe(sim, wire, choose_route))
    assert seen[0] == seen[1]
    return repr(seen[0])


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    ("limit", "error"), [("memory", "OOM"), ("reply size", "reply exceeds"), ("key length", "key exceeds")]
)
def test_limits(limit, error, shards):
    tag, value_bytes, setting = LIMITS[limit]

    def observe(sim, wire, choose_route):
        wire.pipeline("SET other 1", setting)
        sim.run(0.5)
        choose_route()
        replies = [send(wire, request, tag, value_bytes) for request in REQUESTS]
        client = sim.client("a")
        counts = {name: [found[count] for count in ("calls", "rejected_calls", "failed_calls")]
                  for name, found in client.info("commandstats").items()}  # fmt: skip
        return replies, counts, client.info("errorstats"), client.dbsize()

    assert error in on_both_routes(observe, shards=shards, tunables=Tunables(reply_bytes_max=70_000))


@pytest.mark.parametrize("shards", [1, 3])
def test_invalidations(shards):
    def observe(sim, wire, choose_route):
        writer, cached = sim.client("a", db=1), []
        wire.pipeline("HELLO 3", "SELECT 1", "CLIENT TRACKING ON NOLOOP")
        choose_route()
        for request in REQUESTS:
            send(wire, request)
            for key in KEYS:  # changes each key, whether or not it exists, and leaves it as it was
                dump = writer.dump(key)
                writer.pipeline().set(key, 1).delete(key).execute()
                if dump is not None:
                    writer.restore(key, 0, dump)
            wire.send("PING")
            cached.append(sorted(key for _, keys in iter(wire.reply, b"PONG") for key in keys))
        return cached

    assert "[b'another', b'other', b'{k}4', b'{k}9', b'{k}b']" in on_both_routes(observe, shards=shards)


@pytest.mark.parametrize("shards", [1, 3])
def test_slow_log(shards):
    """Every command that uses keys counts as slow here."""

    def observe(sim, wire, choose_route):
        wire("CONFIG SET slowlog-log-slower-than 0")
        choose_route()
        for request in REQUESTS:
            send(wire, request)
        logged = (b" ".join(entry[3]) for entry in wire("SLOWLOG GET -1"))
        return sorted(line for line in logged if not line.startswith((b"MULTI", b"PUBLISH")))

    with patch.object(route, "TIMED_ALONE_S", 0), patch.object(planner, "TIMED_ALONE_S", 0):
        logged = on_both_routes(observe, shards=shards)
    assert all(name in logged for name in ("WATCH", "LMPOP", "XREADGROUP", "ZUNION ", "MGET", "EXEC", "EVAL"))
