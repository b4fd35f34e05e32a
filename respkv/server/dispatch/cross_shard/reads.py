"""Executes reads that span shards, such as MGET, without locks.

Each shard returns its values with the log index and time at which it read them. When all have replied, each is asked
whether any of those keys has been written or has expired since. If none has, there was an instant at which all the
values were current, so the read is atomic. KEYS promises no such instant, and skips that check.

A shard with a large part replies only with its size at first. The read is repeated if all parts fit into one reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from respkv.commands.core.fanout import Part
from respkv.commands.core.table import Spec, resolve, spec_keys
from respkv.keyspace.hash_slot import slot_of
from respkv.reply import Reply, RespError
from respkv.reply_limit import size_of, too_large
from respkv.server.clients.connection import Connection
from respkv.server.clients.gate import Gate
from respkv.server.routing import SlotRouter
from respkv.shard.cross_shard.commands import join_stream_reads, split_stream_read
from respkv.shard.cross_shard.stats import CrossShardStats
from respkv.shard.pipeline.callers import gather
from respkv.shard.protocol.cross_shard import (
    STAMPED_OP,
    STEP_OP,
    VALIDATE_OP,
)
from respkv.shard.protocol.operations import can_read, keys_of, uses_only_named_keys
from respkv.shard.protocol.runs import command_of, wrap_like
from respkv.shard.protocol.transaction import exec_args

READ_ATTEMPTS: Final = 2  # how often a read is tried without locks


class SplitRead:
    """Read-only commands, split into parts that each read from one shard.

    Attributes:
        parts: the commands for each shard.
        is_atomic: all shards must be read at the same instant.
    """

    def __init__(self, *, is_atomic: bool = True) -> None:
        self.is_atomic = is_atomic
        self.parts: dict[int, list[list[bytes]]] = {}
        self._commands: list[tuple[Spec, list[bytes], list[Part], list[int]]] = []  # with each part's index

    @classmethod
    def of(cls, router: SlotRouter, commands: list[list[bytes]]) -> SplitRead | None:
        """Splits `commands` by shard. Returns None unless each is a read that uses only the keys in its arguments.

        The keys of each command must also be on one shard, unless it can be split by key, as MGET and XREAD can.
        """
        split = cls()
        for command in commands:
            args = command_of(command)[1]
            if args[0] == STEP_OP or not (can_read(args) and uses_only_named_keys(args)):
                return None
            spec = resolve(args)
            if spec.fan_out is not None:
                parts = router.split(spec.fan_out, args, router.owning_handles)
            elif len(shards := set(map(router.shard_of, spec_keys(spec, args)))) == 1:
                parts = [(shards.pop(), args)]
            elif spec.routing.reads_streams and (reads := _by_stream(args)):
                parts = [(router.shard_of(key), read) for key, read in reads]
            else:
                return None
            split._commands.append((spec, args, parts, [split._add(*part, command) for part in parts]))
        return split

    @classmethod
    def of_keyspace(cls, router: SlotRouter, command: list[bytes]) -> SplitRead:
        """Splits a command that reads every shard at a moment of its own, as KEYS does."""
        split, args = cls(is_atomic=False), command_of(command)[1]
        spec = resolve(args)
        assert spec.fan_out is not None
        parts = router.split(spec.fan_out, args, router.owning_handles)
        split._commands.append((spec, args, parts, [split._add(*part, command) for part in parts]))
        return split

    def _add(self, shard: int, args: list[bytes], command: list[bytes]) -> int:
        own = self.parts.setdefault(shard, [])
        own.append(wrap_like(command, args))
        return len(own) - 1

    def join(self, replies: dict[int, list[Reply]]) -> list[Reply]:
        """Returns the reply to each command, given the replies of each shard."""
        joined = []
        for spec, args, parts, indexes in self._commands:
            own = [replies[shard][index] for (shard, _), index in zip(parts, indexes, strict=True)]
            if spec.fan_out is not None:
                joined.append(spec.fan_out.merge(args, parts, own, slot_of))
            else:
                joined.append(own[0] if len(own) == 1 else join_stream_reads(own))
        return joined


def _by_stream(args: list[bytes]) -> list[tuple[bytes, list[bytes]]]:
    """Splits an XREAD by stream. Returns each stream's key with an XREAD for that stream alone.

    Returns an empty list if the command is invalid. It then executes as a transaction, which reports the error.
    """
    try:
        return split_stream_read(args)
    except RespError:
        return []


class OptimisticRead:
    """Executes the reads in `split` without locks.

    `done` is called with the list of replies, or with an error. If a key changes during each of `READ_ATTEMPTS`
    attempts, or if slots move meanwhile, `fall_back` is called instead, to execute the reads with locks.
    """

    def __init__(
        self,
        router: SlotRouter,
        gate: Gate,
        stats: CrossShardStats,
        connection: Connection,
        split: SplitRead,
        done: Callable[[Reply], None],
        fall_back: Callable[[], None],
    ) -> None:
        self._router = router
        self._handles = router.handles
        self._tunables = router.handles[0].tunables
        self._slot_table = router.shard_of_slot  # by which `split` was made
        self._gate = gate
        self._stats = stats
        self._connection = connection
        self._split = split
        self._done = done
        self._fall_back = fall_back
        self._attempts = 0
        self._is_measured = False  # the parts are known to fit into one reply
        self._replies: dict[int, Any] = {}
        self._is_submitting = False

    def attempt(self) -> None:
        self._attempts += 1
        parts, announces_size = self._split.parts, not self._is_measured and len(self._split.parts) > 1
        reads = {shard: exec_args([], own, STAMPED_OP, announces_size=announces_size) for shard, own in parts.items()}
        self._is_submitting = True
        self._read(reads, self._on_read)
        self._is_submitting = False

    def _read(self, reads: dict[int, list[bytes]], on_results: Callable[[dict[int, Any]], None]) -> None:
        """Sends one read to each of several shards, and calls `on_results` with their replies by shard."""
        operations = []
        for shard, args in reads.items():
            self._handles[shard].command_counts[0] += 1
            operations.append((self._handles[shard].read, args))
        gather(operations, lambda replies: on_results(dict(zip(reads, replies, strict=True))), self._connection)

    def _on_read(self, results: dict[int, Any]) -> None:
        for result in results.values():
            failure = result if isinstance(result, RespError) else result[2]
            if isinstance(failure, RespError):
                self._done(failure)
                return
        self._replies = {shard: replies for shard, (_, _, replies) in results.items()}
        if int in map(type, self._replies.values()):
            self._on_sizes()
        elif self._is_submitting or not self._split.is_atomic:
            self._succeed()  # while submitting, this node leads all the shards and has read them at the same instant
        else:
            self._continue(partial(self._validate, results))

    def _on_sizes(self) -> None:
        """Refuses the read if its parts are too large together, and otherwise fetches them."""
        parts, self._replies = self._replies.values(), {}
        if sum(part if type(part) is int else size_of(part) for part in parts) > self._tunables.reply_bytes_max:
            self._done(too_large(self._tunables))
        else:
            self._is_measured, self._attempts = True, self._attempts - 1
            self._continue(self.attempt)

    def _continue(self, step: Callable[[], None]) -> None:
        """Takes the next step once the gate is open, or falls back if the reads may be split wrongly by then."""
        self._gate.run(lambda: step() if self._router.shard_of_slot is self._slot_table else self._fall_back())

    def _validate(self, results: dict[int, Any]) -> None:
        checks = {
            shard: [VALIDATE_OP, b"%d" % index, b"%d" % read_at_ms, *self._keys_on(shard)]
            for shard, (index, read_at_ms, _) in results.items()
        }
        self._read(checks, self._on_validated)

    def _keys_on(self, shard: int) -> list[bytes]:
        return [key for args in self._split.parts[shard] for key in keys_of(args)]

    def _on_validated(self, results: dict[int, Any]) -> None:
        failure = next((result for result in results.values() if isinstance(result, RespError)), None)
        if failure is not None:
            self._done(failure)
        elif all(results.values()):
            self._succeed()
        else:
            self._continue(self.attempt if self._attempts < READ_ATTEMPTS else self._fall_back)

    def _succeed(self) -> None:
        replies = self._split.join(self._replies)
        self._stats.commands += len(replies) * self._split.is_atomic
        self._done(too_large(self._tunables) if size_of(replies) > self._tunables.reply_bytes_max else replies)
