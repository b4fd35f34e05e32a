"""Delays the commands that inspect this node's replicas, such as INFO keyspace, so that they see acknowledged writes.

Unlike reads, they ask no leader and must work without one. They wait for what this node knows of:

- A leader applies the entries that it had vouched for when the command arrived, and its part of a committed round.
- A follower applies the entries that were in its log then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from respkv.raft.group import Group
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.stale_reads import serves_stale_reads
from respkv.shard.handle import ShardHandle
from respkv.system.clock import Clock

RECHECK_S: Final = 0.001
_KEYSPACE_SECTIONS: Final = frozenset((b"keyspace", b"default", b"all", b"everything"))


def _inspects_keys(call: Call) -> bool:
    """For a command that `inspects_replicas`. Health checks ask INFO for other sections, and must not wait."""
    sections = call.args[1:] if call.spec.name == "info" else ()
    return not sections or not _KEYSPACE_SECTIONS.isdisjoint(map(bytes.lower, sections))


def _last_acknowledged(handle: ShardHandle, group: Group) -> int:
    """Returns the last local entry that a client may have had its reply for, or 0 if no commit can be expected."""
    if group.leader and handle.state.writer is not None:
        return handle.state.writer.locks.vouched
    return group.log.last_index if serves_stale_reads(handle.leadership) else 0


class Inspections:
    """`is_about_to_apply` returns whether a shard that this node leads has yet to apply a committed round."""

    def __init__(self, handles: Sequence[ShardHandle], is_about_to_apply: Callable[[], bool], clock: Clock) -> None:
        self._handles = handles
        self._is_about_to_apply = is_about_to_apply
        self._now = clock.now

    def hold(self, call: Call) -> bool:
        """Pauses the client and returns True if the command must wait. It is dispatched again shortly."""
        if not _inspects_keys(call):
            return False
        session = call.session
        is_behind, session.is_behind = session.is_behind or self._begin(), None
        if not (is_behind() or self._is_about_to_apply()):
            return False
        session.is_behind = is_behind  # later entries must not prolong the wait
        call.connection.flow.pause(HELD)
        asyncio.get_running_loop().call_later(RECHECK_S, call.connection.resume, HELD)
        return True

    def _begin(self) -> Callable[[], bool]:
        groups = ((handle, handle.leadership.group) for handle in self._handles)
        indexes = {group: _last_acknowledged(handle, group) for handle, group in groups if group is not None}
        return partial(self._is_behind, indexes, self._now())

    def _is_behind(self, indexes: dict[Group, int], since: float) -> bool:
        """An entry that is not applied within an election timeout may never be."""
        waited_s = self._now() - since
        return any(group.applied < index and waited_s < group.timing.election_min for group, index in indexes.items())
