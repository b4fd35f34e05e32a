"""Helpers for the Raft group and shard handle tests that create and inspect `raft_world` clusters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.raft.group import Clock
from respkv.raft.messages import ACK, APPEND, Append
from respkv.reply import RespError
from respkv.shard.protocol.transaction import Watched
from tests.support.raft_world import Client, World, WorldNode


def worlds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, **defaults: Any) -> Iterator[Callable[..., World]]:
    """Yields a factory for worlds and closes them after the test."""
    monkeypatch.setattr(Clock, "now", Clock.now)
    made: list[World] = []

    def build(size: int = 3, **options: Any) -> World:
        root = tmp_path / str(len(made))
        root.mkdir()
        made.append(World(root, size, **{**defaults, **options}))
        return made[-1]

    yield build
    for world in made:
        world.close()


def applied(node: WorldNode) -> list[bytes]:
    return [command[1:] for _, _, command in node.history if command[0] == 0]


def last_ack(world: World, source: str) -> Any:
    return [message for sender, _, message in world.sent if sender == source and message[0] == ACK][-1]


def append(world: World, leader: WorldNode, prev: tuple[int, int], entries: list[Any], commit: int = 0) -> Any:
    return Append(APPEND, 0, leader.group.term, commit, *prev, world.now, entries)


def outcome(client: Client, token: int = 0) -> str:
    """Returns "applied" or the error code of one command. Plain puts have a single outcome for the whole batch."""
    assert client.ended == 1
    value = client.answers.get(token) if client.answers else client.ok_failed
    return str(value).split()[0] if isinstance(value, RespError) else "applied"


def idle(world: World) -> None:
    """Asserts that no node has a read or write in flight."""
    for node in world.nodes.values():
        handle = node.handle
        assert handle is not None
        assert handle.pending_bytes == 0
        inflight = handle.inflight
        open_writes = (handle.batcher.callers, inflight.queue, inflight.forwards, inflight.proposals)
        open_reads = (handle.reads, handle.reads.asked)
        assert not any(open_writes)
        assert not any(open_reads)


class EmptyDb:
    """A stub database that contains no keys."""

    def has_written(self, key: bytes) -> bool:
        return False

    def fingerprint(self, key: bytes) -> bytes:
        return b""


def watch(node: WorldNode, key: bytes) -> Watched:
    fingerprint, version = node.machine.watches.issue(EmptyDb(), [key])  # type: ignore[arg-type]
    return Watched(key, fingerprint, version)
