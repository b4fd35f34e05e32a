"""Waits for the invalidations and keyspace events of cross-shard transactions that have committed.

A participant sends them when it settles, which is after the commit point. A `barrier_read` waits for that, and
its response follows them on the link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from respkv.replies.reply import RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import gather
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.protocol.operations import barrier_read

_RETRY_S: Final = 0.05


def when_settled(handles: Iterable[ShardHandle], done: Callable[[], None]) -> None:
    """Calls `done` when the shards have settled the rounds that have committed, or after `follow_up_timeout_s`.

    It may be called while an entry is being applied. Shard 0 settles nothing, so for it alone `done` is called at once.
    """
    if participants := [handle for handle in handles if handle.shard != COORDINATOR_SHARD]:
        asyncio.get_running_loop().call_soon(_read_all, participants, done)
    else:
        done()


def _read_all(handles: Sequence[ShardHandle], done: Callable[[], None]) -> None:
    loop, is_done = asyncio.get_running_loop(), False

    def end() -> None:
        nonlocal is_done
        if not is_done:
            is_done = True
            timer.cancel()
            done()

    def read(unsettled: Sequence[ShardHandle]) -> None:
        if not is_done:
            gather([(handle.read, barrier_read()) for handle in unsettled], partial(on_replies, unsettled))

    def on_replies(asked: Sequence[ShardHandle], replies: Any) -> None:
        # A read fails after `cluster-timeout-ms`, which may be shorter than this wait.
        if failed := [handle for handle, reply in zip(asked, replies, strict=True) if isinstance(reply, RespError)]:
            loop.call_later(_RETRY_S, read, failed)
        else:
            end()

    timer = loop.call_later(handles[0].tunables.follow_up_timeout_s, end)
    read(handles)
