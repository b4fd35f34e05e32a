"""Loads the scripts that EVAL has stored on one shard on all others, because EVALSHA may go to any of them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha1
from typing import Final

from respkv.replies.reply import Reply, RespError
from respkv.server.events.follow_ups import Done
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle

RETRY_S: Final = 1.0
_TRANSIENT: Final = ("BUSY", "CLUSTERDOWN", "MISCONF", "TIMEOUT", "TRYAGAIN")


@dataclass(slots=True, eq=False)
class _Load:
    """One script on its way to the other shards. `waiters` wait for the shards in `awaited`."""

    body: bytes
    awaited: set[int]
    waiters: list[Done] = field(default_factory=list)


class ScriptLoader:
    """Copies the scripts of `shard` to the other shards.

    A shard that has not loaded a script within `follow_up_timeout_s` is not awaited again until it has loaded one, so
    that an unavailable shard does not delay every new script. It gets the scripts when it returns.
    """

    def __init__(self, shard: int, router: SlotRouter) -> None:
        self._shard = shard
        self._router = router
        self._loads: dict[bytes, _Load] = {}  # those with waiters
        self._unresponsive: set[int] = set()

    def load(self, body: bytes, done: Done) -> None:
        """Loads a script, and calls `done`. A failed load is repeated for as long as this shard has the script."""
        if (load := self._loads.get(body)) is not None:
            load.waiters.append(done)
            return
        owning = self._router.owning_handles
        others = [handle for handle in owning if handle.shard != self._shard]
        load = _Load(body, {handle.shard for handle in others} - self._unresponsive, [done])
        self._loads[body] = load
        for handle in others:
            self._submit(load, handle)
        if load.awaited:
            asyncio.get_running_loop().call_later(owning[0].tunables.follow_up_timeout_s, self._end, load)
        else:
            self._end(load)

    def _submit(self, load: _Load, handle: ShardHandle) -> None:
        handle.submit([b"SCRIPT", b"LOAD", load.body], partial(self._on_reply, load, handle))

    def _on_reply(self, load: _Load, handle: ShardHandle, reply: Reply) -> None:
        if not isinstance(reply, RespError):
            self._unresponsive.discard(handle.shard)
        elif reply.code in _TRANSIENT:
            asyncio.get_running_loop().call_later(RETRY_S, self._retry, load, handle)
        load.awaited.discard(handle.shard)
        if not load.awaited:
            self._end(load)

    def _retry(self, load: _Load, handle: ShardHandle) -> None:
        source = self._router.handles[self._shard]

        def on_reply(exists: Reply) -> None:
            owning = self._router.owning_handles
            if exists == [1] and handle in owning:
                self._submit(load, handle)
            elif isinstance(exists, RespError) and exists.code in _TRANSIENT and source in owning:
                asyncio.get_running_loop().call_later(RETRY_S, self._retry, load, handle)

        sha = sha1(load.body, usedforsecurity=False).hexdigest().encode()
        source.submit([b"SCRIPT", b"EXISTS", sha], on_reply)

    def _end(self, load: _Load) -> None:
        if self._loads.get(load.body) is load:
            del self._loads[load.body]
            self._unresponsive |= load.awaited
            for done in load.waiters:
                done()
