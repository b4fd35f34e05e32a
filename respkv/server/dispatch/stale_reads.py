"""Serves the reads that a cluster client sends to a follower after READONLY.

They are not linearizable, but clients such as Redisson expect to see the write that they have just made. So the node
reports that it serves such reads, and the leader then announces each commit, or vouches to both followers, before the
writer gets its reply. A read waits briefly for those entries or, until that report has had its effect, for all entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from respkv.cluster.reports import Report, ReportView
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.values import ColdRead, ReadNeedsLog
from respkv.raft.timing import NEVER
from respkv.replies.reply import Reply
from respkv.server.clients.batches import PipelineBatch
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.multi_step import MultiStepCall, Steps
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.reading.reads import ATTEMPTS_MAX
from respkv.shard.state.prefetching import Prefetcher
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch
from respkv.system.clock import Clock
from respkv.system.fetch_pool import HUNG_AFTER_S

REPORTED_S: Final = 10.0  # how long after the last read a shard stays in the report
REPORT_DELAY_S: Final = 0.5  # by then, the leader has acted on it
CATCH_UP_S: Final = 0.075  # longer than the leader delays the announcement of a commit
CATCH_UP_POLL_S: Final = 0.001
LAGGING_S: Final = 1.0  # how long reads do not wait for a follower that has failed to catch up


def serves_stale_reads(leadership: LeaderHint) -> bool:
    """Returns whether the local replica may answer after READONLY: a voting follower with a leader, and no suspect."""
    group = leadership.group
    if group is None or not leadership.follows_log or group.id in group.suspects:
        return False
    return not group.is_learner and not group.leader and group.leader_id is not None


class StaleReads:
    """Keeps the stale reads of a node's followers recent, and has its leaders do the same for other nodes."""

    def __init__(self, handles: Sequence[ShardHandle], clock: Clock) -> None:
        self._handles = handles
        self._now = clock.now
        self._periods: dict[int, tuple[float, float]] = {}  # by shard, the times of the first and the last recent read
        self._lagging_until: dict[int, float] = {}

    def extend_report(self, report: Report) -> Report:
        now = self._now()
        self._periods = {shard: period for shard, period in self._periods.items() if now - period[1] < REPORTED_S}
        return replace(report, stale_reads=tuple(self._periods))

    def tick(self, view: ReportView) -> None:
        read = {shard for report in view.reports.values() for shard in report.stale_reads}
        for handle in self._handles:
            if handle.leadership.group is not None:
                handle.leadership.group.replicator.has_follower_reads = handle.shard in read

    def begin(self, handle: ShardHandle) -> int:
        """Records a read, and returns the index that the follower should apply first, or 0."""
        group, now = handle.leadership.group, self._now()
        assert group is not None
        began_at, _ = self._periods.get(handle.shard, (now, now))
        self._periods[handle.shard] = began_at, now
        index = group.log.last_index
        if now - began_at >= REPORT_DELAY_S:
            index = min(index, max(group.commit, group.follower.vouched[1]))
        return index if index > group.applied and now >= self._lagging_until.get(handle.shard, NEVER) else 0

    def read_when_applied(self, call: MultiStepCall, key: bytes, index: int) -> Steps[Reply]:
        """Reads `key` once the follower has applied the entry `index`, or after `CATCH_UP_S`."""
        handle, deadline = call.router.handle_of(key), self._now() + CATCH_UP_S
        yield call.sleep(0)
        while handle.leadership.group is not None and handle.leadership.group.applied < index:
            if self._now() >= deadline:
                self._lagging_until[handle.shard] = self._now() + LAGGING_S
                break
            yield call.sleep(CATCH_UP_POLL_S)
        return (yield from _read(call, key, None))


def read_when_fetched(call: MultiStepCall, key: bytes) -> Steps[Reply]:
    """Repeats a cold read of `key`, after a prefetch for it and the rest of its pipeline."""
    handle, batch = call.router.handle_of(key), call.batch
    commands = batch.commands[call.token :] if isinstance(batch, PipelineBatch) else [call.args]
    # The later commands are not validated yet, and an unknown one may have the name of an internal operation.
    fetch = Prefetcher(handle.state).commands(
        [for_shard(call.session, args) for args in commands if args[0] in COMMANDS]
    )
    return (yield from _read(call, key, fetch))


def _read(call: MultiStepCall, key: bytes, fetch: Fetch | None) -> Steps[Reply]:
    """Reads `key` after `fetch`. The leader answers instead if the local replica cannot, or takes too long."""
    yield from call.begin()
    handle = call.router.handle_of(key)
    for _ in range(0 if handle.state.fetcher.is_hung else ATTEMPTS_MAX):
        if fetch is not None:
            yield partial(_wait_unless_hung, fetch)
            yield from call.begin()
            handle = call.router.handle_of(key)
        if (
            handle.state.reader is None
            or not serves_stale_reads(handle.leadership)
            or not (fetch is None or fetch.is_done)
        ):
            break
        try:
            return handle.state.reader.read(for_shard(call.session, call.args), stale=True)
        except ColdRead as cold:
            fetch = cold.fetch
        except (ReadNeedsLog, Damaged):
            break
    replies: list[Reply] = yield from call.ask([(handle.shard, call.args)])
    return replies[0]


def _wait_unless_hung(fetch: Fetch, resume: Callable[[], None]) -> None:
    first = Fetch()
    timer = asyncio.get_running_loop().call_later(HUNG_AFTER_S, first.finish)
    first.then(timer.cancel)
    first.then(resume)
    fetch.then(first.finish)
