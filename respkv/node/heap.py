"""Frees large JSON values, and closed storage engines: those of a removed replica, or that a Raft snapshot replaced.

An engine and the caches of its data are reachable from reference cycles in the replica's Raft state machine. The node
makes full garbage collections rare and excludes the objects created at startup from them (`gc.freeze`), so that memory
would otherwise never be freed.

Everything that grows with the data is freed explicitly and incrementally. The rest needs a full garbage collection,
whose pause grows with the other replicas' page caches. It is postponed while those caches exceed
`COLLECT_PAGES_BYTES_MAX`.

That garbage collection must include the objects frozen at startup, because the first engines are among them. They are
not frozen again afterwards: that would also freeze the connections and requests of that moment, whose cycles would
leak.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Collection
from itertools import chain
from typing import Final

from respkv.documents.lazy_free import free_unused
from respkv.keyspace.suspension import SLICE_S
from respkv.shard.replica.replica import Replica
from respkv.shard.state.machine import Machine
from respkv.system import platform
from respkv.system.clock import Clock
from respkv.system.threads import Worker

POLL_S: Final = 0.5
COLLECT_PAGES_BYTES_MAX: Final = 16 << 20


async def free_unused_documents(worker: Worker, clock: Clock) -> None:
    """Frees the large JSON values that are no longer used, in time slices. Runs until cancelled."""
    while True:
        await asyncio.sleep(POLL_S)
        until = clock.now() + SLICE_S
        for _ in free_unused():
            if clock.now() >= until:
                await worker.pause()
                until = clock.now() + SLICE_S


async def free_closed_engines(replicas: Collection[Replica], worker: Worker) -> None:
    """Watches the engines of `replicas`, and frees each one after it is closed. Runs until cancelled.

    `replicas` is a live view of this node's replicas. The `worker` thread returns freed memory to the operating system.
    """
    watched: list[Machine] = []
    has_garbage = False
    while True:
        closed = [machine for machine in watched if machine.engine.closed and len(machine.engine)]
        watched = [replica.machine for replica in replicas if not replica.engine.closed]
        await asyncio.sleep(POLL_S)  # meanwhile, other components release the closed engines
        if closed:
            await _free(closed, worker)
            has_garbage = True
        if has_garbage and sum(machine.db.pages.used_bytes for machine in watched) <= COLLECT_PAGES_BYTES_MAX:
            has_garbage = False
            gc.unfreeze()
            gc.collect()
            await worker.run(platform.trim_heap)


async def _free(closed: list[Machine], worker: Worker) -> None:
    """Frees the in-memory key index and the page cache of each replica's data in `closed`, in small steps.

    Empties the list.
    """
    while closed:
        machine = closed.pop()
        machine.db.usage = None
        for _ in chain(machine.engine.free_index(), machine.db.pages.free_all()):
            await worker.pause()
    await worker.run(platform.trim_heap)
