"""Lets the short MGETs of several clients share one read without locks (`respkv.server.dispatch.cross_shard.reads`).

A *read group* is the MGETs of one database that arrived while the previous group was in flight. Their keys are read
together, and if need be validated together. No command joins a group that has started, so each is linearizable.

If a key has changed, or its shard replies late, with an error or only with a size, the commands with that key leave the
group and are executed alone. So that a lasting problem does not delay every group, a client whose last MGET was late
joins none, and a shard that owes a late reply is skipped.

A reply is *late* after several times the median latency. A fixed limit would break up the groups of a busy cluster.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from statistics import median_low
from typing import Any, Final, NamedTuple

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import prefix_of
from respkv.replies.reply import Reply
from respkv.replies.reply_limit import check_size, size_of
from respkv.server.dispatch.cross_shard.reads import applied_indexes, was_current_at_start
from respkv.server.dispatch.multi_step import MultiStepCall, SlotsMoved, Steps
from respkv.server.routing import SlotRouter
from respkv.shard.cross_shard.stats import CrossShardStats
from respkv.shard.overload.costs import CHEAP_ARGUMENTS_MAX
from respkv.shard.pipeline.callers import OnReply, gather
from respkv.shard.protocol.cross_shard import STAMPED_OP, VALIDATE_OP
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args

KEYS_MAX: Final = CHEAP_ARGUMENTS_MAX - 1
"""The limit for a client's MGET, and for one that a group sends. A longer one might have to wait for a turn."""
READERS_MAX: Final = 128  # a full group starts at once
LATE_S_MIN: Final = 0.02
_LATE_FACTOR: Final = 4
_TIMEOUT_SHARE: Final = 0.1  # a command's own timeout starts only when it leaves its group
_LATENCY_SAMPLES: Final = 64
_SLOW_CLIENTS_MAX: Final = 10_000  # closed connections are forgotten only at this limit
_SENDER: Final = "read group"  # keeps the node's internal reads from queueing behind a group's

_Values = dict[bytes, Reply]


class _Reader(NamedTuple):
    call: MultiStepCall
    resume: Callable[[_Values], None]


class _ShardKeys(NamedTuple):
    """Keys of one shard, with the log index and the time at which they were read."""

    shard: int
    keys: list[bytes]
    stamp: tuple[bytes, ...] = ()


class ReadGroups:
    """Forms and executes the read groups of one node. `read_alone` executes a command outside any group."""

    def __init__(
        self,
        router: SlotRouter,
        stats: CrossShardStats,
        now: Callable[[], float],
        read_alone: Callable[[MultiStepCall, list[bytes]], Steps[Reply]],
    ) -> None:
        self._router = router
        self._stats = stats
        self._now = now
        self._read_alone = read_alone
        self._next: dict[int, list[_Reader]] = {}  # for each database with a group that is in flight or about to start
        self._alone = 0  # the commands in flight outside groups
        self._slow_clients: set[int] = set()
        self._late_replies: Counter[int] = Counter()  # by shard
        self._latencies_s = deque([0.0] * _LATENCY_SAMPLES, _LATENCY_SAMPLES)

    def mget(self, call: MultiStepCall) -> Steps[Reply]:
        """Executes an MGET of at most `KEYS_MAX` keys, in a group if others are in flight."""
        client = call.connection.session.id
        if (self._next or self._alone) and client not in self._slow_clients:
            values = yield partial(self._join, call)
            if all(map(values.__contains__, keys := call.args[1:])):
                self._stats.commands += 1
                reply = list(map(values.get, keys))
                check_size(size_of(reply), self._router.handles[0].tunables)
                return reply
        began_at = self._now()
        self._alone += 1
        try:
            return (yield from self._read_alone(call, call.args))
        finally:
            self._alone -= 1
            self._note_duration(client, self._now() - began_at)

    def _late_s(self) -> float:
        return max(LATE_S_MIN, _LATE_FACTOR * median_low(self._latencies_s))

    def _note_duration(self, client: int, took_s: float) -> None:
        self._latencies_s.append(took_s)
        if took_s < LATE_S_MIN or took_s < self._late_s():
            self._slow_clients.discard(client)
            return
        if len(self._slow_clients) >= _SLOW_CLIENTS_MAX:
            self._slow_clients.clear()
        self._slow_clients.add(client)

    # -- forming groups

    def _join(self, call: MultiStepCall, resume: Callable[[_Values], None]) -> None:
        database = call.connection.session.database
        if database not in self._next:
            self._next[database] = []
            self._schedule_next(database)
        readers = self._next[database]
        readers.append(_Reader(call, resume))
        if len(readers) == READERS_MAX:
            self._next[database] = []
            self._start(database, readers, lambda: None)

    def _schedule_next(self, database: int) -> None:
        asyncio.get_running_loop().call_soon(self._start_next, database)

    def _start_next(self, database: int) -> None:
        readers = self._next.pop(database)
        if len(readers) > 1:
            self._next[database] = []
            self._start(database, readers, partial(self._schedule_next, database))
        elif readers:
            readers[0].resume({})

    def _start(self, database: int, readers: list[_Reader], on_end: Callable[[], None]) -> None:
        def end(result: Any) -> None:
            values = result if type(result) is dict else {}
            on_end()
            for _, resume in readers:
                resume(values)

        call = MultiStepCall.of(readers[0].call, self._router, readers[0].call.gate)
        call.run(self._read(call, database, chain.from_iterable([each.args[1:] for each, _ in readers])), end)

    # -- executing a group

    def _read(self, call: MultiStepCall, database: int, keys: Iterable[bytes]) -> Steps[_Values]:
        """Returns the values that some of `keys`, usually all, had at one instant."""
        yield from call.begin()
        parts = self._split(keys)
        commands = [sent_by(database, b"", [b"MGET", *part.keys]) for part in parts]
        reads = [
            exec_args([], [command], STAMPED_OP, announces_size=True, since=since)
            for command, since in zip(commands, applied_indexes(call, [part.shard for part in parts]), strict=True)
        ]
        values: _Values = {}
        stamped: list[_ShardKeys] = []
        is_atomic = True
        for part, reply in zip(parts, (yield partial(self._ask, parts, reads)), strict=True):
            match reply:
                case [index, read_at_ms, [list(found)], *_]:
                    values.update(zip(part.keys, found, strict=True))
                    stamped.append(_ShardKeys(part.shard, part.keys, (b"%d" % index, b"%d" % read_at_ms)))
                    is_atomic &= was_current_at_start(reply)
        if is_atomic:
            return values
        with suppress(SlotsMoved):
            if failed := (yield from self._validate(call, database, stamped)):  # a shard does not say for which key
                singles = [
                    _ShardKeys(shard, [key], stamp) for shard, own, stamp in failed for key in dict.fromkeys(own)
                ]
                for part in (yield from self._validate(call, database, singles)):
                    values.pop(part.keys[0], None)
            return values
        return {}

    def _split(self, keys: Iterable[bytes]) -> list[_ShardKeys]:
        """Keeps repeated keys, because each counts as a keyspace hit or miss."""
        by_shard: defaultdict[int, list[bytes]] = defaultdict(list)
        shard_of_slot = self._router.shard_of_slot
        for key in keys:
            by_shard[shard_of_slot[slot_of(key)]].append(key)
        return [
            _ShardKeys(shard, own[start : start + KEYS_MAX])
            for shard, own in by_shard.items()
            for start in range(0, len(own), KEYS_MAX)
        ]

    def _validate(self, call: MultiStepCall, database: int, parts: list[_ShardKeys]) -> Steps[list[_ShardKeys]]:
        """Returns the parts that may have changed since they were read. Raises SlotsMoved."""
        yield from call.proceed()
        stored = prefix_of(database).__add__
        checks = [[VALIDATE_OP, *part.stamp, *map(stored, part.keys)] for part in parts]
        replies = yield partial(self._ask, parts, checks)
        return [part for part, reply in zip(parts, replies, strict=True) if reply != 1]

    def _ask(self, parts: list[_ShardKeys], reads: list[list[bytes]], on_replies: OnReply) -> None:
        """Sends each read to the shard of its part. A reply is None if it is late, or its shard is skipped."""
        replies: list[Reply] = [None] * len(parts)
        late_replies, handles, is_late = self._late_replies, self._router.handles, False
        asked = [at for at, part in enumerate(parts) if not late_replies.get(part.shard)]

        def keep(token: int, reply: Reply) -> None:
            if is_late:
                late_replies[parts[asked[token]].shard] -= 1
            else:
                replies[asked[token]] = reply

        def on_all(_kept: object) -> None:
            if not is_late:
                timer.cancel()
                self._latencies_s.append(self._now() - began_at)
                on_replies(replies)

        def on_timeout() -> None:
            nonlocal is_late
            is_late = True
            late_replies.update(parts[at].shard for at in asked if replies[at] is None)
            on_replies(replies)

        for at in asked:
            handles[parts[at].shard].traffic.local[0] += 1
        began_at, wait_s = self._now(), min(self._late_s(), _TIMEOUT_SHARE * handles[0].batcher.timeout_s)
        timer = asyncio.get_running_loop().call_later(wait_s, on_timeout)
        gather([(handles[parts[at].shard].read, reads[at]) for at in asked], on_all, _SENDER, keep=keep)
