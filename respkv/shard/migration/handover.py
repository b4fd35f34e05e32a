"""Executes the handover of a migration's slots.

It runs on the coordinator. Shard 0 may itself be the source or the target.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import structlog

from respkv.keyspace.system import CLUSTER_MAP, SystemRecord
from respkv.replies import errors
from respkv.scripting import Ended
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.cross_shard.exclusive import Done
from respkv.shard.cross_shard.round import Deferred
from respkv.shard.migration.mover import Move
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.protocol.migration import SLOTS_OP, Release, request_args
from respkv.shard.protocol.operations import system_op
from respkv.shard.state.cross_shard_hooks import LocalShard

log = structlog.get_logger()


class Handover(NamedTuple):
    """The handover of `move`, after which both of its shards have the slot epoch `epoch`.

    It replaces revision `known_revision` of the cluster map with `cluster_map`: the new revision and its encoding.
    """

    move: Move
    epoch: int
    known_revision: int
    cluster_map: SystemRecord


def hand_over(coordinator: TransactionCoordinator, handover: Handover, done: Done) -> None:
    """Executes `handover` on shard 0's leader, and calls `done` with None or an error, possibly before it returns.

    A handover may be repeated after any error: the compare-and-set of the map lets at most one of them commit.
    """
    coordinator.exclusive.start(partial(_execute, coordinator, handover), done)


def _execute(coordinator: TransactionCoordinator, handover: Handover, local: LocalShard) -> None:
    """Executes the transaction. A failed check on any shard raises `Ended`."""
    move, submit = handover.move, partial(_submit, coordinator, local)
    _update_map(local, handover)
    released = submit(move.source, request_args(Release(move.id, move.slots, handover.epoch)))
    coordinator.wait()
    acquire = released()
    assert isinstance(acquire, bytes)
    submit(move.target, [SLOTS_OP, acquire])
    coordinator.prepare(local.db)
    coordinator.decide(local.db)
    log.debug("handover_proposed", shard=COORDINATOR_SHARD)


def _update_map(local: LocalShard, handover: Handover) -> None:
    """Aborts the handover unless the map is still the one for which it was planned."""
    if isinstance(local.run(system_op(CLUSTER_MAP, handover.known_revision, handover.cluster_map)), list):
        raise Ended(errors.generic("the cluster map has changed since the handover was planned"))


def _submit(coordinator: TransactionCoordinator, local: LocalShard, shard: int, args: list[bytes]) -> Deferred:
    if shard != COORDINATOR_SHARD:
        return coordinator.submit(local.db, shard, args, 0)
    reply = local.run(args)
    return lambda: reply
