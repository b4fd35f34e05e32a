"""Valid messages between the servers of two nodes, which `tests.fuzz.peers` mutates."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import msgspec

from respkv.server.events import peer_messages
from respkv.server.events.pubsub import UPDATE
from respkv.server.limits.data_limit import DataExceedsLimit
from respkv.server.limits.victim_quotas import VictimScores
from respkv.server.metrics.forwarded_times import CommandTimed, ScriptRuns
from respkv.server.metrics.timekeeper import Timing
from tests.fuzz.source import some_bytes


def server_message(rng: Random, requests: list[int]) -> Sequence[Any]:
    """Generates a message of any kind that another node's server could send, with `requests` in flight."""
    key, mark = some_bytes(rng, 9), rng.choice((b"", b"mark"))
    timing = Timing(rng.choice((b"get", b"function|load", key)), [b"GET", key], [(0, key)], rng.choice((0.001, 0.2)))
    logged = msgspec.msgpack.encode([(rng.randrange(3), False, b"c", rng.choice((key, None)))])
    return rng.choice(
        (
            [peer_messages.PUBLISH, 0, 1, bool(rng.randrange(2)), b"c", some_bytes(rng)],
            [peer_messages.PUBSUB_QUERY, 0, 1, rng.randrange(10), rng.choice(([], [b"c"], [b"*", b"c"]))],
            [peer_messages.PUBSUB_QUERY, 0, 1, UPDATE, [msgspec.msgpack.encode([{key: rng.randrange(2)}] * 3)]],
            [peer_messages.RESPONSE, 0, rng.randrange(3), [1, 2], [b"c"]],
            [peer_messages.EVENT_SUBSCRIPTION, 0, rng.randrange(1 << 16), bool(rng.randrange(2))],
            [peer_messages.EVENTS, 0, [[1 << rng.randrange(16), b"set", key]]],
            [peer_messages.CHANGED, 0, rng.randrange(9), rng.randrange(2), bool(rng.randrange(2)), [[key, mark]]],
            [peer_messages.DRAIN_LINKS, 0, 1],
            [peer_messages.SEQUENCE_PART, 0, rng.randrange(2), 0, [[8, b"set", key]], [[key, mark]], False, None],
            [peer_messages.SEQUENCE_PART, 0, rng.randrange(2), 1, [], [], False, [False, b"c", key]],
            [peer_messages.DELIVER_SEQUENCE, 0, rng.randrange(2)],
            [peer_messages.MESSAGE_NUMBERS, 0, {rng.choice(("n1", "n2", "n3")): rng.randrange(9)}],
            [peer_messages.TERM_NOTICE, 0, *rng.choices(range(3), k=3), *rng.choices((False, True), k=2)],
            [peer_messages.OWED_NOTICE, 0, rng.randrange(3), *rng.choices((False, True), k=2)],
            [peer_messages.DROPPED, 0],
            [peer_messages.LOGGED_PUBLISH, 0, 1, False, b"c", key, *rng.choices(range(3), k=3)],
            [peer_messages.REPLAY, 0, *rng.choices(range(3), k=4), [[*rng.choices(range(4), k=2), logged]]],
            [peer_messages.PROGRESS, 0, *rng.choices(range(3), k=3)],
            [peer_messages.REPLAYED, 0, rng.randrange(3)],
            [peer_messages.OVERTAKEN, 0, *rng.choices(range(3), k=3)],
            [peer_messages.LAST_MESSAGES, 0, rng.choice(("n2", "n3")), rng.randrange(9), [[9, False, b"c", key]]],
            [peer_messages.MISSING_LINKS, 0, ["n3"]],
            [peer_messages.SCRIPT_READ, 0, mark, [key]],
            VictimScores(0, rng.choice(("allkeys-lru", "noeviction")), rng.choices(range(-9, 9), k=3)).wire(),
            [148, 0, [0, 0, "noeviction"], rng.randrange(9), [[9, 1], [9, 1], 5, rng.choice((None, -1))]],
            DataExceedsLimit(0, rng.random() < 0.5).wire(),
            CommandTimed(0, rng.choice(requests or [1]), rng.randrange(2), rng.random() < 0.2, timing).wire(),
            ScriptRuns(0, rng.choice(requests or [1]), rng.randrange(2), rng.random() * 9).wire(),
            [peer_messages.PAUSE, 0, 1, rng.randrange(2), bool(rng.randrange(2))],
        )
    )
