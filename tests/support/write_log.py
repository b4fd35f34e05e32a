"""The writes of one client and their outcomes: acknowledged, not applied, or unknown.

A client has its own keys on all shards: counters that it increments, and keys that it sets once to a unique value. It
pipelines a few commands at a time. Occasionally it sends only pipelines of SETs for a while.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import hiredis
import redis

COUNTERS = 6
SETS_MIN = 8  # in a SET-only pipeline
PIPELINE_MAX = 6
PIPELINES_MAX = 100

Command = tuple[bytes, ...]


class WriteLog:
    """Generates a client's pipelines, and records their replies. `name` must be unique, as the keys contain it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.acknowledged: dict[bytes, bytes] = {}
        self.refused: set[bytes] = set()
        self.increments: Counter[bytes] = Counter()
        self.increments_unknown: Counter[bytes] = Counter()
        self.errors: list[str] = []
        self.reconnects = 0  # counted by the client
        self.acks = 0
        self._counted: dict[bytes, int] = {}
        self._random = random.Random(name)
        self._number = 0
        self._pipelines = 0  # remaining SET-only pipelines

    def next_pipeline(self) -> list[Command]:
        if self._random.random() < 0.01:
            self._pipelines = self._random.randint(1, PIPELINES_MAX)
        if self._pipelines > 0:
            self._pipelines -= 1
            return [self._set() for _ in range(self._random.randint(SETS_MIN, 2 * SETS_MIN))]
        commands: list[Command] = []
        for _ in range(self._random.randint(1, PIPELINE_MAX)):
            if self._random.random() < 0.5:
                commands.append((b"INCR", f"count:{self.name}:{self._random.randrange(COUNTERS)}".encode()))
            else:
                commands.append(self._set())
        return commands

    def _set(self) -> Command:
        self._number += 1
        key = f"set:{self.name}:{self._number}".encode()
        return b"SET", key, key + b"=" + b"v" * self._random.randrange(300)

    def record(self, commands: Sequence[Command], replies: Sequence[Any]) -> None:
        """Records a pipeline. If `replies` is shorter, the connection broke, and the rest may have been applied."""
        for command, reply in zip(commands, replies, strict=False):
            self._note(command, reply)
        for command in commands[len(replies) :]:
            self._note_unknown(command)

    def _note(self, command: Command, reply: Any) -> None:
        if isinstance(reply, hiredis.ReplyError):
            self._note_error(command, str(reply))
            return
        self.acks += 1
        key = command[1]
        if command[0] == b"SET":
            assert reply == b"OK", (command, reply)
            self.acknowledged[key] = command[2]
            return
        self.increments[key] += 1
        least, most = self._counted.get(key, 0) + 1, self.increments[key] + self.increments_unknown[key]
        assert least <= reply <= most, f"INCR {key!r} answered {reply}, which must be from {least} to {most}"
        self._counted[key] = reply

    def _note_error(self, command: Command, text: str) -> None:
        self.errors.append(text)
        if "may have been applied" in text:
            self._note_unknown(command)
            return
        assert "not applied" in text, text
        if command[0] == b"SET":
            self.refused.add(command[1])

    def _note_unknown(self, command: Command) -> None:
        if command[0] == b"INCR":
            self.increments_unknown[command[1]] += 1

    def check(self, client: redis.Redis, node: str) -> None:
        """Asserts that every acknowledged SET is present, that a SET rejected as not applied is absent, and that each
        counter lies between its acknowledged increments and those plus the unknown ones."""
        keys = [*self.acknowledged, *self.refused, *(counters := self.increments + self.increments_unknown)]
        parts = (client.mget(keys[start : start + 500]) for start in range(0, len(keys), 500))
        found = dict(zip(keys, itertools.chain.from_iterable(parts), strict=True))
        for key, value in self.acknowledged.items():
            assert found[key] == value, f"on {node}, {key!r} was acknowledged but is {found[key]!r}"
        for key in self.refused:
            assert found[key] is None, f"on {node}, {key!r} was 'not applied' but exists"
        for key, most in counters.items():
            count, least = int(found[key] or 0), self.increments[key]
            assert least <= count <= most, f"on {node}, {key!r} is {count}, which must be from {least} to {most}"


def on_other_nodes(writers: Sequence[Any], node: object) -> list[Any]:
    return [writer for writer in writers if writer.node != node]


def assert_no_errors(writers: Sequence[WriteLog]) -> None:
    """Asserts that the writers saw no disconnect or error, so no command waited longer than `cluster-timeout-ms`."""
    for writer in writers:
        assert (writer.errors, writer.reconnects) == ([], 0), f"{writer.name}: {writer.reconnects}, {writer.errors}"
