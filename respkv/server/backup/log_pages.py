"""Serves the applied Raft entries of this node's replicas to the archiver (`respkv.admin.backup`).

Entries are sent as they are stored, so the node decodes nothing. The last entries of a replica that the node has
dropped are served for a while longer, because after the removal of a shard no other replica has them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Mapping
from functools import partial
from itertools import accumulate
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec.msgpack import encode
from msgspec.structs import replace

from respkv.cluster.map_store import MapStore
from respkv.raft.log import Entry
from respkv.replies.reply import Reply, RespError
from respkv.server.backup.archivers import Archivers
from respkv.shard.pipeline.callers import awaited
from respkv.shard.protocol.backup import LogPage, SnapshotInfo
from respkv.shard.protocol.operations import barrier_read
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import Snapshot
from respkv.system.clock import Clock

PAGE_BYTES: Final = 1 << 20
PAGE_ENTRIES: Final = 8192  # bounds the time that a page of tiny entries takes
BARRIER_S: Final = 0.25  # after this long without the read barrier, a page is returned as incomplete
DROPPED_S: Final = 60.0  # how long the entries of a dropped replica are kept at most


class _DroppedLog(NamedTuple):
    """The end of a dropped replica's log. Its first entry is the base."""

    entries: list[Entry]
    ahead_ms: int
    expires_at: float


class LogPages:
    """Builds the replies to BACKUP INFO and BACKUP LOG.

    Args:
        replicas: by shard number; updated in place.
        cluster_id: returns the cluster id in the manifest, or "".
        unix_ms: returns the time of day.
    """

    def __init__(
        self,
        replicas: Mapping[int, Replica],
        maps: MapStore,
        archivers: Archivers,
        cluster_id: Callable[[], str],
        clock: Clock,
        unix_ms: Callable[[], int],
    ) -> None:
        self._replicas = replicas
        self._maps = maps
        self._archivers = archivers
        self._cluster_id = cluster_id
        self._now = clock.now
        self._unix_ms = unix_ms
        self._dropped: dict[int, _DroppedLog] = {}  # by shard

    def describe(self, shard: int, snapshot: Snapshot) -> SnapshotInfo:
        """Returns the position of `snapshot` in the log of `shard`. Raises RespError if the cluster has no id yet."""
        replica = self._replicas.get(shard)
        return SnapshotInfo(
            history=self._history(),
            former_histories=self._maps.current.former_clusters,
            index=snapshot.index,
            term=snapshot.term,
            now_ms=self._unix_ms(),
            ahead_ms=0 if replica is None else replica.machine.time.ahead_ms(),
        )

    def read(self, shard: int, index: int, defer: Callable[[], Callable[[Reply], None]]) -> bytes | None:
        """Returns the encoded page that starts at `index`. Raises RespError without the shard's log or a cluster id.

        If the page may be complete, returns None instead, and calls `defer` for a function that gets it later.
        """
        page, replica = self._page(shard, index, self._unix_ms()), self._replicas.get(shard)
        if replica is None or not replica.group.leader or not _reaches_end(page, index, replica):
            return encode(page)
        if replica.machine.locks.held_s > BARRIER_S:  # the barrier would wait for the intent
            return encode(page)
        answer = defer()

        def after_barrier(has_passed: bool) -> None:
            latest = self._page(shard, index, page.now_ms) if has_passed else page
            answer(encode(replace(latest, is_complete=has_passed and _reaches_end(latest, index, replica))))

        _run_barrier(replica, after_barrier)
        return None

    def keep_unstored(self, replica: Replica) -> None:
        """Keeps the applied entries that a running archiver has not stored, of a replica that is being dropped."""
        shard, log, applied = replica.shard.id, replica.group.log, replica.group.applied
        stored = self._archivers.stored_by_running(shard)
        if stored is not None and max(stored, log.base_index) < applied:
            entries = log[max(0, stored - log.base_index) : applied + 1 - log.base_index]
            self._dropped[shard] = _DroppedLog(entries, replica.machine.time.ahead_ms(), self._now() + DROPPED_S)

    def release_stored(self) -> None:
        """Frees the entries of dropped replicas once they are stored or expired. Call it about once a second."""
        for shard, dropped in list(self._dropped.items()):
            stored = self._archivers.stored_by_running(shard)
            if stored is None or stored >= dropped.entries[-1][1] or self._now() >= dropped.expires_at:
                del self._dropped[shard]

    def _history(self) -> str:
        history = self._maps.current.cluster or self._cluster_id()
        if not history:
            raise RespError("TRYAGAIN the nodes have not agreed on a cluster id yet; wait until all are connected")
        return history

    def _page(self, shard: int, index: int, now_ms: int) -> LogPage:
        log: list[Entry]
        if (replica := self._replicas.get(shard)) is not None:
            log, last, ahead_ms = replica.group.log, replica.group.applied, replica.machine.time.ahead_ms()
        elif (dropped := self._dropped.get(shard)) is not None:
            log, last, ahead_ms = dropped.entries, dropped.entries[-1][1], dropped.ahead_ms
        else:
            raise RespError(f"TRYAGAIN this node holds no replica of shard {shard}; send BACKUP LOG to its leader")
        return LogPage(
            history=self._history(),
            base_index=log[0][1],
            entries=_slice(log, index, last),
            now_ms=now_ms,
            ahead_ms=ahead_ms,
            is_complete=False,
        )


def _slice(log: list[Entry], first: int, last: int) -> list[Entry]:
    """Returns as many of the entries from index `first` to `last` as fit in a page."""
    base = log[0][1]
    if not base <= first <= last:
        return []
    entries = log[first - base : min(last + 1, first + PAGE_ENTRIES) - base]
    count = bisect_right(list(accumulate(map(len, map(itemgetter(0), entries)))), PAGE_BYTES)
    return entries[: max(2, count)]  # the archiver already has the first one


def _reaches_end(page: LogPage, index: int, replica: Replica) -> bool:
    """Whether the replica has applied nothing after `page`, which was requested from `index` on."""
    return index + len(page.entries) > replica.group.applied


def _run_barrier(replica: Replica, done: Callable[[bool], None]) -> None:
    """Tells `done` whether the leader `replica` has answered a linearizable read within `BARRIER_S`, and still leads.

    It has then applied every write that was acknowledged before the call. The read also waits for a prepared intent,
    whose transaction shard 0 may have acknowledged already.
    """
    group, handle, term = replica.group, replica.handle, replica.group.term

    def finish(barrier: asyncio.Future[Reply]) -> None:
        timer.cancel()
        is_answered = not barrier.cancelled() and not isinstance(barrier.result(), RespError)
        done(is_answered and handle.leadership.group is group and group.leader and group.term == term)

    barrier = awaited(partial(handle.query, barrier_read()))
    timer = barrier.get_loop().call_later(BARRIER_S, barrier.cancel)
    barrier.add_done_callback(finish)
