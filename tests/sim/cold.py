"""Controls for cold reads, on both engines. `names` are nodes, by default all that run.

    cold.evict(sim, "a")
    cold.hang(sim, "a")
    waiting = sim.send("a", "GET key")
    assert sim.call("a", "PING") == b"PONG"
    cold.release(sim, "a")
    assert waiting.reply() == b"value"
    assert cold.counts(sim, "a").requests == 1

A scenario fails if an event loop reads evicted data from a place that `tests.sim.checks.blocking_reads` does not list.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from respkv.fileio import reader
from respkv.storage import engine as engine_module
from respkv.storage import fetching
from tests.sim.caches import RowCache
from tests.sim.fetching import Counts

if TYPE_CHECKING:
    from tests.sim.cluster import Sim
    from tests.sim.node import SimNode
    from tests.sim.world import World


def evict(sim: Sim, names: str = "", *, page_bytes: int = 4096, is_noticed: bool = True) -> None:
    """Evicts the shards' data from all caches, and resets the `counts`. Journals stay cached.

    With a `page_bytes` of 1, reading a record does not cache its neighbors. An engine that cannot probe blocks on its
    first cold read. With `is_noticed` it has just made that read, and so is cold for the next `COLD_S`.
    """
    for node in _nodes(sim, names):
        node.reads.cache.page_bytes, node.reads.counts = page_bytes, Counts()
        evict_node(node)
        for replica in node.replicas.values():
            fetcher = replica.engine.fetcher
            fetcher._direct.clear()
            fetcher._repeats.clear()
            if is_noticed and fetcher.is_started and not fetcher.can_probe:
                fetcher.is_cold, fetcher._cold_until = True, fetcher._pool.now() + fetching.COLD_S


def set_latency(sim: Sim, seconds: float, names: str = "") -> None:
    """Sets the duration of each later disk read in a fetch or a worker's job. It is 1 ms at first."""
    for node in _nodes(sim, names):
        node.reads.latency_s = lambda: seconds


def hang(sim: Sim, names: str = "") -> None:
    """Lets no fetch end until `release`, nor any worker's job that reads from the disk."""
    for node in _nodes(sim, names):
        node.reads.is_hung = True


def release(sim: Sim, names: str = "", *, count: int | None = None) -> None:
    """Ends the hang, or with `count` only that many of the hanging reads, oldest first. No time passes."""
    for node in _nodes(sim, names):
        node.reads.release(count)


def refuse_probes(sim: Sim, names: str = "") -> None:
    """Gives the nodes a file system without `RWF_NOWAIT`, as if they had started on it."""
    for node in _nodes(sim, names):
        node.disk.can_probe = False
        for replica in node.replicas.values():
            replica.engine.start_fetching(replica.engine.fetcher._pool, replica.engine.fetcher._wake)


def allow_blocking(sim: Sim, *places: str) -> None:
    """Lets the event loops block at further places, such as `keyspace.digest:*`, in this scenario."""
    for node in sim.world.nodes.values():
        node.reads.places += places


def counts(sim: Sim, name: str) -> Counts:
    """Returns the node's disk reads since the last `evict`."""
    return sim[name].reads.counts


def _nodes(sim: Sim, names: str) -> list[SimNode]:
    return [sim[name] for name in names or sim.running]


def evict_node(node: SimNode) -> None:
    _install_seams(node.world)
    node.disk.reads = node.reads
    for path in node.disk.root.glob("shard-*/*"):
        node.reads.cache.evict(path)
    for replica in node.replicas.values():
        if not replica.engine.closed:
            _evict_engine(node, replica.engine)
            for machine in filter(None, (replica.machine, replica.machine._reader)):
                _evict_keyspace(machine.db)


def _evict_engine(node: SimNode, engine: Any) -> None:
    engine.cache.clear()
    if (database := getattr(engine, "_database", None)) is None:
        engine._measured.clear()
    elif not database.closed:
        if not isinstance(database._db, RowCache):
            evicted: dict[bytes, bytes] = {}
            database._db = RowCache(database._db, node.reads.on_miss, evicted)
            database._uncached = RowCache(database._uncached, node.reads.on_miss, evicted)
        database._db.evict()
        database.drop_cache()
        engine._heads.clear()


def _evict_keyspace(db: Any) -> None:
    limit_bytes = db.pages._memory_bytes
    db.pages.limit(0)
    db.pages.free(sys.maxsize)
    db.pages.limit(limit_bytes)
    db._strings.__init__(db.wait_for_engine())


def _install_seams(world: World) -> None:
    """Tells simulated threads from the event loop, and shows the model the reads that bypass `Disk`."""
    if fetching.get_ident is not threading.get_ident:
        return

    def get_ident() -> int:
        return 0 if world.current is not None and world.current.reads.is_in_thread else threading.get_ident()

    class ObservedOs:
        def __getattr__(self, name: str) -> Any:
            return getattr(os, name)

        def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
            if world.current is not None:
                world.current.reads.on_read(fd, size_bytes, offset)
            return os.pread(fd, size_bytes, offset)

    world.patches.enter_context(patch.object(fetching, "get_ident", get_ident))
    for module in (engine_module, reader):
        world.patches.enter_context(patch.object(module, "os", ObservedOs()))
