"""Delays the commands that inspect this node's replicas, such as DEBUG DIGEST, until those are up to date.

The node asks each shard's leader for its applied index, with a read that waits like one of all keys, and then waits
until its own replica has applied as much. Some are used to diagnose a failure, so the wait skips a replica that
follows no leader, and lasts at most `TIMEOUT_S`. Those that count keys then fail, by calling `require_caught_up`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, Final

from respkv.replies import errors
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.stale_reads import serves_stale_reads
from respkv.server.session.request import Request
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.cross_shard import STAMPED_OP
from respkv.shard.protocol.operations import barrier_read
from respkv.shard.protocol.transaction import exec_args
from respkv.system.clock import Clock

RECHECK_S: Final = 0.001
TIMEOUT_S: Final = 2.0


def _inspects_keys(request: Request) -> bool:
    return request.spec.routing.inspects_replicas and request.spec.name != "info"  # that asks the leaders for counts


def _can_catch_up(handle: ShardHandle) -> bool:
    return handle.leadership.leads or serves_stale_reads(handle.leadership)


class _Wait:
    """The index that each local replica must apply. It is infinite until the leader has replied without an error."""

    def __init__(self, handles: Sequence[ShardHandle], clock: Clock) -> None:
        self._now, self._deadline = clock.now, clock.now() + TIMEOUT_S
        self._indexes = dict.fromkeys(handles, inf)
        self._awaited = list(filter(_can_catch_up, handles))
        for handle in tuple(self._awaited):
            handle.query(exec_args([], [barrier_read()], STAMPED_OP), partial(self._on_reply, handle))

    def _on_reply(self, handle: ShardHandle, stamped: Any) -> None:
        if type(stamped) is list:
            self._indexes[handle] = stamped[0]
        else:
            self._awaited.remove(handle)

    def poll(self) -> frozenset[int] | None:
        """Returns the shards that have not caught up, or None while the wait lasts."""
        behind = [handle for handle, index in self._indexes.items() if handle.leadership.applied < index]
        if self._now() < self._deadline and any(each in self._awaited and _can_catch_up(each) for each in behind):
            return None
        return frozenset(handle.shard for handle in behind)


def hold_inspection(call: Call, handles: Sequence[ShardHandle], clock: Clock) -> bool:
    """Pauses the client and returns True if a command, or an EXEC, must wait. It is dispatched again shortly."""
    session = call.session
    requests: Sequence[Request] = [call]
    if session.transaction is not None:
        requests = session.transaction.requests if call.spec.routing.runs_transaction else ()
    if not any(map(_inspects_keys, requests)) or not session.authenticated:
        return False
    poll, session.poll_inspection = session.poll_inspection or _Wait(handles, clock).poll, None
    if (behind := poll()) is not None:
        session.shards_behind = behind
        return False
    session.poll_inspection = poll
    call.connection.flow.pause(HELD)
    asyncio.get_running_loop().call_later(RECHECK_S, call.connection.resume, HELD)
    return True


def require_caught_up(call: Call, handle: ShardHandle) -> None:
    """Raises RespError if the wait of `call` has ended before the replica had every acknowledged write."""
    if handle.shard in call.session.shards_behind:
        raise errors.cluster_down(f"this node's replica of shard {handle.shard} is not known to be up to date")
