"""Controls when the slot migrations of in-process nodes are handed over."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

import pytest

from respkv.cli import change
from respkv.cluster.slots import SLOTS, slot_of
from respkv.node.core import NodeCore
from respkv.server.migration import coordinator
from tests.unit.cluster.test_peers import until

ADD = change.add_shard_request(None)


class Handovers:
    """Moves all slots between two shards in one step, and lets a stalled test keep the gates closed.

    Attributes:
        is_postponed: the coordinator does not close the gates.
        is_held: it closes and drains them, but the handover waits in `held` until `release`.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_postponed = self.is_held = False
        self.held: list[Callable[[], None]] = []
        report, hand_over = coordinator.source_report, coordinator.hand_over

        def hold_or_hand_over(*args: Any) -> None:
            self.held.append(partial(hand_over, *args))
            if not self.is_held:
                self.release()

        monkeypatch.setattr(coordinator, "source_report", lambda *args: None if self.is_postponed else report(*args))
        monkeypatch.setattr(coordinator, "hand_over", hold_or_hand_over)
        monkeypatch.setattr(coordinator, "FIRST_LIMIT_S", 60.0)
        monkeypatch.setattr("respkv.cluster.map.MIGRATION_SLOTS_MAX", SLOTS)
        monkeypatch.setattr("respkv.cluster.slot_plans.MIGRATION_SLOTS_MAX", SLOTS)

    async def close_gates(self) -> None:
        """Waits until all gates are closed and drained."""
        self.is_postponed, self.is_held = False, True
        await until(lambda: bool(self.held))

    def release(self) -> None:
        """Executes the held handover and all later ones."""
        held, self.held = self.held, []
        self.is_postponed = self.is_held = False
        for start in held:
            start()

    async def begin(self, node: NodeCore, words: Any = ADD) -> None:
        """Starts a change, and waits until its first migration has begun. Its handover is postponed."""
        self.is_postponed = True
        assert await operate(node, words) == 0
        await until(lambda: node.maps.current.copying is not None)

    async def complete(self, nodes: list[NodeCore]) -> None:
        """Lets the running change finish, and waits until all nodes have seen that."""
        self.release()
        await until(lambda: nodes[0].maps.current.change is None)
        await until(lambda: all(node.maps.current.revision >= nodes[0].maps.current.revision for node in nodes))


def url(node: NodeCore) -> str:
    return f"127.0.0.1:{node.config.port}"


async def operate(node: NodeCore, words: Any, *, wait: bool = False) -> int:
    """Runs a `respkv shard` or `respkv change` command against the node, and returns its exit status."""
    return await asyncio.to_thread(change.run, url(node), words, yes=True, wait=wait)


def keys_of_migration(node: NodeCore, number: int, *, moving: bool = True) -> list[str]:
    """Returns keys that the running migration moves or, without `moving`, keys that stay on its source."""
    migration, router = node.maps.current.copying, node.server.router
    assert migration is not None
    keys = (b"k%d" % index for index in count())
    wanted = (
        key for key in keys if router.shard_of(key) == migration.source and (slot_of(key) in migration.slots) == moving
    )
    return [next(wanted).decode() for _ in range(number)]
