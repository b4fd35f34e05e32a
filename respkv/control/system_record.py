"""Reads and writes a system record by compare-and-set on shard 0.

A node derives each change from its local copy of the record. Shard 0's copy can differ from that in two ways:

- It is newer. The node must catch up, and derive the change again.
- It is *obsolete*: older, or from another cluster. With `appendfsync everysec` or `no`, a power failure can lose a
  version that nodes still have. Restoring a backup or `respkv recover` can cause either. The next write replaces the
  obsolete copy, with a version above both.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv.keyspace.system import NONE, SystemRecord
from respkv.replies.reply import Reply, RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.operations import system_op


class SystemRecordClient:
    """Accesses the system record `name` through `handle`, that of shard 0.

    `is_foreign` returns whether a record belongs to another cluster.
    """

    def __init__(
        self, name: bytes, handle: ShardHandle, is_foreign: Callable[[SystemRecord], bool] = lambda record: False
    ) -> None:
        self._name = name
        self._handle = handle
        self._is_foreign = is_foreign
        self._obsolete: int | None = None  # the version that the next write must replace

    def read(self, done: Callable[[SystemRecord | RespError], object]) -> None:
        """Calls `done` with shard 0's copy. Use it before replying that a request changes nothing.

        The read is a compare-and-set that cannot succeed, so it is linearizable.
        """

        def on_reply(reply: Reply) -> None:
            assert isinstance(reply, list | RespError)
            done(SystemRecord(*reply) if isinstance(reply, list) else reply)

        self._handle.submit(system_op(self._name, NONE.version, NONE), on_reply)

    def next_version(self, base: int) -> int:
        """Returns the version that `write` would now give to a change of version `base`."""
        return max(base, self._obsolete or 0) + 1

    def write(self, base: int, content: bytes, done: Callable[[int | SystemRecord | RespError], object]) -> None:
        """Proposes `content`, which was derived from the local copy with version `base`.

        Calls `done` with the committed version, with an error, or after a conflict with shard 0's copy.
        """

        def on_reply(reply: Reply) -> None:
            if not isinstance(reply, list):
                assert isinstance(reply, int | RespError)
                done(reply)
                return
            found = SystemRecord(*reply)
            if found.version < base or (found.version > base and self._is_foreign(found)):
                self._obsolete = found.version
            done(found)

        record = SystemRecord(self.next_version(base), content)
        known, self._obsolete = base if self._obsolete is None else self._obsolete, None
        self._handle.submit(system_op(self._name, known, record), on_reply)

    def replace_lost(self, base: int, content: bytes, done: Callable[[int | SystemRecord | RespError], object]) -> None:
        """Works like `write`, but succeeds only if shard 0's copy is corrupt, so that it has no version to compare."""

        def on_reply(reply: Reply) -> None:
            assert isinstance(reply, int | list | RespError)
            done(SystemRecord(*reply) if isinstance(reply, list) else reply)

        self._handle.submit(system_op(self._name, base + 1, SystemRecord(base + 1, content)), on_reply)
