"""The final check that a node has leaked nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET
from respkv.shard.replica.quarantine import QUARANTINE_SUFFIX

if TYPE_CHECKING:
    from tests.sim.node import SimNode


def leftovers(node: SimNode) -> list[str]:
    """Describes the state that should have been released once nothing is in flight."""
    found = []
    for handle in node.core.handles:
        inflight = handle.inflight
        open_ones = {
            "batched": handle.batcher.callers,
            "queued": inflight.queue,
            "held": inflight.throttled,
            "senders that wait for a turn": handle.turns._senders,
            "forwarded": inflight.forwards,
            "proposed": inflight.proposals,
            "reads": handle.reads.waiting,
        }
        found += [f"shard {handle.shard}: {name}" for name, left in open_ones.items() if left]
        if len(handle.blocked):
            found.append(f"shard {handle.shard}: blocked clients")
        if handle.state.reader is not None and handle.state.reader.wait_queues.of_key:
            found.append(f"shard {handle.shard}: waiters {handle.state.reader.wait_queues.of_key}")
        if handle.reads.asked:
            found.append(f"shard {handle.shard}: forwarded reads")
        if handle.pending_bytes:
            found.append(f"shard {handle.shard}: pending_bytes {handle.pending_bytes}")
    for replica in node.replicas.values():
        group = replica.group
        where = f"shard {replica.shard.id}"
        if group.follower._held or group.elections._held:
            found.append(f"{where}: held acknowledgements or votes")
        if group.leader and any(window.bytes or window.sent for window in group.replicator._windows.values()):
            found.append(f"{where}: a window that is not empty")
        if replica.snapshots.senders or replica.installer.receiver.busy or replica.store.incoming_path.exists():
            found.append(f"{where}: a snapshot transfer")
        if any(Orphans(replica.engine).find()):
            found.append(f"{where}: orphaned pages of collections")
    found += _round_leftovers(node)
    if node.server.shares.waiting or any(line.since for line in node.core.budget.stats.lines):
        found.append("senders in a line")
    gate = node.server.gate
    if gate.is_closed or gate._held or gate._deferred:
        found.append("a closed gate, or clients that it holds")
    held = {f"shard-{shard}" for shard in (*node.replicas, *forgotten_shards(node))}
    stray = [path.name for path in sorted(node.disk.root.glob("shard-*")) if path.name not in held]
    found += [f"the directory {name}" for name in stray if QUARANTINE_SUFFIX not in name]
    found += [f"client {number}" for number in node.server.busy_clients()]
    return found


def forgotten_shards(node: SimNode) -> set[int]:
    """Returns the live shards of which a node that has lost its journal knows nothing, not even a tombstone.

    Their files may hold the last copy of a record, so the node leaves them unread until it is invited again.
    """
    if not node.up or not any(node.disk.root.glob(f"journal{QUARANTINE_SUFFIX}*")):
        return set()
    return set(node.world.shards).difference(node.journal.logs, node.journal.tombstones)


def _round_leftovers(node: SimNode) -> list[str]:
    service = node.server.cross_shard
    coordinator = service.coordinator
    state = {
        "a coordinator's round": coordinator._round or coordinator._decided,
        "shards marked as unavailable": coordinator._unavailable,
    }
    for shard, participant in service.participants.items():
        state[f"shard {shard}: a participant's round"] = participant._part or participant._next
    for shard, replica in node.replicas.items():
        state[f"shard {shard}: an intent"] = replica.engine.has(INTENT_KEY, RECORDS_BUCKET)
        state[f"shard {shard}: locks"] = replica.machine.locks.are_held
    return [name for name, left in state.items() if left]
