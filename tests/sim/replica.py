"""The replica of a simulated node, with probes for the invariants."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from pysyncobj.node import Node as LibraryNode

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.digest import digest
from respkv.shard.replica.replica import Replica
from respkv.storage.errors import Damaged
from tests.sim.checks.excuses import Cause

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class SortedNodes(set[LibraryNode]):
    """Replaces PySyncObj's set of replicas with one whose order does not depend on PYTHONHASHSEED."""

    def __iter__(self) -> Iterator[LibraryNode]:
        return iter(sorted(super().__iter__(), key=lambda node: str(node.id)))


class SimReplica(Replica):
    """A replica that reports what it applies, and its role changes, to the invariant checker."""

    def __init__(self, host: SimNode, *args: Any, **options: Any) -> None:
        self.host = host
        self._was_noted_as_leader = False
        super().__init__(*args, **options)
        self.group.core._SyncObj__otherNodes = SortedNodes(self.group.core._SyncObj__otherNodes)
        host.replicas[self.shard.id] = self

    def _make_store(self, *args: Any) -> Any:
        """Records every engine that is opened, so that the end of the process can close it."""
        store = super()._make_store(*args)
        open_engine = store._open

        def open_and_record(*args: Any) -> Any:
            engine, configuration = open_engine(*args)
            self.host.casks.append(engine)
            return engine, configuration

        store._open = open_and_record
        return store

    def apply(self, index: int, term: int, command: bytes) -> None:
        self.host.world.invariants.applied(self, index, term, command, self.engine.applied)
        super().apply(index, term, command)

    def apply_configuration(self, index: int, term: int, command: bytes) -> None:
        world = self.host.world
        world.invariants.applied(self, index, term, command, self.engine.applied)
        super().apply_configuration(index, term, command)
        if self.group.leader:
            world.change_step(self.host, "configuration_committed")

    def close(self) -> None:
        super().close()
        del self.host.replicas[self.shard.id]

    def apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        before, (command, *_) = self.engine.applied, self.group.log[index - self.group.log.base_index]
        is_over = super().apply_chunked(index, term, head, body)
        if is_over:
            self.host.world.invariants.applied(self, index, term, command, before)
        return is_over

    def role_changed(self) -> None:
        super().role_changed()
        world = self.host.world
        world.invariants.role_changed(self)
        if self.group.leader or self._was_noted_as_leader:
            world.excuses.note(Cause.LEADER_CHANGE, world.now, self.host.name)
        self._was_noted_as_leader = self.group.leader
        if self.group.leader:
            world.at(world.now, None, partial(world.elected, self.host))

    @property
    def is_healthy(self) -> bool:
        return not (self.repair.is_needed or self.engine.corrupt_files) and self.group.votes

    def scan_for_corruption(self) -> None:
        """Reads the data up to its first corrupt record, so that the replica finds and repairs that."""
        with suppress(Damaged):
            self.digest()
            any(Orphans(self.engine).find())  # reads the name records of collections, which the digest does not

    def digest(self) -> tuple[int, int, bytes, int]:
        """Returns the applied index, the shard's clock, and the digest and number of keys, including expired ones."""
        self.machine.db.now_ms = 0
        steps = digest(self.machine.db)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                found = end.value
                return found.last_applied, self.engine.clock_ms, found.value, found.keys
